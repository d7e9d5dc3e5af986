//! The suggested lines, from the flows that need them to their text. A comment has only harmless characters.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use overlay_wire::Prefix;
use overlay_wire::policy::recorded::{ANY_PROTOCOL, RecordedEnd, RecordedEndKind, RecordedFlow, RecordedOutcome};
use overlay_wire::policy::{DefaultPolicy, FilterRule, MAX_PORT_RANGES, PortRange, RuleProtocol, domain};

use super::SuggestionScope;
use super::visitors::{CallersByPort, OutsideCallers};
use super::wildcards;
use crate::history::describe_traffic;

pub(super) const UNANSWERED: &str = "nobody answered.";
/// The most flows that the file lists for one reason to leave them out.
const MAX_LEFT_OUT: usize = 20;
/// A source that has called more unrelated servers than this will call others tomorrow.
const MAX_UNRELATED: usize = 40;

/// The texts of two selectors, and a protocol.
type PairKey = (String, String, RuleProtocol);
type PortsByPair = BTreeMap<PairKey, BTreeSet<u16>>;

/// A source, with a protocol and a port that it calls.
type SourceAndPort = (String, RuleProtocol, u16);

#[derive(Clone, Default)]
pub(super) struct SuggestedLines {
    pairs: PortsByPair,
    /// The names of each server that was called. Any one of them opens it.
    servers: BTreeMap<SourceAndPort, BTreeSet<Vec<String>>>,
    /// The names that each source needs an answer for, with the traffic of a rule that has no other purpose.
    lookups: BTreeMap<String, BTreeMap<String, SourceAndPort>>,
    /// The pairs of a source and a domain that is to be renewed.
    renewed: BTreeSet<(String, String)>,
    /// The public addresses that each source has called without a name.
    literals: BTreeMap<String, BTreeSet<String>>,
    /// In a project's part, the flows from devices. Their rules must not widen the default.
    of_devices: PortsByPair,
    callers: CallersByPort,
    /// The rules for callers from outside whose source has the overlay's addresses too. A *guard* before each refuses those.
    guarded: PortsByPair,
    remarks: BTreeMap<String, String>,
    warnings: BTreeSet<String>,
    /// By reason, the flows that get no rule.
    left_out: BTreeMap<String, BTreeSet<(SourceAndPort, String)>>,
}

impl SuggestedLines {
    /// Allows a flow. `destination` is its selector, unless its names stand for it.
    pub(super) fn insert(
        &mut self,
        flow: &RecordedFlow,
        [from, to]: [&RecordedEnd; 2],
        source: &str,
        destination: Option<&str>,
        scope: SuggestionScope<'_>,
    ) {
        let protocol = protocol_of(flow);
        let names = self.insert_lookups(flow, to, source);
        let Some(destination) = destination else {
            if to.role == RecordedEndKind::Server && !names.is_empty() {
                self.servers.entry((source.to_owned(), protocol, flow.port)).or_default().insert(names);
            }
            return;
        };

        if to.role == RecordedEndKind::Server {
            self.literals.entry(source.to_owned()).or_default().insert(destination.to_owned());
        }
        let (pairs, selector) = match (from.role, scope) {
            (RecordedEndKind::Device, SuggestionScope::Project { .. }) if flow.passes_under(DefaultPolicy::Deny) => {
                (&mut self.of_devices, Prefix::host(from.address).to_string())
            }
            _ => (&mut self.pairs, source.to_owned()),
        };
        pairs.entry((selector.clone(), destination.to_owned(), protocol)).or_default().insert(flow.port);
        self.remarks.extend(remark(from, selector).into_iter().chain(remark(to, destination.to_owned())));
    }

    /// Lets a source look up the names of a flow's destination, and returns them.
    pub(super) fn insert_lookups(&mut self, flow: &RecordedFlow, to: &RecordedEnd, source: &str) -> Vec<String> {
        if to.role == RecordedEndKind::Name && flow.fate == RecordedOutcome::Refused {
            self.warn(
                "A refused query shows no port, so `icmp` only lets its name resolve; a shadow policy shows both."
                    .to_owned(),
            );
        }

        // A name needs a rule even if that does not open the address, or the query would get no answer.
        let names = Vec::from_iter(to.domains.iter().filter(|name| domain::is_name(name)).cloned());
        for name in &names {
            let lookups = self.lookups.entry(source.to_owned()).or_default();
            if to.role != RecordedEndKind::Name || !lookups.contains_key(name) {
                lookups.insert(name.clone(), (source.to_owned(), protocol_of(flow), flow.port));
            }
        }
        names
    }

