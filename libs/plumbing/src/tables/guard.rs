//! The guard: the nft tables `inet NAME` and `arp NAME`, as text.
//!
//! Both are replaced in one transaction, so the host is never without them. They bind containers to their addresses and accept
//! packets for overlay addresses only from the TUN, from containers and from this host. They also mark containers' packets, so that
//! routing sends them through the TUN, and masquerade traffic that leaves the overlay. Traffic between containers and this host is
//! filtered by [`crate::tables::host_policy`].

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_control::api::RELAY_SOURCE;
use overlay_wire::Prefix;

use super::border::BorderRules;
use super::external_ports::ExternalPort;
use super::transit::TransitNetworks;
use crate::desired::{IpFamily, PacketMark, VethAttachment, gateway_address, service_addresses};
use crate::fail_closed::marks;
use crate::flannel::FlannelRules;
use crate::nft::{FROM_OTHER_ENGINES, bindings, dns_bridge_sets, line, list_of, prefix_set};
use crate::ports::table::NAMES_PORT;
use crate::{LearnedRoutes, MasqueradeMode, PlumbingConfig, UnderlayTracking, other_bridges};

/// The whole script that installs both tables. `virtuals` are all ranges of virtual addresses, including those that yield to a network of
/// the host. DNS queries from the bridges in `dns_blocked` are not answered.
#[must_use]
pub fn script(
    config: &PlumbingConfig,
    learned: &LearnedRoutes,
    virtuals: &[Prefix],
    attachments: &[VethAttachment],
    dns_blocked: &BTreeSet<String>,
) -> String {
    script_with_transit(config, learned, virtuals, attachments, dns_blocked, &TransitNetworks::default())
}

/// The same on a host with other networks.
pub(crate) fn script_with_transit(
    config: &PlumbingConfig,
    learned: &LearnedRoutes,
    virtuals: &[Prefix],
    attachments: &[VethAttachment],
    dns_blocked: &BTreeSet<String>,
    transit: &TransitNetworks,
) -> String {
    let name = &config.nft_table;
    let mut text = String::with_capacity(4096);
    for family in ["inet", "arp"] {
        // Adding first makes the deletion succeed on a host that has no such table.
        line(&mut text, 0, format_args!("table {family} {name}"));
        line(&mut text, 0, format_args!("delete table {family} {name}"));
    }
    line(&mut text, 0, format_args!("table inet {name} {{"));
    sets(&mut text, config, learned, attachments);
    dns_bridge_sets(&mut text, dns_blocked);
    let yielded: Vec<Prefix> = virtuals.iter().filter(|range| !learned.virtuals.contains(range)).copied().collect();
    let flannel = FlannelRules::new(learned.unmoved.as_deref().unwrap_or_default());
    let bridges = other_bridges::OtherBridgeRules::new(config);
    let border = BorderRules::new(config, learned);
    text.push_str(&border.sets);
    let kept: Vec<String> = flannel
        .from_container
        .into_iter()
        .chain(border.from_container)
        .chain(own_proxy_rules(config, learned))
        // Replies to the relay of a published port. The chain `forward` drops whatever else has that destination.
        .chain([format!("  ip daddr {RELAY_SOURCE} accept")])
        .collect();
    let from_outside = [flannel.raw, bridges.raw, border.raw].concat();
    raw_chains(&mut text, config, &yielded, &from_outside, &kept);
    let exceptions = [gateway_hairpin_rules(config, &learned.translated), flannel.forward, bridges.forward].concat();
    transit.write(&mut text, config);
    forward_chain(&mut text, config, attachments, &exceptions, transit);
    bridges.chains.iter().chain(&border.chains).for_each(|content| line(&mut text, 1, format_args!("{content}")));
    gateway_chains(&mut text, config, &learned.translated);
    redirect_chain(&mut text, config);
    for content in marks::guard_chains(config, &transit.overlay_only_families) {
        line(&mut text, 1, format_args!("{content}"));
    }
    diverted_chains(&mut text, config);
    nat_chain(&mut text, config, &[flannel.nat, border.nat].concat());
    line(&mut text, 0, format_args!("}}"));
    arp_table(&mut text, config, attachments);
    text
}

