//! Works out the entry points that a change opens and closes, by surveying the cluster before and after it, each against the other.
//! A *doubt* is a note on a possible effect that the survey cannot work out.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_control::api::{EntryPoint, EntryPointKind, ExposureChange, Openness};
use overlay_control::first_names;
use overlay_definitions::stored::StoredText;
use overlay_routing::definitions::{DefinitionEdit, Definitions, TrialVerdict, has_trial};
use overlay_routing::policy::{PolicyTracker, read_rules, stored};
use overlay_wire::definition::{DefinitionId, DefinitionKind, VersionAuthor};
use overlay_wire::device::DeviceSpec;
use overlay_wire::policy::PolicySet;

use super::cluster::{ClusterModel, ClusterVariant};
use super::report::fingerprint;
use super::survey::ExposureSurvey;
use super::{ExposureContext, ExposureReports, accuracy_notes};
use crate::devices::{DeviceState, KnownDevice, KnownDevices};
use crate::plain_policy;
use crate::sites::{GossipInputs, SiteInputs, SitePlanner, SitesPlan};

/// A change that has passed its review.
#[derive(Debug, Clone)]
pub enum ReviewedChange {
    /// Edits of the cluster's definitions.
    Edits(Vec<DefinitionEdit>),
    /// A new policy for this host alone, in a cluster that has none.
    OwnPolicy(Arc<PolicySet>),
}

impl ReviewedChange {
    /// Whether it can open or close anything.
    #[must_use]
    pub fn concerns_entry_points(&self) -> bool {
        let kinds = [
            DefinitionKind::POLICY,
            DefinitionKind::DEVICE,
            DefinitionKind::PUBLIC_ADDRESS,
            DefinitionKind::SERVICE,
            DefinitionKind::GRANT,
            DefinitionKind::NETWORK,
        ];
        matches!(self, Self::OwnPolicy(_)) || self.needs_planner() || self.changes(&kinds)
    }

    /// Whether its effect depends on the other hosts' ports and peers.
    #[must_use]
    pub fn needs_reports(&self) -> bool {
        self.changes(&[DefinitionKind::POLICY])
    }

    /// Whether it changes sites or their proxies.
    #[must_use]
    pub fn needs_planner(&self) -> bool {
        self.changes(&[
            DefinitionKind::SITE,
            DefinitionKind::DELEGATION,
            DefinitionKind::PROXY,
            DefinitionKind::SETTINGS,
            DefinitionKind::KEPT_GUARDS,
        ])
    }

    /// The doubts about delegations that are new or changed. They open nothing until a container claims a name.
    #[must_use]
    pub fn later_doubts(&self, context: &ExposureContext) -> Vec<String> {
        let Ok(after) = definitions_after(context, self) else { return Vec::new() };
        let is_changed = |key: &&DefinitionId| {
            let text = after.text(key, context.now_ms);
            text.is_some() && text != context.definitions.text(key, context.now_ms)
        };

        let changed = self.keys().filter(|key| key.kind == DefinitionKind::DELEGATION).filter(is_changed);
        changed.map(|key| format!("containers can claim names under {} later", key.name)).collect()
    }

    /// Whether it replaces a running trial by a permanent version.
    fn ends_trial(&self, context: &ExposureContext) -> bool {
        let Self::Edits(edits) = self else { return false };
        edits.iter().any(|edit| {
            let is_tried =
                context.definitions.current(edit.key()).is_some_and(|entry| entry.is_running(context.now_ms));
            is_tried && matches!(edit, DefinitionEdit::Write { key, content, .. } if !has_trial(key, content))
        })
    }

    fn changes(&self, kinds: &[DefinitionKind]) -> bool {
        self.keys().any(|key| kinds.contains(&key.kind))
    }

    fn keys(&self) -> impl Iterator<Item = &DefinitionId> {
        let edits = if let Self::Edits(edits) = self { &edits[..] } else { &[] };
        let keeps_text = |edit: &&DefinitionEdit| {
            matches!(
                edit,
                DefinitionEdit::Dismiss { .. } | DefinitionEdit::EndTrial { verdict: TrialVerdict::Confirm, .. }
            )
        };
        edits.iter().filter(move |edit| !keeps_text(edit)).map(DefinitionEdit::key)
    }
}

/// The inputs for planning the sites of a state.
type SitePlanning = (SitePlanner, SiteInputs, GossipInputs);