    /// Allows a flow from outside the cluster.
    pub(super) fn insert_callers(&mut self, flow: &RecordedFlow, callers: OutsideCallers, destination: &str) {
        self.callers.insert((destination.to_owned(), protocol_of(flow), flow.port), callers);
    }

    /// Explains the selector of an end in a comment, if it needs that.
    pub(super) fn explain(&mut self, end: &RecordedEnd, selector: &str) {
        self.remarks.extend(remark(end, selector.to_owned()));
    }

    /// Lists a flow in a comment.
    pub(super) fn leave_out(
        &mut self,
        reason: String,
        flow: &RecordedFlow,
        source: &str,
        to: &RecordedEnd,
        destination: Option<&str>,
    ) {
        let names = to.domains.iter().map(|name| format!("domain:{name}"));
        let call = (
            source.to_owned(),
            if to.role == RecordedEndKind::Name { RuleProtocol::Any } else { protocol_of(flow) },
            flow.port,
        );
        let flows = names.chain(destination.map(str::to_owned)).map(|to| (call.clone(), to));
        self.left_out.entry(reason).or_default().extend(flows);
    }

    pub(super) fn has_left_out(&self) -> bool {
        !self.left_out.is_empty()
    }

    pub(super) fn warn(&mut self, warning: String) {
        self.warnings.insert(warning);
    }

    /// Turns the names and the callers into rules, with wildcards and ranges where there are many. Returns the warnings.
    pub(super) fn generalise(&mut self, pool: &[Prefix]) -> Vec<String> {
        for (source, (to, protocol, port)) in self.callers.sources(|warning| _ = self.warnings.insert(warning)) {
            let needs_guard = pool.iter().any(|range| source.is_none_or(|source| source.overlaps(range)));
            let pairs = if needs_guard { &mut self.guarded } else { &mut self.pairs };
            let from = source.map_or_else(|| "any".to_owned(), |source| source.to_string());
            pairs.entry((from, to.clone(), *protocol)).or_default().insert(*port);
        }

        let mut answered = BTreeMap::new();
        self.renewed = self.allow_names(choose_names(&self.servers), &mut answered);
        self.allow_names(self.remaining_lookups(&answered), &mut answered);

        for source in BTreeSet::from_iter(answered.keys().chain(self.literals.keys())) {
            let domains = BTreeSet::from_iter(
                answered.get(source).into_iter().flatten().map(|it| wildcards::registered(it).unwrap_or(it)),
            );
            let count = domains.len() + self.literals.get(source).map_or(0, BTreeSet::len);
            if count > MAX_UNRELATED {
                self.warnings.insert(format!(
                    "{source} has called {count} unrelated servers, so a fixed list will not work. `allow tcp/443 from {source} to domain:*` \
                     lets it reach all public ones."
                ));
            }
        }
        for pairs in [&mut self.pairs, &mut self.of_devices] {
            remove_covered(pairs);
        }
        self.warnings.iter().cloned().collect()
    }

    /// Adds the rules for some names, and notes each source's patterns in `answered`. Returns the selectors of those rules.
    fn allow_names(
        &mut self,
        named: BTreeMap<SourceAndPort, BTreeSet<String>>,
        answered: &mut BTreeMap<String, BTreeSet<String>>,
    ) -> BTreeSet<(String, String)> {
        let mut selectors = BTreeSet::new();
        for ((source, protocol, port), names) in named {
            for (pattern, count) in wildcards::patterns(&names) {
                let to = format!("domain:{pattern}");
                if count > 1 {
                    self.remarks
                        .insert(to.clone(), format!("stands for {count} names, and allows all others there too"));
                }
                self.pairs.entry((source.clone(), to.clone(), protocol)).or_default().insert(port);
                answered.entry(source.clone()).or_default().insert(pattern);
                selectors.insert((source.clone(), to));
            }
        }
        selectors
    }

