//! The driver's interface to the records about edge addresses.

use std::collections::BTreeMap;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::edge::PublishedTable;

use crate::gossip::Gossip;
use crate::gossip::transport::record_messages;

impl Gossip {
    /// Publishes one of this host's tables, and sends what has changed straight to the members that wait for it. Returns how many
    /// entries did not fit.
    pub fn publish_table<T: PublishedTable>(
        &mut self,
        entries: &BTreeMap<T::Key, T::Value>,
        waiting: &[HostId],
        now: Instant,
    ) -> usize {
        let bodies = T::bodies(self.own_shards(T::KIND, T::decode), entries);
        let left_out = bodies.left_out;
        let messages = record_messages(self.push_shards(T::KIND, bodies, now));
        for member in waiting {
            messages.iter().for_each(|message| self.transport.send(*member, message));
        }
        left_out
    }

    /// A table as a member has published it. Nothing in it has been checked against the member's rights.
    #[must_use]
    pub fn table_of<T: PublishedTable>(&self, member: HostId) -> BTreeMap<T::Key, T::Value> {
        self.store.table::<T>(member)
    }
}
