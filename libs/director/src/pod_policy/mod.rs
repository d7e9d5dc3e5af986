//! Kubernetes' network policies in the director: builds each pod's ingress and egress policy, and gives these to the packet path and the kernel.
//!
//! Pods come and go all the time, so their changes swap only the pod policies of the snapshot. The revision moves, and live flows are
//! checked again, only if a decision can have changed.

mod pods;

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_config::Config;
use overlay_dataplane::policy::pod_policy::{CompiledPodPolicy, LearnedNames, NetworkPolicySet, PodPolicyBuilder};
use overlay_dataplane::{HostPolicy, PublishedPortTable};
use overlay_plumbing::lease::OwnLabels;
use overlay_routing::gossip::GossipEvent;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::policy::{PolicyDirection, Workload};

pub(crate) use self::pods::{LeasePodCache, OwnPodAddresses, SavedPodCache};
use crate::step_context::StepContext;
use crate::{DirectorStep, HostKind, NodePolicies, PodStats, host_addresses};

/// How long updates of other nodes' pods are gathered while no policy needs them. The flow history and `trace` still read them.
const DEBOUNCE: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(crate) struct PodPolicyManager {
    /// The names that containers have looked up.
    pub(crate) learned: Option<Arc<dyn LearnedNames>>,
    builder: PodPolicyBuilder,
    pub(crate) pod_cache: LeasePodCache,
    /// The pod policies in the snapshot, with what they were built from.
    built: Option<(Arc<CompiledPodPolicy>, PodPolicyInputs)>,
    /// Whether gossip knows other pods than the pod policies do.
    remote_pods: RemotePodChange,
    /// Whether a decision can have changed since the last snapshot.
    pub(crate) has_new_decisions: bool,
    kernel: KernelPodPolicy,
    pod_stats: PodStats,
}

/// The sources of pod policies, apart from the pods of other nodes.
#[derive(Debug)]
struct PodPolicyInputs {
    policies: Arc<NetworkPolicySet>,
    own: OwnPodAddresses,
    own_prefixes: Vec<Prefix>,
    node_prefixes: Vec<Prefix>,
}

/// The policy between containers and this host, before and after the pod policies were added.
#[derive(Debug, Default)]
struct KernelPodPolicy {
    rules: HostPolicy,
    entry_points: NodeEntryPoints,
    /// Absent when it has to be computed again.
    combined: Option<HostPolicy>,
}

/// Where pods can address this node.
#[derive(Debug, Default, PartialEq)]
struct NodeEntryPoints {
    addresses: Vec<IpAddr>,
    /// Its hostPorts.
    published: PublishedPortTable,
}

/// How new pod policies differ from those before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PodPolicyChange {
    None,
    /// They know other pods, and decide the same.
    PodsOnly,
    Decisions,
}

impl PodPolicyInputs {
    fn has_same_local_inputs(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.policies, &other.policies)
            && (&self.own, &self.own_prefixes) == (&other.own, &other.own_prefixes)
    }

    fn needs_remote_pods(&self) -> bool {
        PolicyDirection::ALL.into_iter().any(|direction| self.policies.needs_counterparts(direction))
    }

    /// Whether its pod policies let everything pass, as if there were none.
    fn allows_everything(&self) -> bool {
        self.policies.is_empty() && self.own.awaited.is_empty()
    }
}

