//! Which authorities are trusted, which hosts are revoked, and which certificates are currently valid.
//!
//! Trust is a pure fold over the pinned keys and the authorities' own statements. An authority names its successor, and
//! from then on both are trusted; only a successor can retire its predecessors. The sets of revoked and of removed hosts only grow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::membership::authority::KEYS_SHARD;
use overlay_wire::membership::certificate::decode_certificate_body;
use overlay_wire::membership::{AuthorityBody, CaId, Rights, SerialRanges, SignedCertificate};

use super::config::GossipError;
use super::local::LocalHost;
use super::outbox::Outbox;
use super::peer::Peer;
use super::peers::Peers;
use super::store::Store;
use super::transport::{Transport, record_messages};
use super::view::{Authority, GossipEvent, MemberState, Standing};
use crate::identity::IdentityPublic;
use crate::membership::{CertificateError, ca_id, is_older, supersedes, verify_certificate};
use crate::ownership::Owner;
use crate::rib::Rib;

/// The most authorities in one chain of successors.
const MAX_CHAIN: usize = 16;
/// The time after a start within which all running members answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(60);
/// Datagrams of authority records handed over to a member that came up; a digest exchange brings the rest.
const MAX_HANDED_OVER: usize = 4;

/// The holder of a reissued certificate.
pub(super) enum Reissued {
    /// A member. The certificate applies to it from now on.
    Member(HostId),
    /// This host, which has to adopt it.
    Own(Box<SignedCertificate>),
}

/// The state machine's knowledge of authorities.
pub(super) struct Trust {
    local: Arc<LocalHost>,
    pinned: Vec<IdentityPublic>,
    /// Derived: the authorities whose certificates and revocations are accepted.
    trusted: Vec<IdentityPublic>,
    /// Derived: the authorities that a trusted one has succeeded. Only their statement about keys is kept.
    retired: BTreeSet<CaId>,
    revoked: BTreeSet<HostId>,
    /// The short-lived hosts that were removed.
    removed: SerialRanges,
    /// The wall clock as last set, and when that was.
    unix: Option<(u64, Instant)>,
    certificate: Option<SignedCertificate>,
    standing: Standing,

    clock_suspect: bool,
    own_revoked: bool,
    /// The newest certificate that an issuer has published for each member.
    reissued: BTreeMap<HostId, SignedCertificate>,
}

impl Trust {
    pub(super) fn new(local: Arc<LocalHost>) -> Self {
        Self {
            local,
            pinned: Vec::new(),
            trusted: Vec::new(),
            retired: BTreeSet::new(),
            revoked: BTreeSet::new(),
            removed: SerialRanges::default(),
            unix: None,
            certificate: None,
            standing: Standing::default(),
            clock_suspect: false,
            own_revoked: false,
            reissued: BTreeMap::new(),
        }
    }

    pub(super) fn trusted(&self) -> &[IdentityPublic] {
        &self.trusted
    }

    pub(super) fn revoked(&self) -> &BTreeSet<HostId> {
        &self.revoked
    }

    /// Whether a certificate is of a short-lived host that was removed.
    pub(super) fn is_removed(&self, signed: &SignedCertificate) -> bool {
        self.removed.removes(&signed.certificate)
    }

    /// The record that tells a short-lived host of its removal.
    pub(super) fn proof_of_removal(&self, store: &Store, certificate: &Record) -> Option<Record> {
        let signed = decode_certificate_body(&certificate.body).ok().filter(|signed| self.is_removed(signed))?;
        self.verify(&signed).ok().filter(|identity| identity.host_id() == certificate.key.owner)?;

        let removes = |record: &&Record| matches!(AuthorityBody::decode(&record.body), Ok(AuthorityBody::Removed(ranges)) if ranges.removes(&signed.certificate));
        // The host may have slept through a rotation, so the authority that it knows comes first.
        let mut owners = std::iter::once(signed.certificate.ca.as_owner()).chain(self.authorities());
        owners.find_map(|owner| store.of_kind(owner, RecordKind::AUTHORITY).find(removes)).cloned()
    }

    /// This host's certificate.
    pub(super) fn certificate(&self) -> Option<&SignedCertificate> {
        self.certificate.as_ref()
    }

    /// The standing of this host's certificate.
    pub(super) fn standing(&self) -> Standing {
        self.standing
    }

