//! The nft table `inet NAME-nat`, as text. It translates packets for published ports.
//!
//! A packet to an address of this host gets the target's address. Its source changes too if the reply would otherwise
//! take another path:
//!
//! | from | to a container of this host | to another host |
//! | --- | --- | --- |
//! | outside | kept | the host's overlay address |
//! | a container of this host, also one on another engine's bridge | the service address | the host's overlay address |
//! | another host, by this host's overlay address | the host's overlay address | not carried on |
//! | another host's container, by an underlay address | the host's overlay address | the host's overlay address |
//! | this host | kept, or the host's overlay address instead of 127.0.0.0/8 | the host's overlay address |
//!
//! So containers' packets cross the TUN and the filter like all others, and each reply returns to the kernel that
//! tracks its connection. The chains run before those of other programs, which cannot change a kept source either.
//!
//! A Service's external address may have the same port as a published one. Its flows must not get these sources, which have the
//! rights of the host, so only flows to a published target do.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{PortProtocol, PublishedPort, RELAY_MARK, RELAY_SOURCE};
use overlay_dataplane::policy::pod_policy::TRANSLATOR_PORTS;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::ServiceProtocol;

use crate::PlumbingConfig;
use crate::desired::service_addresses;
use crate::nft::{FROM_OTHER_ENGINES, dns_bridge_sets, line, list_of, prefix_set};

/// The name of the table. A hyphen is in no configured name, so it is nobody else's.
#[must_use]
pub fn table(config: &PlumbingConfig) -> String {
    format!("{}-nat", config.nft_table)
}

/// The well-known ports of this host's DNS server and HTTP service API.
pub const NAMES_PORT: u16 = 53;
/// See [`NAMES_PORT`].
pub const SERVICES_PORT: u16 = 8500;

/// The longest comment of a rule that `nft` takes, in bytes.
const COMMENT_MAX: usize = 128;

/// A server of this daemon at an overlay address of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnServer {
    /// The port that clients use, which is redirected to `address`.
    pub asked: u16,
    /// Its protocol.
    pub protocol: PortProtocol,
    /// Where it listens.
    pub address: SocketAddr,
}

/// The whole script that installs the table. `internal` covers the local containers that are confined to the overlay. DNS
/// queries from the bridges in `dns_blocked` are not answered.
#[must_use]
pub fn script<'a>(
    config: &PlumbingConfig,
    servers: &[OwnServer],
    internal: &[Prefix],
    dns_blocked: &BTreeSet<String>,
    ports: impl Iterator<Item = &'a PublishedPort> + Clone,
) -> String {
    script_beside(&[], config, servers, internal, dns_blocked, ports)
}

/// The same, leaving some ports at some addresses to the later chains of Services.
pub(crate) fn script_beside<'a>(
    taken: &[(ServiceProtocol, u16, Prefix)],
    config: &PlumbingConfig,
    servers: &[OwnServer],
    internal: &[Prefix],
    dns_blocked: &BTreeSet<String>,
    ports: impl Iterator<Item = &'a PublishedPort> + Clone,
) -> String {
    let name = table(config);
    let mut text = String::with_capacity(2048);
    // Adding first makes the deletion succeed on a host that has no such table.
    line(&mut text, 0, format_args!("table inet {name}"));
    line(&mut text, 0, format_args!("delete table inet {name}"));
    line(&mut text, 0, format_args!("table inet {name} {{"));
    for protocol in [PortProtocol::Tcp, PortProtocol::Udp] {
        published_set(&mut text, protocol, ports.clone());
    }
    target_sets(&mut text, ports.clone());
    prefix_set(&mut text, "closed", internal.iter().copied());
    dns_bridge_sets(&mut text, dns_blocked);
    loopback_guard(&mut text, config);
    own_servers(&mut text, servers);
    translations(&mut text, config, taken, ports);
    sources(&mut text, config);
    base_chains(&mut text, config);
    line(&mut text, 0, format_args!("}}"));
    text
}

fn published_set<'a>(text: &mut String, protocol: PortProtocol, ports: impl Iterator<Item = &'a PublishedPort>) {
    let mut numbers: Vec<u16> = ports.filter(|port| port.protocol == protocol).map(|port| port.host_port).collect();
    numbers.sort_unstable();
    numbers.dedup();
    let elements: Vec<String> = numbers.iter().map(ToString::to_string).collect();
    let elements = match elements.is_empty() {
        true => String::new(),
        false => format!(" elements = {{ {} }}", elements.join(", ")),
    };
    line(text, 1, format_args!("set published_{protocol} {{ type inet_service;{elements} }}"));
}

