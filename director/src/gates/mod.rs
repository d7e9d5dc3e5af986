//! Kubernetes' network policies in the director: builds the gates, and gives them to the packet path and the kernel.
//!
//! Pods come and go all the time, so their changes swap only the gates of the snapshot. The revision moves, and live flows are
//! checked again, only if a decision can have changed.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_config::Config;
use overlay_dataplane::policy::gates::{GateBuilder, Gates, LearnedNames, Policies};
use overlay_dataplane::{HostPolicy, Published};
use overlay_forwarder::snapshot::Snapshot;
use overlay_plumbing::Openings;
use overlay_plumbing::lease::OwnLabels;
use overlay_routing::gossip::GossipEvent;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::policy::{Gate, Occupant};
use tokio::sync::oneshot;

use super::Director;
use crate::kubernetes::{KubernetesState, OwnPods, Roster, local_pods};
use crate::state::gossip_view::HostKind;

/// How long news of other nodes' pods is gathered while no policy needs it. The flow history and `trace` still read it.
const GATHER: Duration = Duration::from_millis(250);

/// What the director keeps about network policies.
#[derive(Debug, Default)]
pub(crate) struct GateDriver {
    builder: GateBuilder,
    roster: Roster,
    /// The gates in the snapshot, with what they were built from.
    built: Option<(Arc<Gates>, Basis)>,
    /// Whether gossip knows other pods than the gates do.
    remote_pods: RemotePods,
    /// When gathered news is due.
    gathered_until: Option<Instant>,
    kernel: KernelPart,
    /// The requests that wait for the next swap.
    waiting: Vec<oneshot::Sender<Option<u64>>>,
}

/// What gates are built from, apart from the pods of other nodes.
#[derive(Debug)]
struct Basis {
    policies: Arc<Policies>,
    own: OwnPods,
    own_prefixes: Vec<Prefix>,
    node_prefixes: Vec<Prefix>,
}

/// The policy between containers and this host, before and after the gates were added.
#[derive(Debug, Default)]
struct KernelPart {
    rules: HostPolicy,
    ways: WaysIn,
    /// Absent when it has to be computed again.
    gated: Option<HostPolicy>,
}

/// Where pods can address this node.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct WaysIn {
    /// Its addresses.
    pub(crate) addresses: Vec<IpAddr>,
    /// Its hostPorts.
    pub(crate) published: Published,
}

/// How new gates differ from those before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Difference {
    None,
    /// They know other pods, and decide the same.
    Knowledge,
    Decisions,
}

impl Basis {
    fn is_same_here(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.policies, &other.policies)
            && (&self.own, &self.own_prefixes) == (&other.own, &other.own_prefixes)
    }

    fn needs_remote_pods(&self) -> bool {
        Gate::ALL.into_iter().any(|gate| self.policies.needs_counterparts(gate))
    }

    /// Whether its gates let everything pass, as if there were none.
    fn is_open(&self) -> bool {
        self.policies.is_empty() && self.own.awaited.is_empty()
    }
}

