//! The DNS zone: names of hosts and containers, and reverse names of addresses.
//!
//! | name | what |
//! | --- | --- |
//! | `NODE.node.DOMAIN` | a host |
//! | `CONTAINER.NODE.node.DOMAIN` | a container on that host, in the client's own networks if there is one of the name |
//! | `CONTAINER.ctr.DOMAIN` | a container, in the client's own networks if there is one of the name |
//! | `CONTAINER.NETWORK.net.DOMAIN` | a container of that network |
//! | `CONTAINER`, `CONTAINER.NETWORK`, and both below `near.DOMAIN` | a container in the client's own networks, and no other |
//! | `HEX.addr.DOMAIN` | the address itself, 8 or 32 hexadecimal digits, inside the overlay or of an instance |
//! | `…svc.DOMAIN`, `…ep.DOMAIN`, `…consul` | services and instances: [`crate::service_names`] |
//! | `NAME.site.DOMAIN` | the proxies of a site with this name |
//! | the name of a private site, or of one with a list of visitors | its proxies |
//! | `ns.dns.DOMAIN` | this host |
//! | reverse names inside the overlay | a container or a host |

mod by_host;
mod hidden_sites;
mod moves;
mod short_names;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;
use std::sync::Arc;

use domain::base::Name;
use overlay_wire::Prefix;
use overlay_wire::gossip::names::{ContainerNames, is_domain_name, is_label};

pub use self::by_host::NamedContainer;
use self::hidden_sites::HiddenSite;
pub use self::moves::{MoveKind, NameMove, NameWatch};
use crate::addresses::NameAddresses;
use crate::catalogue::Catalogue;
use crate::networks::ClientNetworks;
use crate::reverse;
use crate::service_names::{ServiceDnsData, ServiceLookup, ServiceNames};

/// A name in wire form.
pub(crate) type WireName = Name<Vec<u8>>;

type DnsLabel = Arc<[u8]>;

/// The length to which engines shorten the id of a container.
const SHORT_ID_DIGITS: usize = 12;

/// Why a zone cannot be made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ZoneError {
    /// The domain is not a valid name.
    #[error("`{0}` is not a domain name")]
    Domain(String),
}

/// Everything that this host answers for itself.
#[derive(Clone, Debug)]
pub struct DnsZone {
    /// The labels of the domain, the leftmost first, in lower case.
    labels: Vec<Vec<u8>>,
    pub(crate) apex: WireName,
    pub(crate) server: WireName,
    pub(crate) mailbox: WireName,
    /// Changes whenever the content does.
    pub(crate) serial: u32,
    hosts: BTreeMap<DnsLabel, NameAddresses>,
    containers: BTreeMap<DnsLabel, NameAddresses>,
    /// Those of the containers that run on this host.
    local: BTreeMap<DnsLabel, NameAddresses>,
    /// The names that each host has published, by its name in lower case.
    by_host: BTreeMap<String, ContainerNames>,
    /// Addresses inside the overlay whose short names are those of the host.
    without_short_names: Vec<IpAddr>,
    sites: BTreeMap<DnsLabel, NameAddresses>,
    /// The sites that have other addresses in the overlay than outside, by full name.
    private_sites: BTreeMap<Vec<u8>, HiddenSite>,
    networks: ClientNetworks,
    own: NameAddresses,
    names: BTreeMap<IpAddr, PtrOwner>,
    prefixes: Vec<(Prefix, WireName)>,
    /// Addresses of instances outside the overlay.
    outside_instances: BTreeSet<IpAddr>,
    services: ServiceNames,
}

/// The host, container or service that has an address.
#[derive(Clone, Debug)]
struct PtrOwner {
    /// The first label of its reverse name.
    label: DnsLabel,
    /// The second.
    kind: &'static str,
    /// The name to show to people.
    shown: DnsLabel,
}

impl PtrOwner {
    fn new(label: DnsLabel, kind: &'static str) -> Self {
        Self { shown: Arc::clone(&label), label, kind }
    }

