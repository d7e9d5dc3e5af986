//! Judges remembered flows under the policies in effect and under changed ones.
//!
//! Both egress and ingress are checked, although a node enforces only the policies of its own pods: a flow that is denied at its source never reaches
//! the other node, and is newly allowed only if that node would let it in.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, PolicyChanges, PolicyDirection, PolicyPeer, PolicyTables, SelectableNode,
};

use super::ends::HistoryEnd;
use super::interleave::interleave_by_owner;
use super::store::RememberedFlow;
use crate::policy::DecidingPolicy;
use crate::policy::pod_policy::{
    FlowAge, LearnedNames, NetworkPolicySet, OtherEnd, PodClass, PodFlow, PodVerdict, PodVerdicts,
};

/// The effect of a change on a flow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ChangeEffect {
    /// It passes now, and would not.
    Forbidden,
    /// It does not pass now, and would.
    Allowed,
}

/// A flow that a change affects.
#[derive(Debug)]
pub struct DryRunFinding {
    /// The flow.
    pub flow: RememberedFlow,
    /// The change's effect on it.
    pub effect: ChangeEffect,
    /// The policy and rule that would decide.
    pub why: String,
}

/// The outcome on one node.
///
/// The numbers are connections. One between two nodes counts only on its source's node, so the numbers of all nodes can be added.
#[derive(Debug, Default)]
pub struct NodeDryRun {
    /// The affected flows, interleaved by source namespace and pod so that the list can be truncated fairly.
    pub findings: Vec<DryRunFinding>,
    /// Flows whose outcome stays.
    pub unchanged: u64,
    /// Flows that the overlay's own rules decide.
    pub decided_by_rules: u64,
    /// Flows whose other pod never became known.
    pub unknown_pods: u64,
}

/// Tries changes: each replaces the policy with its key, and `None` removes it. They count as enforced even if they are
/// on audit. `nodes` are used if the tables have none, because no policy selects nodes so far.
#[must_use]
pub fn try_policies(
    tables: &PolicyTables,
    mut policies: BTreeMap<String, Option<KubernetesPolicy>>,
    nodes: BTreeMap<String, SelectableNode>,
    flows: Vec<RememberedFlow>,
) -> NodeDryRun {
    policies.values_mut().flatten().for_each(|policy| policy.audit = false);
    let domains = domains(tables.policies.values().map(AsRef::as_ref).chain(policies.values().flatten()));
    let nodes = nodes.into_iter().filter(|_| tables.nodes.is_empty()).map(|(name, node)| (name, Some(node))).collect();
    let mut changed = tables.clone();
    changed.apply(PolicyChanges { policies, nodes, ..PolicyChanges::default() });
    let mut versions =
        PolicyVersions { before: PolicyEvaluator::new(tables), after: PolicyEvaluator::new(&changed), domains };
    let mut dry_run = NodeDryRun::default();
    for flow in flows {
        let counts_here = flow.from.is_own() || matches!(flow.from, HistoryEnd::Address(_));
        let counter = match versions.compare(&flow) {
            FlowComparison::Differs(effect, why) => {
                dry_run.findings.push(DryRunFinding { flow, effect, why });
                continue;
            }
            FlowComparison::Same => &mut dry_run.unchanged,
            FlowComparison::UpToRules => &mut dry_run.decided_by_rules,
            FlowComparison::UnknownPod => &mut dry_run.unknown_pods,
        };
        *counter += if counts_here { flow.connections } else { 0 };
    }
    dry_run.findings.sort_by_key(|finding| Reverse(finding.flow.connections));
    let findings = interleave_by_owner(dry_run.findings, |it| ((it.effect, it.flow.from.key()), 1));
    dry_run.findings = interleave_by_owner(findings, |it| ((it.effect, it.flow.from.namespace().to_owned()), 1));
    dry_run
}

enum FlowComparison {
    Differs(ChangeEffect, String),
    Same,
    UpToRules,
    UnknownPod,
}

/// The two sets of policies.
struct PolicyVersions {
    before: PolicyEvaluator,
    after: PolicyEvaluator,
    /// A name for each domain of either set.
    domains: FixedNames,
}