fn target_sets<'a>(text: &mut String, ports: impl Iterator<Item = &'a PublishedPort>) {
    let targets: BTreeSet<(SocketAddr, u8)> = ports.map(|port| (port.target, port.protocol.number())).collect();
    for (ipv4, name, kind) in [(true, "targets4", "ipv4_addr"), (false, "targets6", "ipv6_addr")] {
        let of_family = targets.iter().filter(|(at, _)| at.is_ipv4() == ipv4);
        let elements: Vec<String> =
            of_family.map(|(at, protocol)| format!("{} . {protocol} . {}", at.ip(), at.port())).collect();
        line(text, 1, format_args!("set {name} {{ type {kind} . inet_proto . inet_service;{} }}", list_of(&elements)));
    }
}

/// Interfaces with `route_localnet` must accept only replies for 127.0.0.0/8. Before conntrack, a reply still has its
/// untranslated address.
fn loopback_guard(text: &mut String, config: &PlumbingConfig) {
    let (tun, group) = (&config.interface, config.group);
    for content in [
        "chain raw {".to_owned(),
        "  type filter hook prerouting priority raw - 10; policy accept;".to_owned(),
        format!("  iifgroup {group} ip daddr 127.0.0.0/8 counter drop comment \"loopback address of the host\""),
        format!("  iifname \"{tun}\" ip daddr 127.0.0.0/8 counter drop comment \"loopback address of the host\""),
        "}".to_owned(),
    ] {
        line(text, 1, format_args!("{content}"));
    }
}

/// Redirects queries for this host's overlay addresses to the daemon's servers.
fn own_servers(text: &mut String, servers: &[OwnServer]) {
    line(text, 1, format_args!("chain servers {{"));
    for OwnServer { asked, protocol, address } in servers {
        let family = if address.is_ipv4() { "ip" } else { "ip6" };
        let own = address.ip();
        line(text, 2, format_args!("{family} daddr {own} {protocol} dport {asked} dnat {family} to {address}"));
    }
    line(text, 1, format_args!("}}"));
}

/// One line for each port or range, in a chain that packets from elsewhere and those of this host share.
fn translations<'a>(
    text: &mut String,
    config: &PlumbingConfig,
    taken: &[(ServiceProtocol, u16, Prefix)],
    ports: impl Iterator<Item = &'a PublishedPort> + Clone,
) {
    let is_inside = |ip: IpAddr| config.pool.iter().chain(&config.own_prefixes).any(|prefix| prefix.contains(ip));
    line(text, 1, format_args!("chain published {{"));
    let published: BTreeSet<_> = ports.clone().map(|port| (port.protocol.number(), port.host_port)).collect();
    for (protocol, port, range) in
        taken.iter().filter(|(protocol, port, _)| published.contains(&(protocol.number(), *port)))
    {
        let family = if range.is_ipv4() { "ip" } else { "ip6" };
        let protocol = protocol.name();
        line(
            text,
            2,
            format_args!("{family} daddr {range} {protocol} dport {port} return comment \"a Service has it\""),
        );
    }
    let mut ports: Vec<&PublishedPort> = ports.collect();
    ports.sort_by_key(|port| (port.target.ip(), port.protocol, port.host_ip, port.host_port));
    for range in ports.chunk_by(|port, next| continues_range(port, next)) {
        let port = range[0];
        let family = if port.target.is_ipv4() { "ip" } else { "ip6" };
        let to = match port.host_ip {
            Some(ip) => format!("{family} daddr {ip}"),
            None if port.target.is_ipv4() => "meta nfproto ipv4".to_owned(),
            None => "ip6 daddr != ::1".to_owned(),
        };
        // A packet that leaves the overlay through a port looks like the host's to the filter, which would let it pass.
        let from = match (is_inside(port.target.ip()), port.target.is_ipv4()) {
            (true, _) => "",
            (false, true) => "ip saddr != @closed4 ",
            (false, false) => "ip6 saddr != @closed6 ",
        };
        let protocol = port.protocol;
        let (number, target) = match range {
            [first, .., last] => (format!("{}-{}", first.host_port, last.host_port), range_target(range)),
            _ => (port.host_port.to_string(), port.target.to_string()),
        };
        // An owner has only characters that are safe in a comment.
        let owner = port.owner.get(..COMMENT_MAX).unwrap_or(&port.owner);
        line(
            text,
            2,
            format_args!("{to} {from}{protocol} dport {number} counter dnat {family} to {target} comment \"{owner}\""),
        );
    }
    line(text, 1, format_args!("}}"));
}

