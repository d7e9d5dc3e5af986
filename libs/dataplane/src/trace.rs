//! Builds a sample packet for `overlayctl trace`, and describes its steps through this host from the packet path's notes about it.

use std::net::IpAddr;

use overlay_wire::packet::{Headers, protocol};
use overlay_wire::policy::FilterAction;
use overlay_wire::{Mtu, checksum};

use crate::end::EndClass;
use crate::note::{PacketStage, TraceNotes};
use crate::pending;
use crate::policy::domains::is_public;
use crate::policy::pod_policy::FlowAge;
use crate::policy::{DecidedBy, DefaultReason, FlowTuple};
use crate::reason::DropReason;
use crate::step::{PathStep, StepOutcome};
use crate::tables::{OwnerLocation, PacketTables};
use crate::verdict::{PacketOrigin, Verdict};

/// The smallest packet that [`sample`] makes of a protocol and family, in bytes.
#[must_use]
pub fn smallest(tuple: &FlowTuple) -> u16 {
    let network = if tuple.src.is_ipv4() { 20 } else { 40 };
    network
        + match tuple.protocol {
            protocol::TCP => 20,
            protocol::SCTP => 32,
            protocol::UDP | protocol::ICMP | protocol::ICMPV6 => 8,
            _ => 0,
        }
}

/// Makes a packet as a flow of this tuple would send it: for TCP a SYN, for SCTP an INIT, for ICMP an echo request; `size` bytes
/// long, or as small as can be, with the don't-fragment bit as given. `None` when the two addresses are of different families.
#[must_use]
pub fn sample(tuple: &FlowTuple, size: u16, may_fragment: bool) -> Option<Vec<u8>> {
    let len = size.max(smallest(tuple));
    let mut bytes = match (tuple.src, tuple.dst) {
        (IpAddr::V4(src), IpAddr::V4(dst)) => {
            let flags = if may_fragment { 0 } else { 0x40 };
            let mut bytes = vec![0x45, 0, 0, 0, 0, 1, flags, 0, 64, tuple.protocol, 0, 0];
            bytes.extend_from_slice(&src.octets());
            bytes.extend_from_slice(&dst.octets());
            bytes[2..4].copy_from_slice(&len.to_be_bytes());
            checksum::fill_ipv4_header(&mut bytes, 20);
            bytes
        }
        (IpAddr::V6(src), IpAddr::V6(dst)) => {
            let mut bytes = vec![0x60, 0, 0, 0, 0, 0, tuple.protocol, 64];
            bytes.extend_from_slice(&src.octets());
            bytes.extend_from_slice(&dst.octets());
            bytes[4..6].copy_from_slice(&(len - 40).to_be_bytes());
            bytes
        }
        _ => return None,
    };
    let ports = [tuple.src_port.to_be_bytes(), tuple.dst_port.to_be_bytes()].concat();
    let payload = usize::from(len) - bytes.len();
    match tuple.protocol {
        protocol::TCP => {
            bytes.extend_from_slice(&ports);
            bytes.extend_from_slice(&[0, 0, 0, 1, 0, 0, 0, 0, 0x50, 2, 0xff, 0xff, 0, 0, 0, 0]);
        }
        protocol::UDP => {
            bytes.extend_from_slice(&ports);
            bytes.extend_from_slice(&(payload as u16).to_be_bytes());
            bytes.extend_from_slice(&[0, 0]);
        }
        protocol::SCTP => {
            bytes.extend_from_slice(&ports);
            bytes.extend_from_slice(&[0; 8]);
            // The chunk's header, a tag, a window, one stream each way and a sequence number.
            bytes.extend_from_slice(&[1, 0, 0, 20, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1]);
        }
        protocol::ICMP => bytes.extend_from_slice(&[8, 0, 0, 0, 0x0f, 0x1e, 0, 1]),
        protocol::ICMPV6 => bytes.extend_from_slice(&[128, 0, 0, 0, 0x0f, 0x1e, 0, 1]),
        _ => {}
    }
    bytes.resize(len.into(), 0);
    if let Ok(headers) = Headers::parse(&bytes) {
        checksum::fill_transport(&mut bytes, &headers);
    }
    Some(bytes)
}

