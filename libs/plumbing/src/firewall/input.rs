//! Other firewalls' input chains that drop by default and have no rule for the underlay's UDP port or the daemon's servers.
//!
//! Such a chain usually admits answers, which it recognises only if the kernel tracks our datagrams. A rule that admits a whole
//! interface or network is not counted for the UDP port, so that finding is a problem only while a peer does not answer.

use std::net::SocketAddr;

use overlay_control::api::Problem;
use overlay_formats::ruleset::{ConntrackState, NftTable, PacketDestination, PacketInterface, PacketPattern};

use super::forward::{ALLOW_TRANSLATED, CONTAINER};
use super::{COMMENT, FIREWALL, FirewallManager, ForeignChain, chains_at, problem};

/// The code of the problem with the UDP port.
pub const INPUT_DROPPED: &str = "INPUT_DROPPED";

/// Finds the chains whose table has no rule that opens the UDP port.
#[must_use]
pub fn port_problems(tables: &[NftTable<'_>], ours: &str, port: u16) -> Vec<Problem> {
    let to_problem = |found: ForeignChain<'_>| {
        let command = match found.manager() {
            FirewallManager::Ufw => format!("ufw allow {port}/udp"),
            FirewallManager::Firewalld => {
                format!("firewall-cmd --permanent --add-port={port}/udp && firewall-cmd --reload")
            }
            _ => insert(&found, &format!("-p udp --dport {port}"), &format!("udp dport {port}")),
        };
        problem(
            INPUT_DROPPED,
            format!("{} on this host has no rule that opens UDP port {port}", firewall(&found)),
            "it drops by default, so hosts that join here or connect from a new address may not get through",
            command,
        )
    };
    let closed = dropping(tables, ours).filter(|found| !found.table.rules().any(|rule| opens(rule, port)));
    let mut all: Vec<Problem> = closed.map(to_problem).collect();
    // ufw has a chain for each family and one command for both.
    all.dedup();
    all
}

/// Finds the chains that drop containers' queries to a server of this daemon. They see the port it listens on, not port 53.
pub(crate) fn server_problems<'a>(
    tables: &'a [NftTable<'a>],
    ours: &'a str,
    server: SocketAddr,
) -> impl Iterator<Item = Problem> {
    let address = server.ip();
    let query = PacketPattern {
        input: CONTAINER,
        output: PacketInterface::Other,
        sources: &[],
        destination: PacketDestination::Local(address),
        ports: server.port()..=server.port(),
        tracking: ConntrackState::Translated,
    };
    dropping(tables, ours).filter(move |found| !found.table.udp_verdicts(found.name, &query).accepted).map(
        move |found| {
            let family = if address.is_ipv4() { "ip" } else { "ip6" };
            let command = match found.manager() {
                FirewallManager::Ufw => format!("ufw allow to {address}"),
                FirewallManager::Firewalld => ALLOW_TRANSLATED.to_owned(),
                _ => insert(&found, &format!("-d {address}"), &format!("{family} daddr {address}")),
            };
            problem(
                FIREWALL,
                format!("{} drops containers' queries to {address}", firewall(&found)),
                "they get no responses from this host about names and services",
                command,
            )
        },
    )
}

fn dropping<'a>(tables: &'a [NftTable<'a>], ours: &'a str) -> impl Iterator<Item = ForeignChain<'a>> {
    chains_at("input", tables, ours).filter(|found| found.chain.drops_by_default())
}

fn firewall(found: &ForeignChain<'_>) -> String {
    match found.manager() {
        FirewallManager::Ufw => "ufw".to_owned(),
        FirewallManager::Firewalld => "firewalld".to_owned(),
        FirewallManager::Docker | FirewallManager::Other => found.to_string(),
    }
}

/// The command that puts an accept rule at the head of a chain, given its conditions for both programs.
fn insert(found: &ForeignChain<'_>, iptables: &str, nft: &str) -> String {
    match (found.table.family, found.name) {
        ("ip" | "ip6", "INPUT") => format!("{} -I INPUT {iptables} -j ACCEPT", found.iptables()),
        _ => format!("nft insert rule {} {nft} accept comment {COMMENT}", found.chain_path()),
    }
}

/// Whether a rule accepts UDP to a port, alone, in a set or in a range.
fn opens(rule: &[&str], port: u16) -> bool {
    let Some(at) = rule.windows(2).position(|pair| matches!(pair, ["udp" | "th", "dport"])) else { return false };
    let range = |word: &str| {
        let (first, last) = word.split_once('-').unwrap_or((word, word));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
    };
    let values = rule.iter().skip(at + 2).flat_map(|word| word.split([',', '{'])).filter(|word| !word.is_empty());
    rule.contains(&"accept") && values.map_while(range).any(|range| range.contains(&port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rule_that_accepts_the_udp_port_opens_it() {
        for rule in ["udp dport 51821 counter accept", "udp dport { 53, 51000-52000 } ct state new accept"] {
            assert!(opens(&rule.split(' ').collect::<Vec<_>>(), 51821), "{rule}");
        }
        for rule in
            ["tcp dport 51821 accept", "udp dport 51821 drop", "udp dport != 51821 accept", "udp dport 5182 accept"]
        {
            assert!(!opens(&rule.split(' ').collect::<Vec<_>>(), 51821), "{rule}");
        }
    }

    #[test]
    fn each_firewall_gets_its_own_command() {
        for (place, text, command) in [
            (["ip", "filter", "INPUT"], "chain ufw-user-input {", "ufw allow 7/udp"),
            (["ip6", "filter", "INPUT"], "", "ip6tables -I INPUT -p udp --dport 7 -j ACCEPT"),
            (["ip", "legacy-filter", "INPUT"], "", "iptables-legacy -I INPUT -p udp --dport 7 -j ACCEPT"),
            (["inet", "firewalld", "filter_INPUT"], "", "firewall-cmd --permanent --add-port=7/udp"),
            (["inet", "mine", "in"], "", "nft insert rule inet mine in udp dport 7 accept"),
        ] {
            let [family, table, chain] = place;
            let hook = "type filter hook input priority 0; policy drop;";
            let listing = format!("table {family} {table} {{\nchain {chain} {{\n{hook}\n}}\n{text}");
            let next = port_problems(&overlay_formats::ruleset::tables(&listing), "overlay", 7).remove(0).next;
            assert!(next.starts_with(command), "{next}");
        }
    }
}
