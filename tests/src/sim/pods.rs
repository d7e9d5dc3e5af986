//! The pods of a simulated Kubernetes cluster, and what each node's daemon tells gossip about them.
//!
//! A pod has the two labels and the two names that the CNI plugin gives it, as long as those of a Deployment's pods are. Its
//! PODS record has the labels that a Helm chart sets, one of its team's own, and a named port.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use overlay_routing::gossip::Gossip;
use overlay_wire::HostId;
use overlay_wire::gossip::LabelSet;
use overlay_wire::gossip::identities::LabelsByAddress;
use overlay_wire::gossip::names::ContainerNames;
use overlay_wire::kubernetes::policy::{self, NamedPort, PolicyProtocol, Workload};
use overlay_wire::kubernetes::{POD_NAME_LABEL, POD_NAMESPACE_LABEL};

use super::cast;
use super::violation::Violation;
use super::world::World;

/// The first addresses of a podCIDR are reserved, and so is the last.
const ADDRESSES: std::ops::Range<u32> = 4..255;
const TEAMS: [&str; 5] = ["payments", "search", "logistics", "identity", "recommendations"];
const WORKLOADS: [&str; 4] = ["checkout-api", "order-events-consumer", "frontend", "inventory-sync-worker"];

/// One pod. Its serial tells it from a later pod with the same address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pod {
    pub(crate) node: usize,
    pub(crate) address: IpAddr,
    serial: u64,
}

/// The pods of all nodes.
pub(crate) struct Pods {
    nodes: Vec<NodePods>,
    started: u64,
}

struct NodePods {
    host: HostId,
    labels: LabelsByAddress,
    names: ContainerNames,
    occupants: BTreeMap<IpAddr, Workload>,
    serials: BTreeMap<IpAddr, u64>,
    /// Addresses are given out in turn, so one that was released has its cooldown.
    last_given: u32,
}

impl Pods {
    pub(crate) fn new(nodes: usize) -> Self {
        let node = |index| NodePods {
            host: cast::identity(index).host_id(),
            labels: LabelsByAddress::new(),
            names: ContainerNames::new(),
            occupants: BTreeMap::new(),
            serials: BTreeMap::new(),
            last_given: 0,
        };
        Self { nodes: (0..nodes).map(node).collect(), started: 0 }
    }

    /// Starts a pod, unless the node is full. Gossip hears of it with [`Self::publish`].
    pub(crate) fn start(&mut self, node: usize) -> Option<Pod> {
        let own = &mut self.nodes[node];
        let in_turn = (ADDRESSES.start.max(own.last_given + 1)..ADDRESSES.end).chain(ADDRESSES);
        let mut addresses = in_turn.filter_map(|place| Some((place, cast::subnet(node).nth(place.into())?)));
        let (place, address) = addresses.find(|(_, address)| !own.serials.contains_key(address))?;
        self.started += 1;
        let (serial, hash) = (self.started, self.started.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let namespace = format!("{}-prod-{:02}", TEAMS[serial as usize % TEAMS.len()], serial % 97);
        let name = format!("{}-{:010x}-{serial:05x}", WORKLOADS[serial as usize % WORKLOADS.len()], hash >> 24);
        own.occupants.insert(address, occupant(serial, &namespace, &name));
        own.names.extend([format!("{name}_{namespace}"), format!("{:012x}", hash >> 16)].map(|it| (it, vec![address])));
        own.labels.insert(address, [(POD_NAME_LABEL.into(), name), (POD_NAMESPACE_LABEL.into(), namespace)].into());
        own.serials.insert(address, serial);
        own.last_given = place;
        Some(Pod { node, address, serial })
    }

    pub(crate) fn end(&mut self, pod: Pod) {
        let own = &mut self.nodes[pod.node];
        own.serials.remove(&pod.address);
        own.labels.remove(&pod.address);
        own.occupants.remove(&pod.address);
        own.names.retain(|_, addresses| !addresses.contains(&pod.address));
    }

    /// Gives a pod one more label, as `overlayctl endpoint label` does.
    pub(crate) fn label(&mut self, pod: Pod, key: &str, value: &str) {
        self.nodes[pod.node].labels.entry(pod.address).or_default().insert(key.to_owned(), value.to_owned());
    }

    /// Does what the director does when the plumbing reports a change.
    pub(crate) fn publish(&self, world: &mut World, node: usize) -> Result<(), Box<Violation>> {
        let own = &self.nodes[node];
        with_engine(world, node, |engine, now| {
            assert_eq!(engine.publish_labels(&own.labels, now), 0, "a node's pods have room");
            engine.publish_names(own.names.clone(), now);
            assert!(engine.publish_pods(&own.occupants, now).is_empty(), "every pod fits a record");
        })
    }

    pub(crate) fn host(&self, node: usize) -> HostId {
        self.nodes[node].host
    }

    /// The labels of a pod; `None` once it has ended.
    pub(crate) fn labels(&self, pod: Pod) -> Option<&LabelSet> {
        let own = &self.nodes[pod.node];
        own.labels.get(&pod.address).filter(|_| own.serials.get(&pod.address) == Some(&pod.serial))
    }

    /// Whether the labels that another node has for a pod's address are the pod's; `None` if it has none.
    pub(crate) fn is_right_at(&self, world: &World, node: usize, pod: Pod) -> Option<bool> {
        let identities = world.nodes[node].engine()?.address_labels();
        identities.of_member(self.host(pod.node), pod.address).map(|held| Some(&**held) == self.labels(pod))
    }

    /// The same for the pod's PODS record.
    pub(crate) fn is_record_right_at(&self, world: &World, node: usize, pod: Pod) -> Option<bool> {
        let wanted = self.labels(pod).and(self.nodes[pod.node].occupants.get(&pod.address));
        world.nodes[node].engine()?.pod(pod.address).map(|held| Some(held) == wanted)
    }
}

fn occupant(serial: u64, namespace: &str, name: &str) -> Workload {
    let (team, workload) = (TEAMS[serial as usize % TEAMS.len()], WORKLOADS[serial as usize % WORKLOADS.len()]);
    let labels = [
        ("app.kubernetes.io/instance", workload),
        ("app.kubernetes.io/managed-by", "Helm"),
        ("app.kubernetes.io/name", workload),
        ("app.kubernetes.io/version", "1.24.3"),
        ("example.com/team", team),
        ("helm.sh/chart", "service-2.11.0"),
        ("pod-template-hash", "7d9c6b5f48"),
    ];
    Workload::Pod(Arc::new(policy::Pod {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        labels: labels.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        ports: vec![NamedPort { name: "http".to_owned(), protocol: PolicyProtocol::Tcp, port: 8080 }],
    }))
}

/// Calls a node's state machine, and sends what it has to send.
pub(crate) fn with_engine(
    world: &mut World,
    node: usize,
    call: impl FnOnce(&mut Gossip, Instant),
) -> Result<(), Box<Violation>> {
    let now = world.nodes[node].clock(world.base, world.now());
    if let Some(engine) = world.nodes[node].engine_mut() {
        call(engine, now);
    }
    world.drain(node)
}
