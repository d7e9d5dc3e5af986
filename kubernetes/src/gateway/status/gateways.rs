//! The statuses of GatewayClasses, Gateways and ListenerSets.

use overlay_routes::kubernetes::ObjectKey;
use overlay_wire::ShellWord;

use super::conditions::ConditionsBuilder;
use super::rollout::{ObjectRollout, ProxyDelivery};
use crate::gateway::kind::ObjectId;
use crate::gateway::object::{Gateway, KubeMetadata, KubeObject, ListenerSet};
use crate::gateway::outcome::{ConditionFault, ListenerVerdict, ListenersVerdict, NO_LISTENER_SERVED};
use crate::gateway::resources::condition::{ConditionReason, ConditionType};
use crate::gateway::resources::gateway::{AddressType, GatewayClassSpec};
use crate::gateway::resources::reference::ObjectRef;
use crate::gateway::resources::status::{
    GatewayAddress, GatewayClassStatus, GatewayStatus, ListenerSetStatus, ListenerStatus, ObjectStatus,
    SupportedFeature,
};
use crate::gateway::state::ControllerState;
use crate::gateway::{addresses, workload};

/// The most addresses that the status of a Gateway can have.
const MAX_ADDRESSES: usize = 16;

/// The features of the Gateway API that are supported, sorted as the specification demands.
const FEATURES: &[&str] = &[
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayFrontendClientCertificateValidationInsecureFallback",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructure",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetry",
    "HTTPRouteRetryBackendTimeout",
    "HTTPRouteRetryConnectionError",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
    "UDPRoute",
];

pub(super) fn class(class: &KubeObject<GatewayClassSpec>, refusal: Option<&ConditionFault>) -> Option<ObjectStatus> {
    let mut conditions = ConditionsBuilder::new(&class.meta, &class.status.conditions);
    conditions.accepted_unless(refusal);

    let supported_features = FEATURES.iter().map(|name| SupportedFeature { name: (*name).to_owned() }).collect();
    let status = GatewayClassStatus { conditions: conditions.finish(), supported_features };
    (status != class.status).then_some(ObjectStatus::GatewayClass(status))
}

pub(super) fn gateway(
    rollout: &ObjectRollout<'_>,
    gateway: &Gateway,
    verdict: &ListenersVerdict,
) -> Option<ObjectStatus> {
    let delivery = delivery(rollout, verdict)?;
    let old = &gateway.status;

    let mut conditions = ConditionsBuilder::new(&gateway.meta, &old.conditions);
    match rollout.state.outcome.proxies.get(&verdict.proxies).map(|proxies| &proxies.shape) {
        Some(Err(fault)) if verdict.refusal.is_none() => {
            let why = format!("{}; its proxies keep their earlier size and ports", fault.message);
            conditions.accepted_unless(Some(&ConditionFault::new(fault.reason, why)));
        }
        _ => add_acceptance(&mut conditions, verdict),
    }

    let refusal = verdict.refusal.as_ref().map(|fault| fault.with_reason(ConditionReason::Invalid));
    conditions.programmed_unless(refusal.or_else(|| blocker(rollout.state, verdict, delivery)).as_ref());

    let unresolved = verdict.unresolved.clone().or_else(|| {
        let listener = verdict.listeners.iter().find(|listener| listener.unresolved.is_some())?;
        Some(ConditionFault::new(ConditionReason::ListenersNotResolved, format!("see the listener {}", listener.name)))
    });
    conditions.resolved_unless(unresolved.as_ref());

    if verdict.is_insecure {
        let warning = ConditionFault::new(
            ConditionReason::ConfigurationChanged,
            "clients without a valid certificate are served",
        );
        conditions.true_with(ConditionType::InsecureFrontendValidationMode, &warning);
    }

    let listeners = verdict.listeners.iter().map(|verdict| listener(&gateway.meta, &old.listeners, verdict, delivery));
    let status = GatewayStatus {
        conditions: conditions.finish(),
        listeners: listeners.collect(),
        addresses: addresses(rollout.state, &verdict.proxies),
        attached_listener_sets: verdict.listener_sets.or(old.attached_listener_sets),
    };
    (status != *old).then_some(ObjectStatus::Gateway(status))
}

pub(super) fn listener_set(
    rollout: &ObjectRollout<'_>,
    set: &ListenerSet,
    verdict: &ListenersVerdict,
) -> Option<ObjectStatus> {
    let delivery = delivery(rollout, verdict)?;
    let old = &set.status;

    let mut conditions = ConditionsBuilder::new(&set.meta, &old.conditions);
    conditions.accepted_unless(verdict.refusal.as_ref());
    conditions
        .programmed_unless(verdict.refusal.clone().or_else(|| blocker(rollout.state, verdict, delivery)).as_ref());

    let listeners = verdict.listeners.iter().map(|verdict| listener(&set.meta, &old.listeners, verdict, delivery));
    let status = ListenerSetStatus { conditions: conditions.finish(), listeners: listeners.collect() };
    (status != *old).then_some(ObjectStatus::ListenerSet(status))
}

