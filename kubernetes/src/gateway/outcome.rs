//! The result of a translation: the plan of each set of proxies, and the verdict on each object.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_routes::gateway::{ListenerMode, PlannedListener};
use overlay_routes::kubernetes::service::TransportProtocol;
use overlay_routes::kubernetes::{GatewayPlan, ObjectKey, ingress};

use super::kind::{Kind, ObjectId};
use super::resources::condition::ConditionReason;
use super::resources::reference::{ObjectRef, VerbatimValue};
use super::shape::WorkloadShape;

/// The most ancestors that the status of a policy can have.
pub(super) const MAX_ANCESTORS: usize = 16;
pub(super) const NO_LISTENER_SERVED: &str = "none of its listeners can be served; see their conditions";

/// The reason and the message of a condition that is not as it should be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ConditionFault {
    pub(super) reason: ConditionReason,
    pub(super) message: String,
}

impl ConditionFault {
    pub(super) fn new(reason: ConditionReason, message: impl ToString) -> Self {
        Self { reason, message: message.to_string() }
    }

    /// The same message, for another condition.
    pub(super) fn with_reason(&self, reason: ConditionReason) -> Self {
        Self::new(reason, &self.message)
    }
}

#[derive(Debug, Default)]
pub(super) struct TranslationOutcome {
    /// By the name of their Deployment, Service and ServiceAccount.
    pub(super) proxies: BTreeMap<ObjectKey, ProxyGroup>,
    /// The routes of each Service in the mesh as JSON, by the ConfigMap that takes them to the nodes.
    pub(super) mesh: BTreeMap<ObjectKey, String>,
    pub(super) verdicts: BTreeMap<ObjectId, ObjectVerdict>,
    pub(super) notices: Vec<ClassNotice>,
}

/// A warning about a class of Ingresses, which has no status.
#[derive(Debug, Clone)]
pub(super) struct ClassNotice {
    pub(super) object: ObjectId,
    pub(super) message: String,
}

impl TranslationOutcome {
    /// Adds the verdict on a route for one of its parents.
    pub(super) fn add_parent(&mut self, route: ObjectId, verdict: ParentVerdict) {
        if let ObjectVerdict::Route(parents) = self.verdicts.entry(route).or_insert(ObjectVerdict::Route(Vec::new())) {
            parents.push(verdict);
            parents.sort_by_key(|parent| parent.index);
        }
    }
}

/// The proxies of one Gateway, or of one class of Ingresses.
#[derive(Debug, Clone)]
pub(super) struct ProxyGroup {
    /// The Gateway, or the IngressClass, which need not exist.
    pub(super) owner: ObjectId,
    /// The ports of their Service. It stays as it is while there are none.
    pub(super) ports: BTreeSet<ExposedPort>,
    /// The addresses that are asked for.
    pub(super) addresses: Vec<String>,
    /// Their objects stay as they are while a Gateway's parameters have a fault.
    pub(super) shape: Result<WorkloadShape, ConditionFault>,
    pub(super) plan: Arc<GatewayPlan>,
}

/// A port of the proxies' Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ExposedPort {
    pub(super) number: u16,
    pub(super) transport: TransportProtocol,
}

impl ExposedPort {
    pub(super) fn of(listener: &PlannedListener) -> Self {
        let transport =
            if listener.mode == ListenerMode::Udp { TransportProtocol::Udp } else { TransportProtocol::Tcp };
        Self { number: listener.port, transport }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum ObjectVerdict {
    Class(Option<ConditionFault>),
    Gateway(Box<ListenersVerdict>),
    ListenerSet(Box<ListenersVerdict>),
    /// A route, for each of its parents that is ours.
    Route(Vec<ParentVerdict>),
    /// A policy, for each of its ancestors.
    Policy(Vec<AncestorVerdict>),
    Ingress {
        proxies: ObjectKey,
        verdict: Box<ingress::IngressVerdict>,
    },
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ListenersVerdict {
    pub(super) proxies: ObjectKey,
    /// The reason why it is not accepted, whatever its listeners are.
    pub(super) refusal: Option<ConditionFault>,
    /// The fault of the certificate that a Gateway shows to backends.
    pub(super) unresolved: Option<ConditionFault>,
    /// Whether clients without a valid certificate are served.
    pub(super) is_insecure: bool,
    pub(super) listener_sets: Option<usize>,
    pub(super) listeners: Vec<ListenerVerdict>,
}

impl ListenersVerdict {
    pub(super) fn is_served(&self) -> bool {
        self.listeners.iter().any(|listener| listener.is_served)
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ListenerVerdict {
    pub(super) name: String,
    pub(super) kinds: Vec<Kind>,
    pub(super) routes: usize,
    pub(super) refusal: Option<ConditionFault>,
    pub(super) unresolved: Option<ConditionFault>,
    /// Whether the proxies get it.
    pub(super) is_served: bool,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ParentVerdict {
    /// Its position in `parentRefs`.
    pub(super) index: usize,
    /// The proxies that serve the route, if any listener that has it is served.
    pub(super) proxies: Option<ObjectKey>,
    /// The ConfigMap that has the route, if the parent is a Service.
    pub(super) config_map: Option<ObjectKey>,
    pub(super) refusal: Option<ConditionFault>,
    pub(super) unresolved: Option<ConditionFault>,
    /// The first of its rules that is not valid.
    pub(super) invalid_rule: Option<ConditionFault>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct AncestorVerdict {
    pub(super) ancestor: VerbatimValue<ObjectRef>,
    pub(super) refusal: Option<ConditionFault>,
    pub(super) unresolved: Option<ConditionFault>,
}