    /// The names that none of a source's patterns covers.
    fn remaining_lookups(
        &self,
        patterns: &BTreeMap<String, BTreeSet<String>>,
    ) -> BTreeMap<SourceAndPort, BTreeSet<String>> {
        let mut remaining = BTreeMap::<_, BTreeSet<_>>::new();
        for (source, lookups) in &self.lookups {
            let has = |pattern: &str| patterns.get(source).is_some_and(|own| own.contains(pattern));
            let is_covered =
                |name: &str| has(name) || name.match_indices('.').any(|(at, _)| has(&format!("*{}", &name[at..])));
            for (name, call) in lookups.iter().filter(|(name, _)| !is_covered(name)) {
                remaining.entry(call.clone()).or_default().insert(name.clone());
            }
        }
        remaining
    }

    /// Writes the remarks, the rules and the flows that are left out. Returns the number of rules that allow something.
    pub(super) fn write(&self, text: &mut String, scope: SuggestionScope<'_>, pool: &[Prefix]) -> usize {
        self.remarks.iter().for_each(|(selector, remark)| comment(text, &format!("{selector} {remark}.")));
        let mut source = "";
        for (key @ (from, ..), ports) in &self.pairs {
            if std::mem::replace(&mut source, from) != from {
                let _ = write!(text, "\n# From {from}\n");
            }
            self.write_rule(text, key, ports);
        }

        if let SuggestionScope::Project { name, .. } = scope
            && !self.of_devices.is_empty()
        {
            text.push_str("\n# A rule with a device's address is valid only as long as the device has that network.\n");
            let _ = writeln!(text, "deny any from net:default to project:{name}");
            self.of_devices.iter().for_each(|(key, ports)| self.write_rule(text, key, ports));
        }
        if !self.guarded.is_empty() {
            text.push_str("\n# Published ports that stay open to the outside, but not to the rest of the cluster\n");
        }
        for (key, ports) in &self.guarded {
            text.extend(guards(key, ports, pool).map(|guard| format!("{guard}\n")));
            self.write_rule(text, key, ports);
        }

        self.write_left_out(text);
        self.pairs.len() + self.of_devices.len() + self.guarded.len()
    }

