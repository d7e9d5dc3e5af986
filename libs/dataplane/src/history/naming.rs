//! Names the ends of recordings with the selectors of rules.
//!
//! Recordings come from other hosts, and their names from containers and DNS. So a selector is used only if its text reads back as
//! itself.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::gossip::LabelSet;
use overlay_wire::policy::recorded::{RecordedEnd, RecordedEndKind, RecordedFlow, RecordingData};
use overlay_wire::policy::{FilterAction, FilterRule, RuleOptions, RuleProtocol, Selector, domain, project};

use super::callers::around;

/// The keys that usually say what a container is for, the most informative first.
const ROLE_KEYS: [&str; 7] = ["proxy", "role", "app", "app.kubernetes.io/name", "component", "name", "tier"];
/// A value with this many hexadecimal digits in a row is taken for an id, which the next container will not have.
const ID_DIGITS: usize = 8;

/// The recording of one host.
#[derive(Debug, Clone)]
pub struct HostRecording {
    /// The host's name.
    pub host: String,
    /// Its flows.
    pub recorded: RecordingData,
}

impl HostRecording {
    /// Each flow with its two ends.
    pub(super) fn flows(&self) -> impl Iterator<Item = (&RecordedFlow, [&RecordedEnd; 2])> {
        let end = |index: u32| self.recorded.ends.get(index as usize);
        self.recorded.flows.iter().filter_map(move |flow| Some((flow, [end(flow.from)?, end(flow.to)?])))
    }

    /// The prefixes that had a flow's source, and its destination.
    pub(super) fn spans(&self, flow: &RecordedFlow, ends: [&RecordedEnd; 2]) -> [Prefix; 2] {
        let is_known = |end: &RecordedEnd| self.recorded.coverage.is_detailed || !end.is_one_of_many();
        let span = |end: &RecordedEnd| if is_known(end) { Prefix::host(end.address) } else { around(end.address, 0) };
        flow.between.unwrap_or_else(|| ends.map(span))
    }
}

/// The text of the selector for a container in one line of advice. Without a label that says what it is for, that is its address.
#[must_use]
pub fn selector_of_container(labels: &LabelSet, address: IpAddr) -> String {
    named_by_labels(labels).find(reads_back).map_or_else(|| address.to_string(), |selector| selector.to_string())
}

/// Chooses the selector for an end.
pub(super) struct SelectorChooser<'a> {
    /// The number of different sets of labels that have each label.
    label_counts: HashMap<(&'a String, &'a String), usize>,
}

impl<'a> SelectorChooser<'a> {
    pub(super) fn new(recordings: &'a [HostRecording]) -> Self {
        let ends = recordings.iter().flat_map(|recording| &recording.recorded.ends);
        let mut label_counts = HashMap::new();
        for label in BTreeSet::from_iter(ends.map(|end| &end.labels)).into_iter().flatten() {
            *label_counts.entry(label).or_default() += 1;
        }
        Self { label_counts }
    }

    /// The text of the narrowest selector that still fits after a container was created again. A server's domains need none.
    pub(super) fn selector(&self, end: &RecordedEnd) -> Option<String> {
        let candidates = match end.role {
            RecordedEndKind::Container => self.of_container(end),
            RecordedEndKind::Server if end.domains.iter().any(|name| domain::is_name(name)) => Vec::new(),
            RecordedEndKind::Host | RecordedEndKind::Machine | RecordedEndKind::Server => {
                vec![Selector::Prefix(Prefix::host(end.address))]
            }
            RecordedEndKind::Device => vec![Selector::Device(end.name.clone())],
            RecordedEndKind::Anyone => {
                let range = end.network.parse::<Prefix>().ok().filter(|range| range.len() > 0);
                vec![range.map_or(Selector::Any, Selector::Prefix)]
            }
            RecordedEndKind::Name => Vec::new(),
        };
        candidates.into_iter().find(reads_back).map(|selector| selector.to_string())
    }

    fn of_container(&self, end: &RecordedEnd) -> Vec<Selector> {
        let is_id = |value: &str| value.split(|c: char| !c.is_ascii_hexdigit()).any(|run| run.len() >= ID_DIGITS);
        let mut others = Vec::from_iter(end.labels.iter().filter(|(_, value)| !is_id(value)));
        others.sort_by_key(|label| self.label_counts.get(label));

        named_by_labels(&end.labels)
            .chain(end.services.iter().cloned().map(Selector::Service))
            .chain(others.into_iter().filter_map(|(key, _)| label(&end.labels, key)))
            .chain([Selector::Network(end.network.clone())])
            .collect()
    }
}

/// The selectors that say what a container is for, the best first.
fn named_by_labels(labels: &LabelSet) -> impl Iterator<Item = Selector> {
    let of_service = labels.get(project::KEY).and_then(|name| label(labels, &format!("{}.{name}", project::KEY)));
    let others = [project::KEY].into_iter().chain(ROLE_KEYS).filter_map(|key| label(labels, key));
    of_service.into_iter().chain(others)
}

fn label(labels: &LabelSet, key: &str) -> Option<Selector> {
    Some(Selector::Label { key: key.to_owned(), value: labels.get(key)?.clone() })
}

fn reads_back(selector: &Selector) -> bool {
    let (from, to, options) = (selector.clone(), Selector::Any, RuleOptions::default());
    let rule =
        FilterRule { action: FilterAction::Allow, protocol: RuleProtocol::Any, ports: Vec::new(), from, to, options };
    rule.to_string().parse() == Ok(rule)
}
