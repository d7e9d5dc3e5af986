//! Finds the ports of this host that other programs forward by DNAT, as Docker, podman and CNI's `portmap` do for their containers.

use std::cell::RefCell;
use std::net::IpAddr;

use overlay_formats::ruleset::{self, NftTable};
use overlay_wire::gossip::underlay::DirectPorts;
use overlay_wire::packet::protocol::{SCTP, TCP, UDP};

use super::{is_ours, legacy, list};
use crate::{PlumbingError, nft};

/// The chains in which engines list their published ports: those of Docker, Swarm, podman and `portmap`, with iptables and nftables.
pub(crate) const ENGINE_CHAINS: [&str; 7] = [
    "DOCKER",
    "nat-prerouting-and-output",
    "DOCKER-INGRESS",
    "NETAVARK-HOSTPORT-DNAT",
    "CNI-HOSTPORT-DNAT",
    "hostports",
    "hostip_hostports",
];

/// Lists them. `chains` is the listing of [`super::chains`].
///
/// # Errors
/// When `nft` cannot be run.
pub(crate) fn find(chains: &str, ours: &str, is_node: bool) -> Result<Vec<DirectPorts>, PlumbingError> {
    thread_local! {
        /// The last result for nf_tables, with the generation of the rules. A thread stays in one namespace.
        static LAST: RefCell<Option<(u32, Vec<DirectPorts>)>> = const { RefCell::new(None) };
    }
    let generation = nft::generation();
    let mut found = match LAST.take().filter(|(known, _)| Some(*known) == generation) {
        Some((_, found)) => found,
        None => in_listing(&nat_tables(chains, ours)?),
    };
    LAST.set(generation.map(|generation| (generation, found.clone())));

    // The old iptables hands out a table only whole, and kube-proxy's is huge.
    if !is_node {
        found.extend(in_listing(&legacy::listing_of("nat")));
    }
    Ok(DirectPorts::merged(found))
}

