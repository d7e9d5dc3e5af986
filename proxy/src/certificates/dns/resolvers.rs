//! The recursive resolvers, which find a zone and the addresses of its servers.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use domain::base::iana::Rtype;
use overlay_routes::proxy::ResolverAddress;

use super::error::DnsError;
use super::exchange::exchange;
use super::message::{DnsResponse, DomainName, query_builder};

pub(super) const DNS_PORT: u16 = 53;
/// With systemd-resolved, only the second file names the real servers.
const RESOLVER_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// The resolvers, beginning with the one that answered last.
pub(super) struct Resolvers(Vec<SocketAddr>);

impl Resolvers {
    pub(super) fn new(configured: &[ResolverAddress]) -> Self {
        if !configured.is_empty() {
            return Self(configured.iter().map(|resolver| resolver.0).collect());
        }

        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        Self::of_host(&read("/proc/thread-self/net/route"), &RESOLVER_FILES.map(read).join("\n"))
    }

    /// The daemon's DNS server, which listens at the proxy's gateway, and then those of the host that the proxy can reach.
    fn of_host(routes: &str, resolv_conf: &str) -> Self {
        let mut addresses: Vec<IpAddr> = routes.lines().filter_map(default_gateway).collect();

        for line in resolv_conf.lines() {
            if let ["nameserver", address, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
                && let Ok(address) = address.parse::<IpAddr>()
                && !address.is_loopback()
                && !addresses.contains(&address)
            {
                addresses.push(address);
            }
        }
        Self(addresses.into_iter().map(|address| SocketAddr::new(address, DNS_PORT)).collect())
    }

    pub(super) async fn ask(&mut self, name: &DomainName, kind: Rtype) -> Result<DnsResponse, DnsError> {
        let mut query = query_builder(name, kind);
        query.header_mut().set_rd(true);
        let query = query.into_message();

        let mut cause = "this host has none that the proxy can reach".to_owned();
        for _ in 0..self.0.len() {
            let resolver = self.0[0];
            match exchange(resolver, &query).await {
                Ok(response) if response.is_conclusive() => return Ok(response),
                Ok(response) => cause = format!("{resolver} says {}", response.code()),
                Err(error) => cause = format!("{resolver}: {error}"),
            }
            self.0.rotate_left(1);
        }
        Err(DnsError::NoResolver { name: name.to_string(), cause })
    }
}

/// Reads a line of the kernel's table of routes, which has addresses in the processor's byte order.
fn default_gateway(line: &str) -> Option<IpAddr> {
    let [_, "00000000", gateway, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    Some(Ipv4Addr::from(u32::from_str_radix(gateway, 16).ok()?.to_ne_bytes()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_comes_first_and_the_hosts_loopback_is_skipped() {
        let routes = "Iface\tDestination\tGateway\neth0\t00000000\t01002A0A\t0003\neth0\t01002A0A\t00000000\t0005\n";
        let files = "nameserver 127.0.0.53\n# nameserver 192.0.2.9\nnameserver 192.0.2.1\nnameserver 192.0.2.1";

        assert_eq!(format!("{:?}", Resolvers::of_host(routes, files).0), "[10.42.0.1:53, 192.0.2.1:53]");
    }
}
