//! The changes that are made inside a container's namespace. Each is shown as the arguments of the `ip` command that would do
//! the same, so that an error says what failed in familiar terms.

use std::fmt;
use std::net::IpAddr;

use overlay_wire::Prefix;

/// The number of the main routing table.
pub(crate) const MAIN_TABLE: u32 = 254;
/// The metric that the kernel gives IPv6 routes without one; IPv4 routes then have 0.
pub(crate) const DEFAULT_METRIC: u32 = 1024;

/// All addresses of a family.
pub(crate) fn everything(is_ipv4: bool) -> Prefix {
    let any = if is_ipv4 { IpAddr::from([0; 4]) } else { IpAddr::from([0u8; 16]) };
    Prefix::truncating(any, 0).expect("every family has a prefix of length 0")
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamespaceRoute {
    pub(crate) to: Prefix,
    pub(crate) gateway: Option<IpAddr>,
    pub(crate) interface: String,
    pub(crate) metric: u32,
    pub(crate) table: u32,
}

impl NamespaceRoute {
    /// A route of the main table to neighbours, with the kernel's default metric.
    pub(crate) fn direct(to: Prefix, interface: String) -> Self {
        Self { to, gateway: None, interface, metric: if to.is_ipv4() { 0 } else { DEFAULT_METRIC }, table: MAIN_TABLE }
    }

    pub(crate) fn is_default(&self) -> bool {
        self.to.len() == 0
    }

    pub(crate) fn is_of_family(&self, address: IpAddr) -> bool {
        self.to.is_ipv4() == address.is_ipv4()
    }

    /// Whether the gateway is declared a neighbour. Only the main table has a route to it.
    pub(super) fn is_on_link(&self) -> bool {
        self.gateway.is_some() && self.table != MAIN_TABLE
    }
}

/// The packets that a rule applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IpRuleSelector {
    From(IpAddr),
    To(Prefix),
    /// Those in the family of an address for which the table has a better route than its default one.
    Specific(IpAddr),
}

impl IpRuleSelector {
    /// An address of its family.
    pub(crate) fn family_of(self) -> IpAddr {
        match self {
            Self::From(address) | Self::Specific(address) => address,
            Self::To(prefix) => prefix.addr(),
        }
    }
}

/// One change to a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NamespaceChange {
    /// Sets a link's hardware address, written as `02:00:00:00:00:01`.
    SetMac { link: String, mac: String },
    /// Sets a link up, and its MTU if one is given.
    SetUp { link: String, mtu: Option<u32> },
    /// Gives a link a host address, which is usable at once.
    ReplaceAddress { link: String, address: IpAddr },
    /// Adds a route, or replaces the one with its destination, metric and table.
    ReplaceRoute(NamespaceRoute),
    /// Removes a route, whatever its gateway.
    RemoveRoute(NamespaceRoute),
    /// Routes some packets by a table.
    AddRule { selector: IpRuleSelector, table: u32, priority: u32 },
    /// Removes all rules that lead to a table, in the family of an address.
    RemoveRules { family_of: IpAddr, table: u32 },
}

impl fmt::Display for NamespaceChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = |address: &IpAddr| if address.is_ipv4() { "-4" } else { "-6" };
        let table = |table: u32| if table == MAIN_TABLE { String::new() } else { format!(" table {table}") };
        match self {
            Self::SetMac { link, mac } => write!(f, "link set dev {link} address {mac}"),
            Self::SetUp { link, mtu: None } => write!(f, "link set dev {link} up"),
            Self::SetUp { link, mtu: Some(mtu) } => write!(f, "link set dev {link} mtu {mtu} up"),
            Self::ReplaceAddress { link, address: IpAddr::V4(v4) } => write!(f, "address replace {v4}/32 dev {link}"),
            Self::ReplaceAddress { link, address } => write!(f, "address replace {address}/128 dev {link} nodad"),
            Self::ReplaceRoute(route) => {
                let NamespaceRoute { to, interface, metric, .. } = route;
                match route.gateway {
                    Some(gateway) => write!(f, "route replace {to} via {gateway} dev {interface}")?,
                    None => write!(f, "route replace {to} dev {interface} scope link")?,
                }
                if *metric != if to.is_ipv4() { 0 } else { DEFAULT_METRIC } {
                    write!(f, " metric {metric}")?;
                }
                write!(f, "{}{}", if route.is_on_link() { " onlink" } else { "" }, table(route.table))
            }
            Self::RemoveRoute(route) => {
                write!(
                    f,
                    "route del {} dev {} metric {}{}",
                    route.to,
                    route.interface,
                    route.metric,
                    table(route.table)
                )
            }
            Self::AddRule { selector, table, priority } => {
                write!(f, "{} rule add ", family(&selector.family_of()))?;
                match selector {
                    IpRuleSelector::From(address) => write!(f, "from {address}")?,
                    IpRuleSelector::To(prefix) => write!(f, "to {prefix}")?,
                    IpRuleSelector::Specific(_) => f.write_str("suppress_prefixlength 0")?,
                }
                write!(f, " table {table} priority {priority}")
            }
            Self::RemoveRules { family_of, table } => write!(f, "{} rule flush table {table}", family(family_of)),
        }
    }
}
