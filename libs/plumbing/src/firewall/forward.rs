//! Other firewalls' forward chains that drop by default, and the commands that open them for the overlay.

use overlay_control::api::Problem;
use overlay_formats::ruleset::{ConntrackState, NftTable, PacketDestination, PacketInterface, PacketPattern};
use overlay_wire::Prefix;

use super::{COMMENT, FIREWALL, FirewallManager, ForeignChain, chains_at, problem};
use crate::PlumbingConfig;

/// Stands for the link of any container.
pub(super) const CONTAINER: PacketInterface<'static> = PacketInterface::Named("ov0000000000");

/// The command that makes firewalld accept packets whose destination another program has translated.
pub(super) const ALLOW_TRANSLATED: &str =
    "sed -i 's/^StrictForwardPorts=.*/StrictForwardPorts=no/' /etc/firewalld/firewalld.conf && firewall-cmd --reload";

/// How a chain is made to accept some packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FirewallRemedy {
    /// Commands, each with its undo command. Undo commands run in reverse order.
    Commands(Vec<(String, String)>),
    /// Accept rules behind the other rules of a chain of `nft`.
    Rules {
        /// Family, table and chain, and `index N` if they go before a rule that drops everything.
        place: String,
        /// The match of each rule.
        matches: Vec<String>,
    },
}

impl FirewallRemedy {
    /// The commands as one line for a shell.
    fn line(&self) -> String {
        let commands: Vec<String> = match self {
            Self::Commands(pairs) => pairs.iter().map(|(apply, _)| apply.clone()).collect(),
            Self::Rules { place, matches } => {
                let verb = if place.contains(" index ") { "insert" } else { "add" };
                matches
                    .iter()
                    .map(|on| format!("nft {verb} rule {place} {on} counter accept comment {COMMENT}"))
                    .collect()
            }
        };
        commands.join(" && ")
    }
}

/// A chain that drops packets between containers and the overlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockingChain {
    /// A description of the chain.
    pub chain: String,
    /// The change that opens it.
    pub remedy: FirewallRemedy,
}

/// The facts about a host that decide what its forward chains must admit.
#[derive(Debug, Clone, Copy)]
pub struct ForwardingHost<'a> {
    /// The name of the daemon's own tables.
    pub table: &'a str,
    /// The TUN device.
    pub tun: &'a str,
    /// The prefixes of its containers.
    pub own_prefixes: &'a [Prefix],
    /// Whether it is a Kubernetes node.
    pub is_node: bool,
}

impl<'a> ForwardingHost<'a> {
    /// The host with this configuration.
    #[must_use]
    pub fn of(config: &'a PlumbingConfig) -> Self {
        Self {
            table: &config.nft_table,
            tun: &config.interface,
            own_prefixes: &config.own_prefixes,
            is_node: config.is_node,
        }
    }
}

/// Some packets that a remedy admits.
#[derive(Debug, Clone, Copy, Default)]
struct AdmittedPackets<'a> {
    input: Option<&'a str>,
    output: Option<&'a str>,
    source: Option<Prefix>,
    are_replies: bool,
}

/// Finds the forward chains of others that do not let packets from and to the TUN pass.
#[must_use]
pub fn blocking_chains(tables: &[NftTable<'_>], host: ForwardingHost<'_>) -> Vec<BlockingChain> {
    let tun = host.tun;
    let is_used = |found: &ForeignChain<'_>| {
        host.own_prefixes.is_empty() || host.own_prefixes.iter().any(|own| found.table.sees(own.is_ipv4()))
    };
    let blocking = |found: ForeignChain<'_>| BlockingChain {
        chain: found.to_string(),
        remedy: remedy(&found, tun, &overlay_packets(&found, host)),
    };
    let mut all: Vec<BlockingChain> = closed_chains(tables, host.table, tun).filter(is_used).map(blocking).collect();
    // ufw has a chain for each family and one command for both.
    all.dedup_by(|one, other| one.remedy == other.remedy);
    all
}

/// The packets that a chain has to admit for the overlay.
///
/// Calls from outside to published ports are not among them: the chain keeps those from an engine's own bridge too, until its owner
/// opens them. Docker opens its ports itself, and Kubernetes expects the same of a node.
fn overlay_packets<'a>(found: &ForeignChain<'_>, host: ForwardingHost<'a>) -> Vec<AdmittedPackets<'a>> {
    let from_tun = AdmittedPackets { input: Some(host.tun), ..AdmittedPackets::default() };
    let to_tun = AdmittedPackets { output: Some(host.tun), ..AdmittedPackets::default() };
    if found.manager() == FirewallManager::Docker || host.is_node {
        return vec![from_tun, to_tun];
    }

    let is_ufw = found.manager() == FirewallManager::Ufw;
    let prefixes = host.own_prefixes.iter().filter(|own| is_ufw || found.table.sees(own.is_ipv4()));
    let mut packets = vec![from_tun];
    packets.extend(prefixes.map(|own| AdmittedPackets { source: Some(*own), ..to_tun }));
    // ufw admits replies by itself.
    packets.extend((!is_ufw).then_some(AdmittedPackets { are_replies: true, ..to_tun }));
    packets
}

