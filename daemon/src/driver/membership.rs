//! The director's part in certificate-based membership: it gives gossip the saved state, saves what gossip learns, and
//! cuts off hosts that an authority has revoked.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use overlay_control::api::Severity;
use overlay_control::{ApiError, Code};
use overlay_dataplane::FlowSelector;
use overlay_forwarder::peers::PeerKind;
use overlay_routing::gossip::{Gossip, GossipEvent, Introduction, Membership};
use overlay_routing::identity::IdentityPublic;
use overlay_wire::HostId;
use overlay_wire::gossip::codec::Reader;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::membership::SignedCertificate;

use super::Director;
use crate::changes::director_handle::MembershipChange;
use crate::membership::{Bytes, MembershipState, SavedMembership, Work};
use crate::process::clock::unix_now;

/// The kinds of records that an issuer goes by.
const FOR_ISSUERS: [RecordKind; 4] =
    [RecordKind::CERTIFICATE, RecordKind::AUTHORITY, RecordKind::ISSUER, RecordKind::REISSUED];

fn decode(records: &[Bytes]) -> impl Iterator<Item = Record> {
    records.iter().filter_map(|bytes| Record::decode(&mut Reader::new(&bytes.0)).ok())
}

/// The records to keep: those that gossip holds, and the HOST records kept `before` of members that have not sent theirs since the
/// start. Gossip takes nothing but the addresses out of these, and the next start needs them too.
fn records_to_save(gossip: &Gossip, before: &[Bytes]) -> Vec<Bytes> {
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
        Bytes(bytes)
    };
    held.into_iter().chain(missed).map(encode).collect()
}

/// Converts a saved membership into the form that gossip takes.
fn membership(saved: &SavedMembership, is_issuer: bool) -> Membership {
    let introductions = saved.peers.iter().filter_map(|peer| {
        let certificate = SignedCertificate::decode(&peer.certificate.0).ok()?;
        Some(Introduction { certificate, endpoints: peer.endpoints.clone() })
    });
    Membership {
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
            "this host's membership does not count",
            error.to_string(),
            "`overlayctl leave`, then join again with a new token; keep a backup of identity.key with the state",
        )
    })
}

impl Director {
    /// Gives gossip the current wall-clock time.
    pub(super) fn update_wall_clock(&mut self) {
        self.gossip.set_unix_time(unix_now(), Instant::now());
    }

    pub(super) fn membership_change(&mut self, change: MembershipChange) {
        let now = Instant::now();
        match change {
            MembershipChange::PublishAuthority(records) => self.gossip.publish_authority(records, now),
            MembershipChange::AnswerCertificate { host, nonce, certificate } => {
                self.gossip.answer_certificate_request(host, nonce, *certificate, now);
            }
            MembershipChange::OwnCertificate(certificate) => {
                if let Err(error) = self.gossip.set_certificate(*certificate, now) {
                    self.parts.events.warn("certificate-refused", None, error.to_string());
                }
            }
            MembershipChange::BecomeIssuer => self.gossip.set_issuer(true),
            MembershipChange::StopIssuing => self.gossip.set_issuer(false),
            MembershipChange::Introduce(introduction) => self.gossip.introduce(*introduction, now),
            MembershipChange::RenewNow => self.gossip.renew_certificate(now),
            MembershipChange::Reissued(certificate) => self.gossip.publish_reissued(&certificate, now),
            MembershipChange::Hear(answer) => {
                let _ = answer.send(self.gossip.heard());
                return;
            }
            MembershipChange::PublishIssuer(version, body) => {
                self.gossip.publish_issuer(version, &body, now);
                return self.drain_in_time();
            }
            MembershipChange::RequestRegrant { request, attempt, sent } => {
                let _ = sent.send(self.gossip.request_regrant(request, attempt));
                return self.transmit();
            }
        }
        self.drain(true);
        self.keep();
    }