    pub(super) fn is_clock_suspect(&self) -> bool {
        self.clock_suspect
    }

    pub(super) fn is_own_revoked(&self) -> bool {
        self.own_revoked
    }

    pub(super) fn set_certificate(&mut self, certificate: Option<SignedCertificate>) {
        self.certificate = certificate;
    }

    /// Replaces the keys from which trust starts; [`Self::refresh`] must follow.
    pub(super) fn pin(&mut self, keys: Vec<IdentityPublic>) {
        self.pinned = keys;
    }

    pub(super) fn set_unix_time(&mut self, unix: u64, now: Instant) {
        self.unix = Some((unix, now));
    }

    /// The wall clock when it was last set.
    pub(super) fn unix_last_set(&self) -> Option<u64> {
        self.unix.map(|(unix, _)| unix)
    }

    /// The current wall clock; `None` until it has been set.
    pub(super) fn unix_now(&self, now: Instant) -> Option<u64> {
        self.unix.map(|(unix, at)| unix.saturating_add(now.saturating_duration_since(at).as_secs()))
    }

    /// A certificate's standing, judged by time alone.
    fn by_time(&self, certificate: &SignedCertificate, unix: u64) -> Standing {
        match &certificate.certificate {
            certificate if unix < certificate.not_before => Standing::NotYet,
            certificate if unix >= certificate.not_after => Standing::Expired,
            _ => Standing::Full,
        }
    }

    fn is_authority(&self, owner: HostId) -> bool {
        self.retired.contains(&CaId(owner.0)) || self.key_of(owner).is_some()
    }

    /// The owner ids of authority records.
    pub(super) fn authorities(&self) -> impl Iterator<Item = HostId> {
        let trusted = self.trusted.iter().map(|key| ca_id(key).as_owner());
        trusted.chain(self.retired.iter().map(|id| id.as_owner()))
    }

    pub(super) fn key_of(&self, owner: HostId) -> Option<IdentityPublic> {
        self.trusted.iter().find(|key| ca_id(key).as_owner() == owner).copied()
    }

    /// Verifies a certificate against the trusted authorities and returns its holder.
    pub(super) fn verify(&self, certificate: &SignedCertificate) -> Result<IdentityPublic, CertificateError> {
        verify_certificate(certificate, &self.local.cluster, &self.trusted)
    }

    /// Checks that a certificate is this host's and was signed by one of `trusted`.
    pub(super) fn check_own(
        &self,
        certificate: &SignedCertificate,
        trusted: &[IdentityPublic],
    ) -> Result<(), GossipError> {
        let identity = verify_certificate(certificate, &self.local.cluster, trusted)?;
        if identity == self.local.identity.public() { Ok(()) } else { Err(GossipError::ForeignCertificate) }
    }

    /// Whether a trusted authority signed an AUTHORITY record.
    pub(super) fn is_genuine_authority(&self, record: &Record) -> bool {
        let Ok(body) = AuthorityBody::decode(&record.body) else { return false };
        if !body.fits_shard(record.key.shard) {
            return false;
        }
        let owner = record.key.owner;
        let key = match (self.key_of(owner), &body) {
            (Some(key), AuthorityBody::Keys { key: said, .. }) if key.as_bytes() == said => key,
            (Some(key), AuthorityBody::Revoked(_) | AuthorityBody::Removed(_)) => key,
            // A retired authority can only point hosts with no newer information to its successor.
            (None, AuthorityBody::Keys { key: said, .. }) if self.retired.contains(&CaId(owner.0)) => {
                match IdentityPublic::from_bytes(said) {
                    Ok(key) if ca_id(&key).as_owner() == owner => key,
                    _ => return false,
                }
            }
            _ => return false,
        };
        key.verify(&record.signed_bytes(&self.local.cluster), &record.signature).is_ok()
    }

