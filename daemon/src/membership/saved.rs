//! The saved membership, as JSON inside a state file: the cluster, its authorities, this host's certificate, the
//! authority's records (above all revocations), and where members were last seen.

use std::net::SocketAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_config::{MembershipLayer, PublicKey};
use overlay_routing::policy::SavedPolicy;
use overlay_wire::HostId;
use overlay_wire::gossip::Grant;
use overlay_wire::gossip::codec::Reader;
use overlay_wire::gossip::{HostBody, Record, RecordKind};
use overlay_wire::membership::{ClusterSettings, SignedCertificate};
use overlay_wire::policy::DefaultPolicy;
use overlay_wire::{Encapsulation, Prefix};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Bytes, in JSON as base64.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct EncodedBytes(pub(crate) Vec<u8>);

impl Serialize for EncodedBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for EncodedBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        STANDARD.decode(text).map(Self).map_err(serde::de::Error::custom)
    }
}

/// A member and its last known endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedMemberEndpoints {
    pub(crate) certificate: EncodedBytes,
    /// Its endpoints, best first.
    pub(crate) endpoints: Vec<SocketAddr>,
}

/// The membership state that survives a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedMembership {
    pub(crate) cluster: String,
    pub(crate) pool: Vec<Prefix>,
    /// The cluster's default encapsulation.
    pub(crate) encapsulation: Encapsulation,
    /// The cluster's UDP port.
    pub(crate) listen_port: u16,
    /// The default for packets that match no rule.
    pub(crate) policy: DefaultPolicy,
    /// The MTU of TUN devices, where it was set by hand.
    pub(crate) mtu: Option<u16>,
    /// Underlay prefixes inside which this host accepts unencrypted packets.
    pub(crate) trusted_underlay: Vec<Prefix>,
    /// The authorities' public keys, the signing one first.
    pub(crate) authorities: Vec<PublicKey>,
    /// This host's certificate.
    pub(crate) certificate: EncodedBytes,
    /// Records of the authority: trusted keys and revoked hosts.
    pub(crate) records: Vec<EncodedBytes>,
    pub(crate) peers: Vec<SavedMemberEndpoints>,
    /// Whether a backup of the authority's key was made here.
    pub(crate) has_backup: bool,
    /// The cluster's policy: the active revision, any on trial, and those kept for rollback.
    #[serde(default)]
    pub(crate) cluster_policy: SavedPolicy,
    /// Saved in a file of its own.
    #[serde(skip)]
    pub(crate) stream: Option<SavedStream>,
    /// Counts this run's changes of the recovery key and its recoveries, so that a command can wait until its own is on disk.
    #[serde(skip)]
    pub(crate) recovery_changes: u64,
}

/// The stream over which this host has joined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedStream {
    pub(crate) listener: SocketAddr,
    /// The URL of the proxy, with its password.
    pub(crate) proxy: Option<String>,
}

impl SavedMembership {
    /// The endpoints in a host's saved HOST record.
    pub(crate) fn endpoints_of(&self, host: HostId) -> Option<Vec<SocketAddr>> {
        let mut records = self.records.iter().filter_map(|bytes| Record::decode(&mut Reader::new(&bytes.0)).ok());
        let record = records.find(|record| record.key.owner == host && record.key.kind == RecordKind::HOST)?;
        Some(HostBody::decode(&record.body).ok()?.endpoints)
    }

    /// The state of a host that has just received its certificate.
    pub(crate) fn new(
        settings: &ClusterSettings,
        authorities: Vec<PublicKey>,
        certificate: &SignedCertificate,
    ) -> Self {
        Self {
            cluster: settings.name.clone(),
            pool: settings.pool.clone(),
            encapsulation: settings.encapsulation,
            listen_port: settings.listen_port,
            policy: settings.policy_default,
            mtu: settings.mtu,
            trusted_underlay: Vec::new(),
            authorities,
            certificate: EncodedBytes(certificate.to_bytes()),
            records: Vec::new(),
            peers: Vec::new(),
            has_backup: false,
            cluster_policy: SavedPolicy::default(),
            stream: None,
            recovery_changes: 0,
        }
    }

    /// This host's certificate; `None` if it does not decode, which the file's checksum rules out.
    pub(crate) fn certificate(&self) -> Option<SignedCertificate> {
        SignedCertificate::decode(&self.certificate.0).ok()
    }

    /// This host's subnets.
    pub(crate) fn own_prefixes(&self) -> Vec<Prefix> {
        self.certificate().map(|signed| own_prefixes(&signed.certificate.grants, &self.pool)).unwrap_or_default()
    }

    /// The layer of the configuration; `place` names the state file.
    pub(crate) fn layer(&self, place: String) -> Option<MembershipLayer> {
        let certificate = self.certificate()?.certificate;
        Some(MembershipLayer {
            place,
            prefixes: own_prefixes(&certificate.grants, &self.pool),
            is_kubernetes_node: certificate.labels.contains_key(overlay_wire::kubernetes::NODE_LABEL),
            name: certificate.name,
            cluster: self.cluster.clone(),
            pool: self.pool.clone(),
            encapsulation: Some(self.encapsulation),
            trusted_underlay: self.trusted_underlay.clone(),
            listen_port: Some(self.listen_port),
            policy: Some(self.policy),
        })
    }
}

/// The subnets of a host: the prefixes of the pool that its certificate names one by one.
fn own_prefixes(grants: &[Grant], pool: &[Prefix]) -> Vec<Prefix> {
    let mut prefixes: Vec<Prefix> = grants
        .iter()
        .filter(|grant| matches!(grant.kind(), overlay_wire::gossip::GrantKind::Explicit))
        .map(Grant::prefix)
        .filter(|prefix| pool.iter().any(|pool| pool.covers(prefix)))
        .collect();
    // IPv4 first, as configuration files usually have it.
    prefixes.sort_by_key(|prefix| !prefix.is_ipv4());
    prefixes
}