    /// Does what an event about membership asks for, beyond the rebuild that follows. Gives the host to be cut off.
    pub(super) fn membership_event(&mut self, event: &GossipEvent) -> Option<HostId> {
        // `status` hears of it when something is kept.
        self.must_save |= matches!(event, GossipEvent::ClockSuspected { .. });
        let events = self.parts.events.clone();
        let name = |host: &HostId| self.parts.gossip_view.name_of(*host, &self.parts.peer_table);
        match event {
            GossipEvent::MemberAdded { host } => {
                let name = self.gossip.member(*host).map_or_else(|| host.to_string(), |member| member.name);
                events.info("member-added", Some(&name), "its certificate is of a trusted authority");
                self.has_unsaved_changes = true;
            }
            GossipEvent::MemberRevoked { host } => {
                events.warn("member-revoked", Some(&name(host)), "an authority revoked it: its sessions and flows are cut");
                self.must_save = true;
                return Some(*host);
            }
            GossipEvent::OwnIdentityRevoked => {
                events.record(
                    Severity::Error,
                    "revoked",
                    None,
                    "an authority revoked this host: no member talks to it any more; `overlayctl leave` makes it new",
                );
                self.must_save = true;
            }
            GossipEvent::TrustChanged => self.must_save = true,
            GossipEvent::JoinReceived { from, datagram } => {
                // A full queue is the limit on what joiners can ask; they ask again.
                let _ = self.work.try_send(Work::Join { from: *from, datagram: datagram.clone() });
            }
            GossipEvent::CertificateRequested { host, nonce, held } => {
                let _ = self.work.try_send(Work::Renew { host: *host, nonce: *nonce, held: held.clone() });
            }
            GossipEvent::RegrantRequested { host, request } => {
                let _ = self.work.try_send(Work::Regrant(*host, *request));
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
                "most certificates are out of their time at once, so this host's clock must be wrong: they all count for now",
            ),
            GossipEvent::ClockSuspected { suspected: false } => events.info("clock", None, "certificates are judged again"),
            GossipEvent::RecordChanged { key } => {
                self.has_unsaved_changes = true;
                if FOR_ISSUERS.contains(&key.kind) {
                    self.parts.member_state.issuer_news.send_modify(|_| ());
                }
            }
            _ => {}
        }
        None
    }

    /// Cuts the flows of a host that is no member any more; its session went with the rebuild.
    pub(super) fn cut(&self, host: HostId) {
        if let Some(peer) = self.parts.peer_table.find_peer(&PeerKind::Member(host)) {
            let selector = FlowSelector { peer: Some(peer.index), ..FlowSelector::default() };
            self.parts.packet_path.offloader.take_over();
            let cut = self.parts.packet_path.conntrack.kill(&selector);
            tracing::info!(peer = %peer.name, flows = cut, "flows cut");
        }
    }

    /// The membership to save now; `None` on a host without a certificate.
    fn membership_to_save(&self) -> Option<SavedMembership> {
        let mut saved = self.keeper.borrow().clone()?;
        saved.authorities =
            self.gossip.trusted().iter().map(|key| overlay_config::PublicKey(*key.as_bytes())).collect();
        if let Some(certificate) = self.gossip.certificate() {
            saved.certificate = Bytes(certificate.to_bytes());
        }
        saved.records = records_to_save(&self.gossip, &saved.records);
        saved.cluster_policy = self.policy.save();
        Some(saved)
    }

    /// Gives the keeper what changed.
    pub(super) fn keep(&mut self) {
        (self.has_unsaved_changes, self.must_save) = (false, false);
        let Some(saved) = self.membership_to_save() else { return };
        publish(&self.parts.member_state, &self.gossip);
        self.keeper.send_if_modified(|newest| {
            let differs = newest.as_ref() != Some(&saved);
            *newest = Some(saved);
            differs
        });
    }
}

/// Publishes this host's certificate and the trusted authorities to the other tasks.
pub(crate) fn publish(member_state: &MembershipState, gossip: &Gossip) {
    member_state.own_certificate.store(gossip.certificate().cloned().map(Arc::new));
    member_state.trusted.store(Arc::new(gossip.trusted().to_vec()));
    member_state.revoked.store(Arc::new(gossip.revoked().clone()));
    member_state.is_clock_suspect.store(gossip.is_clock_suspect(), std::sync::atomic::Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use overlay_control::api::InitRequest;
    use overlay_routing::gossip::{GossipConfig, OwnHost, cluster_id};
    use overlay_routing::identity::IdentityKey;
    use overlay_routing::membership::TokenRequest;
    use overlay_wire::membership::{Labels, Rights};
    use overlay_wire::policy::DefaultPolicy;
    use overlay_wire::{Encapsulation, Mtu};

    use super::*;
    use crate::membership::found;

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
        let (mut saved, mut issuer) = found(&request, &key(1), "h1", 51821).expect("a cluster");
        let invitation = TokenRequest {
            uses: 1,
            ttl_secs: 60,
            labels: Labels::new(),
            rights: Rights::NONE,
            name: None,
            subnets: Vec::new(),
            allow: Vec::new(),
        };
        let pending = issuer.admit(&key(2).public(), "h2", &invitation, unix_now()).expect("there is room");
        let certificate = issuer.commit(pending).expect("nothing came between");
        let address = SocketAddr::from(([192, 0, 2, 2], 51821));
        let other = SavedMembership { certificate: Bytes(certificate.to_bytes()), ..saved.clone() };
        saved.records = records_to_save(&start(2, &other, vec![address], 1), &[]);
        for epoch in 1..=3 {
            let gossip = start(1, &saved, Vec::new(), epoch);
            let member = gossip.member(key(2).host_id()).expect("its certificate was kept");
            assert_eq!(member.candidates, [address], "start {epoch}");
            saved.records = records_to_save(&gossip, &saved.records);
        }
        // Without its certificate it is no member.
        let before = std::mem::take(&mut saved.records);
        let records = records_to_save(&start(1, &saved, Vec::new(), 4), &before);
        assert!(decode(&records).all(|record| record.key.owner == key(1).host_id()));
    }
}