pub(super) fn closed_chains<'a>(
    tables: &'a [NftTable<'a>],
    ours: &'a str,
    tun: &'a str,
) -> impl Iterator<Item = ForeignChain<'a>> {
    dropping_chains(tables, ours).filter(move |found| !is_open(found, tun))
}

/// Whether a chain is open for the TUN. How much an `accept` rule admits is the administrator's decision.
fn is_open(found: &ForeignChain<'_>, tun: &str) -> bool {
    let directions = [(CONTAINER, PacketInterface::Named(tun)), (PacketInterface::Named(tun), CONTAINER)];
    let passes = |(input, output)| !drops(found, input, output, ConntrackState::Untracked);
    has_rules_for(found.table, tun, |word| word == "accept")
        || has_rules_for(found.table, tun, |word| matches!(word, "accept" | "jump" | "goto"))
            && directions.into_iter().all(passes)
}

/// Reports the [`blocking_chains`] as problems.
#[must_use]
pub fn problems(tables: &[NftTable<'_>], host: ForwardingHost<'_>) -> Vec<Problem> {
    let to_problem = |BlockingChain { chain, remedy }| {
        // Under its unit the daemon may neither take the lock of the old iptables nor write ufw's files.
        let line = remedy.line();
        let is_manual = line.contains("tables-legacy ") || line.starts_with("ufw ");
        let how = if is_manual { "as root" } else { "overlayctl doctor --fix, or" };
        problem(
            "FORWARD_DROPPED",
            format!("{chain} drops forwarded packets"),
            "packets between containers and the overlay are dropped there",
            format!("{how}: {line}"),
        )
    };
    blocking_chains(tables, host).into_iter().map(to_problem).collect()
}

/// Finds the chains that drop traffic between neighbours on a bridge. They see it only with `br_netfilter`.
pub(crate) fn bridge_problems<'a>(
    tables: &'a [NftTable<'a>],
    ours: &'a str,
    bridge: &'a str,
) -> impl Iterator<Item = Problem> {
    let link = PacketInterface::Named(bridge);
    let bridged = AdmittedPackets { input: Some(bridge), output: Some(bridge), ..AdmittedPackets::default() };
    dropping_chains(tables, ours).filter(move |found| drops(found, link, link, ConntrackState::Untracked)).map(
        move |found| {
            problem(
                FIREWALL,
                format!("{found} drops packets between the containers on bridge {bridge}"),
                "br_netfilter shows bridged packets to the firewall, which has no rule for them",
                remedy(&found, bridge, &[bridged]).line(),
            )
        },
    )
}

/// Reports a problem if firewalld rejects packets to published ports, whatever its zones allow.
#[must_use]
pub(crate) fn port_problem(tables: &[NftTable<'_>], ours: &str, tun: &str) -> Option<Problem> {
    let rejects = |found: &ForeignChain<'_>| {
        drops(found, PacketInterface::Other, PacketInterface::Named(tun), ConntrackState::Translated)
    };
    dropping_chains(tables, ours).filter(|found| found.manager() == FirewallManager::Firewalld).find(rejects).map(
        |_| {
            problem(
                FIREWALL,
                "firewalld rejects packets to published ports",
                "with StrictForwardPorts=yes it forwards only the ports that it has translated itself",
                ALLOW_TRANSLATED,
            )
        },
    )
}

fn dropping_chains<'a>(tables: &'a [NftTable<'a>], ours: &'a str) -> impl Iterator<Item = ForeignChain<'a>> {
    chains_at("forward", tables, ours).filter(|found| found.chain.drops_by_default())
}

/// Whether a chain drops every such packet of a family.
fn drops(
    found: &ForeignChain<'_>,
    input: PacketInterface<'_>,
    output: PacketInterface<'_>,
    tracking: ConntrackState,
) -> bool {
    [PacketDestination::ForwardedV4, PacketDestination::ForwardedV6].into_iter().any(|destination| {
        let packet = PacketPattern { input, output, sources: &[], destination, ports: 1..=u16::MAX, tracking };
        !found.table.udp_verdicts(found.name, &packet).accepted
    })
}

/// Whether a table has rules for packets from and to the TUN, each with a word that `is_verdict` picks.
fn has_rules_for(table: &NftTable<'_>, tun: &str, is_verdict: impl Fn(&str) -> bool) -> bool {
    let is_tun = |name: &&str| {
        let name = name.trim_end_matches(',');
        name == tun || name.strip_suffix('*').is_some_and(|stem| tun.starts_with(stem))
    };
    let goes_on = |rule: &&[&str]| rule.iter().any(|word| is_verdict(word));
    [["iif", "iifname"], ["oif", "oifname"]].iter().all(|side| {
        let names_it = |rule: &[&str]| rule.iter().skip_while(|word| !side.contains(word)).any(is_tun);
        table.rules().filter(goes_on).any(names_it)
    })
}