fn sets(text: &mut String, config: &PlumbingConfig, learned: &LearnedRoutes, attachments: &[VethAttachment]) {
    prefix_set(text, "overlay", config.pool.iter().chain(&config.own_prefixes).chain(&learned.virtuals).copied());
    prefix_set(text, "own", config.own_prefixes.iter().copied());
    prefix_set(text, "behind", learned.announced.iter().copied());
    if let Some(unmoved) = learned.unmoved.as_ref().filter(|unmoved| !unmoved.is_empty()) {
        prefix_set(text, "unmoved", unmoved.iter().copied());
    }
    let v4 = list_of(&bindings(attachments, IpAddr::is_ipv4));
    let v6 = list_of(&bindings(attachments, IpAddr::is_ipv6));
    line(text, 1, format_args!("set bound4 {{ typeof iifname . ip saddr;{v4} }}"));
    line(text, 1, format_args!("set bound6 {{ typeof iifname . ip6 saddr;{v6} }}"));
    let internal =
        attachments.iter().filter(|a| a.internal).map(|a| format!("\"{}\"", a.host_ifname)).collect::<Vec<_>>();
    line(text, 1, format_args!("set internal {{ type ifname;{} }}", list_of(&internal)));
}

/// Keeps a container's packets in the host's stack if a public address leads them to this host's proxy, which then sees their source.
fn own_proxy_rules(config: &PlumbingConfig, learned: &LearnedRoutes) -> Vec<String> {
    let mut rules = Vec::new();
    for ((protocol, external_port), target) in learned.external_ports.iter().flat_map(|ports| &ports.entrances) {
        if let ExternalPort::Address(at) = external_port
            && config.host_addresses.contains(&target.address.ip())
        {
            let family = family_of(&Prefix::host(at.ip()));
            rules.push(format!("  {family} daddr {} {} dport {} accept", at.ip(), protocol.name(), at.port()));
        }
    }
    rules
}

/// Answers to the host itself are tracked, because some of them were translated on their way out.
fn tracked_reply_rules(config: &PlumbingConfig) -> Vec<String> {
    let gateway = IpFamily::ALL.into_iter().filter_map(|family| gateway_address(config, family));
    let own: Vec<IpAddr> =
        config.host_addresses.iter().copied().chain(service_addresses(config)).chain(gateway).collect();
    let rule = |(ipv4, family)| {
        let own: Vec<String> = own.iter().filter(|ip| ip.is_ipv4() == ipv4).map(ToString::to_string).collect();
        let tun = &config.interface;
        (!own.is_empty()).then(|| format!("  iifname \"{tun}\" {family} daddr {{ {} }} accept", own.join(", ")))
    };
    [(true, "ip"), (false, "ip6")].into_iter().filter_map(rule).collect()
}

/// Accepts DNS queries from containers of other engines: dockerd has one server for all of its containers.
fn foreign_dns_queries(config: &PlumbingConfig) -> Vec<String> {
    let query_rule = |own: &IpAddr| {
        let family = if own.is_ipv4() { "ip" } else { "ip6" };
        format!(
            "  {FROM_OTHER_ENGINES} {family} daddr {own} meta l4proto {{ 6, 17 }} th dport {NAMES_PORT} fib saddr . iif oif != 0 accept"
        )
    };
    config.host_addresses.iter().map(query_rule).collect()
}

/// Confines containers of internal networks to the overlay. In ranges that yield to a network of the host, services
/// count as inside and the host's own addresses as outside.
fn internal_network_rules(yielded: &[Prefix]) -> Vec<String> {
    let drop = "counter drop comment \"outside of an internal network\"";
    let mut rules = Vec::new();
    for (ipv4, family, overlay) in [(true, "ip", "@overlay4"), (false, "ip6", "@overlay6")] {
        let mut outside = format!("  iifname @internal {family} daddr != {overlay}");
        for range in yielded.iter().filter(|range| range.is_ipv4() == ipv4) {
            rules.push(format!("{outside} fib daddr type local {drop}"));
            outside = format!("{outside} {family} daddr != {range}");
        }
        rules.push(format!("{outside} {drop}"));
    }
    rules
}

