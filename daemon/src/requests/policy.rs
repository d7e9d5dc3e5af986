//! Requests about the packet filter: showing the policy, checking one, and testing a packet.

pub(super) mod barrier;
pub(super) mod cluster_policy;
pub(super) mod limits;
pub(super) mod names_after;
pub(super) mod policy_notes;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_config::OriginLayer;
use overlay_control::api::{PolicyTest, PolicyTestResult, PolicyTestVerdict, PolicyView, Response, RuleMatch};
use overlay_control::{ApiError, check_rules};
use overlay_dataplane::trace::describe_policy;
use overlay_dataplane::{
    CompiledPolicy, DecidedBy, FilterDecision, FlowTuple, PacketStage, PacketTables, PathStep, StepOutcome, explain,
};
use overlay_director::rules::{OverlayState, PolicyNames};
use overlay_forwarder::underlay::route::route_to;
use overlay_wire::policy::{FilterAction, PolicySet, Selector};

use self::names_after::NamesAfter;
use crate::changes::director_handle::DirectorHandle;
use crate::discovery::services::ServiceState;
use crate::requests::done;
use crate::requests::lookup::label_lookup;
use crate::requests::policy::policy_notes::unknown_projects;
use crate::state::cluster_policy::ClusterPolicyState;
use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;
use crate::state::settings::{DaemonSettings, check_service_addresses, domains_without_dns, published_closed_on_node};
use overlay_wire::definition::DefinitionId;

/// The outcome of a call to this host that its kernel redirects.
#[derive(Debug)]
pub(crate) enum OwnPortOutcome {
    /// A rule refuses its real sender.
    Refused(FilterDecision),
    /// It reaches a server of the daemon, for this reason.
    Served(&'static str),
    /// It goes on to the packet path in this form.
    Redirected(FlowTuple),
}

/// Answers requests about the active policy.
#[derive(Debug)]
pub(crate) struct PolicyRequests {
    pub(super) director: Arc<DirectorHandle>,
    pub(super) gossip_view: Arc<GossipView>,
    pub(super) packet_path: Arc<PacketPath>,
    pub(super) policy_state: Arc<ClusterPolicyState>,
    pub(super) service_state: Arc<ServiceState>,
    pub(super) settings: Arc<DaemonSettings>,
}

impl PolicyRequests {
    pub(super) fn policy_show(&self) -> Response {
        let config = self.settings.config.load();
        let written = ["policy.rules", "policy.default"].map(|key| config.origins.of(key));
        let [rules, default] = written;
        let origin = if rules.layer == OriginLayer::Default { default } else { rules };
        let cluster = self.policy_state.state.load();
        let active = cluster.tracker.active_rules().filter(|_| cluster.rules.is_some());
        let policy = self.policy_state.active(&self.settings).as_ref().clone();
        let snapshot = self.packet_path.shared.snapshot.load();
        let is_own = |end: &Selector| matches!(end, Selector::Prefix(it) if it.is_host() && snapshot.tables.local.host.contains(&it.addr()));
        let in_kernel = (1..).zip(&policy.rules).filter(|(_, rule)| is_own(&rule.from) || is_own(&rule.to));
        Response::Policy(PolicyView {
            in_kernel: in_kernel.map(|(number, _)| number).collect(),
            policy,
            revision: self.packet_path.revision(),
            origin: match origin.layer {
                _ if active.is_some() => "cluster",
                OriginLayer::Default => "default",
                OriginLayer::Membership => "membership",
                OriginLayer::File => "file",
                OriginLayer::Cli => "cli",
            }
            .to_owned(),
            cluster: active.map(|rules| rules.revision),
            hits: snapshot.tables.policy.hits(),
        })
    }

    pub(super) fn policy_check(&self, policy: &PolicySet) -> Result<Response, ApiError> {
        check_rules(&policy.rules)?;
        check_service_addresses(&policy.rules, &self.settings.config.load())?;
        Ok(done(false, self.policy_warnings(policy)))
    }

    /// Warnings about rules that do not do what they seem to.
    pub(super) fn policy_warnings(&self, policy: &PolicySet) -> Vec<String> {
        self.warnings_after(policy, &BTreeMap::new())
    }

