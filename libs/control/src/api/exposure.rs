//! The exposure report: the entry points of the cluster, what one source can reach, and what a change opens or closes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::request_table::requests;
use crate::name_list::first_names;

/// The most entry points that a change names as opened, and as closed.
const MAX_NOTED: usize = 5;

/// The note in the lists of a Kubernetes node.
pub const INGRESSES_ELSEWHERE: &str = "Ingresses, Gateways and the ports of the issuer and for health checks are listed only with --kubeconfig or outside the nodes, and never with --from";

requests! {
    /// Requests about what is open.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum ExposureRequest, mod calls {
        /// Every entry point of the cluster.
        List => changes: false; answer: ExposureReport,
        /// Everything that one source can reach.
        Reach {
            /// A container, pod, project, device or address.
            from: String,
        } => changes: false; answer: ExposureReport,
    }
}

/// A list of entry points, and how far it can be trusted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExposureReport {
    /// The entry points, the most open first.
    pub ways: Vec<EntryPoint>,
    /// The hosts whose entry points are missing.
    pub unanswered: Vec<UnansweredHost>,
    /// Other limits of the list.
    pub notes: Vec<String>,
}

/// A host that has not said what it has open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnansweredHost {
    /// Its name.
    pub host: String,
    /// The reason.
    pub why: String,
}

/// One entry point to something in the cluster, or a path from a container to the outside.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct EntryPoint {
    /// How widely it is open.
    pub openness: Openness,
    /// Its kind.
    pub kind: EntryPointKind,
    /// The name, address or port that is called. For an entry point that begins at a source, the name of that source.
    pub name: String,
    /// The hosts at which it begins; none if that can be any.
    pub hosts: Vec<String>,
    /// A description of the clients that may use it.
    pub who: String,
    /// The containers, services, networks or servers behind it.
    pub leads_to: Vec<String>,
    /// For an entry point that begins at a source, the protocols and ports, such as `tcp/80`; none if all are open.
    pub traffic: Vec<String>,
    /// Whether rules refuse some of its HTTP requests.
    pub limits_requests: bool,
    /// The rules, labels and keys that decide who may use it.
    pub decided_by: Vec<String>,
}

/// How widely an entry point is open, from the most to the least.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Openness {
    /// Any address may use it, perhaps with exceptions.
    #[default]
    Anybody,
    /// Any address may call it, and needs a password, a token or a key.
    Authenticated,
    /// Only some addresses, devices or containers may use it.
    Restricted,
    /// It is refused to all, or nothing is behind it.
    Nobody,
}

/// The kind of an entry point.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryPointKind {
    /// A rule of a site.
    #[default]
    Site,
    /// A rule of an Ingress or a Gateway in Kubernetes.
    Ingress,
    /// A published port.
    Port,
    /// A port of a service's public address.
    Public,
    /// A NodePort.
    NodePort,
    /// A load balancer's or external address of a Kubernetes Service.
    Balancer,
    /// A port of the daemon or a proxy.
    Listener,
    /// A device's tunnel.
    Device,
    /// An announced network, or a trusted source.
    Network,
    /// A foreign peer.
    Peer,
    /// A container's or host's own connections.
    Direct,
}

impl EntryPointKind {
    /// Its name in tables and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Site => "site",
            Self::Ingress => "ingress",
            Self::Port => "port",
            Self::Public => "public",
            Self::NodePort => "node_port",
            Self::Balancer => "balancer",
            Self::Listener => "listener",
            Self::Device => "device",
            Self::Network => "network",
            Self::Peer => "peer",
            Self::Direct => "direct",
        }
    }
}

impl EntryPoint {
    /// Its first destinations, with the traffic that reaches them.
    #[must_use]
    pub fn destination(&self) -> String {
        let mut limits = self.traffic.clone();
        limits.extend(self.limits_requests.then(|| "some requests".to_owned()));

        let names = first_names(&self.leads_to);
        if limits.is_empty() { names } else { format!("{names} ({})", limits.join(", ")) }
    }

    /// Sorts entry points, and joins those that differ only in their hosts. A port on all addresses of both families gets the name `*:PORT`.
    #[must_use]
    pub fn joined(entry_points: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut entry_points = BTreeSet::from_iter(entry_points);
        let of_ipv4 =
            Vec::from_iter(entry_points.iter().filter(|entry_point| entry_point.name.starts_with("0.0.0.0:")).cloned());
        for entry_point in of_ipv4 {
            let named =
                |address| Self { name: entry_point.name.replacen("0.0.0.0", address, 1), ..entry_point.clone() };
            if entry_points.remove(&named("[::]")) {
                entry_points.remove(&entry_point);
                entry_points.insert(named("*"));
            }
        }

        let mut hosts_of = BTreeMap::<Self, BTreeSet<String>>::new();
        for mut entry_point in entry_points {
            let hosts = std::mem::take(&mut entry_point.hosts);
            hosts_of.entry(entry_point).or_default().extend(hosts);
        }
        hosts_of
            .into_iter()
            .map(|(entry_point, hosts)| Self { hosts: hosts.into_iter().collect(), ..entry_point })
            .collect()
    }
}

/// As in `shop to anybody, by site shop.example.com on h1`.
impl fmt::Display for EntryPoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} to {}", self.destination(), self.who)?;
        if self.kind < EntryPointKind::Device {
            write!(out, ", by {} {}", self.kind.name(), self.name)?;
        }
        if self.hosts.is_empty() { Ok(()) } else { write!(out, " on {}", first_names(&self.hosts)) }
    }
}

/// The effect of a change on the entry points of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExposureChange {
    /// The entry points that it opens, each with the clients that gain it.
    pub opened: Vec<EntryPoint>,
    /// The entry points that it closes, each with the clients that lose it.
    pub closed: Vec<EntryPoint>,
    /// The reasons why it may open more.
    pub doubts: Vec<String>,
}

impl ExposureChange {
    /// Whether it is certain that nothing opens.
    #[must_use]
    pub fn opens_nothing(&self) -> bool {
        self.opened.is_empty() && self.doubts.is_empty()
    }

    /// Describes it in a few lines.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for (verb, entry_points) in [("opens", &self.opened), ("closes", &self.closed)] {
            notes.extend(entry_points.iter().take(MAX_NOTED).map(|entry_point| format!("{verb} {entry_point}")));
            notes.extend(
                (entry_points.len() > MAX_NOTED)
                    .then(|| format!("{verb} {} more entry points", entry_points.len() - MAX_NOTED)),
            );
        }
        notes.extend(self.doubts.iter().map(|why| format!("cannot tell all that this opens: {why}")));
        notes
    }
}