/// `admitted` and `kept` are the exceptions for packets from outside and from containers.
fn raw_chains(text: &mut String, config: &PlumbingConfig, yielded: &[Prefix], admitted: &[String], kept: &[String]) {
    let (tun, group, port) = (&config.interface, config.group, config.listen_port);
    let mut first = vec![
        "chain raw {".to_owned(),
        "  type filter hook prerouting priority raw; policy accept;".to_owned(),
        format!("  iifgroup {group} jump from_container"),
    ];
    // Most packets that get here are ours from other hosts, so they are looked at first.
    let from_outside = format!("iifname != {{ \"{tun}\", \"lo\" }}");
    first.extend(untracked(config, "dport").flat_map(|ours| {
        ["ip daddr != @overlay4", "ip6 daddr != @overlay6"]
            .map(|to| format!("  {ours} {from_outside} {to} fib daddr type local notrack accept"))
    }));
    for content in first.into_iter().chain(tracked_reply_rules(config)) {
        line(text, 1, format_args!("{content}"));
    }
    let lines = [
        format!("  iifname \"{tun}\" ip daddr @own4 notrack accept"),
        format!("  iifname \"{tun}\" ip6 daddr @own6 notrack accept"),
        format!("  iifname {{ \"{tun}\", \"lo\" }} accept"),
        "  ip saddr @behind4 ip daddr @overlay4 fib saddr . iif oif != 0 accept".to_owned(),
        "  ip6 saddr @behind6 ip6 daddr @overlay6 fib saddr . iif oif != 0 accept".to_owned(),
        // The host's rules, and anything else that trusts sources, would mistake them for a container's.
        "  ip saddr @own4 counter drop comment \"own address from outside\"".to_owned(),
        "  ip6 saddr @own6 counter drop comment \"own address from outside\"".to_owned(),
    ];
    let last = [
        "  ip daddr @overlay4 counter drop comment \"overlay address from outside\"".to_owned(),
        "  ip6 daddr @overlay6 counter drop comment \"overlay address from outside\"".to_owned(),
    ];
    for content in lines.into_iter().chain(admitted.iter().cloned()).chain(foreign_dns_queries(config)).chain(last) {
        line(text, 1, format_args!("{content}"));
    }
    let PacketMark { value, mask } = PacketMark::of_containers(config);
    let first = [
        "}".to_owned(),
        "chain from_container {".to_owned(),
        "  ip6 saddr fe80::/10 icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } notrack accept".to_owned(),
        "  icmpv6 type { nd-router-solicit, nd-router-advert, nd-redirect } counter drop comment \"router messages of a container\"".to_owned(),
        "  meta nfproto ipv4 iifname . ip saddr != @bound4 counter drop comment \"source not bound to this interface\"".to_owned(),
        "  meta nfproto ipv6 iifname . ip6 saddr != @bound6 counter drop comment \"source not bound to this interface\""
            .to_owned(),
        "  icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } notrack accept".to_owned(),
    ];
    let last = [
        "  meta l4proto { 4, 41, 47 } counter drop comment \"encapsulation by a container\"".to_owned(),
        format!("  udp dport {port} counter drop comment \"encapsulation by a container\""),
        "  fib daddr type local accept".to_owned(),
        "  fib daddr type { broadcast, multicast, anycast } drop".to_owned(),
        format!("  meta mark set meta mark & 0x{:x} | 0x{value:x} notrack accept", !mask),
        "}".to_owned(),
    ];
    for content in first.into_iter().chain(internal_network_rules(yielded)).chain(kept.iter().cloned()).chain(last) {
        line(text, 1, format_args!("{content}"));
    }
    line(text, 1, format_args!("chain rawout {{"));
    line(text, 2, format_args!("type filter hook output priority raw; policy accept;"));
    // Other programs may use the same mark, and their firewall and NAT need the tracking.
    for ours in untracked(config, "sport") {
        line(text, 2, format_args!("meta mark 0x{:x} {ours} notrack", config.mark_socket));
    }
    line(text, 1, format_args!("}}"));
}

