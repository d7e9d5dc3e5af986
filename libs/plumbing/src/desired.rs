//! The desired state of the host: pure functions from configuration and leases to rules, routes and addresses.
//!
//! The order of the rules is the design: packets from the TUN and from the host itself first look for a local container
//! (table L); packets a container sent go into the TUN whatever their destination (table E); everything but our own
//! underlay sockets is routed into the overlay where the overlay has a route (table O).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_dataplane::AddressSet;
use overlay_dataplane::policy::GuardedPorts;
use overlay_wire::Prefix;
use overlay_wire::policy::PortRange;

use crate::protected::ProtectedNetworks;
use crate::{LearnedRoutes, PlumbingConfig};

/// An address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpFamily {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl IpFamily {
    /// Both families, IPv4 first.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// The family of an address.
    #[must_use]
    pub fn of(addr: IpAddr) -> Self {
        if addr.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

/// A value in some bits of a packet's mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PacketMark {
    /// The value of the masked bits.
    pub value: u32,
    /// The bits that are compared.
    pub mask: u32,
}

impl PacketMark {
    /// Every single bit is part of some other program's mark, so ours has a whole byte besides. The value is arbitrary; the top byte is
    /// the one that the fewest programs use.
    const SIGNATURE: Self = Self { value: 0x4b00_0000, mask: 0xff00_0000 };

    /// Returns the mark of what containers send: the configured bit and the signature.
    #[must_use]
    pub fn of_containers(config: &PlumbingConfig) -> Self {
        let Self { value, mask } = Self::of_bit(config.mark_container);
        Self { value: (Self::SIGNATURE.value | value) & !config.mark_socket, mask: Self::SIGNATURE.mask | mask }
    }

    /// Returns the mark of replies that another engine's container sends to one of ours. It differs from that of containers in one bit of
    /// the signature.
    #[must_use]
    pub(crate) fn of_bridge_replies(config: &PlumbingConfig) -> Self {
        let Self { value, mask } = Self::of_containers(config);
        let free = 0x7f00_0000 & !Self::of_bit(config.mark_container).mask & !config.mark_socket;
        Self { value: value ^ (1 << free.trailing_zeros()), mask }
    }

    /// Returns the mark of what the host sends to a container through the daemon: calls to a port under rules about requests, and replies
    /// on a diverted connection. It differs from that of containers in the next bit of the signature.
    #[must_use]
    pub(crate) fn of_guarded(config: &PlumbingConfig) -> Self {
        let Self { value, mask } = Self::of_containers(config);
        let free = 0x7f00_0000 & !Self::of_bit(config.mark_container).mask & !config.mark_socket;
        Self { value: value ^ (1 << (free & (free - 1)).trailing_zeros()), mask }
    }

    /// Returns the mark that has this bit and no other in its hexadecimal digit. Cilium counts through a whole digit, so half of its marks
    /// have any one bit of it.
    #[must_use]
    pub(crate) fn of_bit(bit: u32) -> Self {
        Self { value: bit, mask: 0xf << (bit.trailing_zeros() & 0x1c) }
    }
}

/// The packets that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpRuleMatch {
    /// Packets that arrived on an interface (`lo`: made on this host).
    Arrived(String),
    /// Packets with a mark.
    Marked(PacketMark),
    /// Packets without a mark.
    NotMarked(PacketMark),
    /// TCP packets that are made on this host, and lack some bits in their mark.
    Calls {
        /// Their destination.
        to: Prefix,
        /// Their destination ports.
        ports: PortRange,
        /// The bits.
        without: u32,
    },
}

/// The last port below Linux's ephemeral ones, to which the host's replies go.
const LAST_SERVER_PORT: u16 = 32_767;

/// One policy routing rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct IpRuleSpec {
    /// The family.
    pub family: IpFamily,
    /// Its priority.
    pub priority: u32,
    /// The packets that it matches.
    pub selector: IpRuleMatch,
    /// The table looked up.
    pub table: u32,
}

/// Where a route leads.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpRouteTarget {
    /// Out of an interface.
    Interface(u32),
    /// Nowhere: the sender gets an error.
    Unreachable,
    /// Not by this table: the next rule decides.
    Elsewhere,
}

/// The identity of a route: routes with equal keys replace each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteKey {
    /// The table.
    pub table: u32,
    /// The destination.
    pub destination: Prefix,
}

/// The rest of a route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct IpRouteSpec {
    /// Where it leads.
    pub target: IpRouteTarget,
    /// The source address the host itself uses towards it.
    pub source: Option<IpAddr>,
}

