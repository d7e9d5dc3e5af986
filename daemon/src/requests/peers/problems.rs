//! The problems of a peer, each with its cause and next step.

use overlay_config::Config;
use overlay_control::ProblemCode;
use overlay_control::api::{ControlState, DataState, PeerStatus, Problem};
use overlay_forwarder::sizes;
use overlay_forwarder::snapshot::PathPeer;
use overlay_routing::gossip::{DownReason, MemberAuthority, MemberState, MemberView};
use overlay_wire::ShellWord;
use overlay_wire::release::OLDEST_RELEASE;
use overlay_wire::{Encapsulation, Mtu, Prefix};

use crate::health::doctor::NoPath;
use crate::requests::peers::{indirect_paths, no_path};
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::settings::DaemonSettings;

/// Local information that gossip does not supply.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalContext<'a> {
    pub gossip_view: &'a GossipView,
    pub config: &'a Config,
    /// Whether the member is reached inside this host's `trusted_underlay`.
    pub is_trusted: bool,
}

/// The problems of a member: whether it is heard, answers, and is reached as asked.
pub(crate) fn of_member(
    member: &MemberView,
    status: &PeerStatus,
    asked: Encapsulation,
    here: LocalContext<'_>,
) -> Vec<Problem> {
    if let Some(refusal) = no_path::too_old(member) {
        return vec![Problem {
            code: ProblemCode::MemberTooOld.into(),
            what: refusal.why,
            why: format!("a release before {OLDEST_RELEASE} would miss rules and guards"),
            next: refusal.next,
        }];
    }

    let mut problems = Vec::new();
    let LocalContext { gossip_view, config, is_trusted } = here;
    let port = config.overlay.listen_port;
    let is_known_by_others = member.state == MemberState::New && member.host_record.is_some();
    let explain = || {
        let no_path = indirect_paths::no_direct_path(gossip_view, config, member);
        let call = gossip_view.streams.failure(member.host).map(|why| format!("; {why}")).unwrap_or_default();
        NoPath { why: no_path.why + &call, ..no_path }
    };
    // Short-lived hosts are expected to go.
    let is_missed = is_known_by_others && member.ephemeral_timeout().is_none();
    if is_missed || member.state == MemberState::Degraded {
        let NoPath { why, next, .. } = explain();
        problems.push(Problem {
            code: ProblemCode::NoDirectPath.into(),
            what: format!("{} is known through other members and does not answer this host", member.name),
            why,
            next: format!("{next}; {}", indirect_paths::no_indirect_path(gossip_view, config, member)),
        });
    }
    let endpoint = member.endpoint.map_or_else(|| "its address".to_owned(), |endpoint| endpoint.to_string());
    match status.control {
        ControlState::Unknown if is_known_by_others => {}
        ControlState::Unknown | ControlState::Down if member.ephemeral_timeout().is_some() => {}
        ControlState::Unknown => {
            let NoPath { why, next, .. } = explain();
            // The identity of a certified member is already known.
            let (or, and) = match member.authority {
                MemberAuthority::Static => (
                    "its address has changed, or one of the two does not list the other's identity",
                    format!("; compare identities: `overlayctl key public FILE` on {}", member.name),
                ),
                MemberAuthority::Certificate(_) => ("or its address has changed", String::new()),
            };
            problems.push(Problem {
                code: ProblemCode::MemberUnheard.into(),
                what: format!("{} has not answered since overlayd started here", member.name),
                why: format!("{why}: it is not running, UDP {port} is blocked on the path, {or}"),
                next: format!("{next}{and}"),
            });
        }
        ControlState::Down => {
            let NoPath { why, next, .. } = explain();
            problems.push(Problem {
                code: ProblemCode::MemberDown.into(),
                what: format!("{} does not answer", member.name),
                why: match member.down_reason {
                    Some(DownReason::Left) => DownReason::Left.name().to_owned(),
                    _ => why,
                },
                next,
            });
        }
        _ => {}
    }
    if status.control == ControlState::Up && status.data == DataState::Down {
        problems.push(Problem {
            code: ProblemCode::DataDown.into(),
            what: format!("gossip reaches {} and packets do not come back", member.name),
            why: match (status.encapsulation, status.arriving == DataState::Up) {
                (Encapsulation::Wireguard, false) => {
                    "none of its packets arrive either: the handshake fails, or packets are lost on the path to this host".to_owned()
                }
                (Encapsulation::Wireguard, true) => {
                    "its own packets arrive: ours are lost on the path to it, or the other host does not forward".to_owned()
                }
                (kind, false) => {
                    format!("none of its packets arrive either: {kind} packets are dropped in transit, as firewalls often do with protocols 4 and 47")
                }
                (kind, true) => format!("its own packets arrive: {kind} packets are lost on the path to it"),
            },
            next: format!("run `overlayctl doctor --peer {}` on both hosts", ShellWord(&member.name)),
        });
    }
    if asked != Encapsulation::Wireguard
        && status.encapsulation == Encapsulation::Wireguard
        && status.control == ControlState::Up
        && member.bypass.is_none()
    {
        problems.push(Problem {
            code: ProblemCode::PlainRefused.into(),
            what: format!("{asked} is asked for with {} and WireGuard is used", member.name),
            why: if is_trusted {
                "the stronger of what both ends allow is used, and a plain kind needs both underlay addresses inside trusted_underlay on both hosts".to_owned()
            } else {
                format!("it is reached at {endpoint}, which lies outside this host's trusted_underlay")
            },
            next: if is_trusted {
                format!("set encapsulation = \"{asked}\" and trusted_underlay on {} too", member.name)
            } else {
                format!("add that network to trusted_underlay on both hosts, or give {} an address inside it under node.endpoints", member.name)
            },
        });
    }
    if !status.encapsulation.is_encrypted() {
        problems.push(Problem {
            code: ProblemCode::UnauthenticatedUnderlay.into(),
            what: format!("packets to {} are neither encrypted nor authenticated", member.name),
            why: format!("{} is in use, as the configuration asks", status.encapsulation),
            next: format!(
                "`overlayctl peer set {} encapsulation=wireguard` where the underlay is not yours alone",
                ShellWord(&member.name)
            ),
        });
    }
    problems
}

