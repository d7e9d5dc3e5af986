//! Decides whether a URL may lead to an address and port. Proxies connect only to those that have passed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use overlay_plumbing::ports::table::{NAMES_PORT, SERVICES_PORT};
use overlay_routes::backend_url::{ForbiddenAddress, check_address, final_address};
use overlay_routes::names::is_below;
use overlay_routing::definitions::Definitions;
use overlay_routing::gossip::MemberView;
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::definition::DefinitionKind;
use overlay_wire::edge::PublicAddresses;
use overlay_wire::loopback_relay;
use overlay_wire::mesh::{PROXY_PORT, is_ticket};

use crate::host_addresses;
use crate::sites::SiteContext;
use crate::sites::definitions::service_at;
use crate::sites::inputs::SiteInputs;
use crate::sites::proxies::PlannedProxy;

/// The default port of `metrics.listen`. Members do not publish theirs.
const METRICS_PORT: u16 = 9821;

/// The reason why an address or a name gets no requests. Its text follows that address or name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum UrlRefusal {
    #[error("is {0}, which no site may route to")]
    Forbidden(#[from] ForbiddenAddress),
    #[error("is a port of overlayd, which no site may route to")]
    Daemon,
    #[error("belongs to a proxy of this cluster, so requests could loop")]
    Proxy,
    #[error("is one that any member can answer for; name a service instead, as in `--to SERVICE:PORT`")]
    Shared,
    #[error("comes from the DNS, which may not resolve to loopback; write localhost, or put the name into /etc/hosts")]
    LoopbackFromDns,
    #[error("is on {0}, which the site's `hosts` do not include")]
    Untrusted(String),
    #[error("is out of the proxy's reach, because the overlay has no addresses of that family")]
    Family,
    #[error("is on {0}, which is no member, is out of reach, or counts only after `overlayctl node grant {0}`")]
    HostAbsent(String),
    #[error("is on {0}, which other hosts' proxies can call only after it is upgraded from 0.6.0")]
    HostOutdated(String),
    #[error("is closed to the proxy ({why}); it needs the rule `{rule}`")]
    Policy { why: String, rule: String },
}

/// The cluster's own addresses and ports.
pub(super) struct UrlGuard<'a> {
    here: &'a SiteContext<'a>,
    proxies: &'a [PlannedProxy],
    /// The hosts that have each address. Behind NATs, several may.
    hosts: BTreeMap<IpAddr, BTreeSet<&'a str>>,
    /// The ports at which this daemon listens, with those that the kernel has chosen.
    own_ports: &'a [u16],
    /// The public addresses of services.
    public: BTreeSet<IpAddr>,
}

impl<'a> UrlGuard<'a> {
    pub(super) fn new(
        inputs: &'a SiteInputs,
        store: &Definitions,
        proxies: &'a [PlannedProxy],
        here: &'a SiteContext<'a>,
    ) -> Self {
        let mut hosts: BTreeMap<IpAddr, BTreeSet<&str>> = BTreeMap::new();
        let mut add = |name: &'a str, addresses: &[IpAddr]| {
            for address in addresses {
                hosts.entry(address.to_canonical()).or_default().insert(name);
            }
        };

        add(&here.config.node.name, &inputs.own_addresses);
        add(&here.config.node.name, &host_addresses(&here.config.node.prefixes));
        for member in &here.view.members {
            add(&member.name, &addresses_of(member));
        }
        for host in proxies.iter().flat_map(|proxy| &proxy.hosts) {
            add(&host.name, host.presence.host_addresses.as_deref().unwrap_or_default());
        }