impl AdmittedPackets<'_> {
    /// The match in a firewall's own words, given those for the input, the output and replies.
    fn describe(&self, [input, output, replies]: [&str; 3], source: impl Fn(Prefix) -> String) -> String {
        let parts = [
            self.input.map(|name| format!("{input} {name}")),
            self.output.map(|name| format!("{output} {name}")),
            self.source.map(source),
            self.are_replies.then(|| replies.to_owned()),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }

    fn for_iptables(&self) -> String {
        self.describe(["-i", "-o", "-m conntrack --ctstate RELATED,ESTABLISHED"], |own| format!("-s {own}"))
    }

    fn for_nft(&self) -> String {
        let source = |own: Prefix| format!("{} saddr {own}", if own.is_ipv4() { "ip" } else { "ip6" });
        self.describe(["iifname", "oifname", "ct state established,related"], source)
    }

    fn for_ufw(&self) -> String {
        self.describe(["in on", "out on", ""], |own| format!("from {own}"))
    }
}

/// The remedy that admits these packets of an interface.
fn remedy(found: &ForeignChain<'_>, interface: &str, packets: &[AdmittedPackets<'_>]) -> FirewallRemedy {
    let iptables = || {
        let chain = found.name;
        let add = found.end().map_or_else(|| format!("-A {chain}"), |index| format!("-I {chain} {}", index + 1));
        let rule =
            |verb: &str, on: &str| format!("{} {verb} {on} -m comment --comment {COMMENT} -j ACCEPT", found.iptables());
        let pair = |on: String| (rule(&add, &on), rule(&format!("-D {chain}"), &on));
        FirewallRemedy::Commands(packets.iter().map(AdmittedPackets::for_iptables).map(pair).collect())
    };
    match found.manager() {
        FirewallManager::Docker => iptables(),
        // iptables refuses to list a table of its own that has a match which only `nft` writes.
        FirewallManager::Other if found.is_legacy() || found.is_of_iptables() => iptables(),
        FirewallManager::Other => {
            let index = found.end().map(|index| format!(" index {index}")).unwrap_or_default();
            FirewallRemedy::Rules {
                place: found.chain_path() + &index,
                matches: packets.iter().map(AdmittedPackets::for_nft).collect(),
            }
        }
        FirewallManager::Ufw => {
            let pair = |on| (format!("ufw route allow {on}"), format!("ufw route delete allow {on}"));
            FirewallRemedy::Commands(packets.iter().map(AdmittedPackets::for_ufw).map(pair).collect())
        }
        FirewallManager::Firewalld => FirewallRemedy::Commands(firewalld_commands(found.table, interface)),
    }
}

/// Commands for a zone that admits the packets of an interface, and a policy for traffic into that zone. firewalld
/// refuses to create either twice, so those that exist are left out.
fn firewalld_commands(table: &NftTable<'_>, interface: &str) -> Vec<(String, String)> {
    let permanent = |args: String| format!("firewall-cmd --permanent {args}");
    let pair = |apply, undo| (permanent(apply), permanent(undo));
    let reload = || "firewall-cmd --reload".to_owned();
    let (zone, policy) = (format!("--zone={COMMENT}"), format!("--policy={COMMENT}-in"));
    let mut pairs = Vec::new();
    if !table.chains.contains_key(format!("filter_FWD_{COMMENT}").as_str()) {
        pairs.push((permanent(format!("--new-zone={COMMENT}")), reload()));
        pairs.push(pair(format!("{zone} --set-target=ACCEPT"), format!("--delete-zone={COMMENT}")));
    } else {
        pairs.push((permanent(format!("{zone} --set-target=ACCEPT")), reload()));
    }
    match zone_of(table, interface) {
        Some(COMMENT) => {}
        Some(old) => {
            pairs.push(pair(
                format!("{zone} --change-interface={interface}"),
                format!("--zone={old} --change-interface={interface}"),
            ));
        }
        None => pairs.push(pair(
            format!("{zone} --add-interface={interface}"),
            format!("{zone} --remove-interface={interface}"),
        )),
    }
    if !table.chains.contains_key(format!("filter_FWD_policy_{COMMENT}-in").as_str()) {
        pairs.extend([
            pair(format!("--new-policy={COMMENT}-in"), format!("--delete-policy={COMMENT}-in")),
            pair(format!("{policy} --set-target=ACCEPT"), format!("{policy} --set-target=CONTINUE")),
            pair(format!("{policy} --add-ingress-zone=ANY"), format!("{policy} --remove-ingress-zone=ANY")),
            pair(format!("{policy} --add-egress-zone={COMMENT}"), format!("{policy} --remove-egress-zone={COMMENT}")),
        ]);
    }
    pairs.push((reload(), reload()));
    pairs
}

/// The zone that firewalld has put an interface in.
fn zone_of<'a>(table: &NftTable<'a>, interface: &str) -> Option<&'a str> {
    table.rules().find_map(|rule| match rule {
        ["iifname", name, "jump" | "goto", chain] if *name == interface => {
            let zone = chain.strip_prefix("filter_FWD_").filter(|zone| !zone.starts_with("policy_"))?;
            Some(zone.trim_end_matches("_dispatch_stage2"))
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests;