/// The steps that a packet took, in order; the last one decides.
#[must_use]
pub fn steps(
    tables: &PacketTables,
    tuple: &FlowTuple,
    origin: PacketOrigin,
    notes: &TraceNotes,
    verdict: Verdict,
) -> Vec<PathStep> {
    let last = match verdict {
        Verdict::Drop(reason) => StepOutcome::Drop(reason),
        Verdict::DropWithReply(reason) => StepOutcome::Reject(reason),
        Verdict::PendingLabels(_) => StepOutcome::Drop(DropReason::IdentityUnknown),
        Verdict::Forward(_) | Verdict::ForwardFragmented(..) | Verdict::Deliver | Verdict::PendingFragment => {
            StepOutcome::Pass
        }
    };
    let stages = [
        PacketStage::Early,
        PacketStage::Path,
        PacketStage::Policy,
        PacketStage::Flow,
        PacketStage::Table,
        PacketStage::Size,
        PacketStage::Rate,
    ];
    let mut steps = Vec::with_capacity(stages.len());
    for stage in stages {
        let decides = stage == notes.reached;
        let outcome = if decides { last } else { StepOutcome::Pass };
        let detail = match stage {
            _ if stage > notes.reached && !decides => None,
            PacketStage::Early => Some(match outcome.reason() {
                None => "addresses and protocol may appear on the overlay".to_owned(),
                Some(reason) => format!("{tuple} never belongs on the overlay ({reason})"),
            }),
            PacketStage::Path => Some(describe_path(tables, tuple, origin, notes, outcome)),
            PacketStage::Policy => notes.decision.map(|decision| describe_policy(tables, tuple, decision.by)),
            PacketStage::Flow => describe_flow(notes, outcome),
            PacketStage::Table => outcome.reason().map(|reason| format!("no capacity for another flow ({reason})")),
            PacketStage::Size => describe_size(tuple, notes, verdict),
            PacketStage::Rate => describe_rate(tables, notes, outcome),
            PacketStage::Fragment => None,
        };
        let by = if stage == PacketStage::Policy { notes.decision.map(|decision| decision.by) } else { None };
        if let Some(detail) = detail {
            steps.push(PathStep { stage, outcome, detail, decided_by: by });
        }
    }
    steps
}

fn describe_path(
    tables: &PacketTables,
    tuple: &FlowTuple,
    origin: PacketOrigin,
    notes: &TraceNotes,
    outcome: StepOutcome,
) -> String {
    let owners = format!(
        "{} is {}, {} is {}",
        tuple.src,
        describe_end(tables, tuple.src, notes.source.flatten()),
        tuple.dst,
        describe_end(tables, tuple.dst, notes.target.flatten().filter(|_| tables.owner(tuple.dst).is_some())),
    ) + &describe_domains(tables, tuple);
    if let Some(reason) = outcome.reason() {
        return match origin {
            PacketOrigin::Tun if tables.spoke(tuple.src).is_some() => {
                format!("{owners}: refused from its tunnel ({reason})")
            }
            PacketOrigin::Tun => format!("{owners}: refused from a container or program of this host ({reason})"),
            PacketOrigin::Peer(peer) => {
                format!("{owners}: refused from {} ({reason})", tables.peer_name(OwnerLocation::Peer(peer)))
            }
        };
    }
    let text = match (origin, tables.carried_to(tuple).or(notes.target.flatten()), notes.ends) {
        (_, Some(OwnerLocation::Peer(peer)), _) => format!("goes to {}", tables.peer_name(OwnerLocation::Peer(peer))),
        _ if tables.spoke(tuple.dst).is_some() => "goes into its tunnel".to_owned(),
        (_, _, Some((_, EndClass::Outside))) => "leaves through this host".to_owned(),
        (PacketOrigin::Peer(_), ..) => "is for this host".to_owned(),
        _ => "stays on this host".to_owned(),
    };
    format!("{owners}: {text}")
}

/// The names that the source has asked for. If rules have domains, it also says why none of them can match.
pub(crate) fn describe_domains(tables: &PacketTables, tuple: &FlowTuple) -> String {
    let names = tables.policy.asked_names(tuple.src, tuple.dst);
    let matters = tables.policy.has_domain_rules() && tables.is_own_container(tuple.src);
    match names.join(", ") {
        _ if names.is_empty() && matters && tables.is_outside(tuple.dst) => {
            " (the overlay's DNS has not given this address to the source)".to_owned()
        }
        _ if names.is_empty() => String::new(),
        names if matters && !is_public(&tables.owners, tuple.dst) => {
            format!(" (looked up as {names}, but no domain opens an address that is not public)")
        }
        names => format!(" (looked up as {names})"),
    }
}

/// Describes the source of a decision.
#[must_use]
pub fn describe_policy(tables: &PacketTables, tuple: &FlowTuple, by: DecidedBy) -> String {
    let is_allowing =
        |index: u32| tables.policy.rules().get(index as usize).is_some_and(|it| it.action == FilterAction::Allow);
    let may_be_refusal = !matches!(by, DecidedBy::Rule(index) if is_allowing(index));
    let expiry = (may_be_refusal && tables.policy.has_domain_rules()).then(|| describe_expiry(tables, tuple));
    let weak_label = (may_be_refusal && tables.policy.speaks_of_labels()).then(|| {
        let classes = tables.classify(tuple);
        tables.policy.describe_weak_label(tuple, classes.ends, classes.labels)
    });
    describe_decider(tables, tuple, by) + &expiry.flatten().or(weak_label.flatten()).unwrap_or_default()
}

