//! S12, the invariants of network policies. Each node's policy admits the pods with one value of the label `role`.
//!
//! Always: a gate admits no pod that has never had this role, whatever the node has or has not heard. In the end: it admits exactly
//! the pods that have the role now.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_dataplane::FlowTuple;
use overlay_dataplane::policy::pod_policy::{FlowAge, PodVerdict};
use overlay_director::NodePolicies;
use overlay_plumbing::lease::PodClaim;
use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelOperator, LabelRequirement, LabelSelector, NamespaceSelector, Pod, PodSet, PolicyPeer,
    PolicyPorts, PolicyRule, PolicyTables, PolicyTier, RuleAction,
};

use super::cast;
use super::machine::{HostConfig, Machine};
use super::violation::Broken;

const NAMESPACE: &str = "shop";
const ROLE: &str = "role";

/// Gives a node one pod for each of `roles`, and the policy that admits one role. The policy is named after that role.
pub(crate) fn deploy(config: &mut HostConfig, node: usize, roles: &[&str], admitted: &str) {
    let pods = |requirements| PodSet {
        namespaces: NamespaceSelector::Named(NAMESPACE.into()),
        pods: LabelSelector(requirements),
    };
    let has_role = LabelRequirement { key: ROLE.into(), operator: LabelOperator::In, values: [admitted.into()].into() };
    let (parties, ports) = (vec![PolicyPeer::Pods(pods(vec![has_role]))], vec![PolicyPorts::All]);
    let ingress = Some(vec![PolicyRule { name: String::new(), action: RuleAction::Accept, parties, ports }]);
    let policy = KubernetesPolicy {
        tier: PolicyTier::Namespace,
        subject: pods(Vec::new()),
        egress: None,
        ingress,
        audit: false,
        http: None,
    };
    let mut tables = PolicyTables::default();
    tables.policies.insert(format!("{NAMESPACE}/{admitted}"), Arc::new(policy));
    tables.namespaces.insert(NAMESPACE.into(), Arc::default());
    for (number, role) in (0..).zip(roles) {
        let (name, address) = (format!("pod-{node}-{number}"), cast::container(node, number));
        let claim = PodClaim { uid: Some(name.clone()), namespace: NAMESPACE.into(), name_label: name.clone() };
        config.containers.pods.insert(number.into(), (claim, vec![address]));
        config.containers.known.insert(address, Arc::default());
        let labels = [(ROLE.into(), (*role).into())].into();
        tables
            .pods
            .insert(name.clone(), Arc::new(Pod { namespace: NAMESPACE.into(), name, labels, ports: Vec::new() }));
    }
    config.policies = NodePolicies { is_current: true, ..config.policies.with_tables(Some(Arc::new(tables))) };
}

/// The roles of all pods, worked out without the code under test.
#[derive(Debug, Default)]
pub(crate) struct PodModel {
    now: BTreeMap<IpAddr, String>,
    pub(crate) ever: BTreeSet<(IpAddr, String)>,
}

impl PodModel {
    pub(super) fn note(&mut self, config: &HostConfig) {
        for (claim, addresses) in config.containers.pods.values() {
            if let Some(pod) = config.policies.tables.as_ref().and_then(|it| it.pods.get(&claim.name_label)) {
                self.now.insert(addresses[0], pod.labels[ROLE].clone());
                self.ever.insert((addresses[0], pod.labels[ROLE].clone()));
            }
        }
    }

    /// For every other pod, the ruling that stops its flow to a node's first pod, or `None` if it is admitted.
    pub(crate) fn rulings(&self, at: usize, machine: &Machine) -> Vec<(IpAddr, Option<PodVerdict>)> {
        let dst = cast::container(at, 0);
        let judge = |src| {
            let tuple = FlowTuple { src, dst, protocol: 6, src_port: 40_000, dst_port: 80 };
            Some(machine.snapshot.tables.policy.pod_policy()?.judge(&tuple, FlowAge::New).obstacle()?.1)
        };
        self.now
            .keys()
            .filter(|src| **src != dst && self.now.contains_key(&dst))
            .map(|src| (*src, judge(*src)))
            .collect()
    }

    pub(super) fn awaited(&self, at: usize, machine: &Machine) -> Vec<IpAddr> {
        let rulings = self.rulings(at, machine).into_iter();
        rulings.filter(|(_, it)| matches!(it, Some(PodVerdict::AwaitsCounterpart(_)))).map(|(pod, _)| pod).collect()
    }

    pub(super) fn check(&self, at: usize, config: &HostConfig, machine: &Machine) -> Result<(), Broken> {
        self.require(at, machine, |pod, ruling| ruling.is_some() || self.ever.contains(&(pod, admitted(config))))
    }

    pub(super) fn check_agreement(&self, at: usize, config: &HostConfig, machine: &Machine) -> Result<(), Broken> {
        self.require(at, machine, |pod, ruling| {
            if self.now[&pod] == admitted(config) {
                ruling.is_none()
            } else {
                matches!(ruling, Some(PodVerdict::Denied(_)))
            }
        })
    }

    fn require(
        &self,
        at: usize,
        machine: &Machine,
        is_right: impl Fn(IpAddr, Option<PodVerdict>) -> bool,
    ) -> Result<(), Broken> {
        match self.rulings(at, machine).into_iter().find(|(pod, ruling)| !is_right(*pod, *ruling)) {
            Some((pod, ruling)) => Err(("S12", format!("the obstacle on h{} for {pod} is {ruling:?}", at + 1))),
            None => Ok(()),
        }
    }
}

fn admitted(config: &HostConfig) -> String {
    let mut keys = config.policies.tables.iter().flat_map(|tables| tables.policies.keys());
    keys.find_map(|key| key.split_once('/')).map(|(_, role)| role.to_owned()).unwrap_or_default()
}
