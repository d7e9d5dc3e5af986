//! The hosts and keys of the models. Hosts are numbered from 1, and h1 is the issuer.

use std::net::SocketAddr;
use std::time::Instant;

use overlay_routing::gossip::{Gossip, GossipConfig, MembershipConfig, OwnHost, cluster_id};
use overlay_routing::identity::IdentityKey;
use overlay_routing::membership::{CaKey, DEFAULT_VALIDITY_SECS, Issuer, IssuerConfig};
use overlay_wire::gossip::Grant;
use overlay_wire::membership::{
    CaId, Certificate, ClusterSettings, MemberLabels, MemberRights, SerialNumber, SignedCertificate,
};
use overlay_wire::policy::DefaultPolicy;
use overlay_wire::{Encapsulation, Mtu, Prefix};

pub(super) const NOW: u64 = 1_800_000_000;

pub(super) fn cluster() -> [u8; 32] {
    cluster_id("model")
}

pub(super) fn identity(host: u8) -> IdentityKey {
    IdentityKey::from_bytes(&[host; 32])
}

pub(super) fn address(host: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, host], 51821))
}

pub(super) fn subnet(host: u8) -> Prefix {
    format!("10.42.{host}.0/24").parse().unwrap()
}

/// An authority's key, by its letter. The cluster begins with `A`.
pub(super) fn authority(letter: char) -> CaKey {
    CaKey::from_bytes(&[letter as u8; 32])
}

pub(super) fn first_issuer() -> Issuer {
    let settings = ClusterSettings {
        name: "model".into(),
        pool: vec!["10.42.0.0/16".parse().unwrap()],
        encapsulation: Encapsulation::Wireguard,
        listen_port: 51821,
        policy_default: DefaultPolicy::Members,
        mtu: None,
    };
    let config = IssuerConfig { settings, subnet_v4: 24, subnet_v6: 64, validity_secs: DEFAULT_VALIDITY_SECS };
    Issuer::found(authority('A'), config).unwrap()
}

/// The content of a host's first certificate, which an issuer in another slot has signed.
pub(super) fn terms(host: u8) -> Certificate {
    let serial = SerialNumber::new(128, host.into()).unwrap();
    Certificate {
        ca: CaId([0; 16]),
        identity: *identity(host).public().as_bytes(),
        name: format!("h{host}"),
        serial,
        admitted: serial,
        grants: vec![Grant::explicit(subnet(host))],
        max_prefixes: 8,
        labels: MemberLabels::new(),
        rights: if host == 1 { MemberRights::ISSUER | MemberRights::POLICY } else { MemberRights::NONE },
        not_before: NOW - 7200,
        not_after: NOW + DEFAULT_VALIDITY_SECS,
    }
}

pub(super) fn certify(by: char, terms: Certificate) -> SignedCertificate {
    authority(by).certify(&cluster(), terms).unwrap()
}

/// A host's membership right after its join.
pub(super) fn joined(host: u8) -> MembershipConfig {
    let certificate = Some(certify('A', terms(host)));
    MembershipConfig {
        unix_now: NOW,
        trusted: vec![authority('A').public()],
        certificate,
        ..MembershipConfig::default()
    }
}

/// The membership that a host's daemon would have saved.
pub(super) fn saved(gossip: &Gossip) -> MembershipConfig {
    MembershipConfig {
        unix_now: NOW,
        trusted: gossip.trusted().to_vec(),
        certificate: gossip.certificate().cloned(),
        remembered: gossip.records_to_save(),
        ..MembershipConfig::default()
    }
}

/// Starts a run of a host that claims these prefixes. Each run needs a higher `epoch`.
pub(super) fn start(host: u8, prefixes: &[Prefix], membership: MembershipConfig, epoch: u8, now: Instant) -> Gossip {
    let own = OwnHost {
        name: format!("h{host}"),
        endpoints: vec![address(host)],
        wireguard_key: [host; 32],
        encapsulation: Encapsulation::Wireguard,
        mtu: Mtu::ETHERNET,
        features: 0,
        software: "model".into(),
        prefixes: prefixes.to_vec(),
    };
    let config =
        GossipConfig { identity: identity(host), cluster: cluster(), own, members: Vec::new(), foreign: Vec::new() };
    let mut seed = [host; 32];
    seed[0] = epoch;
    let mut gossip = Gossip::new(config, seed, now, u64::from(epoch) * 1000).unwrap();
    gossip.set_membership(membership, now).unwrap();
    gossip
}
