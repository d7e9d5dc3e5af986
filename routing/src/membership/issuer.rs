//! The issuer: the ledger of tokens, the slice of the pool, and every certificate it signed.
//!
//! Only [`Issuer::commit`] changes an [`Issuer`]. An operation returns a [`PendingChange`] value; the caller saves its state
//! and then commits it to get the reply. No reply is sent before its state is saved, so a token or subnet is never
//! handed out twice, whatever happens between the two steps.

mod authority;
mod ephemeral;
mod heard;
mod join;
mod ledger;
mod nodes;
mod recovery;
mod renewal;
mod reservations;
mod token_ends;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use overlay_wire::gossip::Grant;
use overlay_wire::gossip::body::BodyError;
use overlay_wire::gossip::codec::Reader;
use overlay_wire::gossip::names::is_label;
use overlay_wire::membership::certificate::MAX_PREFIX_COUNT;
use overlay_wire::membership::join::MAX_ISSUER_ENDPOINTS;
use overlay_wire::membership::{
    CaId, Certificate, ClusterSettings, EPHEMERAL_LABEL, SerialNumber, SignedCertificate, TokenId,
};
use overlay_wire::{HostId, Prefix};
use zeroize::Zeroizing;

pub use authority::ForgetOutcome;
pub use heard::{ClusterState, LedgerFindings};
pub use join::{JoinContext, JoinDecision, JoinSilence, distinct_name};
pub use nodes::{GatewayAssignment, NodeAttributes};
pub use reservations::SubnetReservations;
pub use token_ends::{TokenEnd, TokenInUse};

use super::slice::AddressFamily;
use super::state::{IssuerConfig, LedgerState, TokenEntry, TokenRequest};
use super::{BACKDATE_SECS, CaKey, GrantRefusal, LedgerStateError, PoolSlice, Token};
use crate::cluster::cluster_id;
use crate::identity::{IdentityKey, IdentityPublic};

/// A token's entry in the ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenView {
    /// Its id.
    pub id: TokenId,
    /// How many hosts it may still admit.
    pub uses_left: u32,
    /// The first second in which it is no longer valid, in Unix time.
    pub expires: u64,
    /// Whether it was withdrawn, or has ended with the key that it names.
    pub is_revoked: bool,
    /// The parameters it was created with.
    pub request: TokenRequest,
    /// The hosts that redeemed it, with the serials of their certificates.
    pub redeemed: BTreeMap<HostId, SerialNumber>,
}

/// A change that takes effect only after it is saved; see [`Issuer::commit`].
#[must_use = "the change does not count before it is stored and committed"]
pub struct PendingChange<T> {
    next: Box<LedgerState>,
    value: T,
}

impl<T> PendingChange<T> {
    pub(super) fn new(next: Box<LedgerState>, value: T) -> Self {
        Self { next, value }
    }

    /// The issuer's new state: write it durably before [`Issuer::commit`]. It holds the authority's secret key.
    #[must_use]
    pub fn state_bytes(&self) -> Zeroizing<Vec<u8>> {
        self.next.encode()
    }
}

/// Another change was committed since this one was prepared; prepare it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the issuer's state has moved on since the change was prepared")]
pub struct StaleError;

