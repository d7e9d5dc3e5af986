//! The endpoints of this host and of members. This host's addresses are discovered, published, and updated when the
//! kernel reports a change.

mod lookup;
mod names;
mod slow;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_config::{Config, MembershipMode};
use overlay_forwarder::underlay::route::route_to;
use overlay_plumbing::uplinks::{OverlayResources, UplinkScanner, watch};
use overlay_routing::gossip::{Gossip, GossipError, MemberView, OwnHost, ReflexiveUse, is_private};
use overlay_wire::Prefix;
use overlay_wire::gossip::body::{BodyError, MAX_ENDPOINTS};
use tokio::sync::Notify;

use super::DriverParts;
use crate::state::host_info::plumbing_config;
use lookup::EndpointLookups;
pub(crate) use names::publish_names;
use slow::SlowListing;

/// The limit on published local addresses. It leaves room for one externally observed address per family.
const MAX_OWN_ENDPOINTS: usize = MAX_ENDPOINTS - 2;
/// How long notifications are gathered before a scan, and the shortest pause between two scans.
const DEBOUNCE: Duration = Duration::from_millis(100);
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Documentation addresses (RFC 5737, RFC 3849), used to look up the default route.
pub(crate) const DEFAULT_ROUTE_TARGETS: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9),
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 9),
];

/// The result of the last scan of this host's underlay.
#[derive(Debug, Default)]
pub(crate) struct UnderlayScan {
    uplinks: Option<UplinkScanner>,
    /// Addresses that others may reach.
    found: BTreeSet<IpAddr>,
    /// The source address that the kernel uses towards each address of a member.
    source_addresses: BTreeMap<SocketAddr, IpAddr>,
    last_scan: Option<Instant>,
    lookups: EndpointLookups,
    slow: SlowListing,
}

impl UnderlayScan {
    /// Opens netlink, and returns the signal for its notifications. Without netlink, only the timer causes scans.
    pub(super) fn open(&mut self, parts: &DriverParts) -> Arc<Notify> {
        let changed = Arc::clone(&parts.director.underlay_changed);
        let config = plumbing_config(&parts.settings.config.load(), parts.host_info.mtu);
        let opened = watch(&config, Arc::clone(&changed)).and_then(|()| UplinkScanner::open());
        match opened {
            Ok(uplinks) => self.uplinks = Some(uplinks),
            Err(error) => {
                let why = format!("local addresses are polled only every 10 s: {error}");
                parts.events.warn("underlay-not-watched", None, why);
            }
        }
        changed
    }

    /// Addresses that others may reach.
    pub(super) fn found(&self) -> &BTreeSet<IpAddr> {
        &self.found
    }

    /// Starts from the addresses that a predecessor has found. Those that members once used stay published only that way.
    pub(super) fn assume_found(&mut self, found: BTreeSet<IpAddr>) {
        self.found = found;
    }

    /// This host's endpoints under a configuration that is about to be applied.
    pub(super) fn endpoints_under(&self, config: &Config, parts: &DriverParts) -> Vec<SocketAddr> {
        self.endpoints(config, parts, &source_addresses(config, &parts.gossip_view.view.load().members))
    }

    fn endpoints(
        &self,
        config: &Config,
        parts: &DriverParts,
        source_addresses: &BTreeMap<SocketAddr, IpAddr>,
    ) -> Vec<SocketAddr> {
        let configured = names::configured(config, &self.lookups, &parts.gossip_view.own_endpoints.load());
        combine(configured, endpoints_of(config, source_addresses, &self.found, &parts.kubernetes.underlay()))
    }

    /// The time of the scan after a notification.
    pub(super) fn next_scan(&self, now: Instant) -> Instant {
        self.last_scan.map_or(now + DEBOUNCE, |last| (now + DEBOUNCE).max(last + MIN_SCAN_INTERVAL))
    }