    /// Gossip does not say which name is a container's own. An id is the last choice. Otherwise the longest name wins, because
    /// Compose builds a container's name from the alias that its replicas share.
    fn consider_name(&mut self, label: &DnsLabel) {
        let rank = |name: &[u8]| (!is_id(name), name.len());
        if rank(label) > rank(&self.shown) {
            self.shown = Arc::clone(label);
        }
    }

    fn shown_as(&self, kind: &str) -> Option<&str> {
        std::str::from_utf8(&self.shown).ok().filter(|_| self.kind == kind)
    }
}

/// The result of looking up a name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ZoneLookup<'a> {
    /// Addresses.
    Addresses(Cow<'a, NameAddresses>),
    /// Addresses of containers, none of which shares a network with the client.
    Far(&'a NameAddresses),
    /// A service, or instances of one.
    Service(ServiceDnsData),
    /// One address, named by its digits.
    Address(IpAddr),
    /// The name of an address.
    Pointer(Name<Vec<u8>>),
    /// The domain itself.
    Apex,
    /// The name has no records, but there are names below it.
    Empty,
    /// There is no such name.
    Nothing,
    /// We do not answer for this name.
    Elsewhere,
}

impl DnsZone {
    /// An empty zone: `domain` is the domain, `prefixes` those of the overlay, `own` the addresses of this host.
    ///
    /// # Errors
    /// When the domain is not a valid name.
    pub fn new(domain: &str, prefixes: &[Prefix], own: &[IpAddr], serial: u32) -> Result<Self, ZoneError> {
        let refuse = || ZoneError::Domain(domain.to_owned());
        let trimmed = domain.trim_end_matches('.').to_ascii_lowercase();
        if trimmed.is_empty() || !trimmed.split('.').all(is_label) {
            return Err(refuse());
        }
        let name = |text: String| WireName::from_str(&text).map_err(|_| refuse());
        let mut zone = Self {
            labels: trimmed.split('.').map(|label| label.as_bytes().to_vec()).collect(),
            apex: name(format!("{trimmed}."))?,
            server: name(format!("ns.dns.{trimmed}."))?,
            mailbox: name(format!("hostmaster.{trimmed}."))?,
            serial,
            hosts: BTreeMap::new(),
            containers: BTreeMap::new(),
            local: BTreeMap::new(),
            by_host: BTreeMap::new(),
            without_short_names: Vec::new(),
            sites: BTreeMap::new(),
            private_sites: BTreeMap::new(),
            networks: ClientNetworks::default(),
            own: NameAddresses::default(),
            names: BTreeMap::new(),
            prefixes: Vec::new(),
            outside_instances: BTreeSet::new(),
            services: ServiceNames::default(),
        };
        own.iter().for_each(|ip| zone.own.add(*ip));
        for prefix in prefixes {
            // Whole labels always make a name.
            if let Ok(wire) = WireName::from_str(&reverse::zone_name(prefix)) {
                zone.prefixes.push((*prefix, wire));
            }
        }
        Ok(zone)
    }

    /// Adds a host, unless its name is not a valid label.
    pub fn add_host(&mut self, name: &str, addresses: &[IpAddr]) {
        Self::add(&mut self.hosts, &mut self.names, "node", name, addresses);
    }

    /// Adds addresses of a container; several hosts may have one of the same name.
    pub fn add_container(&mut self, name: &str, addresses: &[IpAddr]) {
        Self::add(&mut self.containers, &mut self.names, "ctr", name, addresses);
    }

    /// Adds addresses of a container that runs on this host.
    pub fn add_local_container(&mut self, name: &str, addresses: &[IpAddr]) {
        self.add_container(name, addresses);
        Self::add(&mut self.local, &mut BTreeMap::new(), "ctr", name, addresses);
    }

    /// Adds clients that get no short names, such as proxies: no container should shadow the servers that they call.
    pub fn add_outsiders(&mut self, addresses: &[IpAddr]) {
        self.without_short_names.extend(addresses);
    }

    /// Adds a site's name below `site`, with the addresses of its proxies.
    pub fn add_site(&mut self, name: &str, addresses: &[IpAddr]) {
        Self::add(&mut self.sites, &mut BTreeMap::new(), "site", name, addresses);
    }

    /// Adds a block of a network. Addresses outside all blocks belong to the default network.
    pub fn add_block(&mut self, network: &Arc<str>, block: Prefix) {
        self.networks.add_block(network, block);
    }

    /// Adds the addresses of one container that has several links.
    pub fn add_linked(&mut self, addresses: &[IpAddr]) {
        self.networks.add_linked(addresses);
    }

    /// Adds a device, which finds names as a container in these networks does.
    pub fn add_device(&mut self, addresses: &[IpAddr], networks: &BTreeSet<String>) {
        self.networks.add_device(addresses, networks);
    }

    fn add(
        to: &mut BTreeMap<DnsLabel, NameAddresses>,
        names: &mut BTreeMap<IpAddr, PtrOwner>,
        kind: &'static str,
        name: &str,
        addresses: &[IpAddr],
    ) {
        let label = name.to_ascii_lowercase();
        let has_dots = label.contains('.');
        if !is_domain_name(&label) || has_dots && kind != "ctr" {
            return;
        }
        let label = DnsLabel::from(label.as_bytes());
        // A name with dots has no full name that a reverse name could point to.
        for ip in addresses.iter().filter(|_| !has_dots) {
            names.entry(*ip).or_insert_with(|| PtrOwner::new(Arc::clone(&label), kind)).consider_name(&label);
        }
        let entry = to.entry(label).or_default();
        addresses.iter().for_each(|ip| entry.add(*ip));
    }

    /// Sets the services as host `own` sees them. `datacenter` is the cluster's name for Consul's clients; with `None`,
    /// names below `consul` are not answered here.
    pub fn set_services(&mut self, catalogue: Arc<Catalogue>, own: &str, datacenter: Option<String>) {
        for service in catalogue.services.values() {
            self.names
                .extend(service.vips.iter().map(|vip| (*vip, PtrOwner::new(service.name.as_bytes().into(), "svc"))));
        }
        let members = catalogue.services.values().flat_map(|service| &service.members);
        let addresses = members.map(|member| member.instance.address);
        self.outside_instances = addresses.filter(|ip| !self.is_inside(*ip)).collect();
        self.services = ServiceNames { catalogue, own: own.into(), datacenter };
    }

    /// Changes whenever the content does.
    #[must_use]
    pub fn serial(&self) -> u32 {
        self.serial
    }

    /// The numbers of host names and of container names.
    #[must_use]
    pub fn count(&self) -> (usize, usize) {
        (self.hosts.len(), self.containers.len())
    }

    /// Returns the addresses of a host or container on any network. A name outside the domain is a container's.
    #[must_use]
    pub fn addresses_of(&self, name: &str) -> Vec<IpAddr> {
        let name = name.strip_suffix('.').unwrap_or(name);
        let labels: Vec<&[u8]> = name.split('.').map(str::as_bytes).collect();
        let found = match self.find(&labels, IpAddr::V4(Ipv4Addr::UNSPECIFIED)) {
            found if labels.len() > 1 && found != ZoneLookup::Elsewhere => found,
            _ => self.containers.get(name.to_ascii_lowercase().as_bytes()).map_or(ZoneLookup::Nothing, all_addresses),
        };
        match found {
            ZoneLookup::Addresses(addresses) => address_list(&addresses),
            ZoneLookup::Far(addresses) => address_list(addresses),
            ZoneLookup::Address(address) => vec![address],
            _ => Vec::new(),
        }
    }

    /// Lists every address of a container, with the name to show for it.
    pub fn containers(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        self.names.iter().filter_map(|(address, owner)| Some((*address, owner.shown_as("ctr")?)))
    }

    /// Returns the name to show for the container that has an address.
    #[must_use]
    pub fn container_at(&self, address: IpAddr) -> Option<&str> {
        self.names.get(&address)?.shown_as("ctr")
    }

    /// Returns the name of the host that has an address.
    #[must_use]
    pub fn host_at(&self, address: IpAddr) -> Option<&str> {
        self.names.get(&address)?.shown_as("node")
    }

    /// Returns the network that an address inside the overlay belongs to.
    #[must_use]
    pub fn network_of(&self, address: IpAddr) -> &str {
        self.networks.network_of(address)
    }

    /// Returns the addresses of all links of the container that has this one, or else only this one.
    #[must_use]
    pub fn links_of<'a>(&'a self, address: &'a IpAddr) -> &'a [IpAddr] {
        self.networks.links_of(address)
    }

    /// Looks up a name for a client. The labels come leftmost first, without the root.
    #[must_use]
    pub fn find(&self, labels: &[&[u8]], client: IpAddr) -> ZoneLookup<'_> {
        if let Some(rest) = strip_domain(labels, &self.labels) {
            return self.find_in_domain(rest, client);
        }
        for (suffix, ipv4) in [([&b"in-addr"[..], b"arpa"], true), ([b"ip6", b"arpa"], false)] {
            if let Some(rest) = strip_domain(labels, &suffix) {
                return self.find_reverse(rest, ipv4);
            }
        }
        let consul = strip_domain(labels, &[b"consul"]).and_then(|rest| self.services.under_consul(rest));
        consul.map_or(ZoneLookup::Elsewhere, |lookup| self.found(lookup))
    }

    fn found(&self, lookup: ServiceLookup) -> ZoneLookup<'_> {
        match lookup {
            ServiceLookup::Service(record) => ZoneLookup::Service(record),
            ServiceLookup::Node(name) => self.hosts.get(&*name).map_or(ZoneLookup::Nothing, all_addresses),
            ServiceLookup::Address(digits) => {
                self.find_address(&digits).map_or(ZoneLookup::Nothing, ZoneLookup::Address)
            }
            ServiceLookup::Empty => ZoneLookup::Empty,
            ServiceLookup::Nothing => ZoneLookup::Nothing,
        }
    }

    fn find_in_domain(&self, rest: &[&[u8]], client: IpAddr) -> ZoneLookup<'_> {
        let Some((kind, rest)) = rest.split_last() else { return ZoneLookup::Apex };
        let kind = Subdomain::ALL.into_iter().find(|(name, _)| kind.eq_ignore_ascii_case(name)).map(|(_, kind)| kind);
        match kind {
            Some(Subdomain::Service) => return self.found(self.services.under_svc(rest)),
            Some(Subdomain::Instance) => return self.found(self.services.under_ep(rest)),
            Some(Subdomain::Network) => return self.find_in_network(rest),
            Some(Subdomain::Near) if !rest.is_empty() => {
                return self.find_short(rest, client).map_or(ZoneLookup::Nothing, volatile_addresses);
            }
            _ => {}
        }
        let (kind, label) = match (kind, rest) {
            (None, _) => return ZoneLookup::Nothing,
            (Some(_), []) => return ZoneLookup::Empty,
            (Some(kind), [label]) => (kind, label.to_ascii_lowercase()),
            (Some(Subdomain::Node), [name @ .., host]) => return self.find_on_host(name, host, client),
            (Some(_), _) => return ZoneLookup::Nothing,
        };
        let found = match kind {
            Subdomain::Node => self.hosts.get(&*label).map(all_addresses),
            Subdomain::Container => self.containers.get(&*label).map(|all| self.find_container(all, client)),
            Subdomain::Site => self.sites.get(&*label).map(all_addresses),
            Subdomain::Server => (label == b"ns").then(|| all_addresses(&self.own)),
            // Dealt with above.
            Subdomain::Service | Subdomain::Instance | Subdomain::Network | Subdomain::Near => None,
            Subdomain::Address => self.find_address(&label).map(ZoneLookup::Address),
        };
        found.unwrap_or(ZoneLookup::Nothing)
    }

    /// Selects the containers of one name that a client means. The host, and any other client outside all networks,
    /// means all of them.
    fn find_container<'a>(&self, all: &'a NameAddresses, client: IpAddr) -> ZoneLookup<'a> {
        match self.networks.in_client_networks(client, all) {
            _ if !self.is_container(client) => all_addresses(all),
            Some(near) => ZoneLookup::Addresses(Cow::Owned(near)),
            None => ZoneLookup::Far(all),
        }
    }

    /// A name below `net`: a container, then its network, whose name may have dots.
    fn find_in_network(&self, rest: &[&[u8]]) -> ZoneLookup<'_> {
        let [label, network @ ..] = rest else { return ZoneLookup::Empty };
        let network = network.join(&b'.').to_ascii_lowercase();
        let all = self.containers.get(&*label.to_ascii_lowercase()).filter(|_| !network.is_empty());
        let of = all.map(|all| all.only(|ip| self.networks.network_of(ip).as_bytes().eq_ignore_ascii_case(&network)));
        of.filter(|of| !of.is_empty()).map_or(ZoneLookup::Nothing, |of| ZoneLookup::Addresses(Cow::Owned(of)))
    }

    fn find_reverse(&self, rest: &[&[u8]], ipv4: bool) -> ZoneLookup<'_> {
        let Some(asked) = reverse::parse(rest, ipv4) else {
            return ZoneLookup::Elsewhere;
        };
        if !self.prefixes.iter().any(|(prefix, _)| prefix.covers(&asked)) {
            return ZoneLookup::Elsewhere;
        }
        if usize::from(asked.len()) < if ipv4 { 32 } else { 128 } {
            return ZoneLookup::Empty;
        }
        let Some(PtrOwner { label, kind, .. }) = self.names.get(&asked.addr()) else { return ZoneLookup::Nothing };
        let name = format!("{}.{kind}.{}.", String::from_utf8_lossy(label), self.apex);
        WireName::from_str(&name).map_or(ZoneLookup::Nothing, ZoneLookup::Pointer)
    }

    /// The address that the digits spell, if we answer for it.
    fn find_address(&self, label: &[u8]) -> Option<IpAddr> {
        digits(label).filter(|ip| self.is_inside(*ip) || self.outside_instances.contains(ip))
    }

    /// The name that spells an address in digits. It is below `consul` if the query was, because such a client may send
    /// us no other names.
    pub(crate) fn address_name(&self, address: IpAddr, asked: &[&[u8]]) -> Option<WireName> {
        let digits = match address {
            IpAddr::V4(v4) => format!("{:08x}", u32::from(v4)),
            IpAddr::V6(v6) => format!("{:032x}", u128::from(v6)),
        };
        let is_ours = strip_domain(asked, &self.labels).is_some();
        let text = match &self.services.datacenter {
            Some(datacenter) if !is_ours => format!("{digits}.addr.{datacenter}.consul."),
            _ => format!("{digits}.addr.{}.", self.apex),
        };
        WireName::from_str(&text).ok()
    }

    fn is_container(&self, client: IpAddr) -> bool {
        self.is_inside(client) && !self.own.contains(client)
    }

    fn is_inside(&self, ip: IpAddr) -> bool {
        self.prefixes.iter().any(|(prefix, _)| prefix.contains(ip))
    }

    /// The name of the zone that a name of ours lies in.
    pub(crate) fn zone_of(&self, labels: &[&[u8]]) -> &WireName {
        let mut fitting: Option<&WireName> = None;
        for (suffix, ipv4) in [([&b"in-addr"[..], b"arpa"], true), ([b"ip6", b"arpa"], false)] {
            let Some(asked) = strip_domain(labels, &suffix).and_then(|rest| reverse::parse(rest, ipv4)) else {
                continue;
            };
            fitting = self.prefixes.iter().find(|(prefix, _)| prefix.covers(&asked)).map(|(_, wire)| wire);
        }
        fitting.unwrap_or(&self.apex)
    }
}

