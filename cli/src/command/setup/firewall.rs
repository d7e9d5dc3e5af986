//! Opens ufw, firewalld and iptables with their own commands, so that the rules last. Docker's chain is opened by its plugin.
//!
//! The daemon's advice names the same rules, but only for a member, and it cannot see which of them are saved.

mod firewalld;
mod iptables;
mod ufw;

use std::fmt;

use overlay_control::api::ApiError;
use overlay_formats::ruleset;

use self::firewalld::Firewalld;
use self::iptables::Iptables;
use self::ufw::Ufw;
use super::programs;
use crate::units;

/// The traffic that has to pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FirewallNeeds {
    pub(super) interface: String,
    pub(super) listen_port: u16,
    /// The ports of this host's proxy.
    pub(super) web_ports: Vec<u16>,
    /// The host's overlay addresses, where containers ask for names.
    pub(super) addresses: Vec<String>,
    /// The prefixes of its containers. Only those may open connections into the overlay, so that published ports stay as closed as
    /// they are on an engine's own bridge.
    pub(super) prefixes: Vec<String>,
}

/// An active firewall with its present rules.
#[derive(Debug)]
pub(super) enum Firewall {
    Ufw(Ufw),
    Firewalld(Firewalld),
    Iptables(Iptables),
    /// A chain that drops by default. Only its author knows where its rules are saved.
    Other(String),
}

/// The commands that a firewall still needs.
#[derive(Debug, Default)]
pub(super) struct FirewallPlan {
    pub(super) commands: Vec<String>,
    pub(super) notes: Vec<String>,
    /// Notes about the ports that may stay closed.
    pub(super) reminders: Vec<String>,
}

#[derive(Debug, Clone, Copy)]
struct FirewallPort {
    number: u16,
    protocol: &'static str,
}

/// The meaning of an administrator's rule for a port. A ban of single sources has none, because it still holds beside our rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RuleEffect {
    Opens,
    Closes,
    /// It admits only some packets, so a general rule would widen it.
    Restricts,
}

impl FirewallPort {
    /// Whether a list such as `80`, `22,80:90/tcp` or `80-90/tcp` has this port.
    fn is_in(self, list: &str) -> bool {
        let (ranges, protocol) = list.split_once('/').unwrap_or((list, self.protocol));
        let has_number = |range: &str| {
            let (first, last) = range.split_once([':', '-']).unwrap_or((range, range));
            first.parse().is_ok_and(|first: u16| first <= self.number)
                && last.parse().is_ok_and(|last: u16| self.number <= last)
        };
        protocol == self.protocol && ranges.split(',').any(has_number)
    }
}

impl fmt::Display for FirewallPort {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.number, self.protocol)
    }
}

impl FirewallNeeds {
    fn ports(&self) -> Vec<FirewallPort> {
        let mut ports = vec![FirewallPort { number: self.listen_port, protocol: "udp" }];
        ports.extend(self.web_ports.iter().map(|&number| FirewallPort { number, protocol: "tcp" }));
        ports
    }
}

impl FirewallPlan {
    /// Whether a port is left to the rules that name it, which are given in the firewall's order.
    fn leave_to(&mut self, port: FirewallPort, rules: &[(&str, RuleEffect)]) -> bool {
        let general = rules.iter().find(|(_, effect)| *effect != RuleEffect::Restricts);
        let Some((rule, effect)) = general.or(rules.first()) else { return false };

        let state = match effect {
            RuleEffect::Opens => return true,
            RuleEffect::Closes => "stays closed by",
            RuleEffect::Restricts => "stays restricted by",
        };
        self.reminders.push(format!("check the port {port}, which {state} your firewall rule `{rule}`"));
        true
    }
}

pub(super) fn survey() -> Result<Vec<Firewall>, ApiError> {
    let mut found = Vec::from_iter(Ufw::survey()?.map(Firewall::Ufw));

    if let Some(firewalld) = Firewalld::survey()? {
        found.push(Firewall::Firewalld(firewalld));
        return Ok(found);
    }

    let has_ufw = !found.is_empty();
    let listing = programs::run("nft --terse list ruleset")?;
    for table in ruleset::tables(&listing).iter().filter(|table| !table.name.starts_with("overlay")) {
        let Some(chain) = closed_input_chain(table) else { continue };
        let iptables = if has_ufw { None } else { Iptables::survey(table) };
        found.push(iptables.map_or(Firewall::Other(chain), Firewall::Iptables));
    }
    Ok(found)
}

pub(super) fn plan(firewalls: &[Firewall], needs: &FirewallNeeds) -> FirewallPlan {
    let mut plan = FirewallPlan::default();
    for firewall in firewalls {
        match firewall {
            Firewall::Ufw(ufw) => ufw.open(needs, &mut plan),
            Firewall::Firewalld(firewalld) => firewalld.open(needs, &mut plan),
            Firewall::Iptables(iptables) => iptables.open(needs, &mut plan),
            Firewall::Other(chain) => plan.reminders.push(format!(
                "the firewall chain {chain} drops by default and is left alone; it must allow {}",
                units::list(&needs.ports())
            )),
        }
    }
    plan
}

fn closed_input_chain(table: &ruleset::NftTable<'_>) -> Option<String> {
    let (name, _) = table.chains_at("input").find(|(_, chain)| is_closed(chain))?;
    Some(format!("{} {} {name}", table.family, table.name))
}

/// ufw sets the policy of the chain that leads to its rules, but puts no rule there that drops.
fn is_closed(chain: &ruleset::NftChain<'_>) -> bool {
    let leads_to_ufw =
        chain.rules.iter().flatten().any(|word| ["ufw-before-input", "ufw6-before-input"].contains(word));
    if leads_to_ufw { chain.rules.iter().any(|rule| ruleset::only_drops(rule)) } else { chain.drops_by_default() }
}

#[cfg(test)]
fn sample_needs() -> FirewallNeeds {
    let addresses = vec!["10.52.0.1".to_owned()];
    let prefixes = vec!["10.52.0.0/24".to_owned()];
    FirewallNeeds {
        interface: "overlay0".to_owned(),
        listen_port: 51821,
        web_ports: vec![80, 443],
        addresses,
        prefixes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_with_a_final_reject_is_named_even_beside_ufw() {
        for (policy, rules, is_named) in [
            ("accept", "tcp dport 22 accept\ncounter packets 0 bytes 0 reject with icmp host-prohibited", true),
            ("accept", "counter packets 0 bytes 0 xt target \"REJECT\"", true),
            ("accept", "tcp dport 25 reject", false),
            ("drop", "reject\njump ufw-before-input", true),
            ("drop", "jump ufw-before-input", false),
        ] {
            let chain = format!("chain INPUT {{\ntype filter hook input priority 0; policy {policy};\n{rules}\n}}");
            let found = closed_input_chain(&ruleset::tables(&format!("table ip filter {{\n{chain}\n}}"))[0]);
            assert_eq!(found.as_deref(), is_named.then_some("ip filter INPUT"), "{rules}");
        }
    }
}