    /// The rules that need no guard.
    pub(super) fn rules(&self) -> Vec<FilterRule> {
        let mut text = String::new();
        self.pairs.iter().for_each(|(key, ports)| self.write_rule(&mut text, key, ports));
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// The guards of the other rules.
    pub(super) fn guards(&self, pool: &[Prefix]) -> Vec<FilterRule> {
        self.guarded.iter().flat_map(|(key, ports)| guards(key, ports, pool)).collect()
    }

    fn write_rule(&self, text: &mut String, (from, to, protocol): &PairKey, ports: &BTreeSet<u16>) {
        let Some(traffic) = traffic(*protocol, ports) else { return };
        let renew = if self.renewed.contains(&(from.clone(), to.clone())) { " renew" } else { "" };
        let _ = writeln!(text, "allow {traffic} from {from} to {to}{renew}");
    }

    fn write_left_out(&self, text: &mut String) {
        for (reason, flows) in &self.left_out {
            let has_rule = |((from, protocol, port), to): &&(SourceAndPort, String)| {
                self.pairs.get(&(from.clone(), to.clone(), *protocol)).is_some_and(|ports| ports.contains(port))
            };
            let flows = Vec::from_iter(flows.iter().filter(|flow| reason != UNANSWERED || !has_rule(flow)));
            if !flows.is_empty() {
                text.push('\n');
                comment(text, &format!("Left out, because {reason}"));
            }
            for ((from, protocol, port), to) in flows.iter().take(MAX_LEFT_OUT) {
                let traffic = if let RuleProtocol::Number(number) = protocol {
                    describe_traffic(*number, *port)
                } else {
                    "any".to_owned()
                };
                comment(text, &format!("  {traffic} from {from} to {to}"));
            }
            if flows.len() > MAX_LEFT_OUT {
                comment(text, &format!("  and {} more", flows.len() - MAX_LEFT_OUT));
            }
        }
    }
}

/// Removes the pairs that another with every protocol covers, as that of a device's network does. Their rules would never apply.
fn remove_covered(pairs: &mut PortsByPair) {
    let whole: BTreeSet<PairKey> =
        pairs.keys().filter(|(.., protocol)| *protocol == RuleProtocol::Any).cloned().collect();
    pairs.retain(|(from, to, protocol), _| {
        let covers = |wider: &str| whole.contains(&(from.clone(), wider.to_owned(), RuleProtocol::Any));
        let project = to.split_once('/').map(|(project, _)| project).filter(|_| to.starts_with("project:"));
        !(*protocol != RuleProtocol::Any && covers(to) || project.is_some_and(covers))
    });
}

/// Gives each call the names that it needs. Where several names lead to one address, the calls that were seen with only one of them
/// tell which is which.
fn choose_names(servers: &BTreeMap<SourceAndPort, BTreeSet<Vec<String>>>) -> BTreeMap<SourceAndPort, BTreeSet<String>> {
    let mut calls =
        Vec::from_iter(servers.iter().flat_map(|(call, servers)| servers.iter().map(move |names| (call, names))));
    calls.sort_by_key(|(_, names)| names.len());

    let mut chosen = BTreeMap::<SourceAndPort, BTreeSet<String>>::new();
    let mut explained = BTreeSet::new();
    for (call @ (source, ..), names) in calls {
        let own = chosen.entry(call.clone()).or_default();
        let others = Vec::from_iter(names.iter().filter(|name| !explained.contains(&(source, *name))));
        if let [name] = &names[..] {
            explained.insert((source, name));
            own.insert(name.clone());
        } else if !others.is_empty() {
            own.extend(others.into_iter().cloned());
        } else if !names.iter().any(|name| own.contains(name)) {
            own.extend(names.iter().cloned());
        }
    }
    chosen
}

/// The rules that keep the overlay's own addresses from using a rule for callers from outside.
fn guards((_, to, protocol): &PairKey, ports: &BTreeSet<u16>, pool: &[Prefix]) -> impl Iterator<Item = FilterRule> {
    let traffic = traffic(*protocol, ports);
    // The parser refuses a range and an address of different families, which need no guard.
    pool.iter().filter_map(move |range| format!("deny {} from {range} to {to}", traffic.as_ref()?).parse().ok())
}

/// A protocol with its ports, as a rule has them. It is `None` without a port, because the rule would then allow all of them.
fn traffic(protocol: RuleProtocol, ports: &BTreeSet<u16>) -> Option<String> {
    if !protocol.has_ports() {
        return Some(protocol.to_string());
    }
    let ranges = Vec::from_iter(ranges_of(ports).iter().map(PortRange::to_string));
    (!ranges.is_empty()).then(|| format!("{protocol}/{}", ranges.join(",")))
}

fn protocol_of(flow: &RecordedFlow) -> RuleProtocol {
    if flow.protocol == ANY_PROTOCOL { RuleProtocol::Any } else { RuleProtocol::Number(flow.protocol) }
}

pub(super) fn comment(text: &mut String, content: &str) {
    let harmless = content.chars().map(|c| if c == ' ' || c.is_ascii_graphic() && c != '#' { c } else { '?' });
    let _ = writeln!(text, "# {}", String::from_iter(harmless.take(400)));
}

/// Explains a selector that is not the name of its end.
fn remark(end: &RecordedEnd, selector: String) -> Option<(String, String)> {
    let remark = match end.role {
        RecordedEndKind::Host => format!("is the host {}", end.name),
        RecordedEndKind::Device if !selector.starts_with("device:") => format!("is device:{}", end.name),
        RecordedEndKind::Container if selector.starts_with("net:") => {
            "stands for containers with no project, service or label; label them for narrower rules".to_owned()
        }
        _ => return None,
    };
    Some((selector, remark))
}

/// The ranges that cover these ports. If a rule cannot have so many, the narrowest gaps are closed.
fn ranges_of(ports: &BTreeSet<u16>) -> Vec<PortRange> {
    let ports = Vec::from_iter(ports.iter().copied().filter(|port| *port != 0));
    let mut gaps = Vec::from_iter(ports.windows(2).map(|pair| pair[1] - pair[0]));
    gaps.sort_unstable_by(|one, other| other.cmp(one));
    let widest_closed = gaps.get(MAX_PORT_RANGES - 1).copied().unwrap_or(1);

    let runs = ports.chunk_by(|one, next| next - one <= widest_closed);
    runs.filter_map(|run| PortRange::new(*run.first()?, *run.last()?)).collect()
}
