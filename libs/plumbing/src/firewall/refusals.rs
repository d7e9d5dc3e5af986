//! Single rules of other firewalls that drop forwarded packets of the overlay. They are only reported, never overridden.

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_formats::ruleset::{
    ChainVerdict, ConntrackState, NftTable, PacketAddresses, PacketDestination, PacketInterface, PacketPattern,
};
use overlay_wire::packet::protocol::TCP;

use super::forward::{CONTAINER, ForwardingHost, blocking_chains};
use super::{chains_at, problem};
use crate::PlumbingConfig;

/// The verdict of the other firewalls' forward chains on a packet.
#[must_use]
pub fn judge(tables: &[NftTable<'_>], ours: &str, packet: &PacketPattern<'_>, ends: &PacketAddresses) -> ChainVerdict {
    let mut doubt = ChainVerdict::Passes;
    for found in chains_at("forward", tables, ours) {
        match found.table.judge(found.name, packet, ends) {
            ChainVerdict::Passes => {}
            dropped @ ChainVerdict::Dropped(_) => return dropped,
            unsure @ ChainVerdict::Unsure(_) => doubt = unsure,
        }
    }
    doubt
}

/// Names a rule that drops all that this host's containers send into the overlay, or get from it. Chains that lack our accept rules are
/// reported with their remedy instead.
pub(crate) fn blocking_rule_problem(tables: &[NftTable<'_>], config: &PlumbingConfig) -> Option<Problem> {
    let tun = PacketInterface::Named(&config.interface);
    if !blocking_chains(tables, ForwardingHost::of(config)).is_empty() {
        return None;
    }

    for own in &config.own_prefixes {
        let pool = *config.pool.iter().find(|pool| pool.covers(own)).unwrap_or(own);
        let destination = if own.is_ipv4() { PacketDestination::ForwardedV4 } else { PacketDestination::ForwardedV6 };
        for (input, output, from, to) in [(CONTAINER, tun, *own, pool), (tun, CONTAINER, pool, *own)] {
            let packet = PacketPattern {
                input,
                output,
                sources: &[],
                destination,
                ports: 1..=u16::MAX,
                tracking: ConntrackState::Untracked,
            };
            let ends = PacketAddresses { protocol: TCP, source: from, destination: to, called: None };
            if let ChainVerdict::Dropped(cited) = judge(tables, &config.nft_table, &packet, &ends)
                && cited.is_rule()
            {
                return Some(problem(
                    ProblemCode::ForwardDropped.name(),
                    format!("{cited} drops the overlay's packets"),
                    "this host's own rules come before those that admit the overlay",
                    format!(
                        "remove that rule, or put rules in front of it that let packets from and to {} pass",
                        config.interface
                    ),
                ));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use overlay_formats::ruleset::tables;

    use super::*;
    use crate::tests::config;

    const OURS: &str = "iifname overlay0 accept comment overlayd\noifname overlay0 accept comment overlayd";

    fn found(rules: &str) -> Option<String> {
        let listing = format!(
            "table ip filter {{\nchain FORWARD {{\ntype filter hook forward priority 0; policy drop;\n{rules}\n}}\n}}"
        );
        let config = config(std::path::Path::new("/"));
        blocking_rule_problem(&tables(&listing), &config).map(|problem| problem.what)
    }

    #[test]
    fn rule_against_the_whole_overlay_is_named() {
        for (rule, blocks) in [
            ("ip saddr 10.0.0.0/8 drop", true),
            ("ct state untracked reject", true),
            ("ip saddr 10.42.1.7 drop", false),
            ("iifname eth0 drop", false),
            ("tcp dport 25 drop", false),
        ] {
            let named = found(&format!("{rule}\n{OURS}"));
            assert_eq!(named.is_some_and(|what| what.contains(rule)), blocks, "{rule}");
        }
    }
}
