//! The rules for a plain iptables firewall that ends in `REJECT` or `DROP`, as the images of Oracle Cloud have.
//!
//! Each rule is inserted into the running chain, and into the file that the boot loads. `iptables-save` would store Docker's rules too.
//! It goes behind the owner's rules, so that it lifts no ban.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use overlay_formats::ruleset::{ConntrackState, NftTable, PacketDestination, PacketInterface, PacketPattern};

use super::{FirewallNeeds, FirewallPlan, FirewallPort, RuleEffect};
use crate::command::setup::programs;

const MARK: &str = "-m comment --comment overlayd -j ACCEPT";
/// The words of a rule that is about some senders or some packets, and is not the refusal of all the rest.
const NARROWING: [&str; 12] = [
    "-s",
    "-d",
    "--match-set",
    "--src-range",
    "--src-cc",
    "--mac-source",
    "recent",
    "--dport",
    "--dports",
    "--tcp-flags",
    "INVALID",
    "icmp",
];
/// How many chains deep a final refusal is looked for.
const MAX_JUMPS: usize = 3;
/// The files of Debian's netfilter-persistent, Red Hat's iptables-services, Arch and Alpine.
const SAVED_V4: [&str; 4] =
    ["/etc/iptables/rules.v4", "/etc/sysconfig/iptables", "/etc/iptables/iptables.rules", "/etc/iptables/rules-save"];
const SAVED_V6: [&str; 4] = [
    "/etc/iptables/rules.v6",
    "/etc/sysconfig/ip6tables",
    "/etc/iptables/ip6tables.rules",
    "/etc/iptables/rules6-save",
];

/// The filter table of one family.
#[derive(Debug)]
pub(crate) struct Iptables {
    is_ipv4: bool,
    /// The output of `iptables -S`.
    running: String,
    /// The file that the boot loads, and its text.
    saved: Option<(&'static str, String)>,
}

impl Iptables {
    /// Takes charge of a table whose `INPUT` chain keeps containers from their DNS server, or has our rules already.
    pub(super) fn survey(table: &NftTable<'_>) -> Option<Self> {
        let is_ipv4 = match (table.family, table.name) {
            ("ip", "filter") => true,
            ("ip6", "filter") => false,
            _ => return None,
        };
        let running = programs::run(&format!("{} -S", program(is_ipv4))).ok()?;
        let is_ours = |line: &str| line.starts_with("-A INPUT") && line.ends_with(MARK);
        if !running.lines().any(is_ours) && !drops_queries(table, is_ipv4) {
            return None;
        }

        let files = if is_ipv4 { SAVED_V4 } else { SAVED_V6 };
        let saved = files.into_iter().find_map(|file| Some((file, fs::read_to_string(file).ok()?)));
        Some(Self { is_ipv4, running, saved: saved.filter(|(_, text)| text.contains("*filter")) })
    }

    pub(super) fn open(&self, needs: &FirewallNeeds, plan: &mut FirewallPlan) {
        let program = program(self.is_ipv4);
        let mut saved: Vec<String> = self.saved.iter().flat_map(|(_, text)| text.lines()).map(str::to_owned).collect();
        let running: Vec<String> = self.running.lines().map(str::to_owned).collect();
        for rule in self.needed_rules(needs, plan) {
            let Some((chain, words)) = rule.split_once(' ') else { continue };
            if let Some((file, _)) = self.saved.as_ref().filter(|(_, text)| !text.contains(&rule)) {
                let line = place(&saved, chain);
                plan.commands.push(format!("sed -i '{}i -A {rule}' {file}", line + 1));
                saved.insert(line, format!("-A {rule}"));
            }
            if !self.running.contains(&rule) {
                let before = running[..place(&running, chain)].iter().filter_map(|line| rule_of(line, chain)).count();
                plan.commands.push(format!("{program} -I {chain} {} {words}", before + 1));
            }
        }
        self.remove_wide_rule(needs, plan);
        if self.saved.is_none() {
            plan.reminders.push(format!("make the rules of {program} with the comment overlayd last across a reboot; no file of saved rules was found"));
        }
    }

