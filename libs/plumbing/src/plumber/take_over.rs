//! Takes a host whose plumbing is complete from a predecessor, so that no table passes through an earlier state.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{Plumber, ReconcileOutcome, ReconcileScope};
use crate::ports::table::OwnServer;

impl Plumber {
    /// Reads what the packet path needs to know of the host, and changes nothing. The kernel has the rules for these edge addresses.
    pub(crate) async fn scan_host(&mut self, edge_addresses: BTreeSet<IpAddr>) -> ReconcileOutcome {
        let mut outcome = ReconcileOutcome::default();
        self.routing.scan_host_networks(&mut outcome).await;
        self.edge.assume_active(edge_addresses);
        outcome
    }

    /// Reconciles everything, with the routes, the policy and the servers all known.
    pub(crate) async fn take_host(&mut self, servers: Vec<OwnServer>) -> ReconcileOutcome {
        self.edge.assume_installed();
        self.publisher.set_servers(servers);
        let outcome = self.reconcile(ReconcileScope::Everything).await;
        self.publisher.forget_earlier_servers();
        outcome
    }
}