/// A container address and the host end of its veth.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct VethAttachment {
    /// The host end.
    pub host_ifname: String,
    /// The bridge it is a port of, where it is one.
    pub bridge: Option<String>,
    /// The index of the interface by which the host reaches the container, bridge or host end, if it exists now.
    pub index: Option<u32>,
    /// The container's addresses.
    pub addresses: Vec<IpAddr>,
    /// Further sources accepted from it: addresses that the same container has on other links of ours.
    pub siblings: Vec<IpAddr>,
    /// Whether it reaches the overlay only.
    pub internal: bool,
}

impl VethAttachment {
    /// The interface by which the host reaches the container.
    #[must_use]
    pub fn interface(&self) -> &str {
        self.bridge.as_deref().unwrap_or(&self.host_ifname)
    }
}

/// Whether any prefix of the overlay is of this family.
#[must_use]
pub fn uses(config: &PlumbingConfig, family: IpFamily) -> bool {
    config.own_prefixes.iter().chain(&config.pool).any(|p| IpFamily::of(p.addr()) == family)
}

/// The rules of one host.
#[must_use]
pub fn rules(config: &PlumbingConfig) -> BTreeSet<IpRuleSpec> {
    let base = config.rule_priority;
    let entries = [
        (base, IpRuleMatch::Arrived(config.interface.clone()), config.tables.local),
        (base, IpRuleMatch::Marked(PacketMark::of_guarded(config)), config.tables.egress),
        (base + 1, IpRuleMatch::Arrived("lo".into()), config.tables.local),
        (base + 2, IpRuleMatch::Marked(PacketMark::of_bridge_replies(config)), config.tables.local),
        (base + 10, IpRuleMatch::Marked(PacketMark::of_containers(config)), config.tables.egress),
        (base + 20, IpRuleMatch::NotMarked(PacketMark::of_bit(config.mark_socket)), config.tables.overlay),
    ];
    let families = IpFamily::ALL.into_iter().filter(|family| uses(config, *family));
    families
        .flat_map(|family| {
            entries.clone().map(|(priority, selector, table)| IpRuleSpec { family, priority, selector, table })
        })
        .collect()
}

/// Whether this host may have one of these addresses. It has none of those that are for containers alone.
pub(crate) fn may_be_host(config: &PlumbingConfig, addresses: &AddressSet) -> bool {
    let AddressSet::Prefixes(prefixes) = addresses else { return true };

    prefixes.iter().any(|prefix| {
        let is_in_overlay = config.pool.iter().chain(&config.own_prefixes).any(|range| range.covers(prefix));
        !is_in_overlay || config.host_addresses.iter().any(|own| prefix.contains(*own))
    })
}

/// The rules that lead the host's own calls to ports under rules about requests through the daemon. They outlast a flushed nft ruleset.
pub(crate) fn guarding_rules(config: &PlumbingConfig, guarded: &[GuardedPorts]) -> BTreeSet<IpRuleSpec> {
    let mut rules = BTreeSet::new();
    for rule in guarded.iter().filter(|rule| !rule.is_audited && !config.is_node) {
        for ports in rule
            .ports
            .iter()
            .filter_map(|range| PortRange::new(range.first().max(1), range.last().min(LAST_SERVER_PORT)))
        {
            rules.extend(rule.to.iter().map(|to| IpRuleSpec {
                family: IpFamily::of(to.addr()),
                priority: config.rule_priority,
                selector: IpRuleMatch::Calls { to: *to, ports, without: config.mark_socket },
                table: config.tables.overlay,
            }));
        }
    }
    rules
}

/// The routes of one host; `interface` is the index of the TUN device.
#[must_use]
pub fn routes(
    config: &PlumbingConfig,
    learned: &LearnedRoutes,
    attachments: &[VethAttachment],
    interface: u32,
) -> BTreeMap<RouteKey, IpRouteSpec> {
    let mut routes = BTreeMap::new();
    let mut put = |table: u32, destination: Prefix, target: IpRouteTarget, source: Option<IpAddr>| {
        routes.insert(RouteKey { table, destination }, IpRouteSpec { target, source });
    };
    for own in &config.own_prefixes {
        put(config.tables.local, *own, IpRouteTarget::Unreachable, None);
    }
    // These addresses stand for clients of a service on the host itself, whose replies must return the way the requests came.
    for address in service_addresses(config) {
        let source = source_for(config, IpFamily::of(address));
        put(config.tables.local, Prefix::host(address), IpRouteTarget::Interface(interface), source);
    }
    for device in learned.spokes.iter().filter(|spoke| config.own_prefixes.iter().any(|own| own.covers(spoke))) {
        put(
            config.tables.local,
            *device,
            IpRouteTarget::Interface(interface),
            source_for(config, IpFamily::of(device.addr())),
        );
    }
    for attachment in attachments {
        let Some(index) = attachment.index else { continue };
        for address in &attachment.addresses {
            let source = source_for(config, IpFamily::of(*address));
            put(config.tables.local, Prefix::host(*address), IpRouteTarget::Interface(index), source);
        }
    }
    for destination in overlay_destinations(config, learned) {
        let source = source_for(config, IpFamily::of(destination.addr()));
        put(config.tables.overlay, destination, IpRouteTarget::Interface(interface), source);
    }
    // flannel's routes in the main table lead there.
    for destination in learned.unmoved.iter().flatten() {
        put(config.tables.overlay, *destination, IpRouteTarget::Elsewhere, None);
    }
    for family in IpFamily::ALL.into_iter().filter(|family| uses(config, *family)) {
        put(config.tables.egress, default_route(family), IpRouteTarget::Interface(interface), None);
    }
    routes
}