        let texts = store.of_kind(DefinitionKind::PUBLIC_ADDRESS).filter_map(|entry| entry.text_at(here.now_ms));
        let parsed = texts.filter_map(|text| serde_json::from_str::<PublicAddresses>(text).ok());
        let public = parsed.flat_map(|public| public.addresses).collect();
        Self { here, proxies, hosts, own_ports: &inputs.daemon_ports, public }
    }

    /// Refuses the names of services, containers and inner sites, which would get around a site's `hosts`.
    pub(super) fn check_name(&self, name: &str) -> Result<(), UrlRefusal> {
        let domain = self.here.config.dns.domain.trim_end_matches('.').to_ascii_lowercase();
        if is_below(name.trim_end_matches('.'), &domain) || service_at(name, 0, self.here).is_some() {
            return Err(UrlRefusal::Shared);
        }
        Ok(())
    }

    /// Checks a call by the proxy on the host `caller`.
    pub(super) fn check(&self, to: SocketAddr, caller: &str) -> Result<(), UrlRefusal> {
        check_address(to.ip())?;

        let to = SocketAddr::new(final_address(to.ip()), to.port());
        if self.is_proxy(to) {
            return Err(UrlRefusal::Proxy);
        }
        if self.is_service(to.ip()) {
            return Err(UrlRefusal::Shared);
        }

        if to.ip().is_loopback() {
            return self.check_port(caller, to);
        }
        self.hosts.get(&to.ip()).into_iter().flatten().try_for_each(|host| self.check_port(host, to))
    }

    pub(super) fn is_in_pool(&self, address: IpAddr) -> bool {
        self.here.config.overlay.pool.iter().any(|pool| pool.contains(address))
    }

    /// Whether this host itself has an address.
    pub(super) fn is_own(&self, address: IpAddr) -> bool {
        self.hosts.get(&address).is_some_and(|hosts| hosts.contains(self.here.config.node.name.as_str()))
    }

    fn is_proxy(&self, to: SocketAddr) -> bool {
        let has_address = |proxy: &PlannedProxy| {
            proxy.definition.public.contains(&to.ip())
                || proxy.hosts.iter().any(|host| host.presence.addresses.contains(&to.ip()))
        };
        let is_mesh = is_ticket(to.ip()) || to.port() == PROXY_PORT && self.is_in_pool(to.ip());
        is_mesh || self.proxies.iter().any(has_address)
    }

    fn is_service(&self, address: IpAddr) -> bool {
        self.public.contains(&address)
            || self.here.config.services.cidr.iter().any(|range| range.contains(address))
            || self.here.catalogue.services.values().any(|service| service.vips.contains(&address))
    }

    fn check_port(&self, host: &str, to: SocketAddr) -> Result<(), UrlRefusal> {
        if self.proxies.iter().any(|proxy| listens_at(proxy, host, to)) {
            return Err(UrlRefusal::Proxy);
        }

        let overlay_ports = [NAMES_PORT, SERVICES_PORT, loopback_relay::PORT];
        let is_overlay_port = self.is_in_pool(to.ip()) && overlay_ports.contains(&to.port());
        if is_overlay_port || self.daemon_ports(host, to.ip()).contains(&to.port()) {
            return Err(UrlRefusal::Daemon);
        }
        Ok(())
    }

    /// Another member is taken to be configured like this host, or by default.
    fn daemon_ports(&self, host: &str, address: IpAddr) -> Vec<u16> {
        let config = self.here.config;
        let servers = [config.metrics.listen, config.services.http, config.services.consul_dns];
        let mut ports: Vec<u16> = servers.iter().flatten().map(SocketAddr::port).collect();

        if host == config.node.name {
            ports.extend(config.relay.listen.map(|listener| listener.port()));
            ports.extend(self.own_ports);
        } else {
            let member = self.here.view.members.iter().find(|member| member.name == host);
            // A member could close any server's port by claiming its address, so it must have proven that one.
            let is_its_own = |member: &&MemberView| match self.here.view.rib.owner(address) {
                Some(owner) if self.is_in_pool(address) => owner == PrefixOwner::Member(member.host),
                _ => address.is_loopback() || member.validated_source.is_some_and(|source| source.ip() == address),
            };
            ports.extend(member.filter(is_its_own).map(|member| member.stream_port));
            ports.push(METRICS_PORT);
        }
        ports
    }
}

fn addresses_of(member: &MemberView) -> Vec<IpAddr> {
    let mut addresses: Vec<IpAddr> =
        member.validated_source.iter().chain(&member.endpoint).map(SocketAddr::ip).collect();
    if let Some(record) = &member.host_record {
        addresses.extend(host_addresses(&record.prefixes));
        addresses.extend(record.endpoints.iter().map(SocketAddr::ip));
    }
    addresses
}

/// Whether a proxy has a port at one of a host's addresses.
fn listens_at(proxy: &PlannedProxy, host: &str, to: SocketAddr) -> bool {
    let Some(host) = proxy.hosts.iter().find(|known| known.name == host) else { return false };
    let state = &host.presence.state;

    let ports = if state.is_serving { state.ports } else { proxy.definition.ports };
    ports.contains(&to.port()) && state.listens_at.is_none_or(|address| address.is_unspecified() || address == to.ip())
}
