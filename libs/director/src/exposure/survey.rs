//! The survey: it judges sample flows against a model of the cluster, and turns the verdicts into rows of the exposure report.
//!
//! To assess a change it also gets a *baseline*, the model on the other side of the change, and lists only what that one refuses.

mod ports;
mod reach;
mod sites;

use std::cell::Cell;
use std::net::IpAddr;

use overlay_dataplane::policy::RequestInspection;
use overlay_dataplane::trace::describe_policy;
use overlay_dataplane::{CompiledPolicy, DecidedBy, DefaultReason, EndClass, FlowTuple, LabelUse};
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::gossip::networks::NetworkMode;
use overlay_wire::packet::protocol::{ICMP, ICMPV6};
use overlay_wire::policy::{DefaultPolicy, RequestCheck};

use super::cluster::{ClusterModel, FlowParty, FlowPartyKind};

/// The first dynamic port (RFC 6335), which stands for any client's.
const CLIENT_PORT: u16 = 49_152;

/// The first packet of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SampleFlow {
    pub(crate) from: FlowParty,
    pub(crate) to: FlowParty,
    pub(crate) protocol: u8,
    pub(crate) port: u16,
}

impl SampleFlow {
    pub(crate) fn tuple(self) -> FlowTuple {
        let (src, dst) = (self.from.address, self.to.address);
        FlowTuple { src, dst, protocol: self.protocol, src_port: CLIENT_PORT, dst_port: self.port }
    }

    /// The classes of its ends on a host.
    fn ends_at(self, host: Option<PrefixOwner>) -> (EndClass, EndClass) {
        (self.from.end_class_at(host), self.to.end_class_at(host))
    }
}

/// The verdict on a flow.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SampleVerdict {
    pub(crate) is_open: bool,
    /// `None` if no filter sees the flow.
    pub(crate) by: Option<DecidedBy>,
    /// The rules that refuse some of its requests.
    pub(crate) request_checks: Vec<RequestCheck>,
}

impl SampleVerdict {
    pub(crate) fn unfiltered(is_open: bool) -> Self {
        Self { is_open, by: None, request_checks: Vec::new() }
    }

    pub(crate) fn has_reason(&self, reasons: &[DefaultReason]) -> bool {
        matches!(self.by, Some(DecidedBy::Default(own)) if reasons.contains(&own))
    }

    /// Whether it lets through all that another does. Rules about requests are compared, but not interpreted.
    fn covers(&self, other: &Self) -> bool {
        let effects =
            |verdict: &Self| Vec::from_iter(verdict.request_checks.iter().map(|it| (it.action, it.requests.clone())));
        self.is_open && (self.request_checks.is_empty() || effects(self) == effects(other))
    }

    fn awaits_labels(&self) -> bool {
        matches!(self.by, Some(DecidedBy::Labels { .. } | DecidedBy::PodLabels(_)))
    }
}

