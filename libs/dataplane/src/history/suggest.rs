//! Makes a policy that allows the recorded flows, or adds the missing lines to one.
//!
//! The suggested lines come after all of the user's refusals, and a flow that one of those refuses gets no line.

mod exceptions;
mod file;
mod lines;
#[cfg(test)]
mod tests;
mod visitors;
mod wildcards;

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::policy::recorded::{
    ANY_PROTOCOL, EndAttribute, RecordedEnd, RecordedEndKind, RecordedFlow, RecordedOutcome,
};
use overlay_wire::policy::{DefaultPolicy, FilterAction, FilterRule, PolicySet, RuleProtocol, project};

use self::exceptions::Replacements;
use self::file::PresentFile;
use self::lines::{SuggestedLines, UNANSWERED, comment};
use self::visitors::{OutsideCallers, lacks_range};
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
    let Replacements { rules, warnings: of_exceptions } = exceptions::replacements(&file, recordings, scope, around);
    let index = file.remove_replaced(scope, &rules);

    let collect = |guards: &[FilterRule]| {
        let mut lines = LineCollector::new(scope, around, &file, index, guards).collect(recordings);
        of_exceptions.iter().for_each(|warning| lines.warn(warning.clone()));
        let warnings = lines.generalise(&around.pool);
        (lines, warnings)
    };
    let (mut lines, mut warnings) = collect(&[]);
    // A flow that passed without a rule, such as a device's, needs one to get past a guard.
    let guards = lines.guards(&around.pool);
    if !guards.is_empty() {
        (lines, warnings) = collect(&guards);
    }

    let mut text = String::new();
    notes.iter().chain(&warnings).for_each(|note| comment(&mut text, note));
    let allowed = lines.write(&mut text, scope, &around.pool);
    let is_empty = allowed == 0 && !lines.has_left_out();
    if is_empty && matches!(scope, SuggestionScope::Missing) {
        text.clear();
    }
    PolicySuggestion { text: file.insert(index, &text, scope), allowed, warnings }
}

/// Finds the flows that need a line at one position in the file.
struct LineCollector<'a> {
    scope: SuggestionScope<'a>,
    around: &'a SuggestionContext,
    closes_entry_points: bool,
    /// The rules above that position, and `published closed` wherever it stands.
    above: PolicySet,
    /// The whole file, with only the guards and the closing lines at that position.
    without_lines: PolicySet,
    /// The protocols and ports of the guards.
    guarded: BTreeSet<(u8, u16)>,
    lines: SuggestedLines,
}

impl<'a> LineCollector<'a> {
    fn new(
        scope: SuggestionScope<'a>,
        around: &'a SuggestionContext,
        file: &PresentFile,
        index: usize,
        guards: &[FilterRule],
    ) -> Self {
        let above = file.policy(|at, line| at < index || line.closes_published());
        let below = file.policy(|at, line| at >= index && !line.closes_published());
        let closing: PolicySet = file::closing_lines(scope).parse().unwrap_or_default();
        let without_lines = PolicySet {
            default: if matches!(scope, SuggestionScope::Cluster) { DefaultPolicy::Deny } else { above.default },
            rules: [&above.rules[..], guards, &closing.rules, &below.rules].concat(),
        };

        let mut guarded = BTreeSet::new();
        for guard in guards {
            let RuleProtocol::Number(protocol) = guard.protocol else { continue };
            let ports = guard.ports.iter().flat_map(|range| range.first()..=range.last());
            guarded.extend(ports.map(|port| (protocol, port)));
        }
        let (closes_entry_points, lines) = (file.closes_entry_points(), SuggestedLines::default());
        Self { scope, around, closes_entry_points, above, without_lines, guarded, lines }
    }

    fn collect(mut self, recordings: &[HostRecording]) -> SuggestedLines {
        let filters = [
            RecordedFilter::new(&PolicySet { default: DefaultPolicy::Open, ..self.above.clone() }),
            RecordedFilter::new(&self.without_lines),
        ];
        let (namer, scope) = (SelectorChooser::new(recordings), self.scope);
        for recording in recordings {
            let mut evaluators = filters.each_ref().map(|filter| FlowEvaluator::new(filter, recording));
            let selectors = Vec::from_iter(recording.recorded.ends.iter().map(|end| namer.selector(end)));
            for (flow, ends) in recording.flows().filter(|(_, ends)| scope.includes(*ends)) {
                let Some(source) = &selectors[flow.from as usize] else { continue };
                let callers = OutsideCallers::of(recording, flow, ends);
                let named = NamedFlow {
                    flow: *flow,
                    ends,
                    callers,
                    source,
                    destination: selectors[flow.to as usize].as_deref(),
                };

                // A flow that stands for all protocols passes a guard, although some of its traffic would not.
                if flow.protocol == ANY_PROTOCOL && matches!(evaluators[1].decide(flow, ends), ReplayVerdict::Passes(_))
                {
                    for (protocol, port) in self.guarded.clone() {
                        self.add(
                            &NamedFlow { flow: RecordedFlow { protocol, port, ..*flow }, ..named },
                            &mut evaluators,
                        );
                    }
                }
                self.add(&named, &mut evaluators);
            }
        }
        self.lines
    }