/// Says that a flow is refused only because the DNS answer for its destination has expired.
fn describe_expiry(tables: &PacketTables, tuple: &FlowTuple) -> Option<String> {
    let classes = tables.classify(tuple);
    let index = tables.policy.expired_rule(tuple, classes.ends, classes.labels)?;
    let name = tables.policy.learned_about(tuple.src, tuple.dst).asked.into_iter().next()?;
    let next = match tables.policy.rules().get(index as usize)?.options.renew {
        true => "it is renewed only while DNS still gives this address",
        false => "add `renew` to that rule for a client that looks it up only once",
    };
    Some(format!("; rule {} allows {name}, but its answer has expired: {next}", index + 1))
}

fn describe_decider(tables: &PacketTables, tuple: &FlowTuple, by: DecidedBy) -> String {
    match by {
        DecidedBy::Rule(index) => match tables.policy.rules().get(index as usize) {
            Some(rule) => format!("rule {}: {rule}", index + 1),
            None => format!("rule {}", index + 1),
        },
        DecidedBy::Default(reason @ (DefaultReason::Hosts | DefaultReason::Node | DefaultReason::Internal)) => {
            reason.to_string()
        }
        DecidedBy::Default(reason) => {
            [describe_pod_policy(tables, tuple), vec![reason.to_string()]].concat().join("; ")
        }
        DecidedBy::Gate(_) | DecidedBy::PodLabels(_) => describe_pod_policy(tables, tuple).join("; "),
        DecidedBy::Labels { rule, of } => {
            let address = of.address_in(tuple);
            let host = describe_owner(tables, tables.owner(address));
            let rule = describe_decider(tables, tuple, DecidedBy::Rule(rule));
            format!(
                "{rule}: the labels of {address}, {host}, are not known here; packets wait up to {} s for them, then they are \
                 denied",
                pending::WAIT.as_secs()
            )
        }
    }
}

/// Describes the verdicts of the pod policy (Kubernetes' network policies) on this node.
fn describe_pod_policy(tables: &PacketTables, tuple: &FlowTuple) -> Vec<String> {
    tables
        .policy
        .pod_policy()
        .map_or_else(Vec::new, |pod_policy| pod_policy.describe_verdicts(tuple, &pod_policy.judge(tuple, FlowAge::New)))
}

fn describe_flow(notes: &TraceNotes, outcome: StepOutcome) -> Option<String> {
    let flow = notes.flow.map(|flow| {
        let text = if flow.is_reply { "a reply in a flow" } else { "part of a flow" };
        format!("{text} that is tracked already ({})", flow.state)
    });
    match (flow, outcome.reason()) {
        (Some(flow), None) => Some(flow),
        (Some(flow), Some(reason)) => Some(format!("{flow}, and does not fit it ({reason})")),
        (None, Some(reason)) => Some(format!("belongs to no flow and cannot open one ({reason})")),
        (None, None) => None,
    }
}

fn describe_size(tuple: &FlowTuple, notes: &TraceNotes, verdict: Verdict) -> Option<String> {
    let size = notes.size?;
    let (len, mtu) = (size.size, size.mtu.get());
    Some(match verdict {
        Verdict::ForwardFragmented(_, mtu) => format!("{len} bytes, split into fragments of at most {}", mtu.get()),
        _ if len > mtu.into() => format!("{len} bytes, and the peer's MTU is {mtu}: the sender is notified"),
        _ if !tuple.src.is_ipv4() && mtu == Mtu::IPV6_MIN.get() => {
            format!("{len} bytes of the {mtu} that IPv6 needs; the outer packet is fragmented if the path MTU is lower")
        }
        _ => format!("{len} bytes of the {mtu} that the peer accepts unfragmented"),
    })
}

fn describe_rate(tables: &PacketTables, notes: &TraceNotes, outcome: StepOutcome) -> Option<String> {
    match (outcome.reason(), notes.limit) {
        (Some(reason), Some(index)) => {
            let name = tables.rates.limits().get(index as usize).map_or("", |limit| limit.name());
            Some(format!("over the limit of {name} right now ({reason})"))
        }
        _ => Some("within the limits that are set right now".to_owned()),
    }
}