impl ClusterModel<'_> {
    /// Judges a flow on the hosts of both its ends.
    pub(crate) fn judge(&self, flow: SampleFlow) -> SampleVerdict {
        self.judge_with(&self.tables.policy, flow)
    }

    /// The same with another filter. A flow that depends on labels which this host lacks counts as open.
    pub(crate) fn judge_with(&self, filter: &CompiledPolicy, flow: SampleFlow) -> SampleVerdict {
        let SampleFlow { from, to, .. } = flow;
        if self.share_a_bridge(from, to) {
            return SampleVerdict::unfiltered(true);
        }

        let tuple = flow.tuple();
        let labels = self.label_use(flow);
        let mut first = flow.ends_at(from.host.or(to.host));
        let last = flow.ends_at(to.host.or(from.host));
        if to.role == FlowPartyKind::Host && first != last && self.tables.policy.underlay().host(to.address).is_some() {
            first.1 = EndClass::Outside;
        }

        // The first host takes another host for a container. Only the last one knows that its proxy or its owner opens a port.
        let mut decision = filter.decide_with(&tuple, first.0, first.1, labels);
        if last != first && (decision.allows() || decision.missing().is_some()) {
            decision = filter.decide_with(&tuple, last.0, last.1, labels);
        }

        let is_open = decision.allows() || decision.missing().is_some();
        let is_checked = is_open && filter.inspection(&tuple, last, labels) == RequestInspection::Enforced;
        let request_checks = if is_checked { filter.request_checks(&tuple, last, labels) } else { Vec::new() };
        self.correct_own_node_verdict(flow, SampleVerdict { is_open, by: Some(decision.by), request_checks })
    }

    /// Pods may call their own node. The filter grants that to this host's pods at every host, so it is corrected here.
    fn correct_own_node_verdict(
        &self,
        SampleFlow { from, to, protocol, .. }: SampleFlow,
        verdict: SampleVerdict,
    ) -> SampleVerdict {
        let by_default = |is_open, reasons| SampleVerdict {
            is_open,
            by: Some(DecidedBy::Default(reasons)),
            request_checks: Vec::new(),
        };
        if from.host != to.host && verdict.has_reason(&[DefaultReason::OwnNode]) {
            return by_default([ICMP, ICMPV6].contains(&protocol), DefaultReason::HostEcho);
        }

        let is_to_own_host =
            (from.role, to.role) == (FlowPartyKind::Container, FlowPartyKind::Host) && from.host == to.host;
        let is_other_node =
            |owner| owner != PrefixOwner::Local && self.hosts[&owner].report.is_some_and(|it| it.is_node);
        let is_default =
            matches!(verdict.by, Some(DecidedBy::Default(_))) && self.variant.policy.default != DefaultPolicy::Deny;
        if is_to_own_host && is_default && to.host.is_some_and(is_other_node) {
            return by_default(true, DefaultReason::OwnNode);
        }
        verdict
    }

    /// Labels count for nothing over GRE and IPIP. This host knows that of its own links, and of the foreign peers of all hosts.
    fn label_use(&self, SampleFlow { from, to, .. }: SampleFlow) -> LabelUse {
        let is_plain_member = |party: FlowParty| {
            let route = self.tables.party(party.address).location;
            matches!(route, Some(overlay_dataplane::OwnerLocation::Peer(peer)) if self.tables.peer(peer).is_some_and(|it| !it.authenticated))
        };
        let is_plain_peer = |party: FlowParty| {
            let mut plain = self.external_sources().filter(|source| source.is_plain);
            matches!(party.role, FlowPartyKind::ForeignPeer | FlowPartyKind::AnnouncedPeer)
                && plain.any(|it| it.prefix.contains(party.address))
        };

        let is_own = [from.host, to.host].contains(&Some(PrefixOwner::Local));
        let is_plain = |party| is_plain_peer(party) || is_own && is_plain_member(party);
        if is_plain(from) || is_plain(to) { LabelUse::Ignore } else { LabelUse::Count }
    }

    fn share_a_bridge(&self, from: FlowParty, to: FlowParty) -> bool {
        if from.host != to.host || [from.role, to.role] != [FlowPartyKind::Container; 2] {
            return false;
        }
        let [one, other] = [from, to].map(|party| self.context.zone.network_of(party.address));
        one == other
            && self.context.host.view.networks.get(one).is_some_and(|it| it.options.mode == NetworkMode::Bridge)
    }

    /// Says what has decided about a flow.
    pub(crate) fn describe(&self, flow: SampleFlow, verdict: &SampleVerdict) -> Vec<String> {
        let Some(by) = verdict.by else { return Vec::new() };
        let request_checks =
            verdict.request_checks.iter().filter(|check| check.requests.is_some()).map(|check| check.by.clone());
        [describe_policy(&self.tables, &flow.tuple(), by)].into_iter().chain(request_checks).collect()
    }
}

/// How much a list says about one source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SurveyDetail {
    /// For the list of all entry points, and for changes: what it reaches inside, without ping and DNS at hosts.
    Inbound,
    /// For the watcher of new entry points: only the containers of this host that rules open to it, each by name.
    LocalContainersByRule,
    Full,
}

/// Lists the entry points of one state of the cluster.
pub(crate) struct ExposureSurvey<'a> {
    pub(crate) cluster: &'a ClusterModel<'a>,
    /// The model to compare with. Whatever is open there too is left out.
    pub(crate) baseline: Option<&'a ClusterModel<'a>>,
    /// Whether a flow could not be compared, because its labels are not known here.
    pub(crate) lacks_labels: Cell<bool>,
}

impl<'a> ExposureSurvey<'a> {
    pub(crate) fn of(cluster: &'a ClusterModel<'a>) -> Self {
        Self { cluster, baseline: None, lacks_labels: Cell::new(false) }
    }

    pub(crate) fn with_baseline(self, baseline: &'a ClusterModel<'a>) -> Self {
        Self { baseline: Some(baseline), ..self }
    }

    /// The filters whose rules can make a difference.
    pub(crate) fn filters(&self) -> impl Iterator<Item = &'a CompiledPolicy> + use<'a> {
        [self.cluster].into_iter().chain(self.baseline).map(|cluster| &cluster.tables.policy)
    }

    /// Judges with `judge`. A flow counts as closed if the baseline lets as much through, so only differences are listed.
    pub(crate) fn verdict(&self, judge: impl Fn(&ClusterModel<'_>) -> SampleVerdict) -> SampleVerdict {
        let verdict = judge(self.cluster);
        let Some(before) = self.baseline.filter(|_| verdict.is_open).map(judge) else { return verdict };

        if before.awaits_labels() {
            self.lacks_labels.set(true);
        }
        SampleVerdict { is_open: !before.covers(&verdict), ..verdict }
    }

    /// Whether an address is a proxy's.
    pub(crate) fn is_proxy(&self, address: IpAddr) -> bool {
        self.cluster.variant.plan.facts.addresses.contains(&address)
    }
}
