//! Membership by certificate: the state machine's inputs about authorities, and its outputs.

use std::net::SocketAddr;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::Record;
use overlay_wire::membership::SignedCertificate;

use super::peer::Peer;
use super::peers::GossipPeers;
use super::store::RecordStore;
use super::trust::TrustState;
use super::view::{CertificateStatus, MemberAuthority, MemberState};
use crate::identity::IdentityPublic;
use crate::policy::ClusterPolicy;
use crate::rib::ClaimAuthority;

/// Everything the state machine needs in order to trust authorities as well as configured members.
#[derive(Debug, Clone, Default)]
pub struct MembershipConfig {
    /// The wall clock, Unix seconds.
    pub unix_now: u64,
    /// The keys of the trusted authorities: those pinned when joining, or those last returned by
    /// [`super::Gossip::trusted`].
    pub trusted: Vec<IdentityPublic>,
    /// This host's certificate.
    pub certificate: Option<SignedCertificate>,
    /// Members known by other means, such as the issuer after a join.
    pub introductions: Vec<MemberIntroduction>,
    /// Records kept from an earlier run: [`super::Gossip::records_to_save`].
    pub remembered: Vec<Record>,
    /// The cluster's policy kept from an earlier run.
    pub policy: Option<ClusterPolicy>,
    /// Whether this host holds the authority's key. If it does, JOINs and certificate requests are reported as events.
    pub is_issuer: bool,
}

/// A member and the addresses at which to try it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberIntroduction {
    /// Its certificate.
    pub certificate: SignedCertificate,
    /// Its endpoints.
    pub endpoints: Vec<SocketAddr>,
}

/// Bases a membership on the certificate in the member's record. Returns `false` when there is no valid one.
pub(super) fn fall_back_to_certificate(
    peers: &mut GossipPeers,
    store: &RecordStore,
    trust: &TrustState,
    host: HostId,
) -> bool {
    let Some(certificate) = store.shown_certificate(host) else { return false };
    let certificate = trust.active_certificate(host, certificate);
    let verified = trust.verify(&certificate);
    let Some(peer) = peers.get_mut(&host) else { return false };
    if verified != Ok(peer.member.identity) {
        return false;
    }
    // A certified member has no entry in the configuration.
    let written = std::mem::take(&mut peer.member.endpoints);
    peer.add_hints(written);
    peer.member.name.clone_from(&certificate.certificate.name);
    peer.member.allow.clone_from(&certificate.certificate.grants);
    peer.authority = MemberAuthority::Certificate(Box::new(certificate));

    true
}

/// Tries a member immediately when its address arrives and only its certificate was known before.
pub(super) fn contact_new_member(peers: &mut GossipPeers, host: HostId, now: Instant) {
    if let Some(peer) = peers.get_mut(&host)
        && peer.state == MemberState::New
        && peer.authority != MemberAuthority::Static
        && peer.candidates().is_empty()
    {
        peer.restart_contact(now);
    }
}

/// The configured members that also hold a certificate, which this host ignores because their configuration entry
/// overrides it.
pub(super) fn shadowed_members(peers: &GossipPeers, store: &RecordStore, trust: &TrustState) -> Vec<HostId> {
    let is_certified = |owner: &HostId| {
        let shown = store.shown_certificate(*owner);
        shown.is_some_and(|shown| trust.key_of(shown.certificate.ca.as_owner()).is_some())
    };
    let configured = peers.values().filter(|peer| peer.authority == MemberAuthority::Static);
    configured.map(|peer| peer.host).filter(is_certified).collect()
}

impl Peer {
    /// The basis of the member's claims.
    pub(super) fn claim_authority(&self) -> ClaimAuthority {
        match &self.authority {
            MemberAuthority::Static => ClaimAuthority::Static,
            MemberAuthority::Certificate(held) => ClaimAuthority::Certificate {
                admitted: held.certificate.admitted,
                max_prefixes: held.certificate.max_prefixes.into(),
                expired: (self.cert_status != CertificateStatus::Full).then(|| self.frozen_prefixes.clone()),
            },
        }
    }
}