/// Compares the pod policies of two sets of inputs. `remote` says whether the pods of other nodes have changed.
fn difference(
    old: Option<&PodPolicyInputs>,
    new: Option<&PodPolicyInputs>,
    remote: RemotePodChange,
) -> PodPolicyChange {
    match (old, new) {
        (None, None) => PodPolicyChange::None,
        (Some(old), Some(new)) if old.has_same_local_inputs(new) => {
            if remote == RemotePodChange::Same && old.node_prefixes == new.node_prefixes {
                PodPolicyChange::None
            } else if new.needs_remote_pods() {
                PodPolicyChange::Decisions
            } else {
                PodPolicyChange::PodsOnly
            }
        }
        _ if old.into_iter().chain(new).all(PodPolicyInputs::allows_everything) => PodPolicyChange::PodsOnly,
        _ => PodPolicyChange::Decisions,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum RemotePodChange {
    #[default]
    Same,
    Changed,
}

impl PodPolicyManager {
    /// Pod policies that look up domain names in `names`.
    pub(crate) fn new(names: Arc<dyn LearnedNames>) -> Self {
        Self { learned: Some(Arc::clone(&names)), builder: PodPolicyBuilder::new(names), ..Self::default() }
    }

    /// The pod policies for the snapshot.
    pub(crate) fn current(&self) -> Option<Arc<CompiledPodPolicy>> {
        self.built.as_ref().map(|(pod_policy, _)| Arc::clone(pod_policy))
    }

    /// Whether the node at the other end of a flow needs the labels of the pod that opens it.
    pub(crate) fn sends_pod_labels(&self) -> bool {
        self.inputs().is_some_and(|inputs| inputs.policies.needs_counterparts(PolicyDirection::Ingress))
    }

    /// The workloads at this node's addresses, if it has pod policies.
    pub(crate) fn own_pods(&self) -> Option<&OwnPodAddresses> {
        self.inputs().map(|inputs| &inputs.own)
    }

    fn inputs(&self) -> Option<&PodPolicyInputs> {
        self.built.as_ref().map(|(_, inputs)| inputs)
    }

    pub(crate) fn handle_event(&mut self, event: &GossipEvent, context: &mut StepContext<'_>) {
        if matches!(event, GossipEvent::PodsChanged) {
            self.remote_pods = RemotePodChange::Changed;
            if self.inputs().is_some_and(PodPolicyInputs::needs_remote_pods) {
                context.scheduler.defer(DirectorStep::Gates);
            } else {
                context.scheduler.mark_at(DirectorStep::Gates, context.now + DEBOUNCE);
            }
        }
    }

    /// Adds the pod policies to the active rules, and remembers the result.
    pub(crate) fn combined_host_policy(&mut self, context: &StepContext<'_>, rules: &HostPolicy) -> &HostPolicy {
        let (entry_points, pod_policy, kernel) = (node_entry_points(context), self.current(), &mut self.kernel);
        if (&kernel.rules, &kernel.entry_points) != (rules, &entry_points) {
            *kernel = KernelPodPolicy { rules: rules.clone(), entry_points, combined: None };
        }
        kernel
            .combined
            .get_or_insert_with(|| add_pod_policy(rules.clone(), pod_policy.as_deref(), &kernel.entry_points))
    }

    /// Adds the pod policies to rules that are only tried.
    pub(crate) fn candidate_host_policy(&self, context: &StepContext<'_>, rules: HostPolicy) -> HostPolicy {
        add_pod_policy(rules, self.current().as_deref(), &node_entry_points(context))
    }

    pub(crate) fn build(&mut self, context: &mut StepContext<'_>) {
        let difference = self.update(context);
        self.has_new_decisions |= difference == PodPolicyChange::Decisions;
        context.scheduler.mark_if(difference != PodPolicyChange::None, DirectorStep::Snapshot);
        context.scheduler.mark_if(self.kernel.combined.is_none(), DirectorStep::Plumbing);
        context.scheduler.mark(&[DirectorStep::Edge]);
        context.out.census = Some(self.pod_stats.clone());
    }

    fn update(&mut self, context: &mut StepContext<'_>) -> PodPolicyChange {
        let policies = &context.inputs.policies;
        let is_node = HostKind::in_gossip(context.gossip) == HostKind::Node;
        let own = is_node.then(|| self.pod_cache.join(&context.inputs.labels, policies));
        if let Some(own) = &own {
            self.publish_pods(context, own);
        }
        let inputs = own.filter(|own| own.need_pod_policy(policies)).map(|own| PodPolicyInputs {
            policies: Arc::clone(&policies.compiled),
            own,
            own_prefixes: context.host_info.config.node.prefixes.clone(),
            node_prefixes: context.gossip.node_prefixes(),
        });
        let remote = std::mem::take(&mut self.remote_pods);
        let difference = difference(self.inputs(), inputs.as_ref(), remote);
        if difference == PodPolicyChange::None {
            return difference;
        }
        if !self.inputs().zip(inputs.as_ref()).is_some_and(|(old, new)| old.has_same_local_inputs(new)) {
            self.kernel.combined = None;
        }
        let mut counts = (0, 0);
        self.built = inputs.map(|inputs| {
            let mut population = inputs.own.population(&inputs.own_prefixes);
            population.node_prefixes.clone_from(&inputs.node_prefixes);
            let is_remote = |address: IpAddr| !inputs.own_prefixes.iter().any(|own| own.contains(address));
            let remote = context.gossip.pods().filter(|(address, _)| is_remote(*address));
            population.occupants.extend(remote.map(|(address, workload)| (address, workload.clone())));
            let (own, remote) = population.occupants.split_at(inputs.own.workloads.len());
            counts = (pod_count(own), pod_count(remote));
            (Arc::new(self.builder.build(&inputs.policies, &population)), inputs)
        });
        (self.pod_stats.own, self.pod_stats.remote) = counts;
        difference
    }

    /// Lets other nodes ask for this node's pods, and records which pods cannot be served.
    fn publish_pods(&mut self, context: &mut StepContext<'_>, own: &OwnPodAddresses) {
        let now = context.now;
        let too_large = context.gossip.publish_pods(&own.workloads, now);
        let name = |address| match own.workloads.get(address)? {
            Workload::Pod(pod) => Some(format!("{}/{}", pod.namespace, pod.name)),
            Workload::Other => None,
        };
        let pod_stats = &mut self.pod_stats;
        pod_stats.too_large = too_large.iter().filter_map(name).collect::<BTreeSet<_>>().into_iter().collect();
        let since = |name: &String| (name.clone(), pod_stats.awaited.get(name).copied().unwrap_or(now));
        pod_stats.awaited = own.awaited_names.iter().map(since).collect();
    }
}

/// Counts a pod once, however many addresses it has.
fn pod_count(workloads: &[(IpAddr, Workload)]) -> usize {
    let names = workloads.iter().filter_map(|(_, workload)| match workload {
        Workload::Pod(pod) => Some((&pod.namespace, &pod.name)),
        Workload::Other => None,
    });
    names.collect::<HashSet<_>>().len()
}

fn node_entry_points(context: &StepContext<'_>) -> NodeEntryPoints {
    let openings = &context.inputs.openings;
    NodeEntryPoints {
        addresses: [&openings.addresses[..], &context.host_info.addresses].concat(),
        published: openings.published.clone(),
    }
}

/// Adds the pod policies of a node that has just started to the kernel's first policy.
#[must_use]
pub fn with_initial_pod_policy(
    rules: HostPolicy,
    config: &Config,
    leases: &OwnLabels,
    policies: &NodePolicies,
) -> HostPolicy {
    let own = LeasePodCache::default().join(leases, policies);
    let build = || PodPolicyBuilder::default().build(&policies.compiled, &own.population(&config.node.prefixes));
    // The plumbing finds the other entry points, which stay closed to restricted pods until the director begins.
    let entry_points =
        NodeEntryPoints { addresses: host_addresses(&config.node.prefixes), ..NodeEntryPoints::default() };
    add_pod_policy(rules, own.need_pod_policy(policies).then(build).as_ref(), &entry_points)
}

/// Adds this node's pod policies to the policy between containers and this host.
fn add_pod_policy(
    rules: HostPolicy,
    pod_policy: Option<&CompiledPodPolicy>,
    entry_points: &NodeEntryPoints,
) -> HostPolicy {
    match pod_policy {
        Some(pod_policy) => rules
            .with_pod_policy(pod_policy, &entry_points.addresses)
            .with_host_ports(pod_policy, &entry_points.published),
        None => rules,
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::kubernetes::policy::{
        KubernetesPolicy, LabelSelector, NamespaceSelector, PodSet, PolicyPeer, PolicyPorts, PolicyRule, PolicyTables,
        PolicyTier, RuleAction,
    };

    use super::*;

    fn all_pods() -> PodSet {
        PodSet { namespaces: NamespaceSelector::Named("a".to_owned()), pods: LabelSelector::default() }
    }

    fn allowing(party: PolicyPeer) -> Arc<NetworkPolicySet> {
        let (parties, ports) = (vec![party], vec![PolicyPorts::All]);
        let ingress = Some(vec![PolicyRule { name: String::new(), action: RuleAction::Accept, parties, ports }]);
        let policy = KubernetesPolicy {
            tier: PolicyTier::Namespace,
            subject: all_pods(),
            egress: None,
            ingress,
            audit: false,
            http: None,
        };
        let policies = [("a/b".to_owned(), Arc::new(policy))].into();
        Arc::new(NetworkPolicySet::compile(&PolicyTables { policies, ..PolicyTables::default() }))
    }

    fn inputs(policies: &Arc<NetworkPolicySet>) -> PodPolicyInputs {
        let policies = Arc::clone(policies);
        PodPolicyInputs {
            policies,
            own: OwnPodAddresses::default(),
            own_prefixes: Vec::new(),
            node_prefixes: Vec::new(),
        }
    }

    #[test]
    fn remote_pods_move_the_revision_only_if_a_rule_selects_pods() {
        let after = |policies, remote| difference(Some(&inputs(&policies)), Some(&inputs(&policies)), remote);
        assert_eq!(after(Arc::default(), RemotePodChange::Changed), PodPolicyChange::PodsOnly);
        assert_eq!(after(allowing(PolicyPeer::Anyone), RemotePodChange::Changed), PodPolicyChange::PodsOnly);
        assert_eq!(after(allowing(PolicyPeer::Pods(all_pods())), RemotePodChange::Changed), PodPolicyChange::Decisions);
        assert_eq!(after(allowing(PolicyPeer::Pods(all_pods())), RemotePodChange::Same), PodPolicyChange::None);
    }

    #[test]
    fn own_changes_move_the_revision_unless_everything_passes_before_and_after() {
        let (open, closed) = (inputs(&Arc::default()), inputs(&allowing(PolicyPeer::Anyone)));
        let mut waiting = inputs(&open.policies);
        waiting.own.awaited.push([10, 42, 1, 9].into());
        let between = |old, new| difference(old, new, RemotePodChange::Same);
        let recompiled = inputs(&Arc::default());
        assert_eq!(
            [between(None, Some(&open)), between(Some(&open), Some(&recompiled))],
            [PodPolicyChange::PodsOnly; 2]
        );
        for other in [&closed, &waiting] {
            let all =
                [between(Some(&open), Some(other)), between(Some(other), Some(&open)), between(Some(other), None)];
            assert_eq!(all, [PodPolicyChange::Decisions; 3]);
        }
    }
}
