//! The inputs of the derived tables.

use overlay_wire::HostId;
use overlay_wire::gossip::RouteAnnouncement;

use super::config::OwnHost;
use super::outbox::Outbox;
use super::peers::GossipPeers;
use super::publish::RecordPublisher;
use super::store::RecordStore;
use super::transport::GossipTransport;
use super::trust::TrustState;

/// A read-only view of the members, their records and this host's own claims.
#[derive(Clone, Copy)]
pub(super) struct TableSources<'a> {
    pub(super) host: HostId,
    pub(super) own_host: &'a OwnHost,
    pub(super) announced: &'a [RouteAnnouncement],
    pub(super) peers: &'a GossipPeers,
    pub(super) store: &'a RecordStore,
    pub(super) trust: &'a TrustState,
}

/// Borrows the sources together with the outbox, for a part that reads them and emits events.
pub(super) fn split<'a>(
    transport: &'a mut GossipTransport,
    store: &'a RecordStore,
    publisher: &'a RecordPublisher,
    trust: &'a TrustState,
) -> (TableSources<'a>, &'a mut Outbox) {
    (TableSources::new(transport.host(), &transport.peers, store, publisher, trust), &mut transport.outbox)
}

impl<'a> TableSources<'a> {
    pub(super) fn new(
        host: HostId,
        peers: &'a GossipPeers,
        store: &'a RecordStore,
        publisher: &'a RecordPublisher,
        trust: &'a TrustState,
    ) -> Self {
        Self { host, own_host: publisher.own(), announced: publisher.announced(), peers, store, trust }
    }
}
