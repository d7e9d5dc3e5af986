//! Certificates changed by an issuer: requesting the change, and applying it without the subject's cooperation.
//!
//! A member publishes its own certificate, so it could hold on to one that grants more. The issuer therefore publishes the new one
//! in a record of its own.

use overlay_wire::HostId;
use overlay_wire::gossip::{GossipMessage, Record, RecordKey, RecordKind};
use overlay_wire::membership::certificate::decode_certificate_body;
use overlay_wire::membership::{MemberRights, RegrantRequest, SignedCertificate};

use super::issuers;
use super::peers::GossipPeers;
use super::store::RecordStore;
use super::transport::GossipTransport;
use super::validation::MAX_REISSUED_SHARDS;

/// Asks an issuer to change a member's grants. Returns `false` if no suitable issuer is reachable. Each `attempt` goes
/// to the next issuer.
pub(super) fn request_regrant(
    transport: &mut GossipTransport,
    store: &RecordStore,
    request: RegrantRequest,
    attempt: usize,
) -> bool {
    let is_up = |host: &HostId| transport.peers.get(host).is_some_and(|peer| peer.state.is_reachable());
    let issuers: Vec<HostId> =
        issuers::other_issuers(&transport.peers, store).map(|(host, _)| host).filter(is_up).collect();
    let Some(index) = attempt.checked_rem(issuers.len()) else { return false };
    transport.send(issuers[index], &GossipMessage::Regrant(request));
    true
}

/// The record to use for a reissued certificate: the subject's existing one, or else a free one, or else the oldest.
pub(super) fn key_for(store: &RecordStore, owner: HostId, certificate: &SignedCertificate) -> RecordKey {
    let has_same_subject = |record: &Record| {
        let decoded = decode_certificate_body(&record.body);
        decoded.is_ok_and(|decoded| decoded.certificate.identity == certificate.certificate.identity)
    };
    let keys = (0..MAX_REISSUED_SHARDS).map(|shard| RecordKey { owner, kind: RecordKind::REISSUED, shard });
    let key = keys.min_by_key(|key| {
        let held = store.get(key);
        (!held.is_some_and(has_same_subject), held.map(|record| record.version))
    });
    key.expect("there is at least one shard")
}

/// The REISSUED records of this host and of all issuers.
pub(super) fn stored_keys(peers: &GossipPeers, store: &RecordStore, own: HostId) -> Vec<RecordKey> {
    let issuers = peers.values().filter(|peer| peer.authority.has(MemberRights::ISSUER)).map(|peer| peer.host);
    let records = issuers.chain([own]).flat_map(|owner| store.of_kind(owner, RecordKind::REISSUED));
    records.map(|record| record.key).collect()
}
