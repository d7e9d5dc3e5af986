//! Finds the rules of other firewalls that the [shortcut](crate::tables::shortcut) would skip, although they can match its packets.

use std::net::{Ipv4Addr, Ipv6Addr};

use overlay_formats::ruleset::{
    ConntrackState, NftTable, PacketAddresses, PacketDestination, PacketInterface, PacketPattern, RuleCitation,
};
use overlay_wire::Prefix;
use overlay_wire::packet::protocol::{ICMP, TCP, UDP};

use super::chains_at;
use crate::PlumbingConfig;

/// The hooks that a packet passes on its way through the host's IP stack.
pub(crate) const HOOKS: [&str; 3] = ["prerouting", "forward", "postrouting"];

/// The veth or the bridge of any container.
const CONTAINER_LINKS: PacketInterface<'static> = PacketInterface::StartingWith(&["ov", "ob"]);

/// Names the first such rule or policy. `virtuals` are the ranges of service addresses.
pub(crate) fn rule(tables: &[NftTable<'_>], config: &PlumbingConfig, virtuals: &[Prefix]) -> Option<RuleCitation> {
    let packets = packets(config, virtuals);
    let mut chains = HOOKS.into_iter().flat_map(|hook| chains_at(hook, tables, &config.nft_table));
    chains.find_map(|found| packets.iter().find_map(|(packet, ends)| found.table.effect_on(found.name, packet, ends)))
}

/// The packets that take the shortcut: those of containers into the overlay, and those from the TUN to containers.
fn packets<'a>(config: &'a PlumbingConfig, virtuals: &[Prefix]) -> Vec<(PacketPattern<'a>, PacketAddresses)> {
    let tun = PacketInterface::Named(&config.interface);
    let mut packets = Vec::new();
    for own in &config.own_prefixes {
        let (family, unspecified, protocols) = if own.is_ipv4() {
            (PacketDestination::ForwardedV4, Ipv4Addr::UNSPECIFIED.into(), &[TCP, UDP, ICMP][..])
        } else {
            (PacketDestination::ForwardedV6, Ipv6Addr::UNSPECIFIED.into(), &[TCP, UDP][..])
        };
        let anywhere = Prefix::truncating(unspecified, 0).expect("length 0 fits every family");
        let overlay = config.pool.iter().chain([own]).chain(virtuals).filter(|range| range.is_ipv4() == own.is_ipv4());
        let outbound = overlay.map(|range| (CONTAINER_LINKS, tun, *own, *range));

        for (input, output, source, destination) in outbound.chain([(tun, CONTAINER_LINKS, anywhere, *own)]) {
            let packet = PacketPattern {
                input,
                output,
                sources: &[],
                destination: family,
                ports: 1..=u16::MAX,
                tracking: ConntrackState::Untracked,
            };
            let ends = |protocol| PacketAddresses { protocol, source, destination, called: None };
            packets.extend(protocols.iter().map(|protocol| (packet.clone(), ends(*protocol))));
        }
    }
    packets
}

#[cfg(test)]
mod tests {
    use overlay_formats::ruleset::tables;

    use super::*;
    use crate::tests::config;

    fn is_skipped(hook: &str, policy: &str, rules: &str) -> bool {
        let listing = format!(
            "table inet mine {{\nchain base {{\ntype filter hook {hook} priority 0; policy {policy};\n{rules}\n}}\n\
             chain vet {{\nudp dport 53 drop\n}}\n}}"
        );
        rule(&tables(&listing), &config(std::path::Path::new("/")), &["10.96.0.0/12".parse().unwrap()]).is_some()
    }

    #[test]
    fn rule_that_can_match_containers_packets_is_found() {
        for rule in [
            "ip daddr 10.42.1.224 tcp dport 5432 drop",
            "ip6 daddr fd42:0:0:2::7 reject",
            "ip daddr 10.96.0.10 drop",
            "ip saddr @banned drop",
            "tcp sport 25 drop",
            "iifname \"ov3fa1b2c4d5\" drop",
            "icmp type echo-request drop",
            "jump vet",
            "meta l4proto vmap { udp : jump vet }",
            "ip saddr 10.42.0.0/16 log prefix \"seen\"",
            "ip dscp set cs1",
            "counter queue to 3",
        ] {
            assert!(HOOKS.iter().all(|hook| is_skipped(hook, "accept", rule)), "{rule}");
            assert!(!is_skipped("input", "accept", rule), "{rule}");
        }
        assert!(is_skipped("forward", "drop", "iifname overlay0 accept\noifname overlay0 tcp dport 80 accept"));
    }

    #[test]
    fn rule_about_other_packets_leaves_the_shortcut() {
        for rule in [
            "iifname \"eth0\" drop",
            "oifname \"docker0\" jump vet",
            "ip daddr 172.17.0.2 iifname != \"docker0\" drop",
            "ct state invalid drop",
            "ct state new jump vet",
            "ct state vmap { invalid : drop, established : accept }",
            "ct original proto-dst 8080 drop",
            "rt type 0 drop",
            "counter comment \"log\"",
        ] {
            assert!(!is_skipped("forward", "accept", rule), "{rule}");
        }
        let opened = "iifname overlay0 accept\noifname overlay0 ip saddr 10.42.1.0/24 accept\n\
                      oifname overlay0 ip6 saddr fd42:0:0:1::/64 accept\njump vet";
        assert!(!is_skipped("forward", "drop", opened));
    }
}