/// Describes one end of a packet, whose owner is `route`.
pub(crate) fn describe_end(tables: &PacketTables, address: IpAddr, route: Option<OwnerLocation>) -> String {
    if let Some(host) = tables.policy.underlay().host(address) {
        return format!("an address of {}", tables.peer_name(host.location));
    }
    match (tables.policy.device_name(address).zip(route), tables.spoke(address)) {
        (Some((name, host)), _) => format!("device:{name} at {}", tables.peer_name(host)),
        (None, Some(peer)) => format!("behind this host's peer {}", tables.peer_name(OwnerLocation::Peer(peer))),
        (None, None) => describe_owner(tables, route),
    }
}

/// Describes the owner of an address.
fn describe_owner(tables: &PacketTables, route: Option<OwnerLocation>) -> String {
    match route {
        Some(OwnerLocation::Local) => "on this host".to_owned(),
        Some(route) => format!("owned by {}", tables.peer_name(route)),
        None => "owned by nobody".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, ip};
    use crate::{DropReason, PacketQuery, trace_packet};

    fn traced(world: &World, tuple: &FlowTuple, size: u16, origin: PacketOrigin) -> Vec<PathStep> {
        let mut packet = sample(tuple, size, false).expect("one family");
        let headers = Headers::parse(&packet).expect("a valid packet");
        let segment_len = if origin == PacketOrigin::Tun { packet.len() } else { 0 };
        let query = PacketQuery { origin, headers: &headers, segment_len, segments: 1 };
        let (verdict, notes) = trace_packet(world.engine.conntrack(), &world.tables, &query, &mut packet, world.now);
        steps(&world.tables, tuple, origin, &notes, verdict)
    }

    fn tuple(src: &str, dst: &str, protocol: u8, dst_port: u16) -> FlowTuple {
        FlowTuple { src: ip(src), dst: ip(dst), protocol, src_port: 1000, dst_port }
    }

    #[test]
    fn samples_are_whole_packets_of_their_tuple() {
        for (src, dst) in [("10.42.1.5", "10.42.2.5"), ("fd42:0:0:1::5", "fd42:0:0:2::5")] {
            for protocol in [6, 17, 132, if ip(src).is_ipv4() { 1 } else { 58 }, 50] {
                for size in [0, 100, 1500, u16::MAX] {
                    let tuple = tuple(src, dst, protocol, 80);
                    let packet = sample(&tuple, size, true).expect("one family");
                    let headers = Headers::parse(&packet).expect("a valid packet");
                    assert_eq!((headers.src, headers.dst, headers.protocol), (tuple.src, tuple.dst, protocol));
                    assert_eq!(packet.len(), usize::from(size.max(smallest(&tuple))));
                    assert!(checksum::verify_transport(&packet, &headers), "{protocol} {size}");
                }
            }
        }
        assert_eq!(sample(&tuple("10.42.1.5", "fd42:0:0:2::5", 6, 80), 0, false), None);
    }

    #[test]
    fn steps_end_with_the_one_that_decides() {
        let world = World::new("allow tcp/443 from any to any\ndeny tcp from any to any\ndefault members");
        for (src, dst, port, size, origin, stages, last) in [
            ("10.42.1.5", "10.42.2.5", 443, 60, PacketOrigin::Tun, "addresses path policy size", StepOutcome::Pass),
            (
                "10.42.1.5",
                "10.42.2.5",
                22,
                60,
                PacketOrigin::Tun,
                "addresses path policy",
                StepOutcome::Drop(DropReason::PolicyDeny),
            ),
            (
                "10.42.1.5",
                "10.42.2.5",
                443,
                1500,
                PacketOrigin::Tun,
                "addresses path policy size",
                StepOutcome::Reject(DropReason::TooBig),
            ),
            (
                "10.42.2.5",
                "10.42.1.5",
                443,
                60,
                PacketOrigin::Peer(crate::testing::H2),
                "addresses path policy",
                StepOutcome::Pass,
            ),
            (
                "10.42.3.5",
                "10.42.1.5",
                443,
                60,
                PacketOrigin::Peer(crate::testing::H2),
                "addresses path",
                StepOutcome::Drop(DropReason::ForeignSource),
            ),
            ("10.42.1.5", "127.0.0.1", 443, 60, PacketOrigin::Tun, "addresses", StepOutcome::Drop(DropReason::Martian)),
        ] {
            let steps = traced(&world, &tuple(src, dst, 6, port), size, origin);
            let names: Vec<String> = steps.iter().map(|step| step.stage.to_string()).collect();
            assert_eq!(names.join(" "), stages, "{src} to {dst}: {steps:?}");
            assert_eq!(steps.last().expect("a step").outcome, last, "{src} to {dst}: {steps:?}");
        }
    }
}