impl PolicyVersions {
    fn compare(&mut self, flow: &RememberedFlow) -> FlowComparison {
        if flow.decider == DecidingPolicy::Rules {
            return FlowComparison::UpToRules;
        }
        let names = FixedNames(flow.names.clone());
        let (before, after) = (self.before.judge(flow, &names), self.after.judge(flow, &names));
        let outcomes = [outcome(flow, &before), outcome(flow, &after)];
        // Only the source's node knows the names. If they matter, the flow is left to that node.
        if !flow.from.is_own() && !self.domains.0.is_empty() {
            let with_names = [self.before.judge(flow, &self.domains), self.after.judge(flow, &self.domains)];
            if outcomes != with_names.map(|verdicts| outcome(flow, &verdicts)) {
                return FlowComparison::Same;
            }
        }
        match (outcomes, after.obstacle()) {
            ([Some(false), Some(false)] | [Some(true), Some(true)], _) => FlowComparison::Same,
            ([_, Some(false)], Some((direction, verdict))) if before.obstacle().is_none() => FlowComparison::Differs(
                ChangeEffect::Forbidden,
                self.after.policies.describe_verdict(direction, verdict),
            ),
            ([Some(false), Some(true)], _) => {
                FlowComparison::Differs(ChangeEffect::Allowed, self.describe_opening(&before, &after))
            }
            _ => FlowComparison::UnknownPod,
        }
    }

    /// Says why the directions that denied the flow now allow it.
    fn describe_opening(&self, before: &PodVerdicts, after: &PodVerdicts) -> String {
        let opened = before.by_direction().zip(after.by_direction()).filter(|((_, before), _)| !before.allows());
        let reasons = opened.map(|(_, (direction, verdict))| match verdict {
            PodVerdict::Open => format!("no policy would restrict its {direction}"),
            verdict => self.after.policies.describe_verdict(direction, verdict),
        });
        reasons.collect::<Vec<_>>().join("; ")
    }
}

/// Whether a flow passes; `None` if that depends on a pod that is not known.
fn outcome(flow: &RememberedFlow, verdicts: &PodVerdicts) -> Option<bool> {
    let has_unknown_end = matches!(flow.from, HistoryEnd::Unknown(_)) || matches!(flow.to, HistoryEnd::Unknown(_));
    match verdicts.obstacle() {
        Some((_, PodVerdict::Denied(_))) => Some(false),
        Some(_) => None,
        None => (!has_unknown_end).then_some(true),
    }
}

/// One set of policies, with its selector results cached by profile.
struct PolicyEvaluator {
    policies: NetworkPolicySet,
    classes: BTreeMap<u64, PodClass>,
}

impl PolicyEvaluator {
    fn new(tables: &PolicyTables) -> Self {
        Self { policies: NetworkPolicySet::compile(tables), classes: BTreeMap::new() }
    }

    fn judge(&mut self, remembered: &RememberedFlow, names: &FixedNames) -> PodVerdicts {
        for profile in [&remembered.from, &remembered.to].into_iter().filter_map(HistoryEnd::profile) {
            // A namespace is often labelled just before a policy selects it, so its labels count as they are now.
            let now = || self.policies.namespace_labels(&profile.pod.namespace);
            let classify = || self.policies.classify_in(&profile.pod, now().unwrap_or(&profile.namespace_labels));
            self.classes.entry(profile.id).or_insert_with(classify);
        }
        let [from, to] = [&remembered.from, &remembered.to].map(|side| match side {
            HistoryEnd::Address(_) => OtherEnd::Address,
            side => side.profile().and_then(|it| self.classes.get(&it.id)).map_or(OtherEnd::Unknown, OtherEnd::Pod),
        });
        let flow = PodFlow { tuple: &remembered.tuple, age: FlowAge::New, names: Some(names) };
        let ask = |direction, subject, other| match subject {
            OtherEnd::Pod(class) => Some(self.policies.judge(direction, class, other, &flow)),
            OtherEnd::Address | OtherEnd::Unknown => None,
        };
        PodVerdicts { egress: ask(PolicyDirection::Egress, from, to), ingress: ask(PolicyDirection::Ingress, to, from) }
    }
}

/// Names that count for every address.
#[derive(Debug)]
struct FixedNames(Vec<String>);

impl LearnedNames for FixedNames {
    fn visit(&self, _pod: IpAddr, _address: IpAddr, _age: FlowAge, visit: &mut dyn FnMut(&str)) {
        self.0.iter().for_each(|name| visit(name));
    }
}

/// The domains that policies have. A pattern with `*` matches itself, so it can stand for a name.
fn domains<'a>(policies: impl Iterator<Item = &'a KubernetesPolicy>) -> FixedNames {
    let parties = policies.flat_map(|policy| policy.egress.iter().flatten()).flat_map(|rule| &rule.parties);
    let domains = parties.filter_map(|party| if let PolicyPeer::Domain(name) = party { Some(name) } else { None });
    FixedNames(domains.collect::<BTreeSet<_>>().into_iter().cloned().collect())
}