/// Problems with the size of IPv6 packets to a peer. `theirs` is the MTU of its TUN, if it announces one.
pub(crate) fn of_sizes(
    host_info: &StaticHostInfo,
    settings: &DaemonSettings,
    path: &PathPeer,
    status: &PeerStatus,
    theirs: Option<Mtu>,
) -> Option<Problem> {
    let is_ipv6 = |prefix: &Prefix| !prefix.is_ipv4();
    let both_speak_it = settings.config.load().node.prefixes.iter().any(is_ipv6) && status.subnets.iter().any(is_ipv6);
    let inner = Mtu::new(status.mtu?).ok()?;
    // A TUN of our own that is too small is a problem of this host, not of the peer.
    if inner >= Mtu::IPV6_MIN || host_info.mtu < Mtu::IPV6_MIN || !both_speak_it {
        return None;
    }
    let name = &status.name;
    if let Some(theirs) = theirs.filter(|theirs| *theirs < Mtu::IPV6_MIN) {
        return Some(Problem {
            code: ProblemCode::PeerMtuIpv6.into(),
            what: format!("the overlay's MTU of {theirs} on {name} is too small for IPv6"),
            why: "the kernel there turns IPv6 off on a device of less than 1280 bytes".to_owned(),
            next: format!("set overlay.mtu to 1280 or more on {name}, or leave it out there"),
        });
    }
    let (outside, overhead) = sizes::outer(path)?;
    if path.probed.is_some_and(|probed| inner.get() < probed.ceiling) {
        let mtu = inner.get() + overhead;
        return Some(Problem {
            code: ProblemCode::Ipv6Fragmented.into(),
            what: format!(
                "IPv6 packets of {} to 1280 bytes to {name} need fragments, and may be lost",
                inner.get() + 1
            ),
            why: format!(
                "a link on the path has an MTU of {mtu} and sends no ICMP, so the kernel does not fragment them"
            ),
            next: format!("tell the kernel: `ip route replace {outside} via GATEWAY mtu {mtu}`"),
        });
    }
    Some(Problem {
        code: ProblemCode::Ipv6Fragmented.into(),
        what: format!("IPv6 packets of {} to 1280 bytes travel to {name} in two fragments", inner.get() + 1),
        why: format!(
            "the path to it leaves {inner} bytes inside {}, and IPv6 needs 1280 (RFC 8200, section 5)",
            path.encapsulation
        ),
        next: format!("raise the MTU of the underlay to {} where the network carries it", 1280 + overhead),
    })
}
