//! Gossip's share of the configuration: members, foreign peers, announced prefixes and this host.

use std::net::SocketAddr;

use overlay_config::{Config, OriginLayer};
use overlay_routing::gossip::{ExpiredMembers, ForeignPrefixes, OwnHost, StaticMember};
use overlay_routing::identity::IdentityPublic;
use overlay_wire::Prefix;
use overlay_wire::gossip::RouteAnnouncement;
use overlay_wire::gossip::body::{
    FEATURE_AES, FEATURE_LOOPBACK_RELAY, FEATURE_OWN_DEFAULT_DENY, FEATURE_OWN_DEFAULT_MEMBERS, FEATURE_RELAYS,
    FEATURE_TELLS_DEFAULT, FEATURE_UNFINISHED_UDP, FEATURE_USES_RELAYS,
};
use overlay_wire::policy::DefaultPolicy;

use crate::state::host_info::{StaticHostInfo, offers_aes};

/// The members as gossip wants them; an identity that does not parse was refused with the configuration already.
#[must_use]
pub(crate) fn static_members(config: &Config) -> Vec<StaticMember> {
    config
        .members
        .iter()
        .filter_map(|member| {
            Some(StaticMember {
                name: member.name.clone(),
                identity: IdentityPublic::from_bytes(&member.identity.0).ok()?,
                endpoints: member.endpoint.into_iter().collect(),
                allow: member.allow.clone(),
            })
        })
        .collect()
}

/// The foreign peers' prefixes, in configuration order.
#[must_use]
pub(crate) fn foreign_prefixes(config: &Config) -> Vec<ForeignPrefixes> {
    config
        .peers
        .iter()
        .map(|peer| ForeignPrefixes { name: peer.name.clone(), allowed_ips: peer.allowed_ips.clone() })
        .collect()
}

/// The prefixes behind this host.
#[must_use]
pub(crate) fn announcements(config: &Config) -> Vec<RouteAnnouncement> {
    let mut prefixes: Vec<Prefix> = config.node.announce.clone();
    prefixes.sort_unstable();
    prefixes.dedup();
    prefixes.into_iter().map(|prefix| RouteAnnouncement { prefix, metric: 0 }).collect()
}

#[must_use]
pub(crate) fn expired_members(config: &Config) -> ExpiredMembers {
    if config.overlay.cut_off_expired { ExpiredMembers::CutOff } else { ExpiredMembers::KeepTraffic }
}

/// The bit for the default of this host's own policy. A default that nobody has chosen gets none, because it cannot be reset.
fn own_default_feature(config: &Config) -> u64 {
    let is_chosen = matches!(config.origins.of("policy.default").layer, OriginLayer::File | OriginLayer::Cli);
    match config.policy.default {
        DefaultPolicy::Deny => FEATURE_OWN_DEFAULT_DENY,
        DefaultPolicy::Members if is_chosen => FEATURE_OWN_DEFAULT_MEMBERS,
        DefaultPolicy::Members | DefaultPolicy::Open => 0,
    }
}

/// This host's own record.
#[must_use]
pub(crate) fn own_host(host_info: &StaticHostInfo, config: &Config, endpoints: &[SocketAddr]) -> OwnHost {
    OwnHost {
        name: config.node.name.clone(),
        endpoints: endpoints.to_vec(),
        wireguard_key: host_info.keys.public(),
        encapsulation: config.overlay.encapsulation,
        mtu: host_info.mtu,
        features: if offers_aes(config) { FEATURE_AES } else { 0 }
            | if config.relay.uses { FEATURE_USES_RELAYS } else { 0 }
            | if config.relay.serve { FEATURE_RELAYS } else { 0 }
            | if host_info.tells_joined_udp { FEATURE_UNFINISHED_UDP } else { 0 }
            | FEATURE_LOOPBACK_RELAY
            | FEATURE_TELLS_DEFAULT
            | own_default_feature(config),
        software: crate::process::release::software(),
        prefixes: config.node.prefixes.clone(),
    }
}