/// Whether two ports differ only in their numbers, which are both one higher in the second.
fn continues_range(port: &PublishedPort, next: &PublishedPort) -> bool {
    (port.host_ip, port.protocol, port.target.ip(), &port.owner)
        == (next.host_ip, next.protocol, next.target.ip(), &next.owner)
        && port.host_port.checked_add(1) == Some(next.host_port)
        && port.target.port().checked_add(1) == Some(next.target.port())
}

/// The target of a range. Without a port, the kernel keeps the one that was called.
fn range_target(range: &[&PublishedPort]) -> String {
    let PublishedPort { host_port, protocol, target, .. } = range[0];
    if *host_port == target.port() {
        return target.ip().to_string();
    }
    let address = if target.is_ipv4() { target.ip().to_string() } else { format!("[{}]", target.ip()) };
    let pairs: Vec<String> = range.iter().map(|port| format!("{} : {}", port.host_port, port.target.port())).collect();
    format!("{address} : {protocol} dport map {{ {} }}", pairs.join(", "))
}

fn sources(text: &mut String, config: &PlumbingConfig) {
    let (tun, group) = (&config.interface, config.group);
    line(text, 1, format_args!("chain sources {{"));
    for ipv4 in [true, false] {
        let family = if ipv4 { "ip" } else { "ip6" };
        let of_family = |addresses: &[IpAddr]| addresses.iter().copied().find(|ip| ip.is_ipv4() == ipv4);
        let Some(host) = of_family(&config.host_addresses) else { continue };
        let own: Vec<String> =
            config.own_prefixes.iter().filter(|p| p.is_ipv4() == ipv4).map(ToString::to_string).collect();
        let own = own.join(", ");
        let targets = if ipv4 { "@targets4" } else { "@targets6" };
        line(text, 2, format_args!("{family} daddr . meta l4proto . th dport != {targets} return"));
        if ipv4 {
            line(text, 2, format_args!("ip saddr 127.0.0.0/8 snat ip to {host}"));
        }
        if let Some(service) = of_family(&service_addresses(config)) {
            let to = format!("{family} daddr {{ {own} }} meta l4proto {{ 6, 17, 132 }}");
            // The ports below are the translator's.
            let service = format!("{}-{}", SocketAddr::new(service, TRANSLATOR_PORTS.end), u16::MAX);
            // Docker 28 drops packets for its containers from any interface but their bridge.
            for from in [&format!("iifgroup {group}"), FROM_OTHER_ENGINES] {
                line(text, 2, format_args!("{from} oifname \"{tun}\" {to} snat {family} to {service}"));
            }
        }
        line(text, 2, format_args!("oifname \"{tun}\" {family} daddr != {{ {own} }} snat {family} to {host}"));
        line(text, 2, format_args!("iifname \"{tun}\" {family} daddr {{ {own} }} snat {family} to {host}"));
        // A machine in the host's network knows no route to the overlay.
        let pool = config.pool.iter().filter(|range| range.is_ipv4() == ipv4);
        pool.for_each(|range| line(text, 2, format_args!("iifname \"{tun}\" {family} saddr {range} masquerade")));
        line(text, 2, format_args!("snat {family} to {family} saddr"));
    }
    line(text, 1, format_args!("}}"));
}