    /// Derives trust and revocations from the stored records. Returns whether they changed.
    pub(super) fn refresh(&mut self, store: &mut Store) -> bool {
        let mut statements = BTreeMap::new();
        let mut revoked: Vec<(HostId, Vec<HostId>)> = Vec::new();
        let mut removed = Vec::new();
        for record in store.iter().filter(|record| record.key.kind == RecordKind::AUTHORITY) {
            match AuthorityBody::decode(&record.body) {
                Ok(AuthorityBody::Keys { successor, retired, .. }) => {
                    let successor = successor.and_then(|key| IdentityPublic::from_bytes(&key).ok());
                    statements.insert(CaId(record.key.owner.0), (successor, retired));
                }
                Ok(AuthorityBody::Revoked(hosts)) => revoked.push((record.key.owner, hosts)),
                Ok(AuthorityBody::Removed(ranges)) => removed.push((record.key.owner, ranges)),
                Err(_) => {}
            }
        }
        let (trusted, retired) = fold(&self.pinned, &statements);
        let before = self.revoked.len();
        let is_trusted = |owner: HostId| trusted.iter().any(|key| ca_id(key).as_owner() == owner);
        self.revoked.extend(revoked.into_iter().filter(|(owner, _)| is_trusted(*owner)).flat_map(|(_, hosts)| hosts));

        removed.retain(|(owner, ranges)| is_trusted(*owner) && !self.removed.covers(ranges));
        removed.iter().for_each(|(_, ranges)| self.removed.merge(ranges));
        // For this host itself, a removal is like a revocation.
        if self.certificate.as_ref().is_some_and(|own| self.is_removed(own)) {
            self.revoked.insert(self.local.host);
        }

        let changed =
            before != self.revoked.len() || !removed.is_empty() || trusted != self.trusted || retired != self.retired;
        if !changed {
            return false;
        }
        for ca in &retired {
            let owner = ca.as_owner();
            store.retain_of(owner, |key| key.shard == KEYS_SHARD);
        }
        (self.trusted, self.retired) = (trusted, retired);
        true
    }

    /// The members that are revoked or removed, or whose authority is no longer trusted.
    pub(super) fn excluded_members(&self, peers: &Peers) -> Vec<HostId> {
        let is_out = |host: HostId, authority: &Authority| {
            let by_authority = match authority {
                Authority::Static => false,
                Authority::Certificate(held) => {
                    self.key_of(held.certificate.ca.as_owner()).is_none() || self.is_removed(held)
                }
            };
            by_authority || self.revoked.contains(&host)
        };

        peers.values().filter(|peer| is_out(peer.host, &peer.authority)).map(|peer| peer.host).collect()
    }

    /// Forgets the reissued certificate of an excluded member.
    pub(super) fn forget(&mut self, host: HostId) {
        self.reissued.remove(&host);
    }

    /// Reports, once, that this host has been revoked.
    pub(super) fn report_own_revocation(&mut self, outbox: &mut Outbox) {
        if !self.own_revoked && self.revoked.contains(&self.local.host) {
            self.own_revoked = true;
            outbox.emit(GossipEvent::OwnIdentityRevoked);
        }
    }

    /// Sends the authority records to a member that has come up, before anything else.
    pub(super) fn hand_over_authority(&self, transport: &mut Transport, store: &Store, host: HostId) {
        let of_authority = |record: &&Record| record.key.kind == RecordKind::AUTHORITY;
        // Look up by owner: scanning all members' records would dominate the cost when many come back at once.
        let of_owners = self.authorities().flat_map(|owner| store.of_owner(owner));
        let records: Vec<Record> = of_owners.filter(of_authority).cloned().collect();
        let messages = record_messages(records);
        messages.iter().take(MAX_HANDED_OVER).for_each(|message| transport.send(host, message));
    }

