//! The configuration of the gossip state machine: this host, the members, and their grants.

use std::net::SocketAddr;

use overlay_wire::gossip::Grant;
use overlay_wire::gossip::body::BodyError;
use overlay_wire::{Encapsulation, HostId, Mtu, Prefix};

use crate::identity::{IdentityKey, IdentityPublic};
use crate::membership::CertificateError;
use crate::rib::ForeignPrefixes;

/// Everything [`super::Gossip::new`] needs.
#[derive(Debug)]
pub struct GossipConfig {
    /// The host's long-lived key.
    pub identity: IdentityKey,
    /// The cluster id; see [`super::cluster_id`].
    pub cluster: [u8; 32],
    /// This host's description of itself.
    pub own: OwnHost,
    /// The other members; an entry with this host's own identity is ignored.
    pub members: Vec<StaticMember>,
    /// Prefixes of foreign peers, in configuration order.
    pub foreign: Vec<ForeignPrefixes>,
}

/// The contents of this host's HOST record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnHost {
    /// The host's name.
    pub name: String,
    /// Where it can be reached, best first, at most 8.
    pub endpoints: Vec<SocketAddr>,
    /// The X25519 WireGuard key of this run.
    pub wireguard_key: [u8; 32],
    /// The encapsulation it requests.
    pub encapsulation: Encapsulation,
    /// The fixed MTU of its TUN device.
    pub mtu: Mtu,
    /// Feature bits.
    pub features: u64,
    /// The software version, for display.
    pub software: String,
    /// Its own prefixes, at most 16.
    pub prefixes: Vec<Prefix>,
}

/// A member as listed in the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaticMember {
    /// The name in the configuration.
    pub name: String,
    /// The identity key.
    pub identity: IdentityPublic,
    /// Where to try first contact.
    pub endpoints: Vec<SocketAddr>,
    /// The prefixes that the member may announce.
    pub allow: Vec<Grant>,
}

impl StaticMember {
    /// The host id derived from the identity.
    #[must_use]
    pub fn host_id(&self) -> HostId {
        self.identity.host_id()
    }
}

/// Why the state machine refused its input; nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GossipError {
    /// The host's own record does not fit or is not valid.
    #[error("the host's own record cannot be published: {0}")]
    OwnRecord(#[from] BodyError),
    /// More prefixes than one owner may announce.
    #[error("{count} prefixes are announced; at most {max} are counted")]
    TooManyRoutes {
        /// Prefixes given.
        count: usize,
        /// The limit.
        max: usize,
    },
    /// More members than the tables hold.
    #[error("{count} members are configured; at most {max} are supported")]
    TooManyMembers {
        /// Members given.
        count: usize,
        /// The limit.
        max: usize,
    },
    /// The certificate was not issued by a trusted authority.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// The certificate belongs to another host.
    #[error("the certificate belongs to an identity other than this host's")]
    ForeignCertificate,
    /// The saved decisions about trust are damaged, or of a later release.
    #[error("the saved list of retired keys and revocations cannot be read: {0}")]
    SavedDecisions(overlay_wire::codec::DecodeError),
}
