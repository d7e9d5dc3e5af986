//! Follows a packet through the nftables chains of another firewall, and names the rule that drops it or may drop it.

use std::fmt;

use super::NftTable;
use super::verdicts::{MAX_JUMP_DEPTH, NftProtocol, PacketAddresses, PacketPattern};

/// The most rules that are read for one packet. Chains that call each other many times could take for ever.
const MAX_STEPS: usize = 200_000;

/// A rule, or the policy of a chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleCitation {
    chain: String,
    rule: Option<String>,
}

impl RuleCitation {
    /// Says whether it is a rule, and not a policy.
    #[must_use]
    pub fn is_rule(&self) -> bool {
        self.rule.is_some()
    }
}

impl fmt::Display for RuleCitation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.rule {
            Some(rule) => write!(out, "the rule `{rule}` in chain {}", self.chain),
            None => write!(out, "the policy of chain {}", self.chain),
        }
    }
}

/// The verdict of a base chain on a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChainVerdict {
    /// Nothing drops it.
    Passes,
    /// It is certainly dropped.
    Dropped(RuleCitation),
    /// It may be dropped, on a condition that is not known.
    Unsure(RuleCitation),
}

/// The statements that a walk looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SoughtStatements {
    Refusals,
    /// Also those that log, change, copy or queue a packet.
    Effects,
}

impl NftTable<'_> {
    /// Follows a packet through a base chain, and names what drops it.
    #[must_use]
    pub fn judge(&self, chain: &str, packet: &PacketPattern<'_>, addresses: &PacketAddresses) -> ChainVerdict {
        self.walk(chain, packet, addresses, SoughtStatements::Refusals)
    }

    /// Names a rule or policy of a base chain that may do more to a packet than count it and let it pass.
    #[must_use]
    pub fn effect_on(
        &self,
        chain: &str,
        packet: &PacketPattern<'_>,
        addresses: &PacketAddresses,
    ) -> Option<RuleCitation> {
        match self.walk(chain, packet, addresses, SoughtStatements::Effects) {
            ChainVerdict::Passes => None,
            ChainVerdict::Dropped(cited) | ChainVerdict::Unsure(cited) => Some(cited),
        }
    }

    fn walk(
        &self,
        chain: &str,
        packet: &PacketPattern<'_>,
        addresses: &PacketAddresses,
        sought: SoughtStatements,
    ) -> ChainVerdict {
        if !self.sees(packet.is_ipv4()) {
            return ChainVerdict::Passes;
        }

        let mut walk =
            TableWalk { table: self, packet, addresses, sought, steps: 0, may_pass: false, drops: Vec::new() };
        if walk.may_return(chain, true, 0) {
            if self.chains.get(chain).is_some_and(|chain| chain.policy_drops) {
                walk.note_drop(chain, None, true);
            } else {
                walk.may_pass = true;
            }
        }

        let surest = walk.drops.iter().find(|(is_sure, _)| *is_sure).or(walk.drops.first());
        match surest {
            None => ChainVerdict::Passes,
            Some((_, cited)) if walk.may_pass => ChainVerdict::Unsure(cited.clone()),
            Some((_, cited)) => ChainVerdict::Dropped(cited.clone()),
        }
    }
}

/// One packet on its way through a table.
struct TableWalk<'w> {
    table: &'w NftTable<'w>,
    packet: &'w PacketPattern<'w>,
    addresses: &'w PacketAddresses,
    sought: SoughtStatements,
    steps: usize,
    may_pass: bool,
    /// The first doubtful drop and the first certain one, each with whether it is certain.
    drops: Vec<(bool, RuleCitation)>,
}

