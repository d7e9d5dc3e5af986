//! The tables of `iptables-legacy`, which `nft` does not list, translated to the syntax of `nft`.
//!
//! Only the conditions that the other modules check are translated. Any other becomes an unknown word.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::process::Stdio;

use super::nft;

/// The name that the rewritten tables get. A hyphen is in no configured name.
pub(super) const TABLE: &str = "legacy-filter";

/// The families, as `nft` names them and as the names of iptables' programs and modules begin.
const FAMILIES: [&str; 2] = ["ip", "ip6"];

const FILTER: &str = "filter";

/// The old iptables makes this file when it is first used; the new one does not.
const LOCK: &str = "/run/xtables.lock";

/// Says whether there may be such a table.
#[must_use]
pub fn may_have_filter() -> bool {
    FAMILIES.into_iter().any(|family| {
        has_table(family, FILTER).unwrap_or_else(|| is_loaded(family, FILTER) || seems_used(family, FILTER))
    })
}

/// `None` where this process may not know: only root may read the names of the tables.
fn has_table(family: &str, table: &str) -> Option<bool> {
    match std::fs::read_to_string(format!("/proc/thread-self/net/{family}_tables_names")) {
        Ok(names) => Some(names.lines().any(|name| name == table)),
        Err(error) => (error.kind() == ErrorKind::NotFound).then_some(false),
    }
}

fn is_loaded(family: &str, table: &str) -> bool {
    Path::new(&format!("/sys/module/{family}table_{table}")).exists()
}

/// Whether the old iptables has been run, and the kernel has a table loaded or built in.
fn seems_used(family: &str, table: &str) -> bool {
    let is_built_in = || !Path::new(&format!("/sys/module/{family}_tables/initstate")).exists();
    Path::new(LOCK).exists() && (is_loaded(family, table) || is_built_in())
}

/// Lists the filter tables.
pub(super) fn listing() -> String {
    listing_of(FILTER)
}

/// Lists the tables of this name that exist. Listing an absent one would create it.
pub(super) fn listing_of(table: &str) -> String {
    let listed = |family: &str| {
        // Unlike `iptables -S` it needs no lock file, which the confined daemon could not open.
        let mut command = nft::command(&format!("{family}tables-legacy-save"));
        let output = command.args(["-t", table]).stdin(Stdio::null()).output().ok()?;
        Some(rewrite(family, table, &String::from_utf8_lossy(&output.stdout)))
    };
    let is_used = |family: &&str| has_table(family, table).unwrap_or_else(|| seems_used(family, table));
    FAMILIES.into_iter().filter(is_used).filter_map(listed).collect()
}

pub(super) fn rewrite(family: &str, table: &str, saved: &str) -> String {
    let mut chains: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for line in saved.lines() {
        // Comments and log prefixes are quoted if they contain spaces.
        let parts = line.split('"').enumerate();
        let args = parts.flat_map(|(at, part)| if at % 2 == 0 { part } else { "text" }.split_whitespace());
        match &args.collect::<Vec<_>>()[..] {
            ["-A", chain, rule @ ..] => {
                let rule = rewrite_rule(family, rule, |target| chains.contains_key(target));
                chains.entry(chain).or_default().push(rule);
            }
            [chain, policy, ..] => {
                let Some(chain) = chain.strip_prefix(':') else { continue };
                let hook = format!("type {table} hook {chain} priority 0; policy {policy};").to_lowercase();
                chains.insert(chain, Vec::from_iter((*policy != "-").then_some(hook)));
            }
            _ => {}
        }
    }
    let chains: Vec<String> =
        chains.iter().map(|(name, rules)| format!("chain {name} {{\n{}\n}}\n", rules.join("\n"))).collect();
    format!("table {family} {TABLE} {{\n{}}}\n", chains.concat())
}

fn rewrite_rule(family: &str, mut args: &[&str], is_chain: impl Fn(&str) -> bool) -> String {
    let mut rule = Vec::new();
    let mut protocol = "th";
    loop {
        let not = if args.first() == Some(&"!") { "!= " } else { "" };
        let Some([option, rest @ ..]) = args.get(usize::from(!not.is_empty())..) else { break };
        let count = rest.iter().take_while(|word| !word.starts_with(['-', '!'])).count();
        let value = rest.first().filter(|_| count > 0).copied().unwrap_or_default();
        args = &rest[count..];
        let condition = match *option {
            "-m" | "--comment" => continue,
            "-j" | "-g" => {
                rule.push(match value {
                    "ACCEPT" | "DROP" | "REJECT" | "RETURN" | "DNAT" => value.to_lowercase(),
                    _ if is_chain(value) => format!("{} {value}", if *option == "-j" { "jump" } else { "goto" }),
                    _ => "log".to_owned(),
                });
                break;
            }
            "-i" => format!("iifname {not}{}", value.replace('+', "*")),
            "-o" => format!("oifname {not}{}", value.replace('+', "*")),
            "-s" => format!("{family} saddr {not}{value}"),
            "-d" => format!("{family} daddr {not}{value}"),
            "-p" => {
                protocol = value;
                format!("meta l4proto {not}{value}")
            }
            "--dport" | "--dports" => format!("{protocol} dport {not}{}", value.replace(':', "-")),
            "--sport" | "--sports" => format!("{protocol} sport {not}{}", value.replace(':', "-")),
            "--ctstate" | "--state" if !value.contains("NAT") => format!("ct state {not}{}", value.to_lowercase()),
            "--dst-type" => format!("fib daddr type {not}{}", value.to_lowercase()),
            _ => "unknown".to_owned(),
        };
        rule.push(condition);
    }
    rule.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_rules_are_rewritten_with_negations_patterns_and_unknown_conditions() {
        let saved = "# Generated by iptables-save\n*filter\n:FORWARD DROP [0:0]\n:MINE - [0:0]\n\
                     -A FORWARD ! -d 172.19.0.0/16 -i br+ -m comment --comment \"a -j ACCEPT\" -j MINE\n\
                     -A MINE -p udp -m multiport --dports 5,7:9 -m limit --limit 3/min -j LOG --log-prefix \"[x] \"\n\
                     -A MINE -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n-A MINE !\nCOMMIT\n";
        assert_eq!(
            rewrite("ip", FILTER, saved),
            "table ip legacy-filter {\nchain FORWARD {\ntype filter hook forward priority 0; policy drop;\n\
             ip daddr != 172.19.0.0/16 iifname br* jump MINE\n}\nchain MINE {\n\
             meta l4proto udp udp dport 5,7-9 unknown log\nct state related,established accept\n\n}\n}\n"
        );
    }
}