/// The second level of names.
#[derive(Clone, Copy)]
enum Subdomain {
    Node,
    Container,
    Address,
    Server,
    Service,
    Instance,
    Network,
    Near,
    Site,
}

impl Subdomain {
    const ALL: [(&'static [u8], Self); 9] = [
        (b"node", Self::Node),
        (b"ctr", Self::Container),
        (b"addr", Self::Address),
        (b"dns", Self::Server),
        (b"svc", Self::Service),
        (b"ep", Self::Instance),
        (b"net", Self::Network),
        (b"near", Self::Near),
        (b"site", Self::Site),
    ];
}

/// Whether a name looks like the id that an engine gives a container.
fn is_id(name: &[u8]) -> bool {
    name.len() >= SHORT_ID_DIGITS && name.iter().all(u8::is_ascii_hexdigit)
}

fn address_list(addresses: &NameAddresses) -> Vec<IpAddr> {
    addresses.v4.iter().copied().map(IpAddr::V4).chain(addresses.v6.iter().copied().map(IpAddr::V6)).collect()
}

/// Addresses that clients should not keep, because a container gets another at each start.
fn volatile_addresses(addresses: NameAddresses) -> ZoneLookup<'static> {
    ZoneLookup::Service(ServiceDnsData { addresses, is_volatile: true, targets: Vec::new() })
}