    /// Scans the underlay again. Own addresses may have changed, and so may the sources that the kernel uses.
    pub(super) async fn scan(&mut self, parts: &DriverParts, gossip: &mut Gossip) {
        names::refresh(&mut self.lookups, parts, gossip, Instant::now());
        self.lookups.set_member_endpoints(parts, gossip, Instant::now());
        let config = parts.settings.config.load_full();
        let view = parts.gossip_view.view.load_full();
        let source_addresses = source_addresses(&config, &view.members);
        let sources: BTreeSet<IpAddr> = source_addresses.values().copied().collect();
        let began = Instant::now();
        if let Some(uplinks) = &self.uplinks {
            // Members that were reached from an address return to it after an outage, as long as it is published.
            let listing = list(uplinks.clone(), Arc::clone(&config), &sources | &self.found, self.found.clone());
            let Some((found, links)) = self.slow.run(listing, &parts.director.underlay_changed).await else { return };
            self.found = found;
            if let Some(links) = links {
                gossip.set_links(links);
            }
        }
        let is_first = self.last_scan.replace(began).is_none();
        let now = Instant::now();
        let reflexive = if config.detects_endpoints() { ReflexiveUse::Publish } else { ReflexiveUse::Ignore };
        let local = self.found.union(&sources).copied().collect();
        gossip.set_local_addresses(local, reflexive, now);
        let endpoints = self.endpoints(&config, parts, &source_addresses);
        let is_other =
            |(to, source): (&SocketAddr, &IpAddr)| self.source_addresses.get(to).is_some_and(|before| before != source);
        let is_rerouted = source_addresses.iter().any(is_other);
        self.source_addresses = source_addresses;
        let is_moved = endpoints != **parts.gossip_view.own_endpoints.load();
        if is_moved {
            if !is_first {
                parts.events.info("underlay-changed", None, format!("own endpoints are now {endpoints:?}"));
            }
            parts.gossip_view.own_endpoints.store(Arc::new(endpoints.clone()));
            let own = super::own_host(&parts.host_info, &config, &endpoints);
            if let Err(error) = set_own(gossip, &config, own, now) {
                parts.events.warn("own-record", None, error.to_string());
            }
        }
        if is_moved || is_rerouted {
            // Datagrams now leave from the source that the kernel chooses, which tells the members where we are.
            for peer in parts.peer_table.all_peers() {
                if let Some(path) = &mut peer.state.lock().path {
                    path.source = None;
                }
            }
            gossip.probe_now(now);
        }
    }
}

/// Asks the kernel for the addresses that others may reach, and for the private networks that they are on.
async fn list(
    uplinks: UplinkScanner,
    config: Arc<Config>,
    used: BTreeSet<IpAddr>,
    mut found: BTreeSet<IpAddr>,
) -> (BTreeSet<IpAddr>, Option<Vec<Prefix>>) {
    match uplinks.addresses(&used, &config.overlay.trusted_underlay, &ours(&config)).await {
        Ok(addresses) => found = addresses,
        Err(error) => tracing::warn!(cause = %error, "own addresses could not be listed"),
    }
    // Addresses are discovered only if neither fixed endpoints nor a trusted underlay are configured.
    let is_open = config.detects_endpoints() && config.overlay.trusted_underlay.is_empty();
    let private: BTreeSet<IpAddr> = found.iter().copied().filter(|ip| is_open && is_private(*ip)).collect();
    let links =
        if private.is_empty() { Some(Vec::new()) } else { uplinks.networks(&private, &ours(&config)).await.ok() };
    (found, links)
}

/// Publishes this host's description. Discovered addresses are dropped if it does not fit.
pub(super) fn set_own(gossip: &mut Gossip, config: &Config, mut own: OwnHost, now: Instant) -> Result<(), GossipError> {
    loop {
        match gossip.set_own_host(own.clone(), now) {
            Err(GossipError::OwnRecord(BodyError::TooLarge { .. }))
                if config.detects_endpoints() && own.endpoints.len() > 1 =>
            {
                own.endpoints.pop();
            }
            other => return other,
        }
    }
}

fn ours(config: &Config) -> OverlayResources {
    let (pool, _) = config.split_pool();
    let prefixes = pool.iter().chain(&config.node.prefixes).chain(&config.node.announce);
    OverlayResources {
        interface: config.overlay.interface.clone(),
        group: config.plumbing.group,
        route_protocol: config.plumbing.route_protocol,
        prefixes: prefixes.copied().collect(),
    }
}

/// The sources the kernel uses towards the members.
fn source_addresses(config: &Config, known: &[MemberView]) -> BTreeMap<SocketAddr, IpAddr> {
    let mut towards: Vec<SocketAddr> = config.members.iter().filter_map(|member| member.endpoint).collect();
    if config.role == MembershipMode::Certified {
        // Members that are not known yet come from anywhere.
        towards.extend(known.iter().filter_map(|member| member.endpoint));
        towards.extend(DEFAULT_ROUTE_TARGETS);
    }
    let route = |to: SocketAddr| route_to(to, config.plumbing.mark_socket).ok().map(|route| (to, route.source));
    towards.into_iter().filter_map(route).filter(|(_, source)| !source.is_loopback()).collect()
}

