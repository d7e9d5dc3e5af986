//! The part of `inet NAME-host` that holds Kubernetes' network policies, for the traffic that the packet path cannot judge.
//!
//! A map leads from a pod's address to the chain of its group. That chain returns for what may pass, and drops the rest. Like the rules, it
//! looks at the flow's tuples, so it holds for every packet in both directions. Nothing is written while no pod is restricted.

use std::net::IpAddr;

use overlay_dataplane::policy::pod_policy::{KernelPath, PodGroup, PodPermit};
use overlay_dataplane::{AddressSet, HostDirection, HostPolicy};
use overlay_wire::Prefix;
use overlay_wire::kubernetes::policy::PolicyProtocol;
use overlay_wire::policy::FilterAction;

use super::{
    AFTER_DNAT, BEFORE_DNAT, CtAddress, FlowFields, ICMP_ERRORS, LOG_RATE, NamedSets, SOURCE, UNTRACKED, address_match,
    ends, lines, protocol_match,
};
use crate::PlumbingConfig;
use crate::desired::service_addresses;
use crate::nft::list_of;

/// The `nft` names of each family and its address type, and the suffix of our maps for it.
const FAMILIES: [(bool, &str, &str, u8); 2] = [(true, "ip", "ipv4_addr", 4), (false, "ip6", "ipv6_addr", 6)];
const TRANSLATED: &str = "ct status & dnat == dnat";

/// The conntrack fields that describe a flow on one crossing.
struct CrossingLayout {
    name: &'static str,
    pod: CtAddress,
    other: CtAddress,
    destination: FlowFields,
    /// The hand-written rules that stand before the pod policy.
    host_direction: HostDirection,
}

impl CrossingLayout {
    /// The path to the node for packets without a conntrack entry.
    const UNTRACKED: Self = Self {
        name: "untracked",
        pod: UNTRACKED.source,
        other: UNTRACKED.address,
        destination: UNTRACKED,
        host_direction: HostDirection::ToHost,
    };

    fn lookups(&self) -> Vec<String> {
        let Self { name, pod: CtAddress { tuple, field }, .. } = self;
        FAMILIES.map(|(_, ip, _, n)| format!("  {tuple}{ip} {field} vmap @{name}{n}")).to_vec()
    }

    fn of(crossing: KernelPath) -> Self {
        let inward = |name| Self {
            name,
            pod: AFTER_DNAT.address,
            other: SOURCE,
            destination: AFTER_DNAT,
            host_direction: HostDirection::ToContainer,
        };
        match crossing {
            KernelPath::ToNode => Self {
                name: "to_node",
                pod: SOURCE,
                other: BEFORE_DNAT.address,
                destination: BEFORE_DNAT,
                host_direction: HostDirection::ToHost,
            },
            KernelPath::FromOverlay => inward("from_overlay"),
            KernelPath::FromNeighbour => inward("from_neighbour"),
        }
    }
}

/// The lines that send a flow through the policy of its pod; none if no pod has one.
pub(super) fn lookups(policy: &HostPolicy, crossing: KernelPath) -> Vec<String> {
    if policy.groups(crossing).is_empty() { Vec::new() } else { CrossingLayout::of(crossing).lookups() }
}

/// The same for a pod's untracked packets to its node.
pub(super) fn untracked_lookups(policy: &HostPolicy) -> Vec<String> {
    if policy.groups(KernelPath::ToNode).is_empty() { Vec::new() } else { CrossingLayout::UNTRACKED.lookups() }
}

/// The verdict for a pod's queries to the daemon's own servers, which no hand-written rule can forbid.
pub(super) fn query_verdict(policy: &HostPolicy) -> &'static str {
    if policy.groups(KernelPath::ToNode).is_empty() { "accept" } else { "goto translated_to_node" }
}

/// Writes the chains and maps of all pod policies, and the chains at the hooks for translated flows.
pub(super) fn write(text: &mut String, sets: &mut NamedSets, config: &PlumbingConfig, policy: &HostPolicy) {
    let crossings: Vec<KernelPath> = KernelPath::ALL.into_iter().filter(|it| !policy.groups(*it).is_empty()).collect();
    if crossings.is_empty() {
        return;
    }
    let mut contents = vec![
        "chain audited {".to_owned(),
        format!("  ct state new {LOG_RATE} log prefix \"overlayd audit network policy: \" level info"),
        "  counter comment \"network policy on audit\"".to_owned(),
        "}".to_owned(),
    ];
    for crossing in crossings {
        let groups = policy.groups(crossing);
        for layout in [CrossingLayout::of(crossing)]
            .iter()
            .chain((crossing == KernelPath::ToNode).then_some(&CrossingLayout::UNTRACKED))
        {
            for (number, group) in groups.iter().enumerate() {
                contents.push(format!("chain {}_{number} {{", layout.name));
                contents.extend(group.permits.iter().flat_map(|permit| permit_lines(sets, layout, permit)));
                contents.extend(["  counter drop comment \"network policy\"".to_owned(), "}".to_owned()]);
            }
            contents.extend(maps(layout.name, crossing, groups));
        }
        contents.extend(translated_chains(sets, policy, crossing));
    }
    contents.extend(hooks(config, policy));
    lines(text, &contents);
}