/// The parts of the cluster that a change can alter, on one side of a comparison.
struct ComparedState {
    definitions: Definitions,
    policy: Arc<PolicySet>,
    devices: Arc<KnownDevices>,
}

impl ComparedState {
    fn of(context: &ExposureContext, candidate: &ReviewedChange, definitions: Definitions) -> Result<Self, String> {
        let policy = policy_after(context, candidate, &definitions).ok_or("this release cannot read the new policy")?;
        Ok(Self { policy, devices: devices_after(context, candidate, &definitions), definitions })
    }

    fn with_plan<'a>(&'a self, plan: &'a SitesPlan) -> ClusterVariant<'a> {
        ClusterVariant { definitions: &self.definitions, policy: &self.policy, devices: &self.devices, plan }
    }
}

/// Compares the cluster as it is now with the cluster after a change. `planning` is for a candidate that [needs it](ReviewedChange::needs_planner).
#[must_use]
pub fn assess(
    context: &ExposureContext,
    reports: &ExposureReports,
    candidate: &ReviewedChange,
    planning: Option<SitePlanning>,
) -> ExposureChange {
    try_assess(context, reports, candidate, planning)
        .unwrap_or_else(|why| ExposureChange { doubts: vec![why], ..ExposureChange::default() })
}

fn try_assess(
    context: &ExposureContext,
    reports: &ExposureReports,
    candidate: &ReviewedChange,
    mut planning: Option<SitePlanning>,
) -> Result<ExposureChange, String> {
    let active = ComparedState {
        definitions: context.definitions.clone(),
        policy: Arc::clone(&context.policy),
        devices: Arc::clone(&context.host.view.devices),
    };
    let proposed = ComparedState::of(context, candidate, definitions_after(context, candidate)?)?;
    let mut change = compare(context, reports, candidate, [&active, &proposed], planning.as_mut());

    // A permanent change also opens whatever the trial that it ends would have closed again.
    if candidate.ends_trial(context) {
        let lasting = |mut definitions: Definitions| {
            definitions.lapse_trials(u64::MAX);
            ComparedState::of(context, candidate, definitions)
        };
        let (before, after) = (lasting(active.definitions)?, lasting(proposed.definitions)?);
        let mut kept_open = compare(context, reports, candidate, [&before, &after], planning.as_mut()).opened;
        kept_open.retain(|entry_point| !change.opened.contains(entry_point));
        change.opened.extend(kept_open);
    }
    Ok(change)
}

fn compare(
    context: &ExposureContext,
    reports: &ExposureReports,
    candidate: &ReviewedChange,
    [old, new]: [&ComparedState; 2],
    planning: Option<&mut SitePlanning>,
) -> ExposureChange {
    let plans = planning.map(|planning| plan_both(planning, [&old.definitions, &new.definitions], context.now_ms));
    let [plan_before, plan_after] = plans.as_ref().map_or([&*context.plan; 2], <[SitesPlan; 2]>::each_ref);
    let before = ClusterModel::new(context, reports, old.with_plan(plan_before));
    let after = ClusterModel::new(context, reports, new.with_plan(plan_after));

    let has_new_policy = new.policy != old.policy;
    let entry_points = |survey: &ExposureSurvey<'_>| {
        let mut entry_points =
            [survey.public_entry_points(), survey.site_entry_points(), new_grants(survey, candidate)].concat();
        if has_new_policy {
            entry_points.extend(survey.host_port_entry_points());
        }
        if has_new_policy || candidate.changes(&[DefinitionKind::DEVICE]) {
            entry_points.extend(survey.external_entry_points());
        }
        entry_points.retain(|entry_point| entry_point.openness != Openness::Nobody);
        EntryPoint::joined(entry_points)
    };
    let opening = ExposureSurvey::of(&after).with_baseline(&before);
    let (opened, closed) = (entry_points(&opening), entry_points(&ExposureSurvey::of(&before).with_baseline(&after)));

    let mut doubts = internal_network_doubts(context, candidate, &new.definitions);
    if has_new_policy {
        doubts
            .extend(opening.lacks_labels.get().then(|| "the labels of some containers are not known here".to_owned()));
        // The change does not wait for the reports, so a host may already have the new policy.
        let evaluated = [fingerprint(&context.policy), fingerprint(&new.policy)];
        doubts.extend(accuracy_notes(&context.host.config.node.name, &evaluated, reports));

        let mut hosts_by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for silent in &reports.unanswered {
            hosts_by_reason.entry(&silent.why).or_default().push(&silent.host);
        }
        let missing = hosts_by_reason.into_iter();
        doubts.extend(missing.map(|(why, hosts)| format!("no ports are known for {}: {why}", first_names(hosts))));
    }
    ExposureChange { opened, closed, doubts }
}

