//! Makes a policy that allows the recorded flows, or adds the missing lines to one.
//!
//! The suggested lines come after all of the user's refusals, and a flow that one of those refuses gets no line.

mod file;
mod lines;
#[cfg(test)]
mod tests;
mod wildcards;

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::policy::recorded::{EndAttribute, RecordedEnd, RecordedEndKind, RecordedFlow, RecordedOutcome};
use overlay_wire::policy::{DefaultPolicy, PolicySet, Selector, domain, project};

use self::file::{LineAuthor, NeededExceptions, PresentFile};
use self::lines::{SuggestedLines, UNANSWERED, comment};
use super::naming::{HostRecording, SelectorChooser};
use super::replay::{FlowEvaluator, MissingFact, ReplayVerdict};
use crate::policy::RecordedFilter;

/// The most hosts that each get a rule for a health check.
const MAX_CHECKING_HOSTS: usize = 32;

/// The containers that a suggestion is for.
#[derive(Debug, Clone, Copy)]
pub enum SuggestionScope<'a> {
    /// All of them.
    Cluster,
    /// Those of one compose project.
    Project {
        /// The project.
        name: &'a str,
        /// The text of the active policy, which stays for all others.
        current: &'a str,
    },
    /// All of them, but only for the flows that the present file refuses. That file stays as it is otherwise.
    Missing,
}

/// The inputs of a suggestion, other than the recordings.
#[derive(Debug, Clone, Default)]
pub struct SuggestionContext {
    /// The text of the present policy.
    pub current: String,
    /// The names and overlay addresses of the hosts, any of which may come to run a container.
    pub hosts: Vec<(String, IpAddr)>,
    /// The overlay's ranges.
    pub pool: Vec<Prefix>,
}

/// A suggested policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicySuggestion {
    /// The file.
    pub text: String,
    /// The number of its rules that allow something recorded.
    pub allowed: usize,
    /// The things that its reader should look at. The file has them as comments.
    pub warnings: Vec<String>,
}

/// Makes the file. `notes` become comments at its top.
#[must_use]
pub fn suggest(recordings: &[HostRecording], scope: SuggestionScope<'_>, notes: &[String]) -> PolicySuggestion {
    suggest_in(recordings, scope, &SuggestionContext::default(), notes)
}

/// The same for a cluster that has a policy already.
#[must_use]
pub fn suggest_in(
    recordings: &[HostRecording],
    scope: SuggestionScope<'_>,
    around: &SuggestionContext,
    notes: &[String],
) -> PolicySuggestion {
    let current = if let SuggestionScope::Project { current, .. } = scope { current } else { &around.current };
    let mut file = PresentFile::parse(current, &around.pool);
    let exceptions = exceptions(&file, recordings);
    let index = file.remove_replaced(scope, &exceptions);

    let mut lines = collect(recordings, scope, around, &file, index);
    let mut text = String::new();
    let warnings = lines.generalise();
    notes.iter().chain(&warnings).for_each(|note| comment(&mut text, note));
    let allowed = lines.write(&mut text, scope, &around.pool);
    let is_empty = allowed == 0 && !lines.has_left_out();
    if is_empty && matches!(scope, SuggestionScope::Missing) {
        text.clear();
    }
    PolicySuggestion { text: file.insert(index, &text, scope), allowed, warnings }
}

fn exceptions(file: &PresentFile, recordings: &[HostRecording]) -> NeededExceptions {
    let whole = file.policy(|_, _| true);
    let refusals =
        file.policy(|_, line| matches!(line.author, LineAuthor::User | LineAuthor::ClosesProject) && line.restricts());
    let closes_entry_points = file.closes_entry_points();
    let mut exceptions = NeededExceptions::default();
    if refusals.rules.is_empty() && !closes_entry_points {
        return exceptions;
    }

    let filters =
        [RecordedFilter::new(&whole), RecordedFilter::new(&PolicySet { default: DefaultPolicy::Open, ..refusals })];
    let mut names = BTreeSet::new();
    for recording in recordings {
        let [mut of_whole, mut of_refusals] = filters.each_ref().map(|filter| FlowEvaluator::new(filter, recording));
        for (flow, ends) in recording.flows().filter(|(flow, _)| flow.fate.should_be_allowed()) {
            let without = of_refusals.decide(flow, ends);
            let is_entry_point = closes_entry_points && flow.passes_under(DefaultPolicy::Deny);
            if !is_entry_point
                && matches!(without, ReplayVerdict::Passes(_) | ReplayVerdict::Refused(None) | ReplayVerdict::Unneeded)
            {
                continue;
            }
            if let ReplayVerdict::Passes(Some(index)) = of_whole.decide(flow, ends) {
                exceptions.all.insert(index as usize);
                exceptions.ports.entry(index as usize).or_default().insert(flow.port);
                exceptions.for_entry_points.extend(is_entry_point.then_some(index as usize));
            }
            names.extend(ends[1].domains.iter().filter(|_| matches!(without, ReplayVerdict::Unanswered(_))));
        }
    }

    let has_name =
        |to: &Selector| matches!(to, Selector::Domain(pattern) if names.iter().any(|it| domain::covers(pattern, it)));
    exceptions.all.extend((0..whole.rules.len()).filter(|index| has_name(&whole.rules[*index].to)));
    exceptions
}

