//! The bridges of Docker's internal networks, recognised by the rules that confine their containers.

use std::collections::BTreeSet;

use overlay_formats::ruleset::{self, NftTable, only_drops};

use super::{chains, legacy, list};

/// The table of Docker's nftables back end, in each family.
const DOCKER_TABLE: &str = "docker-bridges";

/// Finds them with either back end of Docker, either iptables, and in both families.
#[must_use]
pub fn bridges() -> BTreeSet<String> {
    let chains = chains().unwrap_or_default();
    let is_dockers =
        |table: &NftTable<'_>| matches!((table.family, table.name), ("ip" | "ip6", "filter" | DOCKER_TABLE));
    let listed = |table: NftTable<'_>| list(&format!("table {} {}", table.family, table.name)).ok();
    let tables: String = ruleset::tables(&chains).into_iter().filter(is_dockers).filter_map(listed).collect();
    confined_interfaces(&(tables + &legacy::listing()))
}

/// The interfaces from which packets to anybody but their neighbours are dropped.
fn confined_interfaces(listing: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for table in ruleset::tables(listing) {
        for mut rule in table.rules() {
            let (mut from, mut not_to, mut leaves_subnet) = (None, None, false);
            // Releases of iptables put the conditions in different orders.
            loop {
                (rule, from, not_to, leaves_subnet) = match rule {
                    ["iifname", name, rest @ ..] if *name != "!=" => (rest, Some(*name), not_to, leaves_subnet),
                    ["oifname", "!=", name, rest @ ..] => (rest, from, Some(*name), leaves_subnet),
                    ["ip" | "ip6", "daddr", "!=", _, rest @ ..] => (rest, from, not_to, true),
                    _ => break,
                };
            }
            // With nftables, each bridge has its own chain for outgoing packets.
            let from = from.or(not_to.filter(|_| table.name == DOCKER_TABLE));
            if only_drops(rule) && (leaves_subnet || from == not_to) {
                found.extend(from.map(str::to_owned));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bridge_of_an_internal_network_is_told_from_others() {
        for (table, rule, is_internal) in [
            ("ip filter", "iifname \"br\" ip daddr != 172.19.0.0/16 counter drop", true),
            ("ip filter", "ip daddr != 172.19.0.0/16 iifname \"br\" counter drop", true),
            ("ip6 filter", "iifname \"br\" oifname != \"br\" ip6 daddr != fd19::/64 counter drop", true),
            ("ip6 docker-bridges", "oifname != \"br\" counter drop comment \"INTERNAL NETWORK EGRESS\"", true),
            ("ip filter", "oifname \"br\" ip saddr != 172.19.0.0/16 counter drop", false),
            ("ip filter", "iifname \"br\" oifname != \"br\" counter jump DOCKER-ISOLATION-STAGE-2", false),
            ("ip filter", "iifname != \"br\" oifname \"br\" counter drop", false),
            ("ip filter", "oifname != \"br\" counter drop", false),
            ("ip docker-bridges", "counter drop comment \"UNPUBLISHED PORT DROP\"", false),
        ] {
            let found = confined_interfaces(&format!("table {table} {{\n\tchain c {{\n\t\t{rule}\n\t}}\n}}\n"));
            assert_eq!(Vec::from_iter(found), Vec::from_iter(is_internal.then(|| "br".to_owned())), "{rule}");
        }
    }
}
