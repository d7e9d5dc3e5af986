//! The driver's part in certificate-based membership: it gives gossip the saved state, saves what gossip learns, and
//! cuts off hosts that an authority has revoked.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::Severity;
use overlay_control::{ApiError, Code};
use overlay_dataplane::ConntrackSelector;
use overlay_routing::gossip::{Gossip, GossipEvent, MemberIntroduction, MembershipConfig};
use overlay_routing::identity::IdentityPublic;
use overlay_wire::HostId;
use overlay_wire::bucket::{Rate, TokenBucket};
use overlay_wire::gossip::codec::Reader;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::membership::SignedCertificate;
use tokio::sync::{mpsc, watch};

use super::DriverParts;
use crate::changes::director_handle::{MembershipChange, RecoveryChange};
use crate::membership::{EncodedBytes, IssuerWork, MembershipState, SavedMemberEndpoints, SavedMembership};
use crate::process::clock::unix_now;

/// The shortest pause between two saves of what gossip has learned.
const SAVE_EVERY: Duration = Duration::from_secs(2);
/// Saves for members' addresses that skip that pause. A host that crashes without them has to wait until it is called.
const ADDRESS_SAVE_RATE: Rate = Rate { per_second: 1, burst: 4 };
/// The kinds of records that an issuer reads.
const ISSUER_RECORD_KINDS: [RecordKind; 4] =
    [RecordKind::CERTIFICATE, RecordKind::AUTHORITY, RecordKind::ISSUER, RecordKind::REISSUED];

fn decode(records: &[EncodedBytes]) -> impl Iterator<Item = Record> {
    records.iter().filter_map(|bytes| Record::decode(&mut Reader::new(&bytes.0)).ok())
}

/// The records to keep: those that gossip holds, and the HOST records kept `before` of members that have not sent theirs since the
/// start. Gossip takes nothing but the addresses out of these, and the next start needs them too.
fn records_to_save(gossip: &Gossip, before: &[EncodedBytes]) -> Vec<EncodedBytes> {
    let held = gossip.records_to_save();
    let mut keys: BTreeSet<RecordKey> = held.iter().map(|record| record.key).collect();
    let is_missed = |record: &Record| {
        let key = record.key;
        (key.kind, key.shard) == (RecordKind::HOST, 0) && keys.insert(key) && gossip.member(key.owner).is_some()
    };
    let missed: Vec<Record> = decode(before).filter(is_missed).collect();
    let encode = |record: Record| {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        EncodedBytes(bytes)
    };
    held.into_iter().chain(missed).map(encode).collect()
}

/// Converts a saved membership into the form that gossip takes.
fn membership(saved: &SavedMembership, is_issuer: bool) -> MembershipConfig {
    let introductions = saved.peers.iter().filter_map(|peer| {
        let certificate = SignedCertificate::decode(&peer.certificate.0).ok()?;
        Some(MemberIntroduction { certificate, endpoints: peer.endpoints.clone() })
    });
    MembershipConfig {
        unix_now: unix_now(),
        trusted: saved.authorities.iter().filter_map(|key| IdentityPublic::from_bytes(&key.0).ok()).collect(),
        certificate: saved.certificate(),
        introductions: introductions.collect(),
        remembered: decode(&saved.records).collect(),
        policy: saved.cluster_policy.newest.clone(),
        is_issuer,
    }
}

/// Makes gossip a member, using the saved certificate.
///
/// # Errors
/// When the certificate is not this host's, or this host is revoked.
pub(crate) fn enter(
    gossip: &mut Gossip,
    saved: &SavedMembership,
    is_issuer: bool,
    now: Instant,
) -> Result<(), ApiError> {
    gossip.set_membership(membership(saved, is_issuer), now).map_err(|error| {
        ApiError::new(
            Code::Identity,
            "this host's membership is not valid",
            error.to_string(),
            "`overlayctl leave`, then join again with a new token; keep a backup of identity.key with the state",
        )
    })
}

/// The driver's connection to the issuer's task, and to the saver that writes the membership.
pub(crate) struct MembershipLink {
    work: mpsc::Sender<IssuerWork>,
    saver: watch::Sender<Option<SavedMembership>>,
    has_unsaved_changes: bool,
    /// Whether they must be saved in this iteration.
    pub(super) must_save: bool,
    next_save: Instant,
    address_saves: TokenBucket,
    /// The short-lived member whose removal was the last event.
    removed: Option<HostId>,
    /// The members that a recovery on this host has kept. Until they show their new certificates, no record has them.
    recovered_peers: Option<Vec<SavedMemberEndpoints>>,
    recovery_changes: u64,
}