fn definitions_after(context: &ExposureContext, candidate: &ReviewedChange) -> Result<Definitions, String> {
    let ReviewedChange::Edits(edits) = candidate else { return Ok(context.definitions.clone()) };
    let author = VersionAuthor { host: context.host.id, name: context.host.config.node.name.clone() };
    context.definitions.after(edits.clone(), &author, context.now_ms).map_err(|error| error.to_string())
}

fn policy_after(
    context: &ExposureContext,
    candidate: &ReviewedChange,
    definitions: &Definitions,
) -> Option<Arc<PolicySet>> {
    if let ReviewedChange::OwnPolicy(policy) = candidate {
        return Some(Arc::clone(policy));
    }
    if !candidate.changes(&[DefinitionKind::POLICY]) {
        return Some(Arc::clone(&context.policy));
    }

    let entry = definitions.current(&stored::key());
    match entry.and_then(|entry| plain_policy(entry, &PolicyTracker::default(), context.now_ms)) {
        Some(text) => read_rules(&text).ok().map(Arc::new),
        None => Some(Arc::clone(&context.host.config.policy)),
    }
}

fn devices_after(
    context: &ExposureContext,
    candidate: &ReviewedChange,
    definitions: &Definitions,
) -> Arc<KnownDevices> {
    let mut devices = Arc::clone(&context.host.view.devices);
    for key in candidate.keys().filter(|key| key.kind == DefinitionKind::DEVICE) {
        let by_name = &mut Arc::make_mut(&mut devices).by_name;
        by_name.remove(&key.name);

        let Some(device) = DeviceSpec::in_force(definitions, key, context.now_ms) else { continue };
        let state = if device.is_expired(context.now_ms) { DeviceState::Expired } else { DeviceState::Active };
        let is_here = device.host == context.host.id;
        by_name.insert(key.name.clone(), KnownDevice { device, host_name: None, is_here, state });
    }
    devices
}

/// Plans both states from the same inputs, so that a container which starts meanwhile is not taken for part of the change.
fn plan_both(planning: &mut SitePlanning, states: [&Definitions; 2], now_ms: u64) -> [SitesPlan; 2] {
    let (planner, inputs, gossip_inputs) = planning;
    states.map(|definitions| {
        gossip_inputs.definitions = definitions.clone();
        planner.plan(inputs, gossip_inputs, now_ms).plan
    })
}

/// The grants that only the surveyed state has. Each lets the members accept a network, once its host announces that.
fn new_grants(survey: &ExposureSurvey<'_>, candidate: &ReviewedChange) -> Vec<EntryPoint> {
    let is_in =
        |cluster: &ClusterModel<'_>, key| cluster.variant.definitions.text(key, cluster.context.now_ms).is_some();
    let granted = candidate.keys().filter(|key| key.kind == DefinitionKind::GRANT && is_in(survey.cluster, key));

    let entry_point = |key: &DefinitionId| EntryPoint {
        openness: Openness::Restricted,
        kind: EntryPointKind::Network,
        name: key.name.clone(),
        who: key.name.split(' ').next().unwrap_or_default().to_owned(),
        leads_to: vec!["all that the policy allows".to_owned()],
        decided_by: vec!["a grant".to_owned()],
        ..EntryPoint::default()
    };
    granted.filter(|key| !survey.baseline.is_some_and(|baseline| is_in(baseline, key))).map(entry_point).collect()
}

/// The doubts about internal networks that may cease to be so. That depends on what their hosts announce afterwards.
fn internal_network_doubts(
    context: &ExposureContext,
    candidate: &ReviewedChange,
    definitions: &Definitions,
) -> Vec<String> {
    let is_internal =
        |key: &DefinitionId| context.host.view.networks.get(&key.name).is_some_and(|it| it.options.internal);
    let stays_internal = |key: &DefinitionId| {
        let definition = definitions.text(key, context.now_ms).map(serde_json::from_str::<serde_json::Value>);
        definition.is_some_and(|parsed| parsed.is_ok_and(|options| options["internal"] == true))
    };

    let keys =
        candidate.keys().filter(|key| key.kind == DefinitionKind::NETWORK && is_internal(key) && !stays_internal(key));
    keys.map(|key| format!("the network {} may cease to be internal", key.name)).collect()
}