fn base_chains(text: &mut String, config: &PlumbingConfig) {
    let mut contents = Vec::new();
    // Outside packets for a loopback address are invalid, but the kernel checks that only after translation.
    let guard = ["  ip daddr 127.0.0.0/8 return", "  ip6 daddr ::1 return"];
    let asks = format!("iifgroup {} ", config.group);
    for (hook, priority, asks, guard) in
        [("prerouting", "dstnat - 5", asks.as_str(), &guard[..]), ("output", "-105", "", &[])]
    {
        contents.push(format!("chain {hook} {{"));
        contents.push(format!("  type nat hook {hook} priority {priority}; policy accept;"));
        contents.extend(guard.iter().map(|&rule| rule.to_owned()));
        contents.push(format!(
            "  {asks}meta l4proto {{ 6, 17 }} th dport {{ {NAMES_PORT}, {SERVICES_PORT} }} jump servers"
        ));
        if hook == "prerouting" {
            contents
                .push(format!("  {FROM_OTHER_ENGINES} meta l4proto {{ 6, 17 }} th dport {NAMES_PORT} jump servers"));
        }
        for protocol in ["tcp", "udp"] {
            contents.push(format!("  {protocol} dport @published_{protocol} fib daddr type local jump published"));
        }
        contents.push("}".to_owned());
    }
    contents.push("chain postrouting {".to_owned());
    contents.push("  type nat hook postrouting priority srcnat - 5; policy accept;".to_owned());
    contents.push(format!("  meta mark {RELAY_MARK:#x} snat ip to {RELAY_SOURCE}"));
    for (protocol, number) in [("tcp", 6), ("udp", 17)] {
        let translated = "ct status & dnat == dnat";
        contents.push(format!(
            "  {translated} meta l4proto {number} ct original proto-dst @published_{protocol} jump sources"
        ));
    }
    contents.push("}".to_owned());
    for content in contents {
        line(text, 1, format_args!("{content}"));
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::tests::publication;
    use super::*;
    use crate::nft;
    use crate::tests::config;

    #[test]
    fn each_port_is_one_line_with_its_owner() {
        let ports = [
            publication(None, 8080, "10.42.1.4:80", Some("web")).port,
            publication(None, 8080, "[fd42:0:0:1::4]:80", Some("web")).port,
            publication(Some("192.0.2.1"), 53, "10.42.2.4:5353", None).port,
            publication(None, 8081, "192.168.8.9:80", None).port,
        ];
        let address = "10.42.1.1:4002".parse().unwrap();
        let names = [OwnServer { asked: 53, protocol: PortProtocol::Tcp, address }];
        let internal: [Prefix; 1] = ["10.42.1.192/27".parse().unwrap()];
        let text = script(
            &config(Path::new("/nowhere")),
            &names,
            &internal,
            &BTreeSet::from(["br0".to_owned()]),
            ports.iter(),
        );
        for expected in [
            "table inet overlay-nat {",
            "ip daddr 10.42.1.1 tcp dport 53 dnat ip to 10.42.1.1:4002",
            "iifgroup 42 meta l4proto { 6, 17 } th dport { 53, 8500 } jump servers",
            "set unheard { type ifname; elements = { \"br0\" } }",
            "meta iifkind @heard iifname != @unheard meta l4proto { 6, 17 } th dport 53 jump servers",
            "set published_tcp { type inet_service; elements = { 53, 8080, 8081 } }",
            "set published_udp { type inet_service; }",
            "meta nfproto ipv4 tcp dport 8080 counter dnat ip to 10.42.1.4:80 comment \"cli\"",
            "ip6 daddr != ::1 tcp dport 8080 counter dnat ip6 to [fd42:0:0:1::4]:80 comment \"cli\"",
            "ip daddr 192.0.2.1 tcp dport 53 counter dnat ip to 10.42.2.4:5353 comment \"cli\"",
            "set closed4 { type ipv4_addr; flags interval; auto-merge; elements = { 10.42.1.192/27 } }",
            "meta nfproto ipv4 ip saddr != @closed4 tcp dport 8081 counter dnat ip to 192.168.8.9:80 comment \"cli\"",
            "iifgroup 42 oifname \"overlay0\" ip daddr { 10.42.1.0/24 } meta l4proto { 6, 17, 132 } snat ip to 10.42.1.2:32768-65535",
            "oifname \"overlay0\" ip6 daddr != { fd42:0:0:1::/64 } snat ip6 to fd42:0:0:1::1",
        ] {
            assert!(text.contains(expected), "{expected}\nis not in\n{text}");
        }
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn kernel_takes_the_table() {
        let many: Vec<_> = (1..200)
            .map(|number| publication(None, number, &format!("10.42.1.{number}:80"), Some("web")).port)
            .chain(["10.42.1.4", "[fd42:0:0:1::4]"].into_iter().flat_map(|address| {
                let ranges = [(300, 300), (301, 301), (400, 80), (401, 81)];
                ranges.map(|(port, target)| publication(None, port, &format!("{address}:{target}"), Some("web")).port)
            }))
            .chain(["192.168.8.9:80", "[2001:db8::9]:80"].map(|target| publication(None, 200, target, None).port))
            .collect();
        let internal: [Prefix; 2] = ["10.42.1.192/27", "fd42:0:0:1::7/128"].map(|text| text.parse().unwrap());
        let mut long = many.clone();
        long[0].owner = format!("cni/{}", "x".repeat(200));
        for ports in [&many[..], &long, &[]] {
            let names = ["10.42.1.1:1", "[fd42:0:0:1::1]:1"].map(|address| OwnServer {
                asked: SERVICES_PORT,
                protocol: PortProtocol::Tcp,
                address: address.parse().unwrap(),
            });
            let text = script(
                &config(Path::new("/nowhere")),
                &names,
                &internal,
                &BTreeSet::from(["br0".to_owned()]),
                ports.iter(),
            );
            match nft::run(&["-c", "-f", "-"], &text) {
                Ok(output) if output.status.success() => {}
                Ok(output) => {
                    let said = String::from_utf8_lossy(&output.stderr).into_owned();
                    assert!(said.contains("Operation not permitted"), "{said}\n{text}");
                }
                Err(error) => panic!("{error}"),
            }
        }
    }
}
