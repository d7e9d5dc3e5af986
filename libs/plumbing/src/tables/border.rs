//! Exceptions in the [guard](super::guard), our anti-spoofing nft table, for traffic between the overlay and the host's other networks.
//!
//! | exception | on | how |
//! | --- | --- | --- |
//! | trusted sources and interfaces | any host | They pass the guard. Beyond this host's containers they appear as its gateway address. |
//! | destinations without masquerading | any host | Their packets pass the guard, and are dropped unless they are replies. |
//! | the node's own connections with a translated source | nodes | The replies stay in the host's stack, which reverses the translation. |
//! | outside clients at an unused address of the Service range | nodes | Replies to them are routed like the daemon's own datagrams. |

use std::net::IpAddr;

use overlay_wire::Prefix;

use crate::desired::{IpFamily, PacketMark, gateway_address};
use crate::nft::prefix_set;
use crate::{LearnedRoutes, PlumbingConfig};

/// The `nft` names of each family and its address type, and the suffix of our sets for it.
const FAMILIES: [(IpFamily, &str, &str, u8); 2] =
    [(IpFamily::V4, "ip", "ipv4_addr", 4), (IpFamily::V6, "ip6", "ipv6_addr", 6)];
/// How many ports of pods may have such connections, and how long after the node's last packet a pod can still reply.
const MASKED_SET_OPTIONS: &str = "size 65535; flags dynamic,timeout; timeout 1h;";

/// The lines that the guard's table gains, by their place.
#[derive(Debug, Default)]
pub(super) struct BorderRules {
    /// Definitions of sets.
    pub(super) sets: String,
    /// Before packets from outside for the overlay are dropped.
    pub(super) raw: Vec<String>,
    /// Before a container's packet is sent to the TUN.
    pub(super) from_container: Vec<String>,
    /// Before masquerading.
    pub(super) nat: Vec<String>,
    /// Whole chains.
    pub(super) chains: Vec<String>,
}

impl BorderRules {
    pub(super) fn new(config: &PlumbingConfig, learned: &LearnedRoutes) -> Self {
        let mut rules = Self::default();
        let trusted = rules.add_trusted(config);
        rules.exempt_from_masquerading(config, &trusted, &learned.unmasqueraded_members);
        if config.is_node {
            rules.return_masked_replies(config);
            rules.route_replies_to_outside_clients(config, &learned.virtuals);
        }
        rules
    }

    fn chain(&mut self, name: &str, hook: &str, rules: impl IntoIterator<Item = String>) {
        self.chains.extend([format!("chain {name} {{"), format!("  type {hook}; policy accept;")]);
        self.chains.extend(rules.into_iter().chain(["}".to_owned()]));
    }

    /// Returns the matches for trusted packets. No outside machine may pose as a container.
    fn add_trusted(&mut self, config: &PlumbingConfig) -> Vec<String> {
        let (border, tun) = (&config.border, &config.interface);
        if border.trusted_sources.is_empty() && border.trusted_interfaces.is_empty() {
            return Vec::new();
        }
        prefix_set(&mut self.sets, "trusted", border.trusted_sources.iter().copied());
        let (mut all, mut masks) = (Vec::new(), Vec::new());
        for (family, ip, _, n) in FAMILIES {
            let interfaces = border.trusted_interfaces.iter().map(|name| format!("iifname \"{name}\""));
            for from in interfaces.chain([format!("{ip} saddr @trusted{n}")]) {
                let from = format!("{from} {ip} saddr != @overlay{n}");
                // Other hosts accept only this host's own addresses from it.
                masks.extend(gateway_address(config, family).map(|gateway| {
                    format!("  oifname \"{tun}\" {from} {ip} daddr != @own{n} snat {ip} to {gateway} fully-random")
                }));
                all.push(from);
            }
        }
        self.raw.extend(all.iter().map(|from| format!("  {from} accept")));
        self.chain("trusted", "nat hook postrouting priority srcnat - 1", masks);
        all
    }

    /// Members are never spared: they would reply through the overlay, from an address that they do not own there.
    fn exempt_from_masquerading(&mut self, config: &PlumbingConfig, trusted: &[String], members: &[IpAddr]) {
        if config.border.unmasqueraded.is_empty() {
            return;
        }
        prefix_set(&mut self.sets, "unmasked", config.border.unmasqueraded.iter().copied());
        prefix_set(&mut self.sets, "members", members.iter().copied().map(Prefix::host));
        let mut checks = vec![
            format!("  iifname {{ \"{}\", \"lo\" }} accept", config.interface),
            format!("  iifgroup {} accept", config.group),
            "  ct state { established, related } accept".to_owned(),
        ];
        checks.extend(trusted.iter().map(|from| format!("  {from} accept")));
        for (family, ip, _, n) in FAMILIES {
            let error = match family {
                IpFamily::V4 => "icmp type { destination-unreachable, time-exceeded }",
                IpFamily::V6 => "icmpv6 type { destination-unreachable, packet-too-big, time-exceeded }",
            };
            let inward = format!("{ip} saddr @unmasked{n} {ip} saddr != @overlay{n} {ip} daddr @own{n}");
            // Errors come from the routers on the way. The filter drops those that are about no flow.
            self.raw.extend([format!("  {inward} accept"), format!("  {error} {ip} daddr @own{n} accept")]);
            self.nat.push(format!("  {ip} daddr @unmasked{n} {ip} daddr != @members{n} accept"));
            checks.extend([
                format!("  {ip} saddr @behind{n} fib saddr . iif oif != 0 accept"),
                format!("  {inward} counter drop comment \"overlay address from outside\""),
            ]);
        }
        self.chain("replies_only", "filter hook prerouting priority mangle", checks);
    }

    /// A mesh gives the kubelet's probes a source that the node does not have. Packets for such an address would go untracked into the TUN.
    fn return_masked_replies(&mut self, config: &PlumbingConfig) {
        let mut notes = Vec::new();
        for (_, ip, kind, n) in FAMILIES {
            self.sets += &format!("  set masked{n} {{ type {kind} . {kind} . inet_service; {MASKED_SET_OPTIONS} }}\n");
            let ports = "meta l4proto { 6, 17, 132 }";
            notes.push(format!(
                "  oifgroup {} ct status & snat == snat ct direction original {ip} saddr != @overlay{n} {ports} \
                 update @masked{n} {{ {ip} daddr . {ip} saddr . th dport }}",
                config.group
            ));
            self.from_container.push(format!("  {ports} {ip} saddr . {ip} daddr . th sport @masked{n} accept"));
        }
        self.chain("masked", "filter hook postrouting priority srcnat + 20", notes);
    }

    /// Packets from the TUN are always for this host's prefixes, so a connection from such a range to another address came from outside.
    fn route_replies_to_outside_clients(&mut self, config: &PlumbingConfig, virtuals: &[Prefix]) {
        prefix_set(&mut self.sets, "virtual", virtuals.iter().copied());
        let PacketMark { value, mask } = PacketMark::of_bit(config.mark_socket);
        let rules = FAMILIES.map(|(_, ip, _, n)| {
            format!(
                "  ct direction reply ct original {ip} saddr @virtual{n} ct original {ip} daddr != @own{n} \
                 meta mark set meta mark & 0x{:x} | 0x{value:x}",
                !mask
            )
        });
        self.chain("own_replies", "route hook output priority mangle", rules.clone());
        self.chain("forwarded_replies", "filter hook prerouting priority mangle", rules);
    }
}
