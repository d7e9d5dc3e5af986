//! Makes a policy that allows the recorded flows, and nothing else.
//!
//! Recordings come from other hosts, and their names from containers and DNS. So a selector is used only if its text reads back as
//! itself, and a comment has only harmless characters.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Write as _;

use overlay_wire::Prefix;
use overlay_wire::policy::recorded::{ANY_PROTOCOL, Fate, Recorded, RecordedEnd, RecordedFlow, Role};
use overlay_wire::policy::{
    Action, DefaultPolicy, MAX_PORT_RANGES, PortRange, Protocol, Rule, RuleOptions, Selector, domain, project,
};

use super::traffic_words;

/// The keys that usually say what a container is for, the most telling first.
const TELLING_KEYS: [&str; 7] = ["proxy", "role", "app", "app.kubernetes.io/name", "component", "name", "tier"];
/// A value with this many hexadecimal digits in a row is taken for an id, which the next container will not have.
const ID_DIGITS: usize = 8;
/// The most unanswered flows that the file lists.
const MAX_UNANSWERED: usize = 20;

/// The recording of one host.
#[derive(Debug, Clone)]
pub struct HostRecording {
    /// The host's name.
    pub host: String,
    /// Its flows.
    pub recorded: Recorded,
}

impl HostRecording {
    /// Each flow with its two ends.
    pub(super) fn flows(&self) -> impl Iterator<Item = (&RecordedFlow, [&RecordedEnd; 2])> {
        let end = |place: u32| self.recorded.ends.get(place as usize);
        self.recorded.flows.iter().filter_map(move |flow| Some((flow, [end(flow.from)?, end(flow.to)?])))
    }
}

/// The containers that a suggestion is for.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    /// All of them.
    Cluster,
    /// Those of one compose project.
    Project {
        /// The project.
        name: &'a str,
        /// The text of the policy in force, which stays for all others.
        current: &'a str,
    },
}

/// A suggested policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Suggestion {
    /// The file.
    pub text: String,
    /// The number of its rules that allow something recorded.
    pub allowed: usize,
}

/// The ports of each protocol between two selectors, which are given by their texts.
type Pairs = BTreeMap<(String, String, Protocol), BTreeSet<u16>>;

/// Makes the file. `notes` become comments at its top.
#[must_use]
pub fn suggest(recordings: &[HostRecording], scope: Scope<'_>, notes: &[String]) -> Suggestion {
    let namer = Namer::new(recordings);
    let (mut wanted, mut unanswered, mut remarks) = (Pairs::new(), Pairs::new(), BTreeMap::new());
    for recording in recordings {
        let selectors = Vec::from_iter(recording.recorded.ends.iter().map(|end| namer.selector(end)));
        for (flow, ends) in recording.flows().filter(|(_, ends)| scope.includes(*ends)) {
            let pairs = match flow.fate {
                fate if fate.is_wanted() => &mut wanted,
                Fate::Unanswered => &mut unanswered,
                _ => continue,
            };
            let Some(from) = &selectors[flow.from as usize] else { continue };
            let is_open = matches!(scope, Scope::Cluster) && flow.passes_under(DefaultPolicy::Deny);
            let protocol = if flow.protocol == ANY_PROTOCOL { Protocol::Any } else { Protocol::Number(flow.protocol) };

            // A name needs its rule even if that does not open the address, or the query would get no answer.
            let domains = ends[1].domains.iter().filter(|name| domain::is_name(name)).map(|it| format!("domain:{it}"));
            for to in domains.chain(selectors[flow.to as usize].clone().filter(|_| !is_open)) {
                pairs.entry((from.clone(), to, protocol)).or_default().insert(flow.port);
            }
            for (end, place) in ends.into_iter().zip([flow.from, flow.to]).filter(|_| flow.fate.is_wanted() && !is_open)
            {
                remarks.extend(selectors[place as usize].clone().and_then(|text| remark(end, text)));
            }
        }
    }
    unanswered.retain(|key, ports| {
        ports.retain(|port| wanted.get(key).is_none_or(|known| !known.contains(port)));
        !ports.is_empty()
    });

    let mut text = String::new();
    notes.iter().for_each(|note| comment(&mut text, note));
    remarks.iter().for_each(|(selector, remark)| comment(&mut text, &format!("{selector} {remark}.")));
    let allowed = write_rules(&mut text, &wanted);
    write_unanswered(&mut text, &unanswered);
    Suggestion { text: scope.complete(text), allowed }
}

impl Scope<'_> {
    fn includes(self, ends: [&RecordedEnd; 2]) -> bool {
        let Self::Project { name, .. } = self else { return true };
        ends.iter().any(|end| end.labels.get(project::KEY).is_some_and(|own| own == name))
    }

    /// Adds the rules that close everything else. A project's part replaces the one from an earlier suggestion.
    fn complete(self, allowed: String) -> String {
        let no_answers = "\n# Other outside names get no answer, because DNS is a way out too.";
        let Self::Project { name, current } = self else {
            return format!("{allowed}{no_answers}\ndeny any from any to domain:*\ndefault deny\n");
        };

        let (begin, end) = (format!("# Begin of project {name}\n"), format!("# End of project {name}\n"));
        let earlier = current.split_once(&begin).and_then(|(before, rest)| Some((before, rest.split_once(&end)?.1)));
        let (before, after) = earlier.unwrap_or(("", current));
        let closed = format!("deny any from project:{name} to any\ndeny any from any to project:{name}");
        let rest = [before, after].concat();
        format!(
            "{begin}{allowed}{no_answers}\ndeny any from project:{name} to domain:*\n{closed}\n{end}\n{}",
            rest.trim_start_matches('\n')
        )
    }
}