/// Matches for the underlay packets that the kernel does not track; `end` is the port that is ours, `sport` or `dport`.
fn untracked(config: &PlumbingConfig, end: &str) -> impl Iterator<Item = String> {
    let udp = (config.underlay_tracking == UnderlayTracking::Skip).then(|| format!("udp {end} {}", config.listen_port));
    udp.into_iter().chain(["meta l4proto { 4, 41, 47 }".to_owned()])
}

/// Lets a gateway send what it translates back into the TUN.
fn gateway_hairpin_rules(config: &PlumbingConfig, translated: &[Prefix]) -> Vec<String> {
    let tun = &config.interface;
    let rule =
        |range| format!("  iifname \"{tun}\" oifname \"{tun}\" ct original {} daddr {range} accept", family_of(range));
    translated.iter().map(rule).collect()
}

/// `exceptions` are rules that come before the general ones.
fn forward_chain(
    text: &mut String,
    config: &PlumbingConfig,
    attachments: &[VethAttachment],
    exceptions: &[String],
    transit: &TransitNetworks,
) {
    let (tun, group) = (&config.interface, config.group);
    let bridges: BTreeSet<&String> = attachments.iter().filter_map(|attachment| attachment.bridge.as_ref()).collect();
    line(text, 1, format_args!("chain forward {{"));
    line(text, 2, format_args!("type filter hook forward priority filter; policy accept;"));
    for bridge in bridges {
        // Traffic between neighbours on the bridge, which this table sees with br_netfilter.
        line(text, 2, format_args!("iifname \"{bridge}\" oifname \"{bridge}\" accept"));
    }
    for content in exceptions {
        line(text, 1, format_args!("{content}"));
    }
    // A call that was carried to an underlay address may find a published port that leads on to another host. On a node,
    // kube-proxy's translations would look the same.
    if !config.is_node {
        let hairpin = format!("iifname \"{tun}\" oifname \"{tun}\" ct status & dnat == dnat ct original");
        line(text, 2, format_args!("{hairpin} ip daddr != @overlay4 accept"));
        line(text, 2, format_args!("{hairpin} ip6 daddr != @overlay6 accept"));
    }
    let lines = [
        format!("  iifname \"{tun}\" oifname \"{tun}\" counter drop comment \"overlay packet with no way out\""),
        format!("  iifgroup {group} oifname != \"{tun}\" counter drop comment \"container packet around the filter\""),
        format!("  oifgroup {group} iifname != \"{tun}\" counter drop comment \"container packet around the filter\""),
    ];
    for content in lines {
        line(text, 1, format_args!("{content}"));
    }
    for rule in transit.rules(config) {
        line(text, 2, format_args!("{rule}"));
    }
    line(text, 1, format_args!("}}"));
}

fn family_of(range: &Prefix) -> &'static str {
    if range.is_ipv4() { "ip" } else { "ip6" }
}

/// On a gateway, what other hosts send to a Service goes back into the TUN with the gateway address as its source. The daemon then
/// translates and filters it like a connection of a pod.
fn gateway_chains(text: &mut String, config: &PlumbingConfig, translated: &[Prefix]) {
    if translated.is_empty() {
        return;
    }
    let tun = &config.interface;
    line(text, 1, format_args!("chain gateway {{"));
    line(text, 2, format_args!("type nat hook postrouting priority srcnat - 1; policy accept;"));
    for range in translated {
        let Some(own) = gateway_address(config, IpFamily::of(range.addr())) else { continue };
        let family = family_of(range);
        line(
            text,
            2,
            format_args!(
                "oifname \"{tun}\" {family} daddr {range} {family} saddr != @own{} snat {family} to {own}",
                if range.is_ipv4() { 4 } else { 6 }
            ),
        );
    }
    line(text, 1, format_args!("}}"));
}

