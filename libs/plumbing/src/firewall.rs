//! Reads other firewalls, and gives the command that opens one if it drops the overlay's packets. Only [`opening`] and `order` change any.
//!
//! This file gets their rules as text; the modules below judge that text.

pub mod forward;
pub(crate) mod forwarded_ports;
pub mod input;
pub mod internal;
pub mod legacy;
pub mod opening;
pub(crate) mod order;
pub mod refusals;
pub mod saved;
pub(crate) mod skipped;
pub mod sources;

use std::cell::RefCell;
use std::fmt;

use overlay_formats::ruleset::{self, NftChain, NftTable};

use crate::error::problem;
use crate::{PlumbingError, nft};

/// Comment of the rules that `doctor --fix` adds.
pub const COMMENT: &str = "overlayd";

/// The code of problems in which a firewall drops one kind of the overlay's packets.
const FIREWALL: &str = "FIREWALL";

/// The firewall that owns a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FirewallManager {
    /// Docker, with its chain `DOCKER-USER`.
    Docker,
    Ufw,
    Firewalld,
    Other,
}

/// A base chain of another firewall.
#[derive(Debug, Clone, Copy)]
struct ForeignChain<'a> {
    table: &'a NftTable<'a>,
    name: &'a str,
    chain: &'a NftChain<'a>,
}

impl ForeignChain<'_> {
    fn manager(&self) -> FirewallManager {
        let mut chains = self.table.chains.keys();
        if self.table.name == "firewalld" {
            FirewallManager::Firewalld
        } else if chains.any(|name| name.starts_with("ufw-") || name.starts_with("ufw6-")) {
            FirewallManager::Ufw
        } else if self.table.chains.contains_key("DOCKER-USER") {
            FirewallManager::Docker
        } else {
            FirewallManager::Other
        }
    }

    fn is_legacy(&self) -> bool {
        self.table.name == legacy::TABLE
    }

    /// Whether it is the forward chain that `iptables` keeps in nftables.
    fn is_of_iptables(&self) -> bool {
        self.table.family != "inet" && (self.table.name, self.name) == ("filter", "FORWARD")
    }

    /// The program that changes this chain, if it is one of iptables.
    fn iptables(&self) -> String {
        format!("{}tables{}", self.table.family, if self.is_legacy() { "-legacy" } else { "" })
    }

    /// The number of rules before the first that drops everything, if there is one. Our own rules go there, behind the owner's.
    fn end(&self) -> Option<usize> {
        let leads_to_refusal = |rule: &[&str]| match rule {
            ["jump" | "goto", to] | ["counter", "jump" | "goto", to] if !to.starts_with("DOCKER") => {
                self.table.chains.get(to).is_some_and(|chain| {
                    // A chain with bans must come first.
                    chain.drops_by_default() && !chain.rules.iter().flatten().any(|word| *word == "saddr")
                })
            }
            _ => false,
        };
        self.chain.rules.iter().position(|rule| ruleset::only_drops(rule) || leads_to_refusal(rule))
    }

    /// The start of the `nft` command that adds a rule at that place.
    fn add_rule(&self) -> String {
        match self.end() {
            Some(index) => format!("insert rule {} index {index}", self.chain_path()),
            None => format!("add rule {}", self.chain_path()),
        }
    }

    /// Family, table and chain, as `nft` takes them.
    fn chain_path(&self) -> String {
        format!("{} {} {}", self.table.family, self.table.name, self.name)
    }
}

impl fmt::Display for ForeignChain<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_legacy() {
            return write!(out, "chain {} of {}", self.name, self.iptables());
        }
        write!(out, "chain {} of table {} {}", self.name, self.table.family, self.table.name)
    }
}

/// The filter chains at a hook that IP packets pass, outside the tables named after `ours`.
fn chains_at<'a>(hook: &'a str, tables: &'a [NftTable<'a>], ours: &'a str) -> impl Iterator<Item = ForeignChain<'a>> {
    let is_foreign = move |table: &&NftTable<'_>| !is_ours(table, ours);
    let of_ip = tables.iter().filter(is_foreign).filter(|table| table.sees(true) || table.sees(false));
    of_ip.flat_map(move |table| table.chains_at(hook).map(move |(name, chain)| ForeignChain { table, name, chain }))
}

fn is_ours(table: &NftTable<'_>, ours: &str) -> bool {
    matches!(table.name.strip_prefix(ours), Some("" | "-host" | "-nat" | "-services" | "-edge"))
}

/// Lists every rule of this network namespace, those of `iptables-legacy` included.
///
/// # Errors
/// When `nft` cannot be run or refuses.
pub fn ruleset() -> Result<String, PlumbingError> {
    Ok(list("ruleset")? + &legacy::listing())
}

/// Lists the tables and chains without their rules, of which a host may have tens of thousands.
///
/// # Errors
/// When `nft` cannot be run or refuses.
pub fn chains() -> Result<String, PlumbingError> {
    thread_local! {
        /// The last listing, with the generation of the rules. A thread stays in one namespace.
        static LAST: RefCell<Option<(u32, String)>> = const { RefCell::new(None) };
    }
    let Some(generation) = nft::generation() else { return list("chains") };
    let last = LAST.take().filter(|(known, _)| *known == generation);
    let chains = last.map_or_else(|| list("chains"), |(_, chains)| Ok(chains))?;
    LAST.set(Some((generation, chains.clone())));
    Ok(chains)
}

/// Lists those tables among the host's [`chains`] that may stand in the overlay's way at one of the hooks. A table that was removed
/// meanwhile is left out.
///
/// # Errors
/// When `nft` cannot be run.
pub fn suspects(chains: &str, ours: &str, hooks: &[&str]) -> Result<String, PlumbingError> {
    let listed = |what: String| match list(&what) {
        Err(PlumbingError::Nft { .. }) => Ok(String::new()),
        other => other,
    };
    let may_drop = |chain: &NftChain<'_>| {
        let is_refusal = |word: &&str| matches!(*word, "drop" | "reject" | "REJECT" | "DOCKER-USER");
        let has_refusals = chain.hook == Some("forward") && chain.rules.iter().flatten().any(is_refusal);
        // kube-proxy's table is huge, and looks only at new connections. Containers' packets are not tracked.
        let mut general = chain.rules.iter().filter(|rule| !rule.starts_with(&["ct", "state", "new"]));
        let may_be_skipped = chain.hook != Some("input") && general.any(|rule| may_act(rule));
        chain.drops_by_default() || sources::is_checked_by(chain) || has_refusals || may_be_skipped
    };
    let tables = ruleset::tables(chains);
    let mut text = legacy::listing();
    for table in &tables {
        for found in hooks.iter().flat_map(|hook| chains_at(hook, std::slice::from_ref(table), ours)) {
            let rules =
                if found.chain.policy_drops { String::new() } else { listed(format!("chain {}", found.chain_path()))? };
            if found.chain.policy_drops || ruleset::tables(&rules).iter().flat_map(|t| t.chains.values()).any(may_drop)
            {
                text += &listed(format!("table {} {}", table.family, table.name))?;
                break;
            }
        }
    }
    Ok(text)
}

/// Whether a rule may do more to a packet than count or accept it, by itself or in another chain.
fn may_act(rule: &[&str]) -> bool {
    rule.iter().any(|word| matches!(*word, "drop" | "reject" | "jump" | "goto" | "vmap"))
        || ruleset::position_of_effect(rule).is_some()
}

fn list(what: &str) -> Result<String, PlumbingError> {
    let output = nft::run(&["-s", "list", what], "")?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(nft::refusal_error("list the ruleset", &output))
}