fn delivery(rollout: &ObjectRollout<'_>, verdict: &ListenersVerdict) -> Option<ProxyDelivery> {
    if verdict.is_served() { rollout.delivery(&verdict.proxies) } else { Some(ProxyDelivery::NoProxy) }
}

/// A Gateway is accepted as long as one of its listeners is.
fn add_acceptance(conditions: &mut ConditionsBuilder<'_>, verdict: &ListenersVerdict) {
    let refused = verdict.listeners.iter().filter(|listener| listener.refusal.is_some());
    let refused: Vec<&str> = refused.map(|listener| listener.name.as_str()).collect();
    if verdict.refusal.is_some() || refused.is_empty() {
        conditions.accepted_unless(verdict.refusal.as_ref());
        return;
    }

    let why = format!("these listeners are not accepted: {}", refused.join(", "));
    let fault = ConditionFault::new(ConditionReason::ListenersNotValid, why);
    if refused.len() < verdict.listeners.len() {
        conditions.true_with(ConditionType::Accepted, &fault);
    } else {
        conditions.accepted_unless(Some(&fault));
    }
}

/// The reason why clients cannot use an accepted Gateway or ListenerSet.
fn blocker(state: &ControllerState, verdict: &ListenersVerdict, delivery: ProxyDelivery) -> Option<ConditionFault> {
    if !verdict.is_served() {
        return Some(ConditionFault::new(ConditionReason::Invalid, NO_LISTENER_SERVED));
    }

    let proxies = &verdict.proxies;
    if let Some(why) = workload::KINDS.iter().find_map(|kind| state.write_errors.get(&ObjectId::new(*kind, proxies))) {
        return Some(ConditionFault::new(ConditionReason::NoResources, why));
    }

    let see = |kind| {
        format!("see `kubectl -n {} describe {kind} {}`", ShellWord(&proxies.namespace), ShellWord(&proxies.name))
    };
    let assigned = addresses::of(&state.objects, proxies);
    for requested in requested_addresses(state, proxies) {
        if !assigned.iter().any(|address| address.ip.as_ref() == Some(requested)) {
            let why = format!("its Service has not got {requested}; {}", see("service"));
            return Some(ConditionFault::new(ConditionReason::AddressNotUsable, why));
        }
    }
    if assigned.is_empty() {
        let why = format!(
            "its Service has no address, which an AddressPool gives, or another load balancer; without one, set the \
             chart's value gateway.service.type to NodePort, whose addresses are those of the proxies' nodes; {}",
            see("service")
        );
        return Some(ConditionFault::new(ConditionReason::AddressNotAssigned, why));
    }

    if delivery == ProxyDelivery::NoProxy {
        let why = format!("none of its proxies has reached the controller; {}", see("deployment"));
        return Some(ConditionFault::new(ConditionReason::Pending, why));
    }
    None
}

fn requested_addresses<'a>(state: &'a ControllerState, proxies: &ObjectKey) -> &'a [String] {
    state.outcome.proxies.get(proxies).map_or(&[], |proxies| &proxies.addresses)
}

fn addresses(state: &ControllerState, proxies: &ObjectKey) -> Vec<GatewayAddress> {
    let requested = requested_addresses(state, proxies);

    let mut addresses = Vec::new();
    for assigned in addresses::of(&state.objects, proxies) {
        addresses.push(match assigned.ip {
            Some(ip) if !requested.is_empty() && !requested.contains(&ip) => continue,
            Some(ip) => GatewayAddress { r#type: AddressType::IpAddress, value: ip },
            None => GatewayAddress { r#type: AddressType::Hostname, value: assigned.hostname.unwrap_or_default() },
        });
    }
    addresses.truncate(MAX_ADDRESSES);
    addresses
}

fn listener(
    owner: &KubeMetadata,
    old: &[ListenerStatus],
    verdict: &ListenerVerdict,
    delivery: ProxyDelivery,
) -> ListenerStatus {
    let conflict = verdict.refusal.as_ref().filter(|fault| fault.reason.is_listener_conflict());
    let blocker = if verdict.is_served {
        (delivery == ProxyDelivery::NoProxy)
            .then(|| ConditionFault::new(ConditionReason::Pending, "no proxy has it yet"))
    } else {
        let cause = verdict.refusal.as_ref().or(verdict.unresolved.as_ref());
        let message = cause.map_or("its Gateway is not accepted", |fault| &fault.message);
        Some(ConditionFault::new(conflict.map_or(ConditionReason::Invalid, |fault| fault.reason), message))
    };

    let old = old.iter().find(|listener| listener.name == verdict.name);
    let mut conditions = ConditionsBuilder::new(owner, old.map_or(&[], |listener| &listener.conditions));
    conditions.accepted_unless(verdict.refusal.as_ref());
    conditions.resolved_unless(verdict.unresolved.as_ref());
    conditions.conflicted_if(conflict);
    conditions.programmed_unless(blocker.as_ref());

    ListenerStatus {
        name: verdict.name.clone(),
        supported_kinds: verdict.kinds.iter().copied().map(ObjectRef::to_kind).collect(),
        attached_routes: verdict.routes,
        conditions: conditions.finish(),
    }
}