fn comment(text: &mut String, words: &str) {
    let harmless = words.chars().map(|c| if c == ' ' || c.is_ascii_graphic() && c != '#' { c } else { '?' });
    let _ = writeln!(text, "# {}", String::from_iter(harmless.take(400)));
}

/// Explains a selector that is no name of the end.
fn remark(end: &RecordedEnd, selector: String) -> Option<(String, String)> {
    let remark = match end.role {
        Role::Host => format!("is the host {}", end.name),
        Role::Container if selector.starts_with("net:") => {
            "stands for containers with no project, service or label; label them for narrower rules".to_owned()
        }
        _ => return None,
    };
    Some((selector, remark))
}

/// Writes a paragraph for each source, and returns the number of rules.
fn write_rules(text: &mut String, pairs: &Pairs) -> usize {
    let mut source = "";
    for ((from, to, protocol), ports) in pairs {
        if std::mem::replace(&mut source, from) != from {
            let _ = write!(text, "\n# From {from}\n");
        }
        let ranges = if protocol.has_ports() { ranges_of(ports) } else { Vec::new() };
        let list = Vec::from_iter(ranges.iter().map(PortRange::to_string)).join(",");
        // Without its ports the rule would allow all of them.
        if protocol.has_ports() && list.is_empty() {
            continue;
        }
        let _ = writeln!(text, "allow {protocol}{}{list} from {from} to {to}", if list.is_empty() { "" } else { "/" });
    }
    pairs.len()
}

fn write_unanswered(text: &mut String, pairs: &Pairs) {
    let flows = pairs.iter().flat_map(|(key, ports)| ports.iter().map(move |port| (key, *port)));
    let count = flows.clone().count();
    if count > 0 {
        text.push_str(
            "\n# Left out, because nobody answered. One-way traffic such as syslog needs a rule of your own.\n",
        );
    }
    for ((from, to, protocol), port) in flows.take(MAX_UNANSWERED) {
        let Protocol::Number(number) = protocol else { continue };
        comment(text, &format!("  {} from {from} to {to}", traffic_words(*number, port)));
    }
    if count > MAX_UNANSWERED {
        comment(text, &format!("  and {} more", count - MAX_UNANSWERED));
    }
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

/// Chooses the selector for an end.
pub(super) struct Namer<'a> {
    /// The number of different sets of labels that have each label.
    carriers: HashMap<(&'a String, &'a String), usize>,
}

impl<'a> Namer<'a> {
    pub(super) fn new(recordings: &'a [HostRecording]) -> Self {
        let ends = recordings.iter().flat_map(|recording| &recording.recorded.ends);
        let mut carriers = HashMap::new();
        for label in BTreeSet::from_iter(ends.map(|end| &end.labels)).into_iter().flatten() {
            *carriers.entry(label).or_default() += 1;
        }
        Self { carriers }
    }

    /// The text of the narrowest selector that still fits after a container was created again. A server's domains need none.
    pub(super) fn selector(&self, end: &RecordedEnd) -> Option<String> {
        let candidates = match end.role {
            Role::Container => self.of_container(end),
            Role::Server if end.domains.iter().any(|name| domain::is_name(name)) => Vec::new(),
            Role::Host | Role::Machine | Role::Server => vec![Selector::Prefix(Prefix::host(end.address))],
            Role::Device => vec![Selector::Device(end.name.clone())],
            Role::Anyone => vec![Selector::Any],
            Role::Name => Vec::new(),
        };
        candidates.into_iter().find(reads_back).map(|selector| selector.to_string())
    }

    fn of_container(&self, end: &RecordedEnd) -> Vec<Selector> {
        let label = |key: &str| Some(Selector::Label { key: key.to_owned(), value: end.labels.get(key)?.clone() });
        let of_service = end.labels.get(project::KEY).and_then(|name| label(&format!("{}.{name}", project::KEY)));

        let is_id = |value: &str| value.split(|c: char| !c.is_ascii_hexdigit()).any(|run| run.len() >= ID_DIGITS);
        let mut others = Vec::from_iter(end.labels.iter().filter(|(_, value)| !is_id(value)));
        others.sort_by_key(|label| self.carriers.get(label));

        let named = of_service.into_iter().chain([project::KEY].into_iter().chain(TELLING_KEYS).filter_map(label));
        named
            .chain(end.services.iter().cloned().map(Selector::Service))
            .chain(others.into_iter().filter_map(|(key, _)| label(key)))
            .chain([Selector::Network(end.network.clone())])
            .collect()
    }
}

fn reads_back(selector: &Selector) -> bool {
    let (from, to, options) = (selector.clone(), Selector::Any, RuleOptions::default());
    let rule = Rule { action: Action::Allow, protocol: Protocol::Any, ports: Vec::new(), from, to, options };
    rule.to_string().parse() == Ok(rule)
}

#[cfg(test)]
mod tests;