/// Compares the gates of two bases. `remote` says whether the pods of other nodes have changed.
fn difference(old: Option<&Basis>, new: Option<&Basis>, remote: RemotePods) -> Difference {
    match (old, new) {
        (None, None) => Difference::None,
        (Some(old), Some(new)) if old.is_same_here(new) => {
            if remote == RemotePods::Same && old.node_prefixes == new.node_prefixes {
                Difference::None
            } else if new.needs_remote_pods() {
                Difference::Decisions
            } else {
                Difference::Knowledge
            }
        }
        _ if old.into_iter().chain(new).all(Basis::is_open) => Difference::Knowledge,
        _ => Difference::Decisions,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum RemotePods {
    #[default]
    Same,
    Changed,
}

impl GateDriver {
    /// A driver whose gates look up domain names in `names`.
    pub(crate) fn new(names: Arc<dyn LearnedNames>) -> Self {
        Self { builder: GateBuilder::new(names), ..Self::default() }
    }

    /// The gates for the snapshot.
    pub(super) fn current(&self) -> Option<Arc<Gates>> {
        self.built.as_ref().map(|(gates, _)| Arc::clone(gates))
    }

    /// Whether the node at the other end of a flow needs the labels of the pod that opens it.
    pub(super) fn introduces(&self) -> bool {
        self.basis().is_some_and(|basis| basis.policies.needs_counterparts(Gate::Ingress))
    }

    /// Who has this node's addresses, if it has gates.
    pub(super) fn own_pods(&self) -> Option<&OwnPods> {
        self.basis().map(|basis| &basis.own)
    }

    /// When gathered news is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.gathered_until
    }

    /// Returns whether the gates are to be built now.
    pub(super) fn handle_timeout(&mut self, now: Instant) -> bool {
        self.gathered_until.take_if(|due| *due <= now).is_some()
    }

    fn basis(&self) -> Option<&Basis> {
        self.built.as_ref().map(|(_, basis)| basis)
    }
}

impl Director {
    /// Notes that the pods of other nodes have changed.
    pub(super) fn gate_event(&mut self, event: &GossipEvent, now: Instant) {
        if !matches!(event, GossipEvent::PodsChanged) {
            return;
        }
        self.gates.remote_pods = RemotePods::Changed;
        if self.gates.basis().is_some_and(Basis::needs_remote_pods) {
            self.stale.outdated.gates = true;
        } else {
            self.gates.gathered_until.get_or_insert(now + GATHER);
        }
    }

    /// Asks other nodes which pods have these addresses.
    pub(super) fn want_pods(&mut self, addresses: &[IpAddr]) {
        if self.gates.built.is_some() {
            self.gossip.ask_pods(addresses, Instant::now());
            self.transmit();
        }
    }

    /// Puts the compiled policies in force as soon as the budget for rebuilds allows, and replies then.
    pub(super) fn request_gates(&mut self, done: oneshot::Sender<Option<u64>>) {
        self.gates.waiting.push(done);
        self.stale.outdated.gates = true;
        self.drain_in_time();
    }

    /// Replies to the requests whose policies are in the snapshot.
    pub(super) fn answer_gate_requests(&mut self) {
        if !self.stale.outdated.gates {
            let given = self.host_policy_taken.then_some(self.host_policies_given);
            for done in self.gates.waiting.drain(..) {
                // The request may have timed out.
                let _ = done.send(given);
            }
        }
    }

    /// Replaces the gates of the snapshot and of the kernel, and nothing else.
    pub(super) fn swap_gates(&mut self) {
        let difference = self.build_gates();
        if difference == Difference::None {
            return;
        }
        let path = &self.parts.packet_path;
        let mut snapshot = Snapshot::clone(&path.shared.snapshot.load());
        snapshot.tables.policy = snapshot.tables.policy.with_gates(self.gates.current());
        if difference == Difference::Decisions {
            snapshot.tables.revision = path.next_revision();
        }
        path.apply(snapshot);
        // Without a desired state, the plumbing was behind and a rebuild is on its way.
        if let Some(desired) = self.desired.as_ref().filter(|_| self.gates.kernel.gated.is_none()) {
            let routes = desired.routes.clone();
            let policy = self.gated_host_policy(self.gates.kernel.rules.clone());
            self.apply_to_host(routes, policy);
        }
    }

    /// Brings the gates up to date for a snapshot that is built whole.
    pub(super) fn refresh_gates(&mut self) {
        self.build_gates();
    }

    /// Adds the gates to the rules in force, and remembers the result.
    pub(super) fn gated_host_policy(&mut self, rules: HostPolicy) -> HostPolicy {
        let (ways, gates) = (self.ways_in(), self.gates.current());
        let kernel = &mut self.gates.kernel;
        if (&kernel.rules, &kernel.ways) != (&rules, &ways) {
            *kernel = KernelPart { rules, ways, gated: None };
        }
        let compute = || behind_gates(kernel.rules.clone(), gates.as_deref(), &kernel.ways);
        kernel.gated.get_or_insert_with(compute).clone()
    }

    /// Adds the gates to rules that are only tried.
    pub(super) fn behind_current_gates(&self, rules: HostPolicy) -> HostPolicy {
        behind_gates(rules, self.gates.current().as_deref(), &self.ways_in())
    }

    fn ways_in(&self) -> WaysIn {
        let Openings { published, mut addresses, .. } = self.parts.plumbing.openings().borrow().clone();
        addresses.extend(&self.parts.host_facts.addresses);
        WaysIn { addresses, published }
    }

    fn build_gates(&mut self) -> Difference {
        let policies = self.parts.kubernetes.policies.borrow().clone();
        let learned = &self.parts.packet_path.shared.learned;
        learned.set_pods(local_pods(&self.labels_published));
        learned.set_policies(&policies.compiled);
        let is_node = HostKind::in_gossip(&self.gossip) == HostKind::Node;
        let own = is_node.then(|| self.gates.roster.join(&self.labels_published, &policies));
        if let Some(own) = &own {
            self.publish_pods(own);
        }
        let basis = own.filter(|own| own.need_gates(&policies)).map(|own| Basis {
            policies: Arc::clone(&policies.compiled),
            own,
            own_prefixes: self.parts.settings.config.load().node.prefixes.clone(),
            node_prefixes: self.gossip.node_prefixes(),
        });
        self.gates.gathered_until = None;
        let remote = std::mem::take(&mut self.gates.remote_pods);
        let difference = difference(self.gates.basis(), basis.as_ref(), remote);
        if difference == Difference::None {
            return difference;
        }
        if !self.gates.basis().zip(basis.as_ref()).is_some_and(|(old, new)| old.is_same_here(new)) {
            self.gates.kernel.gated = None;
        }
        let mut counts = (0, 0);
        self.gates.built = basis.map(|basis| {
            let mut population = basis.own.population(&basis.own_prefixes);
            population.node_prefixes.clone_from(&basis.node_prefixes);
            let is_remote = |address: IpAddr| !basis.own_prefixes.iter().any(|own| own.contains(address));
            let remote = self.gossip.pods().filter(|(address, _)| is_remote(*address));
            population.occupants.extend(remote.map(|(address, occupant)| (address, occupant.clone())));
            let (own, remote) = population.occupants.split_at(basis.own.occupants.len());
            counts = (pod_count(own), pod_count(remote));
            (Arc::new(self.gates.builder.build(&basis.policies, &population)), basis)
        });
        let mut census = self.parts.kubernetes.census.lock();
        (census.own, census.remote) = counts;
        difference
    }

    /// Lets other nodes ask for this node's pods, and records which pods cannot be served.
    fn publish_pods(&mut self, own: &OwnPods) {
        let now = Instant::now();
        let too_large = self.gossip.publish_pods(&own.occupants, now);
        let name = |address| match own.occupants.get(address)? {
            Occupant::Pod(pod) => Some(format!("{}/{}", pod.namespace, pod.name)),
            Occupant::Other => None,
        };
        let mut census = self.parts.kubernetes.census.lock();
        census.too_large = too_large.iter().filter_map(name).collect::<BTreeSet<_>>().into_iter().collect();
        let since = |name: &String| (name.clone(), census.awaited.get(name).copied().unwrap_or(now));
        census.awaited = own.awaited_names.iter().map(since).collect();
    }
}

/// Counts a pod once, however many addresses it has.
fn pod_count(occupants: &[(IpAddr, Occupant)]) -> usize {
    let names = occupants.iter().filter_map(|(_, occupant)| match occupant {
        Occupant::Pod(pod) => Some((&pod.namespace, &pod.name)),
        Occupant::Other => None,
    });
    names.collect::<HashSet<_>>().len()
}

/// The gates of a node that has just started, for the kernel's first table.
pub(crate) fn first_gates(config: &Config, leases: &OwnLabels, state: &KubernetesState) -> Option<Gates> {
    let policies = state.policies.borrow().clone();
    let own = Roster::default().join(leases, &policies);
    own.need_gates(&policies)
        .then(|| GateBuilder::default().build(&policies.compiled, &own.population(&config.node.prefixes)))
}

/// Adds the gates of this node's pods to the policy between containers and this host.
pub(crate) fn behind_gates(rules: HostPolicy, gates: Option<&Gates>, ways: &WaysIn) -> HostPolicy {
    match gates {
        Some(gates) => rules.with_gates(gates, &ways.addresses).with_host_ports(gates, &ways.published),
        None => rules,
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::kubernetes::policy::{
        LabelSelector, Namespaces, Party, PodSet, Policy, PolicyRule, PolicyTables, Ports, RuleAction, Tier,
    };

    use super::*;

    fn all_pods() -> PodSet {
        PodSet { namespaces: Namespaces::Named("a".to_owned()), pods: LabelSelector::default() }
    }

    fn allowing(party: Party) -> Arc<Policies> {
        let (parties, ports) = (vec![party], vec![Ports::All]);
        let ingress = Some(vec![PolicyRule { name: String::new(), action: RuleAction::Accept, parties, ports }]);
        let policy = Policy { tier: Tier::Namespace, subject: all_pods(), egress: None, ingress, audit: false };
        let policies = [("a/b".to_owned(), Arc::new(policy))].into();
        Arc::new(Policies::compile(&PolicyTables { policies, ..PolicyTables::default() }))
    }

    fn basis(policies: &Arc<Policies>) -> Basis {
        let policies = Arc::clone(policies);
        Basis { policies, own: OwnPods::default(), own_prefixes: Vec::new(), node_prefixes: Vec::new() }
    }

    #[test]
    fn remote_pods_move_the_revision_only_if_a_rule_selects_pods() {
        let after = |policies, remote| difference(Some(&basis(&policies)), Some(&basis(&policies)), remote);
        assert_eq!(after(Arc::default(), RemotePods::Changed), Difference::Knowledge);
        assert_eq!(after(allowing(Party::Anyone), RemotePods::Changed), Difference::Knowledge);
        assert_eq!(after(allowing(Party::Pods(all_pods())), RemotePods::Changed), Difference::Decisions);
        assert_eq!(after(allowing(Party::Pods(all_pods())), RemotePods::Same), Difference::None);
    }

    #[test]
    fn own_changes_move_the_revision_unless_everything_passes_before_and_after() {
        let (open, closed) = (basis(&Arc::default()), basis(&allowing(Party::Anyone)));
        let mut waiting = basis(&open.policies);
        waiting.own.awaited.push([10, 42, 1, 9].into());
        let between = |old, new| difference(old, new, RemotePods::Same);
        let recompiled = basis(&Arc::default());
        assert_eq!([between(None, Some(&open)), between(Some(&open), Some(&recompiled))], [Difference::Knowledge; 2]);
        for other in [&closed, &waiting] {
            let all =
                [between(Some(&open), Some(other)), between(Some(other), Some(&open)), between(Some(other), None)];
            assert_eq!(all, [Difference::Decisions; 3]);
        }
    }
}
