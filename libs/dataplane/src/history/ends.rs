//! The ends of a remembered flow. The pods of one workload are one [`PodProfile`] as long as policies cannot tell them apart.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::kubernetes::policy::{NamedPort, ObjectLabels, Pod, PolicyProtocol};
use overlay_wire::policy::RuleProtocol;
use overlay_wire::policy::recorded::{RecordedEnd, RecordedEndKind, RecordedPod};

use super::table::fingerprint;
use crate::policy::pod_policy::{CompiledPodPolicy, EndOwner};

/// The host of this node's own pods.
const OWN_NODE: &str = ".";

/// Pods as they were when a flow was seen.
#[derive(Debug)]
pub struct PodProfile {
    /// A hash of the rest.
    pub(super) id: u64,
    /// Their common properties. A generated name becomes a pattern such as `web-*`.
    pub pod: Pod,
    pub(super) namespace_labels: Arc<ObjectLabels>,
}

/// One end of a remembered flow.
#[derive(Clone, Debug)]
pub enum HistoryEnd {
    /// Pods of this node.
    OwnPod(Arc<PodProfile>),
    /// Pods of other nodes.
    OtherPod(Arc<PodProfile>),
    /// An address whose pod has not been reported yet.
    Unknown(IpAddr),
    /// An address that is not a pod's.
    Address(IpAddr),
}

/// Stands for a [`HistoryEnd`] in keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum HistoryEndKey {
    OwnPod(u64),
    OtherPod(u64),
    Unknown(IpAddr),
    Address(IpAddr),
}

impl HistoryEnd {
    /// The pods, if they are known.
    #[must_use]
    pub fn profile(&self) -> Option<&PodProfile> {
        match self {
            Self::OwnPod(profile) | Self::OtherPod(profile) => Some(profile),
            Self::Unknown(_) | Self::Address(_) => None,
        }
    }

    /// Whether it is on this node.
    #[must_use]
    pub fn is_own(&self) -> bool {
        matches!(self, Self::OwnPod(_))
    }

    pub(super) fn key(&self) -> HistoryEndKey {
        match self {
            Self::OwnPod(profile) => HistoryEndKey::OwnPod(profile.id),
            Self::OtherPod(profile) => HistoryEndKey::OtherPod(profile.id),
            Self::Unknown(address) => HistoryEndKey::Unknown(*address),
            Self::Address(address) => HistoryEndKey::Address(*address),
        }
    }

    /// The namespace; all addresses share the empty one.
    pub(super) fn namespace(&self) -> &str {
        self.profile().map_or("", |profile| &profile.pod.namespace)
    }

    pub(super) fn of(end: &RecordedEnd) -> Self {
        let profile = end.pod.as_deref().map(|recorded| {
            let RecordedPod { namespace, namespace_labels, name, labels, ports } = recorded.clone();
            let named =
                |(name, number, port)| Some(NamedPort { name, protocol: PolicyProtocol::from_number(number)?, port });
            let pod = Pod { namespace, name, labels, ports: ports.into_iter().filter_map(named).collect() };
            Arc::new(PodProfile { id: fingerprint(recorded), pod, namespace_labels: Arc::new(namespace_labels) })
        });
        match profile {
            Some(profile) if is_own_pod(end) => Self::OwnPod(profile),
            Some(profile) => Self::OtherPod(profile),
            None if is_unknown_pod(end) => Self::Unknown(end.address),
            None => Self::Address(end.address),
        }
    }
}

impl fmt::Display for HistoryEnd {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OwnPod(it) | Self::OtherPod(it) => write!(out, "{}/{}", it.pod.namespace, it.pod.name),
            Self::Unknown(address) | Self::Address(address) => address.fmt(out),
        }
    }
}

/// Describes an address by the first of `pod_policy` that knows its pod. `None` if it is exempt from policies.
pub(super) fn describe(pod_policy: [&CompiledPodPolicy; 2], address: IpAddr) -> Option<RecordedEnd> {
    let knowing = pod_policy.into_iter().find(|pod_policy| pod_policy.pod(address).is_some()).unwrap_or(pod_policy[0]);
    let (pod, namespace_labels, host) = match knowing.owner(address) {
        EndOwner::OwnPod(pod, namespace_labels) => (pod, namespace_labels, OWN_NODE),
        EndOwner::OtherPod(pod, namespace_labels) => (pod, namespace_labels, ""),
        EndOwner::Unknown => return Some(RecordedEnd::at(RecordedEndKind::Container, address)),
        EndOwner::Address => return Some(RecordedEnd::at(RecordedEndKind::Machine, address)),
        EndOwner::Exempt => return None,
    };

    let pod = Some(Box::new(RecordedPod {
        namespace: pod.namespace.clone(),
        namespace_labels: ObjectLabels::clone(namespace_labels),
        name: workload_stem(pod).map_or_else(|| pod.name.clone(), |stem| format!("{stem}-*")),
        labels: pod.labels.clone(),
        ports: pod.ports.iter().map(|it| (it.name.clone(), it.protocol.number(), it.port)).collect(),
    }));
    Some(RecordedEnd { pod, host: host.to_owned(), ..RecordedEnd::at(RecordedEndKind::Container, address) })
}

pub(super) fn is_own_pod(end: &RecordedEnd) -> bool {
    end.host == OWN_NODE
}

pub(super) fn is_unknown_pod(end: &RecordedEnd) -> bool {
    end.role == RecordedEndKind::Container && end.pod.is_none()
}

/// The start of a pod's name that it shares with the rest of its workload, going by the labels that Kubernetes' controllers set.
pub(super) fn workload_stem(pod: &Pod) -> Option<&str> {
    let stem = pod.name.rsplit_once('-').map(|(stem, _)| stem);
    if let Some(hash) = pod.labels.get("pod-template-hash") {
        // A Deployment. A long name is cut short, and then lacks the hash.
        return stem.map(|stem| stem.strip_suffix(hash).and_then(|it| it.strip_suffix('-')).unwrap_or(stem));
    }
    if let Some(job) = pod.labels.get("batch.kubernetes.io/job-name").or_else(|| pod.labels.get("job-name")) {
        // A CronJob appends the minutes since 1970 to the names of its Jobs.
        let is_time = |text: &str| text.len() >= 8 && text.bytes().all(|byte| byte.is_ascii_digit());
        return Some(job.rsplit_once('-').filter(|(_, end)| is_time(end)).map_or(job, |(name, _)| name));
    }
    // A DaemonSet or a StatefulSet.
    stem.filter(|_| pod.labels.contains_key("controller-revision-hash"))
}

/// The protocol and destination port of a flow, as in `tcp/80` or `icmp`.
#[must_use]
pub fn describe_traffic(protocol: u8, port: u16) -> String {
    match PolicyProtocol::from_number(protocol) {
        Some(PolicyProtocol::Sctp) => format!("sctp/{port}"),
        Some(PolicyProtocol::Tcp | PolicyProtocol::Udp) => format!("{}/{port}", RuleProtocol::Number(protocol)),
        None => RuleProtocol::Number(protocol).to_string(),
    }
}