/// Lists the other programs' tables that translate arriving packets. Of a table that kube-proxy fills, it lists only engines' chains.
fn nat_tables(chains: &str, ours: &str) -> Result<String, PlumbingError> {
    let translates = |table: &&NftTable<'_>| table.chains.values().any(|chain| chain.nat_hook == Some("prerouting"));
    let mut text = String::new();
    for table in ruleset::tables(chains).iter().filter(translates) {
        let path = format!("{} {}", table.family, table.name);
        let parts = if is_ours(table, ours) || table.name == "kube-proxy" {
            Vec::new()
        } else if table.chains.contains_key("KUBE-SERVICES") {
            let present = ENGINE_CHAINS.iter().filter(|name| table.chains.contains_key(**name));
            present.map(|name| format!("chain {path} {name}")).collect()
        } else {
            vec![format!("table {path}")]
        };

        for part in parts {
            match list(&part) {
                Ok(listed) => text += &listed,
                // It has been removed meanwhile.
                Err(PlumbingError::Nft { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(text)
}

fn in_listing(listing: &str) -> Vec<DirectPorts> {
    let mut found = Vec::new();
    for table in ruleset::tables(listing) {
        for (name, chain) in table.chains.iter().filter(|(_, chain)| chain.nat_hook != Some("output")) {
            for rule in &chain.rules {
                // `portmap` and podman translate in a chain of the container's, which tells the address too.
                let leads_on = matches!(rule[..], [.., "jump", next] if !table.chains.contains_key(next));
                let translates = rule.iter().any(|word| matches!(*word, "dnat" | "DNAT"));
                if translates || leads_on && ENGINE_CHAINS.contains(name) {
                    found.extend(ports_of(rule).into_iter().flatten());
                }
            }
        }
    }
    found
}

/// The ports that a rule forwards for everybody. `None` for a rule that is only for some senders, or that cannot be read.
fn ports_of(rule: &[&str]) -> Option<Vec<DirectPorts>> {
    // The operand of a match, unless it is negated.
    let operand = |key: &str| {
        let at = rule.iter().position(|word| *word == key)?;
        rule.get(at + 1..).filter(|rest| rest.first() != Some(&"!="))
    };
    if ["saddr", "iif", "iifname"].into_iter().any(|key| operand(key).is_some()) {
        return None;
    }

    let address = match operand("daddr") {
        None | Some(["type", ..]) => None,
        Some(rest) => Some(rest.first()?.trim_end_matches("/32").trim_end_matches("/128").parse::<IpAddr>().ok()?),
    };
    if address.is_some_and(|address| address.is_loopback()) {
        return None;
    }
    let protocol = rule.iter().find_map(|word| match *word {
        "tcp" => Some(TCP),
        "udp" => Some(UDP),
        "sctp" => Some(SCTP),
        _ => None,
    })?;

    let words = match operand("dport")? {
        ["{", rest @ ..] => rest.split(|word| *word == "}").next()?,
        rest => rest.get(..1)?,
    };
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let (first, last) = (first.parse().ok()?, last.parse().ok()?);
        (first <= last).then_some(DirectPorts { address, protocol, first, last })
    };
    words.iter().flat_map(|word| word.split(',')).filter(|text| !text.is_empty()).map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(listing: &str) -> Vec<String> {
        let describe = |ports: DirectPorts| {
            let address = ports.address.map_or("*".to_owned(), |address| address.to_string());
            format!("{address} {} {}-{}", ports.protocol, ports.first, ports.last)
        };
        DirectPorts::merged(in_listing(listing)).into_iter().map(describe).collect()
    }

    #[test]
    fn ports_of_engines_are_found_in_each_form() {
        let listing = r#"table ip nat {
            chain DOCKER {
                iifname "docker0" counter return
                iifname != "docker0" tcp dport 8080 counter dnat to 172.17.0.2:80
                iifname != "docker0" meta l4proto tcp tcp dport 8081 counter xt target "DNAT"
                iifname != "docker0" ip daddr 192.0.2.2 udp dport 53 counter dnat to 172.17.0.2:53
            }
            chain CNI-HOSTPORT-DNAT {
                meta l4proto tcp tcp dport { 81, 82, 90-95 } counter jump CNI-DN-1
            }
        }
        table ip cni_hostport {
            chain hostports {
                ip protocol tcp th dport 443 dnat ip to 10.88.0.5:8443
            }
        }"#;
        assert_eq!(found(listing), ["* 6 81-82", "* 6 90-95", "* 6 443-443", "* 6 8080-8081", "192.0.2.2 17 53-53"]);
    }

    #[test]
    fn port_that_is_forwarded_only_for_some_is_the_hosts_own() {
        let listing = r#"table inet mine {
            chain pre {
                type nat hook prerouting priority dstnat; policy accept;
                iifname "wan0" tcp dport 22 dnat ip to 10.0.0.5:22
                ip saddr 10.0.0.0/8 tcp dport 23 dnat ip to 10.0.0.5:22
                tcp dport != 22 dnat ip to 10.0.0.5
                tcp dport @some dnat ip to 10.0.0.5
            }
            chain out {
                type nat hook output priority -100; policy accept;
                tcp dport 24 dnat ip to 10.0.0.5:22
            }
            chain NETAVARK-HOSTPORT-DNAT {
                tcp dport 25 jump one
            }
            chain one {
                ip daddr 127.0.0.1 tcp dport 25 dnat ip to 10.88.0.6:80
            }
        }"#;
        assert_eq!(found(listing), [""; 0]);
    }

    #[test]
    fn ports_are_found_in_the_old_iptables() {
        let saved = "*nat\n:PREROUTING ACCEPT [0:0]\n:OUTPUT ACCEPT [0:0]\n:DOCKER - [0:0]\n\
                     -A DOCKER -d 192.0.2.2/32 ! -i docker0 -p udp -m udp --dport 53:54 -j DNAT --to-destination 172.17.0.2\n\
                     -A OUTPUT -p tcp -m tcp --dport 22 -j DNAT --to-destination 172.17.0.2\nCOMMIT\n";
        assert_eq!(found(&legacy::rewrite("ip", "nat", saved)), ["192.0.2.2 17 53-54"]);
    }
}