/// When a packet goes back into the TUN, the kernel would tell its sender to go there directly.
fn redirect_chain(text: &mut String, config: &PlumbingConfig) {
    let tun = &config.interface;
    line(text, 1, format_args!("chain redirects {{"));
    line(text, 2, format_args!("type filter hook output priority filter; policy accept;"));
    line(text, 2, format_args!("oifname \"{tun}\" icmp type redirect drop"));
    line(text, 2, format_args!("oifname \"{tun}\" icmpv6 type nd-redirect drop"));
    line(text, 1, format_args!("}}"));
}

/// Another program may divert a container's connection to this host, after the daemon has passed it. The replies would go straight to the
/// container, and the daemon would drop the rest of a connection whose handshake it has not seen. So they return through the TUN.
fn diverted_chains(text: &mut String, config: &PlumbingConfig) {
    let PacketMark { value, mask } = PacketMark::of_guarded(config);
    let tun = &config.interface;
    let remember = format!("ct mark set ct mark & 0x{:x} | 0x{value:x}", !mask);
    let lines = [
        "chain diverted {".to_owned(),
        // A chain of this type sees only the first packet of a connection.
        "  type nat hook input priority 90; policy accept;".to_owned(),
        format!("  iifname \"{tun}\" ip saddr @own4 {remember}"),
        format!("  iifname \"{tun}\" ip6 saddr @own6 {remember}"),
        "}".to_owned(),
        "chain diverted_replies {".to_owned(),
        "  type route hook output priority mangle; policy accept;".to_owned(),
        format!("  {} meta mark set meta mark & 0x{:x} | 0x{value:x}", diverted_reply(config), !mask),
        "}".to_owned(),
    ];
    for content in lines {
        line(text, 1, format_args!("{content}"));
    }
}

/// The match for this host's replies on a connection that was diverted to it.
pub(super) fn diverted_reply(config: &PlumbingConfig) -> String {
    let PacketMark { value, mask } = PacketMark::of_guarded(config);
    format!("ct mark & 0x{mask:x} == 0x{value:x} ct direction reply")
}

fn nat_chain(text: &mut String, config: &PlumbingConfig, exceptions: &[String]) {
    let sources = match config.masquerade {
        // Machines in a network that this host announces know no route back to other hosts' containers either.
        MasqueradeMode::On => "overlay",
        MasqueradeMode::OwnOnly => "own",
        MasqueradeMode::Off => return,
    };
    let lines = [
        "chain nat {".to_owned(),
        "  type nat hook postrouting priority srcnat; policy accept;".to_owned(),
        format!("  oifname {{ \"{}\", \"lo\" }} accept", config.interface),
        format!("  oifgroup {} accept", config.group),
    ];
    let mut last = vec![format!("  ip saddr @{sources}4 masquerade"), format!("  ip6 saddr @{sources}6 masquerade")];
    if config.masquerade == MasqueradeMode::On {
        // Nor do they know the route to networks behind other hosts, or to foreign peers.
        let behind = |(ip, n)| format!("  iifname \"{}\" {ip} daddr @behind{n} masquerade", config.interface);
        last.extend([("ip", 4), ("ip6", 6)].map(behind));
    }
    last.push("}".to_owned());
    for content in lines.iter().chain(exceptions).chain(&last) {
        line(text, 1, format_args!("{content}"));
    }
}

fn arp_table(text: &mut String, config: &PlumbingConfig, attachments: &[VethAttachment]) {
    let bound = list_of(&bindings(attachments, IpAddr::is_ipv4));
    line(text, 0, format_args!("table arp {} {{", config.nft_table));
    line(text, 1, format_args!("set bound {{ typeof iifname . arp saddr ip;{bound} }}"));
    line(text, 1, format_args!("chain input {{"));
    line(text, 2, format_args!("type filter hook input priority filter; policy accept;"));
    line(text, 2, format_args!("iifgroup {} iifname . arp saddr ip != @bound counter drop", config.group));
    line(text, 1, format_args!("}}"));
    line(text, 0, format_args!("}}"));
}