fn permit_lines(
    sets: &mut NamedSets,
    layout: &CrossingLayout,
    PodPermit { traffic, others }: &PodPermit,
) -> Vec<String> {
    let what = match (traffic.protocol.map(PolicyProtocol::number), traffic.ports.as_slice()) {
        (None, _) => format!("meta l4proto != @{}", sets.name("inet_proto", "6, 17, 132".to_owned())),
        (Some(number), [(0, u16::MAX)]) => format!("meta l4proto {number}"),
        (Some(number), ranges) => {
            let range = |(first, last): &(u16, u16)| match first == last {
                true => first.to_string(),
                false => format!("{first}-{last}"),
            };
            let set = sets.name("inet_service", ranges.iter().map(range).collect::<Vec<_>>().join(", "));
            format!("meta l4proto {number} {} @{set}", layout.destination.port)
        }
    };
    let verdict = if traffic.is_audited { "goto audited" } else { "return" };
    let ends = others.as_ref().map_or_else(|| vec![String::new()], |others| matches(sets, others, layout.other));
    ends.into_iter().map(|end| format!("  {what} {end}{verdict}")).collect()
}

/// A match for each family that has any of the addresses; each ends with a space.
fn matches(sets: &mut NamedSets, addresses: &[IpAddr], end: CtAddress) -> Vec<String> {
    let addresses = AddressSet::Prefixes(addresses.iter().copied().map(Prefix::host).collect());
    let families = [true, false].into_iter().filter(|ipv4| addresses.has_family(*ipv4));
    families.map(|ipv4| address_match(sets, &addresses, end, ipv4)).collect()
}

fn maps(name: &str, crossing: KernelPath, groups: &[PodGroup]) -> [String; 2] {
    // A map with flags is never changed element by element. The table is replaced, and forgets the flows that it has allowed.
    let flags = if crossing == KernelPath::ToNode { " flags interval;" } else { "" };
    FAMILIES.map(|(ipv4, _, kind, n)| {
        let elements = groups.iter().enumerate().flat_map(|(number, group)| {
            let pods = group.pods.iter().filter(move |pod| pod.is_ipv4() == ipv4);
            pods.map(move |pod| format!("{pod} : jump {name}_{number}"))
        });
        format!("map {name}{n} {{ type {kind} : verdict;{flags}{} }}", list_of(&elements.collect::<Vec<_>>()))
    })
}

/// The chain for flows that the kernel has translated. A hand-written rule that allows one exempts it from the pod policy. One that denies it
/// leaves it to the pod policy, because it is not the kernel that enforces such rules on these paths.
fn translated_chains(sets: &mut NamedSets, policy: &HostPolicy, crossing: KernelPath) -> Vec<String> {
    let CrossingLayout { name, pod, destination, host_direction, .. } = CrossingLayout::of(crossing);
    let rules = policy.written_rules(host_direction);
    let (mut contents, mut exemptions) = (Vec::new(), Vec::new());
    if let Some(last) = rules.iter().rposition(|rule| rule.action == FilterAction::Allow) {
        contents.push(format!("chain exempt_{name} {{"));
        for rule in rules.iter().take(last + 1) {
            let verdict = if rule.action == FilterAction::Allow { "accept" } else { "return" };
            let traffic = protocol_match(sets, rule, destination);
            contents.extend(ends(sets, rule, destination).iter().map(|ends| format!("  {traffic}{ends}{verdict}")));
        }
        contents.push("}".to_owned());
        let pods: Vec<IpAddr> = policy.groups(crossing).iter().flat_map(|group| &group.pods).copied().collect();
        exemptions.extend(matches(sets, &pods, pod).iter().map(|pods| format!("  {pods}jump exempt_{name}")));
    }
    contents.push(format!("chain translated_{name} {{"));
    contents.extend(ICMP_ERRORS.iter().map(|errors| format!("  ct state related {errors} accept")));
    contents.extend(exemptions);
    contents.extend(lookups(policy, crossing));
    contents.push("}".to_owned());
    contents
}

/// Ingress and egress each have their own hook, so that an exemption from one does not skip the other.
fn hooks(config: &PlumbingConfig, policy: &HostPolicy) -> Vec<String> {
    let (tun, group) = (&config.interface, config.group);
    let mut contents = Vec::new();
    if !policy.groups(KernelPath::ToNode).is_empty() {
        // Of a pod's packets, the kernel tracks only those for an address of this host.
        contents.extend([
            "chain forward {".to_owned(),
            "  type filter hook forward priority filter; policy accept;".to_owned(),
            format!("  {TRANSLATED} ct direction original iifgroup {group} goto translated_to_node"),
            format!("  {TRANSLATED} ct direction reply oifgroup {group} goto translated_to_node"),
            "}".to_owned(),
        ]);
    }
    if !policy.groups(KernelPath::FromOverlay).is_empty() {
        contents.extend([
            "chain postrouting {".to_owned(),
            // Here even a flow's first packet has its new source.
            "  type filter hook postrouting priority srcnat + 10; policy accept;".to_owned(),
        ]);
        contents.extend(service_addresses(config).into_iter().map(|mask| {
            let ip = if mask.is_ipv4() { "ip" } else { "ip6" };
            format!("  {TRANSLATED} ct reply {ip} daddr {mask} goto translated_from_neighbour")
        }));
        contents.extend([
            format!(
                "  {TRANSLATED} ct direction original iifname \"{tun}\" oifgroup {group} goto translated_from_overlay"
            ),
            format!(
                "  {TRANSLATED} ct direction reply iifgroup {group} oifname \"{tun}\" goto translated_from_overlay"
            ),
            "}".to_owned(),
        ]);
    }
    contents
}
