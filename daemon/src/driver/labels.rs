//! Labels of containers: publishing those of this host, and getting those of others when packets wait for them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use overlay_wire::PeerIndex;
use overlay_wire::policy::{PolicySet, Selector};

use super::Director;
use overlay_forwarder::peers::PeerKind;

impl Director {
    /// Publishes the labels that the plumbing has; in force on this host when it returns, but for what the kernel filters:
    /// which policy of those that the plumbing was given has them, unless it could not be given.
    pub(super) fn publish_labels(&mut self) -> Option<u64> {
        let labels = self.parts.plumbing.labels().borrow().clone();
        if labels != self.labels_published {
            self.gossip.await_labels(&labels.awaited);
            self.gossip.publish_labels(&labels.known, Instant::now());
            self.labels_published = labels;
        }
        self.stale.outdated.gates = true;
        // Changed labels have everything built anew.
        self.drain(!self.host_policy_taken);
        self.host_policy_taken.then_some(self.host_policies_given)
    }

    /// Publishes them where that was not done yet.
    pub(super) fn settle_labels(&mut self) {
        if *self.parts.plumbing.labels().borrow() != self.labels_published {
            self.publish_labels();
        }
    }

    /// Packets wait for what is known about these addresses: their labels for a rule, or their pods for a network policy.
    pub(super) fn want_for_packets(&mut self, addresses: &[IpAddr]) {
        if self.rules_name_labels() {
            self.want_labels(addresses);
        }
        self.want_pods(addresses);
    }

    /// Asks for the labels of these addresses.
    pub(super) fn want_labels(&mut self, addresses: &[IpAddr]) {
        self.gossip.ask_labels(addresses, Instant::now());
        self.transmit();
    }

    /// Containers of this host begin flows towards peers.
    pub(super) fn introduce(&mut self, pairs: &[(IpAddr, PeerIndex)]) {
        let peers = self.parts.peer_table.all_peers();
        let (has_label_rules, now) = (self.rules_name_labels(), Instant::now());
        for (address, peer) in pairs {
            let peer = peers.iter().find(|known| known.index == *peer);
            if let Some(PeerKind::Member(host)) = peer.map(|peer| &peer.kind) {
                if has_label_rules {
                    self.gossip.introduce_labels(*host, *address, now);
                }
                if self.gates.introduces() {
                    self.gossip.introduce_pod(*host, *address, now);
                }
            }
        }
        self.transmit();
    }

    /// Tells gossip which labels the rules in force name.
    pub(super) fn prefer_labels(&mut self, policy: &PolicySet) {
        let selectors = policy.rules.iter().flat_map(|rule| [&rule.from, &rule.to]);
        let keys = selectors.filter_map(|it| if let Selector::Label { key, .. } = it { Some(key) } else { None });
        self.gossip.prefer_labels(keys.collect::<BTreeSet<_>>().into_iter().cloned().collect(), Instant::now());
    }

    fn rules_name_labels(&self) -> bool {
        self.parts.packet_path.shared.snapshot.load().tables.policy.speaks_of_labels()
    }
}