/// Takes the host's own networks out of table O. A learned prefix inside one gets no route; one inside a learned prefix gets a `throw`
/// route, after which the host's own tables are asked.
pub(crate) fn exclude_host_networks(
    routes: &mut BTreeMap<RouteKey, IpRouteSpec>,
    config: &PlumbingConfig,
    learned: &LearnedRoutes,
    protected: &ProtectedNetworks,
) {
    let key = |destination: Prefix| RouteKey { table: config.tables.overlay, destination };
    let (lost, led): (Vec<Prefix>, Vec<Prefix>) =
        learned_destinations(config, learned).into_iter().partition(|prefix| protected.covers(prefix));
    for prefix in lost.into_iter().filter(|prefix| !learned.virtuals.contains(prefix)) {
        routes.remove(&key(prefix));
    }
    for network in led.iter().flat_map(|prefix| protected.overlapping(prefix)) {
        routes.entry(key(*network)).or_insert(IpRouteSpec { target: IpRouteTarget::Elsewhere, source: None });
    }
}

/// The prefixes that table O routes into the overlay: the pool, own and learned prefixes, and ranges of virtual addresses.
#[must_use]
pub(crate) fn overlay_destinations(config: &PlumbingConfig, learned: &LearnedRoutes) -> BTreeSet<Prefix> {
    let fixed: BTreeSet<Prefix> = config.pool.iter().chain(&config.own_prefixes).copied().collect();
    let widest = fixed.iter().filter(|p| !fixed.iter().any(|wider| wider != *p && wider.covers(p)));
    let virtuals = learned.virtuals.iter().filter(|range| uses(config, IpFamily::of(range.addr())));
    widest.chain(virtuals).copied().chain(learned_destinations(config, learned)).collect()
}

/// The learned prefixes that table O would lead into the overlay: those outside the pool that are not behind this host. A default route
/// is not among them, in whole or in the usual parts: the table is asked before `main`, and the host would no longer answer anybody
/// outside.
#[must_use]
pub(crate) fn learned_destinations(config: &PlumbingConfig, learned: &LearnedRoutes) -> BTreeSet<Prefix> {
    let is_led = |prefix: &&Prefix| {
        let behind = if learned.spokes.contains(prefix) { &[] } else { &learned.announced[..] };
        let mut others = config.pool.iter().chain(&config.own_prefixes).chain(behind);
        !prefix.is_default_route() && !others.any(|wide| wide.covers(prefix))
    };
    learned.remote.iter().filter(is_led).copied().collect()
}

/// The service addresses of this host: the second of its first prefix of each family. No interface has them; they stand
/// for containers of this host that come back to another one through the host's address.
#[must_use]
pub fn service_addresses(config: &PlumbingConfig) -> Vec<IpAddr> {
    let first = |ipv4: bool| config.own_prefixes.iter().find(|prefix| prefix.is_ipv4() == ipv4);
    [first(true), first(false)].into_iter().flatten().filter_map(|prefix: &Prefix| prefix.nth(2)).collect()
}

/// The address that stands for the outside clients of Kubernetes Services on a node: the third of its first prefix. It is not the host
/// address, so that they do not get the rights of the node.
#[must_use]
pub fn gateway_address(config: &PlumbingConfig, family: IpFamily) -> Option<IpAddr> {
    config.own_prefixes.iter().find(|prefix| IpFamily::of(prefix.addr()) == family)?.nth(3)
}

/// The host address of a family.
#[must_use]
pub(crate) fn source_for(config: &PlumbingConfig, family: IpFamily) -> Option<IpAddr> {
    config.host_addresses.iter().copied().find(|addr| IpFamily::of(*addr) == family)
}

fn default_route(family: IpFamily) -> Prefix {
    let any = match family {
        IpFamily::V4 => IpAddr::from([0, 0, 0, 0]),
        IpFamily::V6 => IpAddr::from([0u8; 16]),
    };
    Prefix::truncating(any, 0).expect("length 0 fits every family")
}