fn all_addresses(addresses: &NameAddresses) -> ZoneLookup<'_> {
    ZoneLookup::Addresses(Cow::Borrowed(addresses))
}

/// The labels in front of a suffix, if the name ends with it.
pub(crate) fn strip_domain<'a, 'b, S: AsRef<[u8]>>(labels: &'a [&'b [u8]], suffix: &[S]) -> Option<&'a [&'b [u8]]> {
    let at = labels.len().checked_sub(suffix.len())?;
    let (rest, end) = labels.split_at(at);
    end.iter().zip(suffix).all(|(have, want)| have.eq_ignore_ascii_case(want.as_ref())).then_some(rest)
}

fn digits(label: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(label).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
    match text.len() {
        8 => u32::from_str_radix(text, 16).ok().map(|bits| IpAddr::V4(Ipv4Addr::from(bits))),
        32 => u128::from_str_radix(text, 16).ok().map(|bits| IpAddr::V6(Ipv6Addr::from(bits))),
        _ => None,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn zone() -> DnsZone {
        let prefixes = ["10.42.0.0/16".parse().unwrap(), "fd42::/48".parse().unwrap()];
        let own = ["10.42.1.1".parse().unwrap(), "fd42:0:0:1::1".parse().unwrap()];
        let mut zone = DnsZone::new("Overlay.Internal.", &prefixes, &own, 7).unwrap();
        zone.add_host("H1", &own);
        zone.add_host("not a label", &own);
        zone.add_container("web", &["10.42.1.4".parse().unwrap(), "fd42:0:0:1::4".parse().unwrap()]);
        zone.add_container("web", &["10.42.2.4".parse().unwrap()]);
        zone.add_container("only6", &["fd42:0:0:1::6".parse().unwrap()]);
        zone
    }

    fn find(zone: &DnsZone, name: &str) -> String {
        let labels: Vec<&[u8]> = name.split('.').filter(|label| !label.is_empty()).map(str::as_bytes).collect();
        format!("{:?}", zone.find(&labels, "10.42.1.4".parse().unwrap())).split(['(', ' ']).next().unwrap().to_owned()
    }

    #[test]
    fn each_kind_of_name_is_found_and_the_rest_is_not_ours() {
        let zone = zone();
        for (name, what) in [
            ("overlay.internal", "Apex"),
            ("h1.node.overlay.internal", "Addresses"),
            ("H1.NODE.Overlay.INTERNAL", "Addresses"),
            ("h2.node.overlay.internal", "Nothing"),
            ("x.h1.node.overlay.internal", "Nothing"),
            ("node.overlay.internal", "Empty"),
            ("ctr.overlay.internal", "Empty"),
            ("web.ctr.overlay.internal", "Addresses"),
            ("ns.dns.overlay.internal", "Addresses"),
            ("nx.dns.overlay.internal", "Nothing"),
            ("other.overlay.internal", "Nothing"),
            ("0a2a0107.addr.overlay.internal", "Address"),
            ("c0000201.addr.overlay.internal", "Nothing"),
            ("+a2a0107.addr.overlay.internal", "Nothing"),
            ("4.1.42.10.in-addr.arpa", "Pointer"),
            ("9.1.42.10.in-addr.arpa", "Nothing"),
            ("1.42.10.in-addr.arpa", "Empty"),
            ("10.in-addr.arpa", "Elsewhere"),
            ("x.42.10.in-addr.arpa", "Elsewhere"),
            ("1.2.0.192.in-addr.arpa", "Elsewhere"),
            ("internal", "Elsewhere"),
            ("example.org", "Elsewhere"),
            ("", "Elsewhere"),
        ] {
            assert_eq!(find(&zone, name), what, "{name}");
        }
        assert_eq!(zone.count(), (1, 2));
    }

    #[test]
    fn name_leads_to_the_asker_s_own_networks_first() {
        let mut zone = zone();
        for (network, blocks) in
            [("Shop.eu", ["10.42.1.64/27", "fd42:0:0:1:8::/80"]), ("blog", ["10.42.2.64/27", "fd42:0:0:2:8::/80"])]
        {
            blocks.iter().for_each(|block| zone.add_block(&network.into(), block.parse().unwrap()));
        }
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        zone.add_container("db", &[ip("10.42.1.70"), ip("fd42::1:8:0:0:7")]);
        zone.add_container("db", &[ip("10.42.2.70")]);
        zone.add_container("mail", &[ip("10.42.2.71")]);
        zone.add_linked(&[ip("10.42.1.80"), ip("10.42.2.80")]);
        let ask = |name: &str, client: &str| {
            let labels: Vec<&[u8]> = name.split('.').map(str::as_bytes).collect();
            let shown = |all: &NameAddresses| {
                let v4 = all.v4.iter().map(ToString::to_string);
                v4.chain(all.v6.iter().map(ToString::to_string)).collect::<Vec<_>>().join(" ")
            };
            match zone.find(&labels, ip(client)) {
                ZoneLookup::Addresses(all) => shown(&all),
                ZoneLookup::Far(all) => format!("far {}", shown(all)),
                other => format!("{other:?}"),
            }
        };
        let (db, all) = ("db.ctr.overlay.internal", "10.42.1.70 10.42.2.70 fd42::1:8:0:0:7");
        // By either family; the other project has no IPv6 address, and gets none of this one's.
        assert_eq!(ask(db, "10.42.1.90"), "10.42.1.70 fd42::1:8:0:0:7");
        assert_eq!(ask(db, "fd42:0:0:1:8::9"), "10.42.1.70 fd42::1:8:0:0:7");
        assert_eq!(ask(db, "10.42.2.90"), "10.42.2.70");
        // In both networks, in neither, and no container at all.
        assert_eq!(ask(db, "10.42.2.80"), all);
        assert_eq!(ask(db, "10.42.1.5"), format!("far {all}"));
        assert_eq!(ask("mail.ctr.overlay.internal", "10.42.1.90"), "far 10.42.2.71");
        for host in ["10.42.1.1", "127.0.0.1", "fd42:0:0:1::1", "172.17.0.2"] {
            assert_eq!(ask(db, host), all, "{host}");
        }
        // By the name of the network from everywhere.
        assert_eq!(ask("db.blog.net.overlay.internal", "10.42.1.90"), "10.42.2.70");
        assert_eq!(ask("DB.shop.EU.net.overlay.internal", "127.0.0.1"), "10.42.1.70 fd42::1:8:0:0:7");
        assert_eq!(ask("web.default.net.overlay.internal", "10.42.1.90"), "10.42.1.4 10.42.2.4 fd42:0:0:1::4");
        for nothing in ["mail.shop.eu.net.overlay.internal", "db.net.overlay.internal", "db.none.net.overlay.internal"]
        {
            assert_eq!(ask(nothing, "10.42.1.90"), "Nothing", "{nothing}");
        }
        assert_eq!(ask("net.overlay.internal", "10.42.1.90"), "Empty");
    }

    #[test]
    fn domain_that_is_no_name_is_refused() {
        for bad in ["", ".", "a..b", "-a.b", "a b", &"x".repeat(64)] {
            assert!(DnsZone::new(bad, &[], &[], 1).is_err(), "{bad:?}");
        }
        assert!(DnsZone::new("internal", &[], &[], 1).is_ok());
    }
}