impl MembershipLink {
    pub(crate) fn new(work: mpsc::Sender<IssuerWork>, saver: watch::Sender<Option<SavedMembership>>) -> Self {
        let now = Instant::now();
        let address_saves = TokenBucket::full(ADDRESS_SAVE_RATE, now);
        let recovery_changes = saver.borrow().as_ref().map_or(0, |saved| saved.recovery_changes);
        Self {
            work,
            saver,
            has_unsaved_changes: false,
            must_save: false,
            next_save: now,
            address_saves,
            removed: None,
            recovered_peers: None,
            recovery_changes,
        }
    }

    pub(super) fn saved(&self) -> watch::Ref<'_, Option<SavedMembership>> {
        self.saver.borrow()
    }

    /// Returns whether the membership has changed.
    pub(super) fn handle_change(&mut self, change: MembershipChange, parts: &DriverParts, gossip: &mut Gossip) -> bool {
        let now = Instant::now();
        match change {
            MembershipChange::PublishAuthority(records) => gossip.publish_authority(records, now),
            MembershipChange::AnswerCertificate { host, nonce, certificate } => {
                gossip.answer_certificate_request(host, nonce, *certificate, now);
            }
            MembershipChange::OwnCertificate(certificate) => {
                if let Err(error) = gossip.set_certificate(*certificate, now) {
                    parts.events.warn("certificate-refused", None, error.to_string());
                }
            }
            MembershipChange::BecomeIssuer => gossip.set_issuer(true),
            MembershipChange::StopIssuing => gossip.set_issuer(false),
            MembershipChange::Introduce(introduction) => gossip.introduce(*introduction, now),
            MembershipChange::RenewNow => gossip.renew_certificate(now),
            MembershipChange::Reissued(certificate) => gossip.publish_reissued(&certificate, now),
            MembershipChange::Recovery(change, done) => _ = done.send(self.apply_recovery(*change, parts, gossip)),
            MembershipChange::MembersSince(since, answer) => {
                let _ = answer.send(gossip.members_since(since));
                return false;
            }
            MembershipChange::Hear(answer) => {
                let _ = answer.send(gossip.heard());
                return false;
            }
            MembershipChange::Members(answer) => {
                let _ = answer.send(gossip.members());
                return false;
            }
            MembershipChange::Tokens(tokens) => {
                gossip.set_tokens(tokens, now);
                return false;
            }
            MembershipChange::AnswerJoin(origin, datagram, admitted) => {
                gossip.answer_join(origin, datagram, admitted.map(|it| *it), now);
                return false;
            }
            MembershipChange::PublishIssuer(version, body) => {
                gossip.publish_issuer(version, &body, now);
                return false;
            }
            MembershipChange::RequestRegrant { request, attempt, sent } => {
                let _ = sent.send(gossip.request_regrant(request, attempt));
                return false;
            }
        }
        self.must_save = true;
        true
    }

    /// Returns the number of the change.
    fn apply_recovery(&mut self, change: RecoveryChange, parts: &DriverParts, gossip: &mut Gossip) -> u64 {
        let now = Instant::now();
        if let Some(key) = change.pin {
            gossip.pin_recovery_key(key, now);
        }
        gossip.publish_authority(change.records, now);

        if let Some((certificate, kept)) = change.recovered {
            if let Err(error) = gossip.set_certificate(certificate, now) {
                parts.events.warn("certificate-refused", None, error.to_string());
            }
            gossip.set_issuer(true);
            let to_save = |member: &MemberIntroduction| SavedMemberEndpoints {
                certificate: EncodedBytes(member.certificate.to_bytes()),
                endpoints: member.endpoints.clone(),
            };
            self.recovered_peers = Some(kept.iter().map(to_save).collect());
            gossip.introduce_all(kept, now);
        }

        publish(&parts.member_state, gossip);
        self.recovery_changes += 1;
        self.recovery_changes
    }

    pub(super) fn handle_event(&mut self, event: &GossipEvent, parts: &DriverParts, gossip: &Gossip) {
        // `status` learns of it through the save.
        self.must_save |= matches!(event, GossipEvent::ClockSuspected { .. });
        let events = &parts.events;
        let name = |host: &HostId| parts.gossip_view.name_of(*host, &parts.peer_table);
        match event {
            GossipEvent::MemberAdded { host } => {
                let name = gossip.member(*host).map_or_else(|| host.to_string(), |member| member.name);
                events.info("member-added", Some(&name), "its certificate is from a trusted authority");
                self.has_unsaved_changes = true;
            }
            GossipEvent::EphemeralRemoved { host } => {
                events.info("member-removed", Some(&name(host)), "it was short-lived, and an issuer has removed it");
                end_member_flows(*host, parts);
                parts.peer_table.retire(*host);
                self.removed = Some(*host);
                self.must_save = true;
            }
            GossipEvent::MemberRevoked { host } if self.removed.take() == Some(*host) => {}
            GossipEvent::OwnIdentityRevoked if gossip.is_own_removed() => {
                events.warn("removed", None, "this short-lived host was removed: members no longer talk to it");
                self.must_save = true;
            }
            GossipEvent::MemberRevoked { host } => {
                let cause = if gossip.revoked().contains(host) { "an authority revoked it" } else { "the key that signed its certificate is retired" };
                events.warn("member-revoked", Some(&name(host)), format!("{cause}: its sessions and flows are cut"));
                self.must_save = true;
            }
            GossipEvent::OwnIdentityRevoked => {
                events.record(
                    Severity::Error,
                    "revoked",
                    None,
                    "an authority revoked this host: members no longer talk to it; `overlayctl leave` resets it",
                );
                self.must_save = true;
            }
            GossipEvent::TrustChanged => {
                parts.member_state.issuer_updates.send_modify(|_| ());
                self.must_save = true;
            }
            GossipEvent::RecoveryKeyPinned { key } => {
                events.warn("recovery-key-pinned", Some(&key.to_string()), "its holder can replace the authority");
                self.must_save = true;
            }
            GossipEvent::AuthorityRecovered { authority } => {
                let cause = "the recovery key has replaced the authority; members return with new certificates";
                events.warn("authority-recovered", Some(&authority.to_string()), cause);
            }
            GossipEvent::ExpiredMemberCutOff { host } => {
                events.warn("member-expired", Some(&name(host)), "its certificate has expired: its flows are cut");
            }
            GossipEvent::JoinReceived { from, datagram } => {
                // A full queue is the limit on what joiners can ask; they ask again.
                let _ = self.work.try_send(IssuerWork::Join { from: *from, datagram: datagram.clone() });
            }
            GossipEvent::CertificateRequested { host, nonce, held } => {
                let _ = self.work.try_send(IssuerWork::Renew { host: *host, nonce: *nonce, held: held.clone() });
            }
            GossipEvent::RegrantRequested { host, request } => {
                let _ = self.work.try_send(IssuerWork::Regrant(*host, *request));
            }
            GossipEvent::CertificateRenewed { certificate } => {
                events.info(
                    "certificate-renewed",
                    None,
                    format!("this host's certificate has number {}", certificate.certificate.serial),
                );
                self.must_save = true;
            }
            GossipEvent::ClockSuspected { suspected: true } => events.record(
                Severity::Error,
                "clock",
                None,
                "most certificates are outside their validity period, so this host's clock must be wrong: all are accepted for now",
            ),
            GossipEvent::ClockSuspected { suspected: false } => events.info("clock", None, "certificate validity is checked again"),
            GossipEvent::RecordChanged { key } => {
                self.has_unsaved_changes = true;
                if key.kind == RecordKind::HOST && key.owner != parts.host_info.id && !self.must_save {
                    self.must_save = self.address_saves.take(ADDRESS_SAVE_RATE, 1, Instant::now());
                }
                if ISSUER_RECORD_KINDS.contains(&key.kind) {
                    parts.member_state.issuer_updates.send_modify(|_| ());
                }
            }
            _ => {}
        }
    }

    /// Saves what cannot wait, and returns when the rest should be saved.
    pub(super) fn end_iteration(&mut self, parts: &DriverParts, gossip: &Gossip, now: Instant) -> Option<Instant> {
        if gossip.has_caught_up() {
            parts.member_state.issuer_updates.send_if_modified(|has_caught_up| !std::mem::replace(has_caught_up, true));
        }
        let is_due = self.has_unsaved_changes && self.next_save <= now;
        if is_due {
            self.next_save = now + SAVE_EVERY;
        }
        if is_due || self.must_save {
            (self.has_unsaved_changes, self.must_save) = (false, false);
            self.save(parts, gossip);
        }
        self.has_unsaved_changes.then_some(self.next_save)
    }

    fn save(&mut self, parts: &DriverParts, gossip: &Gossip) {
        // A host without a certificate has nothing to save.
        let Some(mut saved) = self.saver.borrow().clone() else { return };
        saved.authorities = gossip.trusted().iter().map(|key| overlay_config::PublicKey(*key.as_bytes())).collect();
        if let Some(certificate) = gossip.certificate() {
            saved.certificate = EncodedBytes(certificate.to_bytes());
        }
        saved.records = records_to_save(gossip, &saved.records);
        if let Some(peers) = self.recovered_peers.take() {
            saved.peers = peers;
        }
        saved.recovery_changes = self.recovery_changes;
        saved.cluster_policy = parts.policy_state.state.load().tracker.save();
        publish(&parts.member_state, gossip);
        self.saver.send_if_modified(|newest| newest.replace(saved) != *newest);
    }
}