/// This host's endpoints before the first scan. `earlier` are those of its last run, which stand in for its names.
#[must_use]
pub(crate) fn own_endpoints(config: &Config, earlier: &[SocketAddr], of_node: &[IpAddr]) -> Vec<SocketAddr> {
    let configured = names::configured(config, &EndpointLookups::default(), earlier);
    combine(configured, endpoints_of(config, &source_addresses(config, &[]), &BTreeSet::new(), of_node))
}

/// The configured endpoints, and then as many of the detected ones as there is room for.
fn combine(mut configured: Vec<SocketAddr>, mut detected: Vec<SocketAddr>) -> Vec<SocketAddr> {
    detected.retain(|address| !configured.contains(address));
    detected.truncate(MAX_OWN_ENDPOINTS.saturating_sub(configured.len()));
    configured.extend(detected);
    configured
}

/// The detected endpoints: the discovered addresses and the kernel's sources towards members.
/// Members return to the first one and stay there, so its choice must not depend on where they are currently reached.
/// The trusted underlay is preferred, since it allows plain packets, then the addresses `of_node` in Kubernetes, then the usual route,
/// then IPv4.
fn endpoints_of(
    config: &Config,
    source_addresses: &BTreeMap<SocketAddr, IpAddr>,
    found: &BTreeSet<IpAddr>,
    of_node: &[IpAddr],
) -> Vec<SocketAddr> {
    if !config.detects_endpoints() {
        return Vec::new();
    }
    // The usual route is the default route, or the route to a member if the file lists the members.
    let is_usual = |to: &SocketAddr| config.role != MembershipMode::Certified || DEFAULT_ROUTE_TARGETS.contains(to);
    let usual: BTreeSet<IpAddr> =
        source_addresses.iter().filter(|(to, _)| is_usual(to)).map(|(_, source)| *source).collect();
    let is_trusted = |ip: &IpAddr| config.overlay.trusted_underlay.iter().any(|prefix| prefix.contains(*ip));
    let rank = |ip: &IpAddr| (!is_trusted(ip), !of_node.contains(ip), !usual.contains(ip), *ip);
    let ranked: BTreeSet<_> = source_addresses.values().chain(found).chain(of_node).map(rank).collect();
    let mut all: Vec<IpAddr> = ranked.into_iter().map(|(.., ip)| ip).collect();
    let of_families = [true, false].map(|ipv4| all.iter().copied().find(|ip| ip.is_ipv4() == ipv4));
    let is_full = all.len() > MAX_OWN_ENDPOINTS;
    // One address per family comes first. Addresses in use are kept if not all fit.
    all.sort_by_key(|ip| {
        let leads = of_families.contains(&Some(*ip));
        (!leads, !leads && is_full && !source_addresses.values().any(|source| source == ip))
    });
    all.truncate(MAX_OWN_ENDPOINTS);
    all.into_iter().map(|ip| SocketAddr::new(ip, config.overlay.listen_port)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(all: &[&str]) -> Vec<IpAddr> {
        all.iter().map(|ip| ip.parse().expect("an address")).collect()
    }

    /// A host with the sources of its default routes and the addresses found.
    struct Host<'a> {
        trusted: &'a [&'a str],
        default: &'a [&'a str],
        found: &'a [&'a str],
    }

    impl Host<'_> {
        fn order(&self, role: MembershipMode, towards_members: &[&str]) -> Vec<IpAddr> {
            let mut config = Config::parse("", "empty").expect("an empty file is one of a host in standby");
            config.role = role;
            config.overlay.trusted_underlay =
                self.trusted.iter().map(|prefix| prefix.parse().expect("a prefix")).collect();
            let member = |at: usize| SocketAddr::from(([203, 0, 113, at as u8], 51821));
            let mut source_addresses: BTreeMap<SocketAddr, IpAddr> =
                addresses(towards_members).into_iter().enumerate().map(|(at, source)| (member(at), source)).collect();
            source_addresses.extend(
                addresses(self.default).into_iter().map(|ip| (DEFAULT_ROUTE_TARGETS[usize::from(ip.is_ipv6())], ip)),
            );
            let found = addresses(self.found).into_iter().collect();
            endpoints_of(&config, &source_addresses, &found, &[]).iter().map(SocketAddr::ip).collect()
        }

        /// The first, wherever members are reached.
        fn first(&self) -> IpAddr {
            let first = self.order(MembershipMode::Certified, &[])[0];
            for one in self.found {
                assert_eq!(self.order(MembershipMode::Certified, &[*one])[0], first, "a member is reached from {one}");
            }
            assert_eq!(self.order(MembershipMode::Certified, self.found)[0], first, "members are reached from all");
            first
        }
    }

    const FOUND: [&str; 3] = ["192.0.2.1", "198.51.100.1", "2001:db8::1"];

    #[test]
    fn first_endpoint_does_not_depend_on_where_members_answered_first() {
        let orders: [(&[&str], [&str; 3]); 3] = [
            (&[], ["192.0.2.1", "2001:db8::1", "198.51.100.1"]),
            (&["192.0.2.1", "2001:db8::1"], ["192.0.2.1", "2001:db8::1", "198.51.100.1"]),
            (&["198.51.100.1"], ["198.51.100.1", "2001:db8::1", "192.0.2.1"]),
        ];
        for (default, expected) in orders {
            let host = Host { trusted: &[], default, found: &FOUND };
            for members in [&["192.0.2.1"][..], &["198.51.100.1"], &["2001:db8::1"], &["2001:db8::1", "192.0.2.1"], &[]]
            {
                assert_eq!(
                    host.order(MembershipMode::Certified, members),
                    addresses(&expected),
                    "{default:?} {members:?}"
                );
            }
        }
    }

    #[test]
    fn address_of_the_node_leads_the_default_route() {
        let (config, [public, private, _]) = (Config::parse("", "empty").unwrap(), FOUND.map(|ip| ip.parse().unwrap()));
        let first = |of_node| {
            endpoints_of(&config, &[(DEFAULT_ROUTE_TARGETS[0], public)].into(), &[public, private].into(), of_node)[0]
                .ip()
        };
        assert_eq!([first(&[]), first(std::slice::from_ref(&private))], [public, private]);
    }

    #[test]
    fn endpoint_in_the_trusted_underlay_leads() {
        for (trusted, expected) in [("198.51.100.0/24", "198.51.100.1"), ("2001:db8::/32", "2001:db8::1")] {
            for default in [&["192.0.2.1"][..], &["192.0.2.1", "2001:db8::1"], &[]] {
                let first = Host { trusted: &[trusted], default, found: &FOUND }.first();
                assert_eq!(first, addresses(&[expected])[0], "{default:?}");
            }
        }
    }

    #[test]
    fn network_without_a_gateway_does_not_lead() {
        let storage = ["10.0.0.5", "192.0.2.5"];
        for trusted in [&["10.0.0.0/24", "192.0.2.0/24"][..], &[]] {
            let host = Host { trusted, default: &["192.0.2.5"], found: &storage };
            assert_eq!(host.first(), addresses(&["192.0.2.5"])[0], "{trusted:?}");
        }
        let management = ["10.0.0.5", "2001:db8::5"];
        let host = Host { trusted: &[], default: &["2001:db8::5"], found: &management };
        assert_eq!(host.first(), addresses(&["2001:db8::5"])[0]);
    }

    #[test]
    fn network_on_which_the_file_names_members_leads() {
        let host = Host { trusted: &[], default: &[], found: &FOUND };
        for source in FOUND {
            assert_eq!(host.order(MembershipMode::Static, &[source])[0], addresses(&[source])[0]);
        }
    }

    #[test]
    fn addresses_in_use_stay_where_not_all_fit() {
        let found: Vec<String> = (1..=9).map(|at| format!("192.0.2.{at}")).collect();
        let found: Vec<&str> = found.iter().map(String::as_str).chain(["2001:db8::1"]).collect();
        let host = Host { trusted: &[], default: &["192.0.2.1"], found: &found };
        let expected = ["192.0.2.1", "2001:db8::1", "192.0.2.9", "192.0.2.2", "192.0.2.3", "192.0.2.4"];
        assert_eq!(host.order(MembershipMode::Certified, &["192.0.2.9"]), addresses(&expected));
    }
}