    /// Checks every certificate against the wall clock. Returns whether any standing changed.
    pub(super) fn judge_standings(&mut self, peers: &mut Peers, outbox: &mut Outbox, rib: &Rib, now: Instant) -> bool {
        let Some(unix) = self.unix_now(now) else { return false };
        let of_peers = peers.values().filter_map(|peer| match &peer.authority {
            Authority::Certificate(held) => Some((peer.host, self.by_time(held, unix))),
            Authority::Static => None,
        });
        let own = self.certificate.as_ref().map(|held| (self.local.host, self.by_time(held, unix)));
        let mut standings: Vec<(HostId, Standing)> = of_peers.chain(own).collect();
        // A member that is gone renews nothing, so its expired certificate says nothing about our clock. Right after a
        // start it is not yet known who is gone.
        let is_gone = |host: &HostId| {
            peers.get(host).is_some_and(|peer| match peer.state {
                MemberState::New => now.saturating_duration_since(peer.since) > ANSWERS_WITHIN,
                state => !state.is_reachable(),
            })
        };
        let valid = standings.iter().filter(|(_, standing)| *standing == Standing::Full).count();
        let ended = standings.iter().filter(|(host, standing)| *standing != Standing::Full && !is_gone(host)).count();
        // If most certificates seem to have ended, it is more likely that this host's clock is wrong.
        let suspect = ended > valid;
        if suspect {
            standings.iter_mut().for_each(|(_, standing)| *standing = Standing::Full);
        }
        if suspect != self.clock_suspect {
            self.clock_suspect = suspect;
            outbox.emit(GossipEvent::ClockSuspected { suspected: suspect });
        }
        let mut changed = false;
        for (host, standing) in standings {
            let before = if host == self.local.host {
                std::mem::replace(&mut self.standing, standing)
            } else {
                let Some(peer) = peers.get_mut(&host) else { continue };
                let before = std::mem::replace(&mut peer.standing, standing);
                if before == Standing::Full && standing != Standing::Full {
                    let owner = Owner::Member(host);
                    peer.frozen = rib.best().filter(|claim| claim.owner == owner).map(|claim| claim.prefix).collect();
                } else if standing == Standing::Full {
                    peer.frozen.clear();
                }
                before
            };
            if before != standing {
                changed = true;
                outbox.emit(GossipEvent::StandingChanged { host, standing });
            }
        }
        changed
    }

    /// Whether a record that another member offers is worth asking for.
    pub(super) fn is_wanted(&self, peers: &Peers, key: &RecordKey) -> bool {
        let is_newcomer =
            key.kind == RecordKind::CERTIFICATE && !self.trusted.is_empty() && !self.revoked.contains(&key.owner);
        let is_known = key.owner == self.local.host || peers.contains_key(&key.owner);
        if key.kind == RecordKind::AUTHORITY {
            let is_live = self.key_of(key.owner).is_some();
            return is_live || (key.shard == KEYS_SHARD && self.is_authority(key.owner));
        }
        is_known || is_newcomer
    }

    /// Whether a certificate's validity has begun, as far as this host's clock can tell.
    pub(super) fn has_begun(&self, signed: &SignedCertificate, now: Instant) -> bool {
        self.clock_suspect || self.unix_now(now).is_none_or(|unix| signed.certificate.not_before <= unix)
    }

    /// The certificate of a member or of this host.
    pub(super) fn certificate_of<'a>(&'a self, peers: &'a Peers, host: HostId) -> Option<&'a SignedCertificate> {
        if host == self.local.host { self.certificate() } else { peers.get(&host)?.authority.certificate() }
    }

    /// Whether a member or this host may write the cluster's policy now.
    pub(super) fn may_write_policy(&self, peers: &Peers, host: HostId) -> bool {
        let certificate = if host == self.local.host {
            self.certificate.as_ref().filter(|_| self.standing == Standing::Full && !self.own_revoked)
        } else {
            peers.get(&host).filter(|peer| peer.standing == Standing::Full).and_then(|peer| match &peer.authority {
                Authority::Certificate(held) => Some(&**held),
                Authority::Static => None,
            })
        };
        certificate.is_some_and(|held| held.certificate.rights.contains(Rights::POLICY))
    }

    /// Whether a host may define services for the whole cluster.
    pub(super) fn may_define_services(&self, peers: &Peers, host: HostId) -> bool {
        let is_static = match peers.get(&host) {
            Some(peer) => matches!(peer.authority, Authority::Static),
            None => self.certificate.is_none(),
        };
        is_static || self.may_write_policy(peers, host)
    }

    /// Whether a member's CERTIFICATE record may be stored: it must come from a trusted authority and name that member.
    ///
    /// The record of a configured member is stored unchecked, because other hosts may need it.
    pub(super) fn is_acceptable_certificate(&self, peer: &Peer, record: &Record) -> bool {
        if record.key.kind != RecordKind::CERTIFICATE || peer.authority == Authority::Static {
            return true;
        }
        // Withdrawing it would leave the membership without a basis. Members are removed by `forget` and revocation.
        decode_certificate_body(&record.body).is_ok_and(|certificate| {
            // An older certificate may grant what has since been withdrawn. It is accepted only if the current one is
            // not valid yet, which means that its issuer's clock was ahead.
            let is_older = match &peer.authority {
                // A reissued certificate applies regardless of what the member presents, and the member may not have it
                // yet.
                Authority::Certificate(held) if self.reissued.get(&peer.host) == Some(held) => false,
                Authority::Certificate(held) if peer.standing != Standing::NotYet => {
                    is_older(&certificate.certificate, &held.certificate)
                }
                _ => false,
            };
            !is_older
                && verify_certificate(&certificate, &self.local.cluster, &self.trusted) == Ok(peer.member.identity)
        })
    }