/// Cuts the flows of a revoked or expired member. Its routes have gone with the rebuild.
pub(super) fn end_revoked_flows(event: &GossipEvent, parts: &DriverParts) {
    if let GossipEvent::MemberRevoked { host } | GossipEvent::ExpiredMemberCutOff { host } = event {
        end_member_flows(*host, parts);
    }
}

fn end_member_flows(host: HostId, parts: &DriverParts) {
    if let Some(peer) = parts.peer_table.member(host) {
        parts.packet_path.offloader.take_over();
        let cut = parts
            .packet_path
            .conntrack
            .kill(&ConntrackSelector { peer: Some(peer.index), ..ConntrackSelector::default() });
        tracing::info!(peer = %peer.name, flows = cut, "flows cut");
    }
}

/// Publishes this host's certificate and the trusted authorities to the other tasks.
pub(crate) fn publish(member_state: &MembershipState, gossip: &Gossip) {
    member_state.own_certificate.store(gossip.certificate().cloned().map(Arc::new));
    member_state.trusted.store(Arc::new(gossip.trusted().to_vec()));
    member_state.revoked.store(Arc::new(gossip.revoked().clone()));
    member_state.authority.store(Arc::new(gossip.authority_view()));
    member_state.is_removed.store(gossip.is_own_removed(), std::sync::atomic::Ordering::Relaxed);
    member_state.time_floor.store(gossip.time_floor(), std::sync::atomic::Ordering::Relaxed);
    member_state.is_clock_suspect.store(gossip.is_clock_suspect(), std::sync::atomic::Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use overlay_control::api::InitRequest;
    use overlay_routing::gossip::{GossipConfig, OwnHost, cluster_id};
    use overlay_routing::identity::IdentityKey;
    use overlay_routing::membership::TokenRequest;
    use overlay_wire::membership::{MemberLabels, MemberRights};
    use overlay_wire::policy::DefaultPolicy;
    use overlay_wire::{Encapsulation, Mtu};

    use super::*;
    use crate::membership::create;

    fn key(host: u8) -> IdentityKey {
        IdentityKey::from_bytes(&[host; 32])
    }

    /// A host that starts with what it kept.
    fn start(host: u8, saved: &SavedMembership, endpoints: Vec<SocketAddr>, epoch: u64) -> Gossip {
        let now = Instant::now();
        let own = OwnHost {
            name: format!("h{host}"),
            endpoints,
            wireguard_key: [host; 32],
            encapsulation: Encapsulation::Wireguard,
            mtu: Mtu::ETHERNET,
            features: 0,
            software: "test".to_owned(),
            prefixes: Vec::new(),
        };
        let (members, foreign) = (Vec::new(), Vec::new());
        let config = GossipConfig { identity: key(host), cluster: cluster_id("prod"), own, members, foreign };
        let mut gossip = Gossip::new(config, [host; 32], now, epoch).expect("a valid configuration");
        enter(&mut gossip, saved, false, now).expect("its certificate counts");
        gossip
    }

    #[test]
    fn addresses_of_members_outlive_starts_without_contact() {
        let request = InitRequest {
            cluster: "prod".to_owned(),
            name: None,
            pool: ["10.42.0.0/16", "fd42::/48"].map(|prefix| prefix.parse().expect("a prefix")).to_vec(),
            trusted_underlay: Vec::new(),
            encapsulation: Encapsulation::Wireguard,
            policy: DefaultPolicy::Members,
            force: false,
        };
        let (mut saved, mut issuer) = create(&request, &key(1), "h1", 51821).expect("a cluster");
        let invitation = TokenRequest {
            uses: 1,
            ttl_secs: 60,
            labels: MemberLabels::new(),
            rights: MemberRights::NONE,
            name: None,
            subnets: Vec::new(),
            allow: Vec::new(),
        };
        let pending = issuer.admit(&key(2).public(), "h2", &invitation, unix_now()).expect("there is room");
        let certificate = issuer.commit(pending).expect("nothing came between");
        let address = SocketAddr::from(([192, 0, 2, 2], 51821));
        let other = SavedMembership { certificate: EncodedBytes(certificate.to_bytes()), ..saved.clone() };
        saved.records = records_to_save(&start(2, &other, vec![address], 1), &[]);
        for epoch in 1..=3 {
            let gossip = start(1, &saved, Vec::new(), epoch);
            let member = gossip.member(key(2).host_id()).expect("its certificate was kept");
            assert_eq!(member.candidates, [address], "start {epoch}");
            saved.records = records_to_save(&gossip, &saved.records);
        }
        // Without its certificate it is not a member.
        let before = std::mem::take(&mut saved.records);
        let records = records_to_save(&start(1, &saved, Vec::new(), 4), &before);
        assert!(decode(&records).all(|record| record.key.owner == key(1).host_id()));
    }
}