/// Finds the flows that need a line at `index` in the file.
fn collect(
    recordings: &[HostRecording],
    scope: SuggestionScope<'_>,
    around: &SuggestionContext,
    file: &PresentFile,
    index: usize,
) -> SuggestedLines {
    let above = file.policy(|at, line| at < index || line.closes_published());
    let is_missing = matches!(scope, SuggestionScope::Missing);
    let without_lines = if is_missing { file.policy(|_, _| true) } else { scope.closed(&above) };
    let filters = [
        RecordedFilter::new(&PolicySet { default: DefaultPolicy::Open, ..above.clone() }),
        RecordedFilter::new(&without_lines),
    ];

    let (namer, mut lines) = (SelectorChooser::new(recordings), SuggestedLines::default());
    for recording in recordings {
        let [mut of_above, mut of_rest] = filters.each_ref().map(|filter| FlowEvaluator::new(filter, recording));
        let selectors = Vec::from_iter(recording.recorded.ends.iter().map(|end| namer.selector(end)));
        for (flow, ends @ [from, to]) in recording.flows().filter(|(_, ends)| scope.includes(*ends)) {
            let Some(source) = &selectors[flow.from as usize] else { continue };
            let destination = selectors[flow.to as usize].as_deref();
            let verdict = of_rest.decide(flow, ends);
            // Strangers are refused all the time.
            let is_own =
                matches!(from.role, RecordedEndKind::Container | RecordedEndKind::Host | RecordedEndKind::Device);
            if flow.fate == RecordedOutcome::Refused && !(is_missing && is_own) || verdict == ReplayVerdict::Unneeded {
                continue;
            }

            let refusal = match of_above.decide(flow, ends) {
                ReplayVerdict::Refused(Some(rule)) | ReplayVerdict::Unanswered(Some(rule)) => {
                    above.rules.get(rule as usize)
                }
                // A rule for the SNAT address would open a closed port to every container.
                ReplayVerdict::Unknown(MissingFact::Match(rule)) => {
                    above.rules.get(rule as usize).filter(|it| it.closes_published())
                }
                _ => None,
            };
            if matches!(verdict, ReplayVerdict::Passes(_)) {
                continue;
            } else if let Some(rule) = refusal {
                if flow.fate.should_be_allowed() {
                    lines.warn("Some flows that work now get no rule, because an earlier one refuses them.".to_owned());
                }
                lines.leave_out(format!("the rule `{rule}` refuses them."), flow, source, to, destination);
                continue;
            } else if flow.fate == RecordedOutcome::Unanswered {
                lines.leave_out(UNANSWERED.to_owned(), flow, source, to, destination);
                continue;
            }

            if of_rest.has_own_resolver(from) {
                lines.warn(format!(
                    "{source} has its own DNS server, but the host's servers answer for the names in rules."
                ));
            } else if to.circumstance == Some(EndAttribute::OwnResolver) {
                lines.warn(format!("{source} queries a DNS server directly, so any name can still get out."));
            }
            if flow.fate == RecordedOutcome::Needed && from.role == RecordedEndKind::Host {
                add_checks(&mut lines, flow, ends, destination, &around.hosts);
            }
            lines.insert(flow, ends, source, destination, scope);
        }
    }
    lines
}

/// Allows a health check from every host, because the next replica may start on another.
fn add_checks(
    lines: &mut SuggestedLines,
    flow: &RecordedFlow,
    [from, to]: [&RecordedEnd; 2],
    destination: Option<&str>,
    hosts: &[(String, IpAddr)],
) {
    let of_family = Vec::from_iter(hosts.iter().filter(|(_, address)| address.is_ipv4() == from.address.is_ipv4()));
    if of_family.len() > MAX_CHECKING_HOSTS {
        return lines.warn("Health checks are allowed only from the hosts that ran their containers.".to_owned());
    }
    for (name, address) in of_family {
        let host = RecordedEnd { name: name.clone(), ..RecordedEnd::at(RecordedEndKind::Host, *address) };
        lines.insert(flow, [&host, to], &Prefix::host(*address).to_string(), destination, SuggestionScope::Cluster);
    }
}

impl SuggestionScope<'_> {
    fn includes(self, ends: [&RecordedEnd; 2]) -> bool {
        let Self::Project { name, .. } = self else { return true };
        ends.iter().any(|end| end.labels.get(project::KEY).is_some_and(|own| own == name))
    }

    /// The rules above the suggested lines, followed by those that close everything else.
    fn closed(self, above: &PolicySet) -> PolicySet {
        let closing: PolicySet = file::closing_lines(self).parse().unwrap_or_default();
        PolicySet { default: DefaultPolicy::Deny, rules: [&above.rules[..], &closing.rules].concat() }
    }
}
