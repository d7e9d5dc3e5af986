//! Explains the relays and streams in use, and why a member has none.

use std::collections::BTreeMap;

use overlay_config::Config;
use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_director::ClusterView;
use overlay_forwarder::underlay::route::are_private_elsewhere;
use overlay_routing::gossip::{IndirectPath, MemberView};
use overlay_wire::gossip::body::FEATURE_USES_RELAYS;

use crate::health::doctor::{NoPath, NoPathCause};
use crate::requests::peers::no_path::{self, OwnSide};
use crate::state::gossip_view::GossipView;

/// The relay through which a member is reached.
pub(crate) fn relay_of<'a>(view: &'a ClusterView, member: &MemberView) -> Option<&'a MemberView> {
    let Some(IndirectPath::Relay(relay)) = member.bypass else { return None };
    view.members.get(view.members.binary_search_by_key(&relay, |it| it.host).ok()?)
}

/// Says why there is no direct path to a member, and what would give one.
pub(crate) fn no_direct_path(gossip_view: &GossipView, config: &Config, member: &MemberView) -> NoPath {
    if let Some(refusal) = no_path::too_old(member) {
        return refusal;
    }
    let (view, name, port) = (gossip_view.view.load(), &member.name, config.overlay.listen_port);
    let is_stream = |it: &MemberView| matches!(it.bypass, Some(IndirectPath::Stream(_)));
    let is_direct = |it: &MemberView| it.state.is_reachable() && it.bypass.is_none();
    let without_udp = |why: String, between: &str| NoPath {
        why,
        next: format!("let UDP {port} and its answers through between {between}"),
        cause: NoPathCause::NoUdp,
    };
    if is_stream(member) {
        return without_udp(format!("{name} answers over TCP, but not over UDP"), &format!("this host and {name}"));
    }
    if member.bypass.is_some() && !view.members.iter().any(is_direct) {
        return without_udp("no member answers this host over UDP".to_owned(), "this host and the others");
    }
    let (own, addresses) = (OwnSide::of(view.is_behind_nat), gossip_view.own_endpoints.load());
    no_path::explain(member, own, &addresses, port, |all| are_private_elsewhere(all, config.plumbing.mark_socket))
}

/// Says why no relay or stream reaches a member either.
pub(crate) fn no_indirect_path(gossip_view: &GossipView, config: &Config, member: &MemberView) -> String {
    let (view, name) = (gossip_view.view.load(), &member.name);
    if !config.relay.uses {
        "or allow a relay: relay.use is off on this host".to_owned()
    } else if member.lacks(FEATURE_USES_RELAYS) {
        format!("or allow a relay: relay.use is off on {name}")
    } else if view.has_relay {
        "no relay reaches both hosts; one with a public address would".to_owned()
    } else if config.relay.label.is_empty() {
        "or let a member that reaches both relay: see relay.serve there".to_owned()
    } else {
        format!("or admit a relay: no member that answers has the label {} and relay.serve on", config.relay.label)
    }
}

/// One fallback for each relay and kind of cause, and one for all streams.
pub(crate) fn fallbacks(gossip_view: &GossipView, config: &Config) -> Vec<Problem> {
    let view = gossip_view.view.load();
    let mut groups: BTreeMap<_, (NoPath, Vec<&str>)> = BTreeMap::new();
    for member in view.members.iter().filter(|member| member.bypass.is_some()) {
        let no_path = no_direct_path(gossip_view, config, member);
        let relay = relay_of(&view, member).map(|relay| relay.name.as_str());
        groups.entry((relay, no_path.cause)).or_insert((no_path, Vec::new())).1.push(&member.name);
    }
    groups.into_iter().map(|((relay, _), (no_path, names))| fallback(relay, names, no_path)).collect()
}

/// The fallback of members that are reached through this relay, or else over TCP.
pub(crate) fn fallback(relay: Option<&str>, names: Vec<&str>, NoPath { why, next, .. }: NoPath) -> Problem {
    let (code, via) = match relay {
        Some(relay) => (ProblemCode::Relayed, format!("through the relay {relay}")),
        None => (ProblemCode::OverTcp, "over TCP, which is slower".to_owned()),
    };
    Problem { code: code.into(), what: format!("packets to {} go {via}", first_names(names)), why, next }
}
