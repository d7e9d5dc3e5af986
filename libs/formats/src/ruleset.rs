//! Other programs' firewall rules, read from the text that `nft list` prints (nft(8)).
//!
//! [`tables`] splits a listing into tables, chains and rules. [`NftTable::udp_verdicts`] follows a [`PacketPattern`] through them.
//! Unrecognised text is never an error: it is treated as a condition that may or may not match.

mod chain_verdict;
mod verdict_maps;
mod verdicts;

use std::collections::BTreeMap;

pub use chain_verdict::{ChainVerdict, RuleCitation, position_of_effect};
pub use verdicts::{
    ConntrackState, PacketAddresses, PacketDestination, PacketInterface, PacketPattern, PossibleVerdicts, network,
};

/// The tokens of a rule, without quotes.
pub type NftRule<'a> = Vec<&'a str>;

/// A table of a listing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NftTable<'a> {
    /// Its family, such as `ip` or `inet`.
    pub family: &'a str,
    /// Its name.
    pub name: &'a str,
    /// Its chains by name.
    pub chains: BTreeMap<&'a str, NftChain<'a>>,
    /// The tokens in the braces of each named map.
    maps: BTreeMap<&'a str, Vec<&'a str>>,
}

/// A chain of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NftChain<'a> {
    /// The hook that it is attached to, for a base chain of type `filter`.
    pub hook: Option<&'a str>,
    /// The same for a base chain of type `nat`.
    pub nat_hook: Option<&'a str>,
    /// Whether its policy is `drop`.
    pub policy_drops: bool,
    /// Its rules, in order.
    pub rules: Vec<NftRule<'a>>,
}

impl NftChain<'_> {
    /// Says whether the chain drops what none of its rules accepts, by its policy or by a rule without conditions.
    #[must_use]
    pub fn drops_by_default(&self) -> bool {
        self.policy_drops || self.rules.iter().any(|rule| only_drops(rule))
    }
}

impl<'a> NftTable<'a> {
    /// Says whether packets of the given family (IPv4 or IPv6) pass through this table.
    #[must_use]
    pub fn sees(&self, ipv4: bool) -> bool {
        self.family == "inet" || self.family == if ipv4 { "ip" } else { "ip6" }
    }

    /// Returns the filter chains at a hook, with their names.
    pub fn chains_at(&self, hook: &str) -> impl Iterator<Item = (&'a str, &NftChain<'a>)> {
        self.chains.iter().filter(move |(_, chain)| chain.hook == Some(hook)).map(|(name, chain)| (*name, chain))
    }

    /// Returns the rules of all chains.
    pub fn rules(&self) -> impl Iterator<Item = &[&'a str]> {
        self.chains.values().flat_map(|chain| chain.rules.iter().map(Vec::as_slice))
    }
}

/// Says whether a rule drops or rejects packets unconditionally.
#[must_use]
pub fn only_drops(tokens: &[&str]) -> bool {
    match tokens {
        ["counter", "packets", _, "bytes", _, rest @ ..] | ["counter", rest @ ..] => is_drop(rest),
        _ => is_drop(tokens),
    }
}

/// An `nft` that was built without the libraries of iptables prints only the name of a target.
fn is_drop(tokens: &[&str]) -> bool {
    matches!(tokens, ["drop" | "reject", ..] | ["xt", "target", "REJECT", ..])
}

/// Splits a listing into its tables.
#[must_use]
pub fn tables(listing: &str) -> Vec<NftTable<'_>> {
    let mut tables: Vec<NftTable<'_>> = Vec::new();
    // The chain that is being read, and how many chains without a name are open inside it.
    let (mut current, mut nested) = (None, 0_usize);
    // The chains of a dormant table are attached to no hook.
    let mut is_dormant = false;
    let mut current_map = None;
    for line in listing.lines() {
        let tokens = tokens(line);
        if let ["table", family, name, "{", ..] = tokens[..] {
            tables.push(NftTable { family, name, ..NftTable::default() });
            (current, current_map, nested, is_dormant) = (None, None, 0, false);
            continue;
        }
        let Some(table) = tables.last_mut() else { continue };
        match (current_map, &tokens[..]) {
            (None, ["map", name, "{", ..]) => current_map = Some(*name),
            (Some(_), ["}"]) => current_map = None,
            (Some(name), _) => table.maps.entry(name).or_default().extend(&tokens),
            (None, _) => {}
        }
        if let ["flags", flags, ..] = tokens[..] {
            is_dormant |= flags.split(',').any(|flag| flag == "dormant");
            continue;
        }
        if let ["chain", name, "{", ..] = tokens[..] {
            table.chains.insert(name, NftChain::default());
            current = Some(name);
            continue;
        }
        let Some(chain) = current.and_then(|name| table.chains.get_mut(name)) else { continue };
        let opens = usize::from(tokens.last() == Some(&"{"));
        match tokens[..] {
            [] => {}
            ["}", ..] if nested > 0 => nested -= 1,
            ["}", ..] => current = None,
            _ if nested > 0 => nested += opens,
            ["comment", _] if chain.rules.is_empty() => {}
            ["type", _, "hook", ..] if is_dormant => {}
            ["type", kind, "hook", hook, ..] => {
                chain.hook = (kind == "filter").then_some(hook);
                chain.nat_hook = (kind == "nat").then_some(hook);
                chain.policy_drops = tokens.contains(&"drop;");
            }
            _ => {
                nested = opens;
                chain.rules.push(tokens);
            }
        }
    }
    tables
}

/// Splits a line into tokens. Quoted text is one token, and a closing brace directly after a value is a separate token.
fn tokens(line: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    for (at, part) in line.split('"').enumerate() {
        if at % 2 == 1 {
            tokens.push(part);
            continue;
        }
        for token in part.split_whitespace() {
            match token.strip_suffix('}') {
                Some(value) if !value.is_empty() => tokens.extend([value, "}"]),
                _ => tokens.push(token),
            }
        }
    }
    tokens
}

#[cfg(test)]
mod tests;