/// Why an operation is not possible; nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IssuerError {
    /// A certificate or record would exceed a limit.
    #[error("the certificate or record does not fit: {0}")]
    Body(#[from] BodyError),
    /// No subnet of the requested length is free in this issuer's slice, or the one asked for is not.
    #[error("no subnet is free for the request")]
    NoSubnet,
    /// A subnet was asked for that lies outside the pool.
    #[error("{0} lies outside the pool")]
    OutsidePool(Prefix),
    /// A network cannot be granted, or its grant cannot be ended.
    #[error(transparent)]
    Grant(#[from] GrantRefusal),
    /// The request contradicts itself.
    #[error("{0}")]
    Request(&'static str),
    /// The ledger, the list of revoked hosts, or the serial numbers are full.
    #[error("no more {0} can be kept")]
    Full(&'static str),
    /// No such token or host is known.
    #[error("it is not known here")]
    Unknown,
    /// A member that is not a node has the name of a node.
    #[error("another member has the name")]
    NameTaken,
    /// The host is revoked.
    #[error("the host is revoked")]
    Revoked,
    /// A rotation is already in progress, or the operation needs one and there is none.
    #[error("{0}")]
    Rotation(&'static str),
    /// The slice or the slots cannot be split any more.
    #[error("the slice is too small to be split")]
    NothingToSplit,
    /// The cluster's file keeps a subnet that was asked for.
    #[error("the cluster's file reserves {subnet} for {host}")]
    Reserved {
        /// The subnet.
        subnet: Prefix,
        /// The name of the host that is to get it.
        host: String,
    },
}

/// The most hosts one issuer certifies.
const MAX_ISSUED: usize = 4096;
/// The most hosts one issuer revokes.
const MAX_REVOKED: usize = 10_000;
/// The longest life of a token.
const MAX_TTL_SECS: u64 = 365 * 24 * 3600;
/// A name of maximum length, used to test whether a certificate would fit.
const LONGEST_NAME: &str = "nnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnn";
/// The number of issuer slots. Each slot has its own revocation records.
pub(super) const SLOTS: u16 = 256;

/// The issuer of one host.
pub struct Issuer {
    state: Box<LedgerState>,
    ca: CaKey,
    previous: Option<CaKey>,
    cluster: [u8; 32],
    /// The latest report of what the members hold, and the generation at that time.
    heard: ClusterState,
    heard_at: u64,
    /// Whether the members know a later state of this ledger. The next change catches up and clears it.
    is_behind: bool,
    reservations: SubnetReservations,
    /// A time that has certainly passed, in Unix seconds. Tokens that had expired by then stay so, whatever the clock says.
    time_floor: u64,
}

impl std::fmt::Debug for Issuer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Issuer")
            .field("ca", &self.ca)
            .field("slot", &self.state.slots.0)
            .field("generation", &self.state.generation)
            .finish_non_exhaustive()
    }
}

impl Issuer {
    /// The first issuer of a new cluster. Store [`Self::state_bytes`] before using it.
    ///
    /// # Errors
    /// When the settings are not valid.
    pub fn found(ca: CaKey, mut config: IssuerConfig) -> Result<Self, IssuerError> {
        config.settings.pool.sort_unstable();
        config.settings.pool.dedup();
        check(&config)?;
        let slice = PoolSlice::new(&config.settings.pool);
        Ok(Self::new(LedgerState {
            generation: 1,
            ca: ca.to_bytes(),
            previous: None,
            retired: BTreeSet::new(),
            config,
            slots: (0, SLOTS),
            next_serial: 1,
            slice,
            tokens: BTreeMap::new(),
            issued: BTreeMap::new(),
            given: BTreeMap::new(),
            freeing: Vec::new(),
            revoked: Vec::new(),
            exports: 0,
            reserve: None,
        }))
    }

    /// Restores an issuer from its last saved state.
    ///
    /// # Errors
    /// When it is damaged or of a newer format.
    pub fn restore(state: &[u8]) -> Result<Self, LedgerStateError> {
        let state = LedgerState::decode(state)?;
        if check(&state.config).is_err() {
            return Err(LedgerStateError::Damaged);
        }
        Ok(Self::new(state))
    }

    pub(super) fn new(state: LedgerState) -> Self {
        Self {
            ca: CaKey::from_bytes(&state.ca),
            previous: state.previous.as_ref().map(|seed| CaKey::from_bytes(seed)),
            cluster: cluster_id(&state.config.settings.name),
            heard: ClusterState::default(),
            heard_at: state.generation,
            is_behind: false,
            reservations: SubnetReservations::default(),
            time_floor: 0,
            state: Box::new(state),
        }
    }

    /// The state to store. It holds the authority's secret key.
    #[must_use]
    pub fn state_bytes(&self) -> Zeroizing<Vec<u8>> {
        self.state.encode()
    }

    /// Increases with every change. Of two saved states, the one with the higher generation wins.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.state.generation
    }

    /// Applies a saved change and returns its result.
    ///
    /// # Errors
    /// When another change was committed in the meantime. This one is then discarded.
    pub fn commit<T>(&mut self, pending: PendingChange<T>) -> Result<T, StaleError> {
        let PendingChange { next, value } = pending;
        if next.generation != self.state.generation + 1 || next.slots.0 != self.state.slots.0 {
            return Err(StaleError);
        }
        *self = Self {
            heard: std::mem::take(&mut self.heard),
            heard_at: self.heard_at,
            reservations: std::mem::take(&mut self.reservations),
            time_floor: self.time_floor,
            ..Self::new(*next)
        };
        Ok(value)
    }

    /// Sets the subnets that the cluster's file keeps for hosts.
    pub fn set_reservations(&mut self, reservations: SubnetReservations) {
        self.reservations = reservations;
    }

    /// Sets a time that has certainly passed, in Unix seconds.
    pub fn set_time_floor(&mut self, unix: u64) {
        self.time_floor = unix;
    }

    /// The authority that signs.
    #[must_use]
    pub fn ca(&self) -> CaId {
        self.ca.id()
    }

    /// The keys of all trusted authorities: the signing one and, during a rotation, its predecessor.
    #[must_use]
    pub fn trusted(&self) -> Vec<IdentityPublic> {
        self.previous.iter().chain([&self.ca]).map(CaKey::public).rev().collect()
    }

    /// The settings shared by all members.
    #[must_use]
    pub fn settings(&self) -> &ClusterSettings {
        &self.state.config.settings
    }

    /// The cluster id.
    #[must_use]
    pub fn cluster(&self) -> [u8; 32] {
        self.cluster
    }

    /// This issuer's slot: 0 for the first.
    #[must_use]
    pub fn slot(&self) -> u16 {
        self.state.slots.0.into()
    }

    /// The unallocated part of its slice.
    #[must_use]
    pub fn slice(&self) -> &PoolSlice {
        &self.state.slice
    }

    /// How many more hosts it can admit: the number of subnets left in its slice, in whichever family has fewer.
    #[must_use]
    pub fn remaining_capacity(&self) -> u64 {
        let config = &self.state.config;
        let in_pool = |family: AddressFamily| config.settings.pool.iter().any(|pool| AddressFamily::of(pool) == family);
        let families = [(AddressFamily::V4, config.subnet_v4), (AddressFamily::V6, config.subnet_v6)];
        let in_use = families.into_iter().filter(|(family, _)| in_pool(*family));
        let left = self.excluding_other_issuers(&mut self.state.clone(), |state| {
            in_use.map(|(family, len)| state.slice.count(family, len)).min()
        });
        left.map_or(0, |left| u64::try_from(left).unwrap_or(u64::MAX))
    }

    /// How many times this issuer has exported the authority. Used for the warning about a missing backup.
    #[must_use]
    pub fn exports(&self) -> u32 {
        self.state.exports
    }

    /// The subnets of forgotten hosts, each with the Unix time from which it is free again.
    #[must_use]
    pub fn held_back(&self) -> &[(u64, Prefix)] {
        &self.state.freeing
    }

    /// The newest certificate that it signed for each host.
    pub fn issued(&self) -> impl Iterator<Item = &SignedCertificate> {
        self.state.issued.values()
    }

    /// Every token of the ledger.
    #[must_use]
    pub fn tokens(&self) -> Vec<TokenView> {
        let view = |(id, entry): (&TokenId, &TokenEntry)| TokenView {
            id: *id,
            uses_left: entry.uses_left,
            expires: entry.expires,
            is_revoked: entry.is_revoked || self.key_of(entry.ca).is_none(),
            request: entry.request.clone(),
            redeemed: entry.redeemed.clone(),
        };
        self.state.tokens.iter().map(view).collect()
    }

    /// The hosts this issuer revoked.
    #[must_use]
    pub fn revoked(&self) -> &[HostId] {
        &self.state.revoked
    }

    /// Certifies a host without a token, as the first host of a cluster does for itself. Rights, labels and subnets come
    /// from the request; its uses and lifetime are ignored.
    ///
    /// # Errors
    /// When no subnet is free or a limit is exceeded.
    pub fn admit(
        &self,
        identity: &IdentityPublic,
        name: &str,
        request: &TokenRequest,
        unix_now: u64,
    ) -> Result<PendingChange<SignedCertificate>, IssuerError> {
        let mut next = self.next(unix_now);
        let signed = self.certify(&mut next, identity, name, request, unix_now)?;
        Ok(PendingChange { next, value: signed })
    }

    /// Permanently removes a prefix from the slice, for example for static members.
    ///
    /// # Errors
    /// When it lies outside the pool.
    pub fn reserve(&self, prefix: Prefix) -> Result<PendingChange<()>, IssuerError> {
        self.in_pool(&prefix)?;
        let mut next = self.next(0);
        next.slice.exclude(&prefix);
        Ok(PendingChange { next, value: () })
    }

    /// Makes a token; `random` must come from the operating system's generator.
    ///
    /// # Errors
    /// When the request is not valid, or the ledger is full of tokens that may still be used.
    pub fn invite(
        &self,
        request: TokenRequest,
        issuer: &IdentityPublic,
        endpoints: &[SocketAddr],
        random: &[u8; 24],
        unix_now: u64,
    ) -> Result<PendingChange<Token>, IssuerError> {
        if request.has_reserved_label() {
            return Err(IssuerError::Request("the labels k8s-node, k8s-gateway and k8s-dns are for Kubernetes nodes"));
        }
        let mut next = self.next(unix_now);
        let token = self.add_token(&mut next, request, issuer, endpoints, random, unix_now)?;
        Ok(PendingChange { next, value: token })
    }

    /// Adds a token to the next state. It is redeemed with the host that has this identity and these endpoints.
    fn add_token(
        &self,
        next: &mut LedgerState,
        mut request: TokenRequest,
        issuer: &IdentityPublic,
        endpoints: &[SocketAddr],
        random: &[u8; 24],
        unix_now: u64,
    ) -> Result<Token, IssuerError> {
        if request.uses == 0 || request.ttl_secs == 0 || request.ttl_secs > MAX_TTL_SECS {
            return Err(IssuerError::Request("a token admits at least one host, and lives at most a year"));
        }
        if endpoints.is_empty() {
            return Err(IssuerError::Request("a token needs an endpoint of the issuer"));
        }
        if request.uses > 1 && (request.name.is_some() || !request.subnets.is_empty()) {
            return Err(IssuerError::Request("a token with a name or subnet admits one host"));
        }
        if let Some(name) = &request.name {
            self.reservations.check(&request, name)?;
        }
        request.allow.sort_unstable();
        request.allow.dedup();
        ledger::make_space(next, unix_now)?;
        // Check now that a certificate with the longest name would fit, so that the joiner does not run into it.
        let name = request.name.as_deref().unwrap_or(LONGEST_NAME);
        // A predictable key could already have joined, and so be revoked or hold subnets.
        let mut seed = Zeroizing::new([0x5a; 32]);
        seed[..random.len()].copy_from_slice(random);
        let nobody = IdentityKey::from_bytes(&seed).public();
        self.certify(&mut next.clone(), &nobody, name, &request, unix_now).map(drop)?;
        let (id, secret) = random.split_at(8);
        let mut token = Token {
            ca: self.ca.id(),
            issuer: *issuer,
            endpoints: endpoints.iter().copied().take(MAX_ISSUER_ENDPOINTS).collect(),
            id: TokenId([0; 8]),
            secret: Zeroizing::new([0; 16]),
        };
        token.id.0.copy_from_slice(id);
        token.secret.copy_from_slice(secret);
        if next.tokens.contains_key(&token.id) {
            return Err(IssuerError::Request("the token id is taken: the randomness was used before"));
        }
        let entry = TokenEntry {
            ca: token.ca,
            secret_digest: token.secret_digest(),
            uses_left: request.uses,
            expires: unix_now.max(self.time_floor).saturating_add(request.ttl_secs),
            is_revoked: false,
            request,
            redeemed: BTreeMap::new(),
        };
        next.tokens.insert(token.id, entry);
        Ok(token)
    }

    /// Withdraws a token; hosts that it admitted stay members.
    ///
    /// # Errors
    /// When it is not in the ledger.
    pub fn revoke_token(&self, id: TokenId) -> Result<PendingChange<()>, IssuerError> {
        let mut next = self.next(0);
        next.tokens.get_mut(&id).ok_or(IssuerError::Unknown)?.is_revoked = true;
        Ok(PendingChange { next, value: () })
    }

    /// Copies the state for the next change. A `unix_now` of 0 frees no subnets, since a fast clock would free them
    /// early.
    pub(super) fn next(&self, unix_now: u64) -> Box<LedgerState> {
        let (mut next, _) = self.reconciled_ledger(unix_now);
        next.generation += 1;
        next
    }

    pub(super) fn state(&self) -> &LedgerState {
        &self.state
    }

    pub(super) fn keys(&self) -> (&CaKey, Option<&CaKey>) {
        (&self.ca, self.previous.as_ref())
    }

    fn in_pool(&self, prefix: &Prefix) -> Result<(), IssuerError> {
        let covered = self.state.config.settings.pool.iter().any(|pool| pool.covers(prefix));
        if covered { Ok(()) } else { Err(IssuerError::OutsidePool(*prefix)) }
    }

    /// The validity period of a new certificate. It starts later than the one it replaces, but never in the future. If
    /// both start now, the serial orders them.
    fn validity(&self, replaced: Option<&Certificate>, unix_now: u64) -> (u64, u64) {
        let earliest =
            replaced.filter(|held| held.not_before <= unix_now).map_or(0, |held| unix_now.min(held.not_before + 1));
        (unix_now.saturating_sub(BACKDATE_SECS).max(earliest), unix_now.saturating_add(self.state.config.validity_secs))
    }

    /// Certifies a host in the next state. It keeps its previous subnets, if any; otherwise it gets the requested or
    /// first free ones. A node gets exactly the requested ones, which the slice does not account for.
    pub(super) fn certify(
        &self,
        next: &mut LedgerState,
        identity: &IdentityPublic,
        name: &str,
        request: &TokenRequest,
        unix_now: u64,
    ) -> Result<SignedCertificate, IssuerError> {
        let host = identity.host_id();
        if next.revoked.contains(&host) {
            return Err(IssuerError::Revoked);
        }
        if !is_host_name(name) {
            return Err(IssuerError::Request(
                "a host's name has 1 to 63 lower-case letters, digits and hyphens, with no hyphen at its ends",
            ));
        }
        let subnets = match next.given.get(&host) {
            _ if request.is_for_node() => nodes::evict_replaced(next, request, host)?,
            Some(held) => held.clone(),
            None => self.excluding_other_issuers(next, |next| self.allocate(next, &request.subnets))?,
        };
        let mut grants: Vec<Grant> = subnets.iter().copied().map(Grant::explicit).collect();
        grants.extend(request.allow.iter().copied());
        grants.sort_unstable();
        grants.dedup();
        let serial = take_serial(next)?;
        let active = self.heard.certificates.iter().find(|(member, _)| *member == host).map(|(_, held)| held);
        let replaced = active.or(next.issued.get(&host)).map(|held| &held.certificate);
        let (not_before, not_after) = self.validity(replaced, unix_now);
        // Removals span the serials of lasting hosts, so a host that joins again as a short-lived one gets a new serial.
        let is_ephemeral = request.labels.contains_key(EPHEMERAL_LABEL);
        let earlier = next.issued.get(&host).map(|held| &held.certificate).filter(|_| !is_ephemeral);
        let certificate = Certificate {
            ca: self.ca.id(),
            identity: *identity.as_bytes(),
            name: name.to_owned(),
            serial,
            admitted: earlier.map_or(serial, |held| held.admitted),
            grants,
            max_prefixes: MAX_PREFIX_COUNT,
            labels: request.labels.clone(),
            rights: request.rights,
            not_before,
            not_after,
        };
        let signed = self.ca.certify(&self.cluster, certificate)?;
        if !request.is_for_node() {
            next.given.insert(host, subnets);
        }
        next.issued.insert(host, signed.clone());
        if next.issued.len() > MAX_ISSUED {
            return Err(IssuerError::Full("certificates"));
        }
        Ok(signed)
    }

    /// One subnet per family of the pool.
    fn allocate(&self, next: &mut LedgerState, asked: &[Prefix]) -> Result<Vec<Prefix>, IssuerError> {
        let config = &self.state.config;
        let mut subnets = Vec::new();
        for prefix in asked {
            self.in_pool(prefix)?;
            if subnets.iter().any(|other: &Prefix| other.is_ipv4() == prefix.is_ipv4()) {
                return Err(IssuerError::Request("at most one subnet of each address family can be asked for"));
            }
            // Naming a forgotten host's subnet ends its cooldown.
            let covering: Vec<_> = next.freeing.extract_if(.., |(_, held)| held.covers(prefix)).collect();
            for (free_from, held) in covering {
                let mut rest = PoolSlice::new(&[held]);
                rest.exclude(prefix);
                next.freeing.extend(rest.free().map(|block| (free_from, block)));
                next.slice.release(*prefix);
            }
            if !next.slice.take_exactly(prefix) {
                return Err(IssuerError::NoSubnet);
            }
            subnets.push(*prefix);
        }
        for (family, len) in [(AddressFamily::V4, config.subnet_v4), (AddressFamily::V6, config.subnet_v6)] {
            let in_pool = config.settings.pool.iter().any(|pool| AddressFamily::of(pool) == family);
            if in_pool && !subnets.iter().any(|subnet| AddressFamily::of(subnet) == family) {
                subnets.push(self.reservations.take_other(&mut next.slice, family, len).ok_or(IssuerError::NoSubnet)?);
            }
        }
        subnets.sort_unstable();
        Ok(subnets)
    }
}

/// Whether a string is a valid host name, as in configuration files. Name lookups ignore case, so `H1` would share the
/// addresses of `h1`.
fn is_host_name(text: &str) -> bool {
    is_label(text) && !text.contains('_')
}

fn take_serial(next: &mut LedgerState) -> Result<SerialNumber, IssuerError> {
    let serial = SerialNumber::new(next.slots.0.into(), next.next_serial).ok_or(IssuerError::Full("serial numbers"))?;
    next.next_serial += 1;
    Ok(serial)
}

fn check(config: &IssuerConfig) -> Result<(), IssuerError> {
    let mut bytes = Vec::new();
    config.settings.encode(&mut bytes);
    let again = ClusterSettings::decode(&mut Reader::new(&bytes)).map_err(BodyError::from)?;
    if again != config.settings {
        return Err(IssuerError::Request("the cluster's name or pool is not valid"));
    }
    let pool = &config.settings.pool;
    if pool.iter().enumerate().any(|(at, prefix)| pool[..at].iter().any(|other| other.overlaps(prefix))) {
        return Err(IssuerError::Request("the pool's prefixes overlap"));
    }
    let (v4, v6) = (config.subnet_v4, config.subnet_v6);
    let fits = |prefix: &Prefix| {
        if prefix.is_ipv4() { (prefix.len()..=30).contains(&v4) } else { (prefix.len()..=126).contains(&v6) }
    };
    if !pool.iter().all(fits) {
        return Err(IssuerError::Request("a subnet is at least as long as the pool, and holds four addresses or more"));
    }
    if config.validity_secs < 60 {
        return Err(IssuerError::Request("a certificate is valid for a minute at least"));
    }
    Ok(())
}