    /// The same, as it will be after some changes of definitions.
    pub(super) fn warnings_after(
        &self,
        policy: &PolicySet,
        changes: &BTreeMap<DefinitionId, Option<String>>,
    ) -> Vec<String> {
        let view = self.gossip_view.view.load();
        let config = self.settings.config.load();
        let services = &self.service_state.catalogue.load().catalogue;
        let known = OverlayState {
            rib: &view.rib,
            networks: &view.networks,
            identities: &view.identities,
            services,
            kind: view.kind,
        };
        let names = PolicyNames::new(&config, known).with_devices(Arc::clone(&view.devices));
        let compiled = CompiledPolicy::compile(policy, &NamesAfter { names, changes, view: &view, services });
        let doubts = policy.doubts();
        policy_notes::with_faults(&policy.rules, compiled.warnings())
            .into_iter()
            .chain(doubts.iter().map(ToString::to_string))
            .chain(unknown_projects(policy, &view.identities))
            .chain(policy_notes::mistyped_selectors(policy, &view.identities))
            .chain(domains_without_dns(&policy.rules, &config))
            .chain(published_closed_on_node(&policy.rules, &config))
            .collect()
    }

    pub(super) async fn policy_test(
        &self,
        test: &PolicyTest,
        at_own_port: impl AsyncFnOnce(FlowTuple) -> Option<OwnPortOutcome>,
    ) -> Response {
        label_lookup::fetch_pods(&self.director, &self.packet_path, &[test.from, test.to]).await;
        let called = FlowTuple {
            src: test.from,
            dst: test.to,
            protocol: test.protocol,
            src_port: test.source_port.unwrap_or(0),
            dst_port: test.port.unwrap_or(0),
        };
        let mark = self.settings.config.load().plumbing.mark_socket;
        // The kernel uses an address as the source towards itself exactly when it is one of the host's own.
        let is_own = |address| route_to((address, 9).into(), mark).is_ok_and(|route| route.source == address);
        let own_port = at_own_port(called).await;
        let snapshot = self.packet_path.shared.snapshot.load();
        let tuple = if let Some(OwnPortOutcome::Redirected(redirected)) = own_port { redirected } else { called };
        let mut steps = explain(&snapshot.tables, &tuple, is_own);
        let step = |stage, outcome, detail, decided_by| PathStep { stage, outcome, detail, decided_by };
        match own_port {
            Some(OwnPortOutcome::Redirected(redirected)) => {
                steps.insert(
                    0,
                    step(PacketStage::Path, StepOutcome::Pass, format!("the port is published: {redirected}"), None),
                );
            }
            Some(OwnPortOutcome::Served(why)) => {
                steps = vec![step(PacketStage::Policy, StepOutcome::Pass, why.to_owned(), None)]
            }
            Some(OwnPortOutcome::Refused(refusal)) => {
                let reason = refusal.drop_reason();
                let outcome = if refusal.action == FilterAction::Reject {
                    StepOutcome::Reject(reason)
                } else {
                    StepOutcome::Drop(reason)
                };
                let text = describe_policy(&snapshot.tables, &called, refusal.by);
                steps = vec![step(PacketStage::Policy, outcome, text, Some(refusal.by))];
            }
            None => {}
        }
        self.verdict(&snapshot.tables, [test.from, test.to], &tuple, &steps, Vec::new())
    }

    /// The answer for the steps of a test between two addresses. `first` are textual steps that come before them.
    pub(super) fn verdict(
        &self,
        tables: &PacketTables,
        [from, to]: [IpAddr; 2],
        tuple: &FlowTuple,
        steps: &[PathStep],
        first: Vec<String>,
    ) -> Response {
        let last = steps.last();
        let verdict = match last.map(|step| step.outcome) {
            Some(StepOutcome::Pass) => PolicyTestVerdict::Allow,
            Some(StepOutcome::Reject(_)) => PolicyTestVerdict::Reject,
            Some(StepOutcome::Drop(_)) | None => PolicyTestVerdict::Deny,
        };
        let rule = last.and_then(|step| match step.decided_by {
            Some(DecidedBy::Rule(place)) => Some(RuleMatch {
                number: place + 1,
                rule: tables.policy.rules().get(place as usize).map(ToString::to_string).unwrap_or_default(),
            }),
            _ => None,
        });
        let owner = |address| {
            let why = self.gossip_view.view.load().rib.why_ip(address);
            why.best.map(|claim| if claim.name.is_empty() { "this host".to_owned() } else { claim.name })
        };
        Response::Verdict(PolicyTestResult {
            verdict,
            rule,
            reason: last.map(|step| step.detail.clone()).unwrap_or_default(),
            from_owner: owner(from),
            to_owner: owner(to),
            steps: first
                .into_iter()
                .chain(steps.iter().map(|step| format!("{}: {}", step.stage, step.detail)))
                .collect(),
            checks: if verdict == PolicyTestVerdict::Allow { tables.request_checks(tuple) } else { Vec::new() },
        })
    }
}
