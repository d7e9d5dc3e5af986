//! Membership by certificate: the state machine's inputs about authorities, and its outputs.

use std::net::SocketAddr;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::Record;
use overlay_wire::membership::{Rights, SignedCertificate};

use super::peer::Peer;
use super::peers::Peers;
use super::store::Store;
use super::trust::Trust;
use super::view::MemberState;
use crate::identity::IdentityPublic;
use crate::policy::ClusterPolicy;
use crate::rib::ClaimAuthority;

/// Everything the machine needs to trust authorities beside the configured members.
#[derive(Debug, Clone, Default)]
pub struct Membership {
    /// The wall clock, Unix seconds.
    pub unix_now: u64,
    /// The keys of the authorities that are trusted: those pinned at join or by [`super::Gossip::trusted`] last.
    pub trusted: Vec<IdentityPublic>,
    /// This host's certificate.
    pub certificate: Option<SignedCertificate>,
    /// Members known from elsewhere, as the issuer after a join.
    pub introductions: Vec<Introduction>,
    /// Records kept from an earlier run: [`super::Gossip::records_to_keep`].
    pub remembered: Vec<Record>,
    /// The cluster's policy kept from an earlier run.
    pub policy: Option<ClusterPolicy>,
    /// Whether this host holds the authority's key: JOINs and requests for certificates become events.
    pub is_issuer: bool,
}

/// A member and where to try it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Introduction {
    /// Its certificate.
    pub certificate: SignedCertificate,
    /// Its endpoints.
    pub endpoints: Vec<SocketAddr>,
}

/// On what a member's membership rests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Authority {
    /// On this host's configuration.
    Static,
    /// On a certificate.
    Certificate(Box<SignedCertificate>),
}

impl Authority {
    /// The certificate, where the membership rests on one.
    #[must_use]
    pub fn certificate(&self) -> Option<&SignedCertificate> {
        match self {
            Self::Static => None,
            Self::Certificate(held) => Some(held),
        }
    }

    /// Whether a certificate names these rights, valid or not.
    #[must_use]
    pub fn has(&self, rights: Rights) -> bool {
        self.certificate().is_some_and(|held| held.certificate.rights.contains(rights))
    }
}

/// What a member's certificate is worth now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Standing {
    /// All of it: it is configured here, or its certificate is valid.
    #[default]
    Full,
    /// Its certificate has expired: it keeps path and prefixes, its rights do not count, it may announce nothing new.
    Expired,
    /// Its certificate is not valid yet; treated as expired.
    NotYet,
}

/// Bases a membership on the certificate in the member's record. Returns `false` when there is no valid one.
pub(super) fn fall_back_to_certificate(peers: &mut Peers, store: &Store, trust: &Trust, host: HostId) -> bool {
    let Some(certificate) = store.shown_certificate(host) else { return false };
    let certificate = trust.certificate_in_force(host, certificate);
    let verified = trust.verify(&certificate);
    let Some(peer) = peers.get_mut(&host) else { return false };
    if verified != Ok(peer.member.identity) {
        return false;
    }
    // Nothing is written down of a member by certificate.
    let written = std::mem::take(&mut peer.member.endpoints);
    peer.add_hints(written);
    peer.member.name.clone_from(&certificate.certificate.name);
    peer.member.allow.clone_from(&certificate.certificate.grants);
    peer.authority = Authority::Certificate(Box::new(certificate));

    true
}

/// A member of which only the certificate was known has told where it is: try it at once.
pub(super) fn seek_newcomer(peers: &mut Peers, host: HostId, now: Instant) {
    if let Some(peer) = peers.get_mut(&host)
        && peer.state == MemberState::New
        && peer.authority != Authority::Static
        && peer.candidates().is_empty()
    {
        peer.seek(now);
    }
}

/// The configured members that also hold a certificate, which their entry in the file hides from this host.
pub(super) fn shadowed_members(peers: &Peers, store: &Store, trust: &Trust) -> Vec<HostId> {
    let is_certified = |owner: &HostId| {
        let shown = store.shown_certificate(*owner);
        shown.is_some_and(|shown| trust.key_of(shown.certificate.ca.as_owner()).is_some())
    };
    let configured = peers.values().filter(|peer| peer.authority == Authority::Static);
    configured.map(|peer| peer.host).filter(is_certified).collect()
}

impl Peer {
    /// What the member's claims rest on.
    pub(super) fn claim_authority(&self) -> ClaimAuthority {
        match &self.authority {
            Authority::Static => ClaimAuthority::Static,
            Authority::Certificate(held) => ClaimAuthority::Certificate {
                admitted: held.certificate.admitted,
                max_prefixes: held.certificate.max_prefixes.into(),
                expired: (self.standing != Standing::Full).then(|| self.frozen.clone()),
            },
        }
    }
}
