//! The nft table `inet NAME-edge`, as text. It gives chosen containers their egress address, on every host that may be their gateway.
//!
//! No interface has an edge address. The daemon answers ARP for it, and the kernel translates its packets before it routes them. A
//! takeover therefore changes nothing here: the packet path lets containers out only where the address is announced.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::Prefix;
use overlay_wire::edge::EgressSpec;
use overlay_wire::neighbour::MacAddress;

use crate::PlumbingConfig;
use crate::nft::{line, list_of, prefix_set};
use crate::ports::visit_flows;

/// The containers that leave with one egress address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EgressSnat {
    /// The address.
    pub address: IpAddr,
    /// The destinations for which they get it.
    pub exit: Arc<EgressSpec>,
    /// Their own addresses, of its family.
    pub sources: BTreeSet<IpAddr>,
}

/// The inputs of the table for edge addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EdgeRules {
    /// The addresses that this host may announce.
    pub addresses: BTreeSet<IpAddr>,
    /// The egress addresses among them that another host announces.
    pub elsewhere: BTreeSet<IpAddr>,
    /// How often another host turned out to have announced an address beside this one.
    pub rivals: BTreeMap<IpAddr, u32>,
    /// The translations; the first match applies.
    pub translations: Vec<EgressSnat>,
    /// The destinations that are exempt from all translations.
    pub direct: Vec<Prefix>,
}

impl EdgeRules {
    /// The egress address that a packet gets.
    #[must_use]
    pub fn address_for(&self, source: IpAddr, destination: IpAddr) -> Option<IpAddr> {
        let found = self.translations.iter().find(|it| it.sources.contains(&source) && it.exit.covers(destination))?;
        (!self.direct.iter().any(|direct| direct.contains(destination))).then_some(found.address)
    }

    /// Whether a container gets this address for the destinations of this rule.
    #[must_use]
    pub fn translates(&self, source: IpAddr, address: IpAddr, exit: &EgressSpec) -> bool {
        self.translations.iter().any(|it| it.address == address && *it.exit == *exit && it.sources.contains(&source))
    }
}

/// Those of these addresses to which the kernel tracks a flow. It goes on tracking a closed connection for two minutes.
///
/// # Errors
/// When the kernel cannot be asked.
pub fn destinations_in_use(addresses: &[IpAddr]) -> io::Result<BTreeSet<IpAddr>> {
    let mut found = BTreeSet::new();
    for ipv4 in [true, false].into_iter().filter(|ipv4| addresses.iter().any(|it| it.is_ipv4() == *ipv4)) {
        visit_flows(ipv4, |flow| found.extend(addresses.iter().filter(|address| **address == flow.to.ip())))?;
    }
    Ok(found)
}

/// The name of the table. A hyphen is in no configured name, so it is nobody else's.
#[must_use]
pub fn table(config: &PlumbingConfig) -> String {
    format!("{}-edge", config.nft_table)
}

