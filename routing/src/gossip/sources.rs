//! The inputs of the derived tables.

use overlay_wire::HostId;
use overlay_wire::gossip::RouteAnnouncement;

use super::config::OwnHost;
use super::outbox::Outbox;
use super::peers::Peers;
use super::publish::Publisher;
use super::store::Store;
use super::transport::Transport;
use super::trust::Trust;

/// A read-only view of the members, their records and this host's own claims.
#[derive(Clone, Copy)]
pub(super) struct Sources<'a> {
    pub(super) host: HostId,
    pub(super) own_host: &'a OwnHost,
    pub(super) announced: &'a [RouteAnnouncement],
    pub(super) peers: &'a Peers,
    pub(super) store: &'a Store,
    pub(super) trust: &'a Trust,
}

/// Borrows the sources together with the outbox, for a part that reads them and emits events.
pub(super) fn split<'a>(
    transport: &'a mut Transport,
    store: &'a Store,
    publisher: &'a Publisher,
    trust: &'a Trust,
) -> (Sources<'a>, &'a mut Outbox) {
    (Sources::new(transport.host(), &transport.peers, store, publisher, trust), &mut transport.outbox)
}

impl<'a> Sources<'a> {
    pub(super) fn new(
        host: HostId,
        peers: &'a Peers,
        store: &'a Store,
        publisher: &'a Publisher,
        trust: &'a Trust,
    ) -> Self {
        Self { host, own_host: publisher.own(), announced: publisher.announced(), peers, store, trust }
    }
}
