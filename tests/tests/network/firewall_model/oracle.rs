//! The model of the policy's reference, written again without any code of the product.

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

/// A port that every machine listens on, and that is published nowhere.
pub(super) const OWN_PORT: u16 = 22;
/// The port that each host publishes, and the port of its container to which that leads.
pub(super) const PUBLISHED_PORT: u16 = 8080;
pub(super) const TARGET_PORT: u16 = 80;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Host {
    H1,
    H2,
}

/// A machine. The network, the device and the foreign peer are at `H1`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Machine {
    Container(Host, &'static str),
    Host(Host),
    Network,
    Device,
    ForeignPeer,
    Outsider,
}

pub(super) const WEB: Machine = Machine::Container(Host::H1, "web");
pub(super) const DB: Machine = Machine::Container(Host::H1, "db");
pub(super) const GUEST: Machine = Machine::Container(Host::H2, "guest");
pub(super) const CACHE: Machine = Machine::Container(Host::H2, "cache");
pub(super) const CONTAINERS: [Machine; 4] = [WEB, DB, GUEST, CACHE];
const HOSTS: [Host; 2] = [Host::H1, Host::H2];
const OTHERS: [Machine; 4] = [Machine::Network, Machine::Device, Machine::ForeignPeer, Machine::Outsider];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Address {
    /// A machine's address; for a host, that in the overlay.
    Of(Machine),
    Underlay(Host),
    /// That of `H1` in the network that it announces.
    InNetwork,
    /// That of the service whose instance is [`DB`].
    Service,
    /// The `.2` from which a published port sees the containers of its own host.
    StandIn(Host),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Protocol {
    Tcp,
    Udp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Family {
    V4,
    V6,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Call {
    pub(super) from: Machine,
    pub(super) to: Address,
    pub(super) port: u16,
    pub(super) protocol: Protocol,
    pub(super) family: Family,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selector {
    Any,
    Role(&'static str),
    Host(Host),
    Device,
    /// The announced network's prefix.
    Network,
    /// One address.
    Address(Address),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) action: &'static str,
    pub(super) traffic: Option<(Protocol, u16)>,
    pub(super) from: Selector,
    pub(super) to: Selector,
}

#[derive(Debug, Clone)]
pub(super) struct Policy {
    pub(super) rules: Vec<Rule>,
    pub(super) default: &'static str,
}

impl Rule {
    fn covers(&self, other: &Self) -> bool {
        let includes = |own, theirs| own == Selector::Any || own == theirs;
        self.traffic.is_none_or(|own| Some(own) == other.traffic)
            && includes(self.from, other.from)
            && includes(self.to, other.to)
    }
}

impl Machine {
    /// The host that it is, or is on or behind.
    pub(super) fn host(self) -> Option<Host> {
        match self {
            Self::Container(host, _) | Self::Host(host) => Some(host),
            Self::Network | Self::Device | Self::ForeignPeer => Some(Host::H1),
            Self::Outsider => None,
        }
    }

    fn is_member(self) -> bool {
        matches!(self, Self::Container(..) | Self::Host(_))
    }
}

impl Address {
    /// The machine that has it.
    pub(super) fn machine(self) -> Machine {
        match self {
            Self::Of(machine) => machine,
            Self::Underlay(host) | Self::StandIn(host) => Machine::Host(host),
            Self::InNetwork => Machine::Host(Host::H1),
            Self::Service => DB,
        }
    }

    fn is_in_overlay(self) -> bool {
        !matches!(self, Self::Underlay(_) | Self::InNetwork | Self::Of(Machine::Network | Machine::Outsider))
    }
}

/// The container to which a host's published port leads.
pub(super) fn target_of(host: Host) -> Machine {
    if host == Host::H1 { DB } else { CACHE }
}

/// Every sender with every address and port of every other machine.
pub(super) fn calls(families: &[Family]) -> Vec<Call> {
    let of_hosts = HOSTS.into_iter().flat_map(|host| [Address::Of(Machine::Host(host)), Address::Underlay(host)]);
    let of_hosts = of_hosts.chain([Address::InNetwork]).flat_map(|to| [(to, OWN_PORT), (to, PUBLISHED_PORT)]);
    let of_others = [DB, CACHE].into_iter().chain(OTHERS).map(Address::Of).chain([Address::Service]);
    let targets: Vec<(Address, u16)> = of_hosts.chain(of_others.map(|to| (to, OWN_PORT))).collect();

    let mut calls = Vec::new();
    for from in [WEB, GUEST].into_iter().chain(HOSTS.map(Machine::Host)).chain(OTHERS) {
        for &(to, port) in targets.iter().filter(|(to, port)| to.machine() != from || *port == PUBLISHED_PORT) {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                calls.extend(families.iter().map(|&family| Call { from, to, port, protocol, family }));
            }
        }
    }
    calls
}

impl Call {
    /// The address that it comes from. A host uses the one that is nearest to its destination.
    pub(super) fn source(&self) -> Address {
        match self.from {
            Machine::Host(_) if self.to.machine() == self.from => self.to,
            Machine::Host(Host::H1) if self.to == Address::Of(Machine::Network) => Address::InNetwork,
            Machine::Host(host) if matches!(self.to, Address::Underlay(_) | Address::Of(Machine::Outsider)) => {
                Address::Underlay(host)
            }
            machine => Address::Of(machine),
        }
    }
}

/// A call as one rule after another sees it.
#[derive(Debug, Clone, Copy)]
struct Flow {
    from: Address,
    protocol: Protocol,
    /// Whether labels can be trusted between its ends.
    is_authenticated: bool,
}

impl Policy {
    pub(super) fn defaults() -> [Self; 3] {
        ["members", "open", "deny"].map(|default| Self { rules: Vec::new(), default })
    }

    /// A refusal that a guest got round at the host's address, beside an opening for everybody else.
    pub(super) fn of_known_faults() -> Self {
        let rule = |action, traffic, from, to| Rule { action, traffic, from, to };
        let rules = vec![
            rule("deny", None, Selector::Role("guest"), Selector::Role("db")),
            rule("deny", None, Selector::Any, Selector::Host(Host::H2)),
            rule("allow", Some((Protocol::Tcp, TARGET_PORT)), Selector::Any, Selector::Role("db")),
            rule("allow", Some((Protocol::Udp, OWN_PORT)), Selector::Network, Selector::Host(Host::H1)),
        ];
        Self { rules, default: "members" }
    }

    pub(super) fn seeded(seed: u64) -> Self {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mut pick = |count: usize| random.next_u32() as usize % count;
        let both =
            [Selector::Any, Selector::Host(Host::H1), Selector::Host(Host::H2), Selector::Device, Selector::Network];
        let [peer, outsider] = [Machine::ForeignPeer, Machine::Outsider].map(|it| Selector::Address(Address::Of(it)));
        let sources =
            [&both[..], &[Selector::Any, Selector::Role("web"), Selector::Role("guest"), peer, outsider]].concat();
        let addresses = [Address::Underlay(Host::H1), Address::Underlay(Host::H2)].map(Selector::Address);
        let targets = [&both[..], &addresses, &[Selector::Any, Selector::Role("db"), Selector::Role("cache")]].concat();

        let rule = |_| Rule {
            action: ["allow", "allow", "allow", "deny", "reject"][pick(5)],
            traffic: (pick(2) == 0)
                .then(|| ([Protocol::Tcp, Protocol::Udp][pick(2)], [OWN_PORT, PUBLISHED_PORT, TARGET_PORT][pick(3)])),
            from: sources[pick(sources.len())],
            to: targets[pick(targets.len())],
        };
        let hides_the_rest = |rule: &Rule| (rule.traffic, rule.from, rule.to) == (None, Selector::Any, Selector::Any);
        let mut rules: Vec<Rule> = Vec::new();
        for next in (0..).map(rule).filter(|rule| !hides_the_rest(rule)).take(8) {
            // A refusal that an earlier `allow` covers is not accepted.
            if next.action == "allow" || !rules.iter().any(|rule| rule.action == "allow" && rule.covers(&next)) {
                rules.push(next);
            }
        }
        Self { rules, default: ["members", "deny", "open"][seed as usize % 3] }
    }

    /// Whether a call arrives; `None` if the overlay has no part in it. `is_authenticated` is about the tunnel between the hosts.
    pub(super) fn passes(&self, call: &Call, is_authenticated: bool) -> Option<bool> {
        let Call { from, to, port, protocol, .. } = *call;
        let (machine, source) = (to.machine(), call.source());
        let is_published = port == PUBLISHED_PORT;
        let crosses_tunnel = from.host().zip(machine.host()).is_some_and(|(one, other)| one != other);
        let flow = Flow { from: source, protocol, is_authenticated: is_authenticated || !crosses_tunnel };

        // Who has a way to whom, whatever the policy says.
        let is_beside_overlay = match from {
            Machine::Container(..) => false,
            Machine::Device | Machine::ForeignPeer if !to.is_in_overlay() => return None,
            Machine::Outsider if to.is_in_overlay() || to == Address::Of(Machine::Network) => {
                return (to != Address::Of(Machine::ForeignPeer) && to.is_in_overlay()).then_some(false);
            }
            Machine::Network | Machine::Outsider if matches!(to, Address::Underlay(_) | Address::InNetwork) => {
                let is_routed =
                    if from == Machine::Network { to != Address::Underlay(Host::H2) } else { to != Address::InNetwork };
                is_routed.then_some(true)?
            }
            Machine::Network => to == Address::Of(Machine::Outsider),
            Machine::Host(_) => !source.is_in_overlay(),
            _ => false,
        };
        if is_beside_overlay && !is_published {
            return None;
        }
        if [from, machine].contains(&Machine::ForeignPeer) {
            let is_spoke = from == Machine::Device || machine == Machine::Device;
            if crosses_tunnel && machine == Machine::ForeignPeer {
                return None;
            }
            if crosses_tunnel || is_spoke || to == Address::Service {
                return Some(false);
            }
        }

        let called = (if to == Address::Service { Address::Of(DB) } else { to }, port);
        if !is_published {
            return Some(self.decide(flow, &[called], self.by_default(from, machine)));
        }

        let target = (Address::Of(target_of(machine.host()?)), TARGET_PORT);
        let is_open = self.default != "deny" && from != Machine::Device;
        Some(match from {
            // Rules see the container that the port leads to.
            _ if is_beside_overlay || from == machine || from == Machine::Network && !crosses_tunnel => {
                self.decide(Flow { is_authenticated: true, ..flow }, &[target], is_open)
            }
            Machine::Container(host, _) if !crosses_tunnel => {
                let stand_in = Flow { from: Address::StandIn(host), ..flow };
                self.decide(flow, &[called, target], is_open) && self.decide(stand_in, &[target], true)
            }
            // The caller's host knows only the address that is called.
            _ => {
                let leaves = self.decide(flow, &[called], is_open && (from.is_member() || self.default == "open"));
                (leaves || !crosses_tunnel) && self.decide(flow, &[called, target], is_open)
            }
        })
    }

    fn by_default(&self, from: Machine, to: Machine) -> bool {
        match (from, to) {
            (_, Machine::Host(_) | Machine::Device) => false,
            (Machine::Device, _) => matches!(to, Machine::Container(..)),
            _ if self.default == "members" => from.is_member() && to != Machine::ForeignPeer,
            _ => self.default == "open",
        }
    }

    /// The action of the first rule that matches one of the destinations.
    fn decide(&self, flow: Flow, destinations: &[(Address, u16)], by_default: bool) -> bool {
        for rule in &self.rules {
            let allows = rule.action == "allow";
            let matches = |&(to, port): &(Address, u16)| {
                // An `allow` for many reaches a device only where it has access anyway.
                let covers_device = !allows || by_default;
                let matches_end = |selector, address: Address, is_source: bool| match (selector, address.machine()) {
                    (Selector::Device, machine) => machine == Machine::Device,
                    (Selector::Any, Machine::Device) => covers_device,
                    (_, Machine::Device) => false,
                    (Selector::Any, _) => true,
                    (Selector::Role(role), Machine::Container(_, own)) => {
                        role == own && (flow.is_authenticated || !allows)
                    }
                    (Selector::Role(_), _) => false,
                    (Selector::Network, _) => matches!(address, Address::Of(Machine::Network) | Address::InNetwork),
                    (Selector::Address(named), _) => named == address,
                    (Selector::Host(_), Machine::ForeignPeer) => false,
                    (Selector::Host(host), machine) => {
                        // Anybody on the underlay could send from another host's address.
                        let is_forgeable =
                            is_source && matches!(address, Address::Underlay(_)) && to.machine().host() != Some(host);
                        machine.host() == Some(host) && !(allows && is_forgeable)
                    }
                };
                rule.traffic.is_none_or(|traffic| traffic == (flow.protocol, port))
                    && matches_end(rule.from, flow.from, true)
                    && matches_end(rule.to, to, false)
            };
            if destinations.iter().any(matches) {
                return allows;
            }
        }
        by_default
    }
}