/// The whole script that installs the table. `bridges` are the hardware addresses of this host's bridges.
#[must_use]
pub fn script(config: &PlumbingConfig, rules: &EdgeRules, bridges: &BTreeSet<MacAddress>) -> String {
    let (name, tun) = (table(config), &config.interface);
    let mut text = String::with_capacity(2048);
    // Adding first makes the deletion succeed on a host that has no such table.
    line(&mut text, 0, format_args!("table inet {name}"));
    line(&mut text, 0, format_args!("delete table inet {name}"));
    line(&mut text, 0, format_args!("table inet {name} {{"));
    prefix_set(&mut text, "addresses", rules.addresses.iter().copied().map(Prefix::host));
    prefix_set(&mut text, "direct", config.pool.iter().chain(&config.own_prefixes).chain(&rules.direct).copied());
    let bridges: Vec<String> = bridges.iter().map(ToString::to_string).collect();
    line(&mut text, 1, format_args!("set bridges {{ type ether_addr;{} }}", list_of(&bridges)));
    // With br_netfilter the hook also sees frames that only cross a bridge. It rewrites their `pkttype`.
    let mut unused = vec!["  meta iifkind \"bridge\" ether daddr != @bridges accept".to_owned()];
    let (mut untracked, mut sources) = (Vec::new(), Vec::new());
    for (number, EgressSnat { address, exit, sources: chosen }) in rules.translations.iter().enumerate() {
        let (ip, kind, n) = if address.is_ipv4() { ("ip", "ipv4_addr", 4) } else { ("ip6", "ipv6_addr", 6) };
        let elements: Vec<String> = chosen.iter().map(ToString::to_string).collect();
        line(&mut text, 1, format_args!("set chosen{number} {{ type {kind};{} }}", list_of(&elements)));
        let mut fits = format!("{ip} saddr @chosen{number} {ip} daddr != @direct{n}");
        for (set, ranges, comparison) in [("to", &exit.to, ""), ("except", &exit.except, "!= ")] {
            if !ranges.is_empty() {
                prefix_set(&mut text, &format!("{set}{number}_"), ranges.iter().copied());
                fits = format!("{fits} {ip} daddr {comparison}@{set}{number}_{n}");
            }
        }
        // The policy took it for a packet to the outside, but this host's own programs would get it.
        unused.push(format!("  iifname \"{tun}\" {fits} fib daddr type {{ local, broadcast, anycast }} counter drop"));
        // The kernel does not translate such a packet, so it would leave with the container's own address.
        untracked.push(format!("  iifname \"{tun}\" ct state invalid {fits} counter drop"));
        sources.push(format!("  iifname \"{tun}\" {fits} snat {ip} to {address}"));
    }
    // The kernel would send an untranslated packet back to the link it came from, with a redirect.
    unused.extend([("ip", 4), ("ip6", 6)].map(|(ip, n)| {
        format!("  {ip} daddr @addresses{n} fib daddr . iif oif != 0 counter drop comment \"nothing at this port\"")
    }));
    let chains = [
        ("unused", "filter hook prerouting priority dstnat + 10", unused),
        ("untracked", "filter hook forward priority filter", untracked),
        ("sources", "nat hook postrouting priority srcnat - 5", sources),
    ];
    for (chain, hook, rules) in chains.into_iter().filter(|(.., rules)| !rules.is_empty()) {
        line(&mut text, 1, format_args!("chain {chain} {{"));
        line(&mut text, 2, format_args!("type {hook}; policy accept;"));
        rules.iter().for_each(|rule| line(&mut text, 1, format_args!("{rule}")));
        line(&mut text, 1, format_args!("}}"));
    }
    line(&mut text, 0, format_args!("}}"));
    text
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn script(config: &PlumbingConfig, rules: &EdgeRules) -> String {
        super::script(config, rules, &BTreeSet::new())
    }
    use crate::nft;
    use crate::nft::elements;
    use crate::tests::config;

    fn text(sources: &[&str]) -> String {
        let ranges = |all: &[&str]| all.iter().map(|it| it.parse().unwrap()).collect();
        let (to, except) = (ranges(&["198.51.100.0/24", "198.51.100.7/32"]), ranges(&["198.51.100.128/25"]));
        let exit = Arc::new(EgressSpec { to, except, ..EgressSpec::default() });
        let translation = |address: &str, sources: &[&str]| EgressSnat {
            address: address.parse().unwrap(),
            exit: Arc::clone(&exit),
            sources: sources.iter().map(|it| it.parse().unwrap()).collect(),
        };
        let translations = vec![translation("192.0.2.90", sources), translation("2001:db8::90", &["fd42::9"])];
        let addresses = translations.iter().map(|it| it.address).collect();
        script(&config(Path::new("/nowhere")), &EdgeRules { addresses, translations, ..EdgeRules::default() })
    }

    #[test]
    fn another_container_is_one_element_and_no_rule() {
        assert_eq!(
            elements::difference(&text(&["10.42.1.5"]), &text(&["10.42.1.5", "10.42.2.5"])).as_deref(),
            Some("add element inet overlay-edge chosen0 { 10.42.2.5 }\n")
        );
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn kernel_takes_the_table() {
        for text in [text(&[]), text(&["10.42.1.5"]), script(&config(Path::new("/nowhere")), &EdgeRules::default())] {
            let output = nft::run(&["-c", "-f", "-"], &text).unwrap();
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success() || said.contains("Operation not permitted"), "{said}\n{text}");
        }
    }
}
