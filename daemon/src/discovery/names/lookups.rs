//! Queues containers' DNS queries for `flow watch` and recordings: refused ones, and answered ones during a recording.

use std::net::IpAddr;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The most that wait to be taken. Further ones are only counted.
const MAX_WAITING: usize = 1024;

/// One query.
#[derive(Debug)]
pub(crate) struct LookupEvent {
    pub(crate) client: IpAddr,
    pub(crate) name: String,
    /// The name that has led the client to this one.
    pub(crate) alias: Option<String>,
    /// Whether it has asked for addresses, which a rule with the name opens.
    pub(crate) is_for_addresses: bool,
    /// The rule or default that has refused it. Otherwise it has got some records.
    pub(crate) refused_by: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct DnsQueryEventQueue {
    /// With the number of those that found no room.
    waiting: Mutex<(Vec<LookupEvent>, u64)>,
    pub(crate) arrival: Notify,
}

impl DnsQueryEventQueue {
    pub(super) fn note(&self, lookup: LookupEvent) {
        let (waiting, missed) = &mut *self.waiting.lock();
        if waiting.len() < MAX_WAITING {
            waiting.push(lookup);
        } else {
            *missed += 1;
        }
        self.arrival.notify_one();
    }

    /// Returns the queries, and the number of those that are missing.
    pub(crate) fn take(&self) -> (Vec<LookupEvent>, u64) {
        std::mem::take(&mut self.waiting.lock())
    }
}