impl TableWalk<'_> {
    /// Reads a chain that the packet reaches, certainly or perhaps. Returns whether it may come back from it.
    fn may_return(&mut self, chain: &str, is_reached: bool, depth: usize) -> bool {
        let mut may_return = false;
        for rule in self.table.plain_rules(chain) {
            self.steps += 1;
            let rule = &*rule;
            let protocol = NftProtocol::of(self.addresses.protocol);
            if self.sought == SoughtStatements::Effects
                && let Some(at) = position_of_effect(rule)
                && self
                    .packet
                    .evaluate_rule(protocol, Some(self.addresses), &[&rule[..at], &["drop"]].concat())
                    .is_some()
            {
                self.note_drop(chain, Some(rule), false);
            }
            let Some((matches, verdict)) = self.packet.evaluate_rule(protocol, Some(self.addresses), rule) else {
                continue;
            };
            let is_sure = matches && is_reached && !may_return;
            let is_readable = depth < MAX_JUMP_DEPTH && self.steps < MAX_STEPS;

            let mut continues = !matches;
            match verdict {
                ["accept", ..] => self.may_pass = true,
                ["return", ..] => may_return = true,
                [verb @ ("jump" | "goto"), to, ..] if is_readable && *to != "{" => {
                    let comes_back = self.may_return(to, is_sure, depth + 1);
                    continues |= comes_back && *verb == "jump";
                    may_return |= comes_back && *verb == "goto";
                }
                ["jump" | "goto" | "vmap", ..] => {
                    self.may_pass = true;
                    self.note_drop(chain, Some(rule), false);
                }
                _ => self.note_drop(chain, Some(rule), is_sure),
            }
            if !continues {
                return may_return;
            }
        }
        true
    }

    fn note_drop(&mut self, chain: &str, rule: Option<&[&str]>, is_sure: bool) {
        if self.drops.iter().any(|(known, _)| *known == is_sure) {
            return;
        }
        let NftTable { family, name, .. } = self.table;
        let rule =
            rule.map(|tokens| tokens.iter().copied().filter(|token| *token != "counter").collect::<Vec<_>>().join(" "));
        self.drops.push((is_sure, RuleCitation { chain: format!("{chain} of table {family} {name}"), rule }));
    }
}

/// The position of a rule's first statement that logs, changes, copies or queues a packet.
#[must_use]
pub fn position_of_effect(rule: &[&str]) -> Option<usize> {
    (0..rule.len()).take_while(|at| rule[*at] != "comment" || rule[..*at].ends_with(&["match"])).find(|at| {
        matches!(rule[*at..], ["log" | "set" | "dup" | "queue" | "tproxy" | "synproxy", ..] | ["xt", "target", ..])
    })
}

#[cfg(test)]
mod tests {
    use super::super::{ConntrackState, PacketDestination, PacketInterface, network, tables};
    use super::*;

    fn judged(rules: &str, source: &str) -> String {
        let listing = format!(
            "table ip filter {{\nchain FORWARD {{\ntype filter hook forward priority 0; policy drop;\njump MINE\n\
             oifname overlay0 accept\n}}\nchain MINE {{\n{rules}\n}}\n}}"
        );
        let packet = PacketPattern {
            input: PacketInterface::Named("eth0"),
            output: PacketInterface::Named("overlay0"),
            sources: &[],
            destination: PacketDestination::ForwardedV4,
            ports: 80..=80,
            tracking: ConntrackState::Translated,
        };
        let called = "192.0.2.1:5442".parse().ok();
        let addresses = PacketAddresses {
            protocol: 6,
            source: network(source).unwrap(),
            destination: network("10.52.1.4").unwrap(),
            called,
        };
        match tables(&listing)[0].judge("FORWARD", &packet, &addresses) {
            ChainVerdict::Passes => "passes".to_owned(),
            ChainVerdict::Dropped(cited) => format!("dropped by {cited}"),
            ChainVerdict::Unsure(cited) => format!("perhaps {cited}"),
        }
    }

    #[test]
    fn rule_that_decides_is_named_and_one_that_may_is_doubted() {
        let restricted = "iifname eth0 ip saddr != 192.0.2.3 ct original proto-dst 5441-5442 counter drop";
        let cited = "the rule `iifname eth0 ip saddr != 192.0.2.3 ct original proto-dst 5441-5442 drop` in chain MINE of table ip filter";
        assert_eq!(judged(restricted, "192.0.2.9"), format!("dropped by {cited}"));
        assert_eq!(judged(restricted, "192.0.2.3"), "passes");
        assert_eq!(judged(restricted, "192.0.2.0/24"), format!("perhaps {cited}"));

        for (rules, start) in [
            ("ct original proto-dst 80 drop", "passes"),
            ("ct state established return\ndrop", "dropped by the rule `drop`"),
            ("ip saddr @friends return\ndrop", "perhaps the rule `drop`"),
            ("ip saddr @banned drop\ntcp dport 80 reject", "dropped by the rule `tcp dport 80 reject`"),
            ("xt match conntrack drop", "perhaps the rule `xt match"),
            ("jump MINE\njump MINE\njump MINE", "perhaps"),
        ] {
            let found = judged(rules, "192.0.2.9");
            assert!(found.starts_with(start), "{rules}: {found}");
        }
    }
}