    /// Gives a flow a line or a comment, if it needs one. The evaluators are those of `above` and `without_lines`.
    fn add<'r>(&mut self, named: &NamedFlow<'r, '_>, [of_above, of_rest]: &mut [FlowEvaluator<'r>; 2]) {
        let NamedFlow { ref flow, ends: ends @ [from, to], callers, source, destination } = *named;
        // Strangers are refused all the time.
        let is_own = matches!(from.role, RecordedEndKind::Container | RecordedEndKind::Host | RecordedEndKind::Device);
        if flow.fate == RecordedOutcome::Refused && !(matches!(self.scope, SuggestionScope::Missing) && is_own) {
            return;
        }

        let are_many = callers.is_some_and(OutsideCallers::are_many);
        match of_rest.decide(flow, ends) {
            ReplayVerdict::Passes(index) => return self.warn_of_shared_rule(index),
            ReplayVerdict::Unneeded => return,
            // It passes unless a rule bans some of these callers. Those who came first have their own rows.
            ReplayVerdict::Unknown(MissingFact::Match(index)) if are_many && self.is_refusal(index) => return,
            // The user's rules say whom the port is open to.
            _ if are_many && lacks_range(from) && self.closes_entry_points => return,
            _ => {}
        }

        let rule = |index: u32| self.above.rules.get(index as usize);
        let refusal = match of_above.decide(flow, ends) {
            ReplayVerdict::Refused(Some(index)) | ReplayVerdict::Unanswered(Some(index)) => {
                rule(index).filter(|it| !it.closes_published())
            }
            // A rule for the SNAT address would open a closed port to every container.
            ReplayVerdict::Unknown(MissingFact::Match(index)) => rule(index).filter(|it| it.closes_published()),
            _ => None,
        };
        let lines = &mut self.lines;
        if let Some(rule) = refusal {
            if flow.fate.should_be_allowed() {
                lines.warn("Some flows that work now get no rule, because an earlier one refuses them.".to_owned());
            }
            return lines.leave_out(format!("the rule `{rule}` refuses them."), flow, source, to, destination);
        } else if flow.fate == RecordedOutcome::Unanswered {
            return lines.leave_out(UNANSWERED.to_owned(), flow, source, to, destination);
        } else if let (Some(callers), Some(destination)) = (callers, destination) {
            lines.explain(to, destination);
            return lines.insert_callers(flow, callers, destination);
        }

        if of_rest.has_own_resolver(from) {
            lines.warn(format!(
                "{source} has its own DNS server, but the host's servers answer for the names in rules."
            ));
        } else if matches!(to.circumstance, Some(EndAttribute::OwnResolver | EndAttribute::DirectQuery)) {
            lines.warn(format!("{source} queries a DNS server directly, so any name can still get out."));
        }
        if is_check(flow, from) {
            add_checks(lines, flow, ends, destination, &self.around.hosts);
        }
        lines.insert(flow, ends, source, destination, self.scope);
    }

    fn is_refusal(&self, index: u32) -> bool {
        self.without_lines.rules.get(index as usize).is_some_and(|rule| rule.action != FilterAction::Allow)
    }

    /// Warns if the rule that passes a project's flow is also for other containers, and so cannot be narrowed.
    fn warn_of_shared_rule(&mut self, index: Option<u32>) {
        let SuggestionScope::Project { name, .. } = self.scope else { return };
        let rule = index.and_then(|index| self.above.rules.get(index as usize));
        if let Some(rule) = rule.filter(|rule| rule.options.http.is_none() && !file::names_project(rule, name)) {
            self.lines
                .warn(format!("`{rule}` is also for other containers, so it stays in front and applies as before."));
        }
    }
}

/// A recorded flow with the texts of its selectors.
#[derive(Clone, Copy)]
struct NamedFlow<'r, 's> {
    flow: RecordedFlow,
    ends: [&'r RecordedEnd; 2],
    /// Its source, if that is outside the cluster.
    callers: Option<OutsideCallers>,
    source: &'s str,
    /// It is `None` if the destination's names stand for it.
    destination: Option<&'s str>,
}

fn is_check(flow: &RecordedFlow, from: &RecordedEnd) -> bool {
    flow.fate == RecordedOutcome::Needed && from.role == RecordedEndKind::Host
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
}