    /// Up to 0.6.0, `setup` added a rule that opens every published port. Beside Docker, the same rule is the plugin's.
    fn remove_wide_rule(&self, needs: &FirewallNeeds, plan: &mut FirewallPlan) {
        if self.running.contains("-N DOCKER-USER") {
            return;
        }
        let rule = format!("FORWARD -o {} {MARK}", needs.interface);
        if let Some((file, _)) = self.saved.as_ref().filter(|(_, text)| text.contains(&rule)) {
            plan.commands.push(format!("sed -i '/-A {rule}/d' {file}"));
        }
        if self.running.contains(&rule) {
            plan.commands.push(format!("{} -D {rule}", program(self.is_ipv4)));
        }
    }

    /// The rules as `iptables -S` prints them, without their verb.
    fn needed_rules(&self, needs: &FirewallNeeds, plan: &mut FirewallPlan) -> Vec<String> {
        let mut rules = Vec::new();
        for port in needs.ports() {
            let theirs = self.running.lines().filter(|line| line.starts_with("-A INPUT") && !line.ends_with(MARK));
            let effects: Vec<_> = theirs.filter_map(|line| Some((line, effect(line, port)?))).collect();
            if !plan.leave_to(port, &effects) {
                rules.push(format!("INPUT -p {0} -m {0} --dport {1} {MARK}", port.protocol, port.number));
            }
        }

        let length = if self.is_ipv4 { 32 } else { 128 };
        for address in needs.addresses.iter().filter(|address| address.contains(':') != self.is_ipv4) {
            rules.push(format!("INPUT -d {address}/{length} {MARK}"));
        }

        let closes_forward = |line: &str| {
            ["-P FORWARD DROP", "-A FORWARD -j DROP", "-A FORWARD -j REJECT"]
                .iter()
                .any(|start| line.starts_with(start))
        };
        // Docker's chain comes first, and its plugin opens that.
        if self.running.lines().any(closes_forward) && !self.running.contains("-N DOCKER-USER") {
            let tun = &needs.interface;
            let prefixes = needs.prefixes.iter().filter(|prefix| prefix.contains(':') != self.is_ipv4);
            rules.push(format!("FORWARD -i {tun} {MARK}"));
            rules.extend(prefixes.map(|prefix| format!("FORWARD -s {prefix} -o {tun} {MARK}")));
            rules.push(format!("FORWARD -o {tun} -m conntrack --ctstate RELATED,ESTABLISHED {MARK}"));
        }
        rules
    }
}

/// The index of the line before which a rule goes: the chain's first that refuses everybody, or the end of the filter table.
fn place(lines: &[String], chain: &str) -> usize {
    let start = lines.iter().position(|line| line.starts_with("*filter")).unwrap_or(0);
    let length = lines[start..].iter().position(|line| line.starts_with("COMMIT")).unwrap_or(lines.len() - start);
    let table = &lines[start..start + length];

    let refuses = |line: &String| rule_of(line, chain).is_some_and(|rule| refuses_everybody(rule, table, MAX_JUMPS));
    start + table.iter().position(refuses).unwrap_or(length)
}

/// A saved file may have counters before each rule.
fn rule_of<'a>(line: &'a str, chain: &str) -> Option<&'a str> {
    Some(line.split_once(&format!("-A {chain} ")).filter(|_| !line.starts_with('#'))?.1)
}

fn refuses_everybody(rule: &str, table: &[String], jumps: usize) -> bool {
    let words: Vec<&str> = rule.split(' ').collect();
    let target = words.windows(2).find(|pair| matches!(pair[0], "-j" | "-g")).map(|pair| pair[1]);
    match target.filter(|_| !NARROWING.iter().any(|word| words.contains(word))) {
        Some("DROP" | "REJECT") => true,
        Some(chain) if jumps > 0 => {
            table.iter().filter_map(|line| rule_of(line, chain)).any(|rule| refuses_everybody(rule, table, jumps - 1))
        }
        _ => false,
    }
}

fn program(is_ipv4: bool) -> &'static str {
    if is_ipv4 { "iptables" } else { "ip6tables" }
}

fn drops_queries(table: &NftTable<'_>, is_ipv4: bool) -> bool {
    // The host may have no overlay address yet. No rule names this one.
    let server: IpAddr = if is_ipv4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let query = PacketPattern {
        input: PacketInterface::Other,
        output: PacketInterface::Other,
        sources: &[],
        destination: PacketDestination::Local(server),
        ports: 32_768..=32_768,
        tracking: ConntrackState::Translated,
    };
    !table.udp_verdicts("INPUT", &query).accepted
}