    /// The certificates that members still show although a reissued one is in force.
    pub(super) fn outdated_certificates(&self, store: &Store) -> impl Iterator<Item = (HostId, SignedCertificate)> {
        self.reissued.iter().filter_map(|(host, reissued)| {
            let shown = store.shown_certificate(*host)?;
            supersedes(&reissued.certificate, &shown.certificate).then_some((*host, shown))
        })
    }

    /// Extracts the certificate from a stored REISSUED record, if an issuer published it.
    pub(super) fn take_reissued(
        &mut self,
        peers: &Peers,
        store: &Store,
        key: RecordKey,
        now: Instant,
    ) -> Option<Reissued> {
        if key.owner != self.local.host && !peers.get(&key.owner).is_some_and(|peer| peer.authority.has(Rights::ISSUER))
        {
            return None;
        }
        let signed = decode_certificate_body(&store.get(&key)?.body).ok()?;
        let host = self.verify(&signed).ok()?.host_id();
        let is_news = |held: &SignedCertificate| supersedes(&signed.certificate, &held.certificate);
        // A date in the future would suspend the member's rights.
        if !self.has_begun(&signed, now) || !self.reissued.get(&host).is_none_or(is_news) {
            return None;
        }
        if host != self.local.host {
            self.reissued.insert(host, signed);
            Some(Reissued::Member(host))
        } else if self.certificate.as_ref().is_some_and(is_news) {
            Some(Reissued::Own(Box::new(signed)))
        } else {
            None
        }
    }

    /// The certificate in force for a member that presents this one.
    pub(super) fn certificate_in_force(&self, host: HostId, shown: SignedCertificate) -> SignedCertificate {
        let counts = |reissued: &&SignedCertificate| {
            supersedes(&reissued.certificate, &shown.certificate)
                && self.key_of(reissued.certificate.ca.as_owner()).is_some()
        };
        self.reissued.get(&host).filter(counts).cloned().unwrap_or(shown)
    }
}

/// Folds pinned keys and statements about keys into (trusted, retired).
pub(super) fn fold(
    pinned: &[IdentityPublic],
    statements: &BTreeMap<CaId, (Option<IdentityPublic>, Vec<CaId>)>,
) -> (Vec<IdentityPublic>, BTreeSet<CaId>) {
    let mut chain: Vec<IdentityPublic> = Vec::new();
    let mut open: Vec<IdentityPublic> = pinned.to_vec();
    while let Some(key) = open.pop() {
        if chain.len() >= MAX_CHAIN || chain.contains(&key) {
            continue;
        }
        chain.push(key);
        open.extend(statements.get(&ca_id(&key)).and_then(|(successor, _)| *successor));
    }
    // An authority may be retired by any of its direct or indirect successors.
    let follows = |from: CaId, to: CaId| {
        let mut at = from;
        for _ in 0..MAX_CHAIN {
            match statements.get(&at).and_then(|(successor, _)| *successor) {
                Some(next) if ca_id(&next) == to => return true,
                Some(next) => at = ca_id(&next),
                None => return false,
            }
        }
        false
    };
    let retires = |by: CaId, whom: CaId| statements.get(&by).is_some_and(|(_, retired)| retired.contains(&whom));
    let ids: Vec<CaId> = chain.iter().map(ca_id).collect();
    let is_retired = |id: CaId| ids.iter().any(|by| *by != id && retires(*by, id) && follows(id, *by));
    let mut trusted: Vec<IdentityPublic> = chain.iter().filter(|key| !is_retired(ca_id(key))).copied().collect();
    trusted.sort_by_key(ca_id);
    let live: BTreeSet<CaId> = trusted.iter().map(ca_id).collect();
    let mut retired: BTreeSet<CaId> = ids.into_iter().filter(|id| !live.contains(id)).collect();
    for id in &live {
        let of = statements.get(id).map(|(_, retired)| retired.as_slice()).unwrap_or_default();
        retired.extend(of.iter().filter(|id| !live.contains(id)));
    }
    (trusted, retired)
}
