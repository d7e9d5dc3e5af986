//! The result of a translation: the plan of each set of proxies, and the verdict on each object.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_routes::gateway::Listener;
use serde_json::Value;

use super::objects::{Key, Kind};

/// The reason and the message of a condition that is not as it should be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Fault {
    pub(super) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// By the name of their Deployment, Service and ServiceAccount.
    pub(super) proxies: BTreeMap<Key, Proxies>,
    /// The routes of each Service in the mesh as JSON, by the ConfigMap that takes them to the nodes.
    pub(super) mesh: BTreeMap<Key, String>,
    pub(super) verdicts: BTreeMap<(Kind, Key), Verdict>,
}

impl Outcome {
    /// Adds the verdict on a route for one of its parents.
    pub(super) fn add_parent(&mut self, route: (Kind, Key), verdict: ParentVerdict) {
        if let Verdict::Route(parents) = self.verdicts.entry(route).or_insert(Verdict::Route(Vec::new())) {
            parents.push(verdict);
            parents.sort_by_key(|parent| parent.at);
        }
    }
}

/// The proxies of one Gateway, or of all Ingresses.
#[derive(Debug, Clone)]
pub(super) struct Proxies {
    /// The Gateway or the IngressClass. The proxies are deleted with it.
    pub(super) owner: (Kind, Key),
    /// The ports of their Service, each with whether it is for UDP. It stays as it is while there are none.
    pub(super) ports: BTreeSet<(u16, bool)>,
    /// The addresses that are asked for.
    pub(super) addresses: Vec<String>,
    pub(super) plan: Arc<Plan>,
}

/// Everything that one set of proxies serves, except for the instances.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) listeners: Vec<Listener>,
    /// The texts of sites, by listener and name.
    pub(super) sites: BTreeMap<String, BTreeMap<String, Arc<str>>>,
    pub(super) pools: BTreeSet<Arc<Pool>>,
}

/// A source of instances.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pool {
    /// Its name in rules, which people see too.
    pub(super) key: String,
    pub(super) source: Source,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// A Service, and the name of its port.
    Service(Key, String),
    /// A name in DNS, and a port.
    Name(String, u16),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Verdict {
    Class(Option<Fault>),
    /// A Gateway or a ListenerSet.
    Listeners(Box<ListenersVerdict>),
    /// A route, for each of its parents that is ours.
    Route(Vec<ParentVerdict>),
    /// A policy, for each of its ancestors.
    Policy(Vec<AncestorVerdict>),
    Ingress(IngressVerdict),
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ListenersVerdict {
    pub(super) proxies: Key,
    /// Why it is not accepted, whatever its listeners are.
    pub(super) refusal: Option<Fault>,
    /// The fault of the certificate that a Gateway shows to backends.
    pub(super) references: Option<Fault>,
    /// Whether clients without a valid certificate are served.
    pub(super) is_insecure: bool,
    pub(super) listener_sets: Option<usize>,
    pub(super) listeners: Vec<ListenerVerdict>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ListenerVerdict {
    pub(super) name: String,
    pub(super) kinds: Vec<Kind>,
    pub(super) routes: usize,
    pub(super) refusal: Option<Fault>,
    pub(super) references: Option<Fault>,
    /// Whether the proxies get it.
    pub(super) is_served: bool,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ParentVerdict {
    /// Its position in `parentRefs`.
    pub(super) at: usize,
    /// The proxies that serve the route, if any listener that has it is served.
    pub(super) proxies: Option<Key>,
    /// The ConfigMap that has the route, if the parent is a Service.
    pub(super) config_map: Option<Key>,
    pub(super) refusal: Option<Fault>,
    pub(super) references: Option<Fault>,
    /// The first of its rules that is not valid.
    pub(super) flaw: Option<Fault>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct AncestorVerdict {
    pub(super) ancestor: Value,
    pub(super) refusal: Option<Fault>,
    pub(super) references: Option<Fault>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct IngressVerdict {
    pub(super) proxies: Key,
    pub(super) refusal: Option<String>,
    /// The ways in which it is served differently than it asks.
    pub(super) warnings: Vec<String>,
}