fn effect(rule: &str, port: FirewallPort) -> Option<RuleEffect> {
    let words: Vec<&str> = rule.split(' ').collect();
    let value = |key: &str| words.windows(2).find(|pair| pair[0] == key).map(|pair| pair[1]);
    if value("-p")? != port.protocol || !port.is_in(value("--dport").or(value("--dports"))?) {
        return None;
    }

    let is_narrow = ["-s", "-d", "-i", "!", "--match-set"].iter().any(|word| words.contains(word));
    match value("-j")? {
        "ACCEPT" if !is_narrow => Some(RuleEffect::Opens),
        "DROP" | "REJECT" if !is_narrow => Some(RuleEffect::Closes),
        "LOG" => None,
        // A general rule would admit those whom this one leaves to the final refusal.
        _ => Some(RuleEffect::Restricts),
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample_needs;
    use super::*;

    const CLOSED: &str = "-A INPUT -p tcp -m tcp --dport 22 -j ACCEPT\n-A INPUT -j REJECT\n-A FORWARD -j REJECT\n";

    fn plan(running: &str, saved: &str) -> FirewallPlan {
        let mut plan = FirewallPlan::default();
        let saved = Some((SAVED_V4[0], saved.to_owned()));
        Iptables { is_ipv4: true, running: running.to_owned(), saved }.open(&sample_needs(), &mut plan);
        plan
    }

    #[test]
    fn each_rule_is_saved_and_inserted_once() {
        let commands = plan(CLOSED, CLOSED).commands;
        assert_eq!(commands.len(), 14);

        let inserted = commands.iter().filter_map(|command| command.strip_prefix("iptables -I "));
        let appended =
            |rule: &str| format!("-A {}\n", rule.replace("INPUT 2", "INPUT").replace("FORWARD 1", "FORWARD"));
        let open: String = inserted.map(appended).chain([CLOSED.to_owned()]).collect();
        assert_eq!(plan(&open, CLOSED).commands.len(), 7);
        assert!(plan(&open, &open).commands.is_empty());
    }

    #[test]
    fn rule_that_opens_every_published_port_is_removed_after_the_narrow_ones_are_added() {
        let wide = format!("-A FORWARD -o overlay0 {MARK}\n{CLOSED}");
        let commands = plan(&wide, &wide).commands;
        let removals = [
            format!("sed -i '/-A FORWARD -o overlay0 {MARK}/d' {}", SAVED_V4[0]),
            format!("iptables -D FORWARD -o overlay0 {MARK}"),
        ];
        assert!(commands.ends_with(&removals), "{commands:?}");
        assert!(
            commands.contains(&format!("iptables -I FORWARD 2 -s 10.52.0.0/24 -o overlay0 {MARK}")),
            "{commands:?}"
        );
    }

    #[test]
    fn rules_go_behind_the_bans_and_before_the_refusal_of_the_rest() {
        for last in ["-j REJECT", "-p udp -j REJECT", "-i eth0 -j DROP", "-j rest"] {
            let rules = format!(
                "-A INPUT -s 192.0.2.9/32 -j DROP\n-A INPUT -j bans\n-A INPUT {last}\n-A bans -s 192.0.2.8/32 -j DROP\n-A rest -j DROP\n"
            );
            let commands = plan(&rules, &format!("*nat\n-A INPUT -j DROP\nCOMMIT\n*filter\n{rules}COMMIT\n")).commands;
            assert!(commands[0].starts_with("sed -i '7i -A INPUT -p udp"), "{commands:?}");
            assert!(commands[1].starts_with("iptables -I INPUT 3 -p udp"), "{commands:?}");
        }
    }

    #[test]
    fn rule_of_the_administrator_for_a_port_is_not_widened() {
        for rule in
            ["-s 192.0.2.0/24 -p tcp -m multiport --dports 22,80 -j ACCEPT", "-p tcp -m tcp --dport 1:90 -j DROP"]
        {
            let FirewallPlan { commands, reminders, .. } = plan(&format!("-A INPUT {rule}\n{CLOSED}"), CLOSED);
            assert!(!commands.concat().contains("--dport 80 ") && reminders.len() == 1, "{rule}");
        }
    }
}
