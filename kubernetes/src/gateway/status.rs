//! The status that each object should have. It says that something is served only once a proxy has it.
//!
//! Entries of other controllers are kept. A condition keeps its time for as long as its status stays.

use std::time::SystemTime;

use overlay_control::Timestamp;
use serde_json::{Value, json};

use super::objects::{GROUP, Key, Kind, Object, Stale, list, text};
use super::outcome::{AncestorVerdict, Fault, ListenerVerdict, ListenersVerdict, ParentVerdict, Verdict};
use super::state::State;
use super::translate::CONTROLLER;
use super::workload::KINDS;
use crate::problems::printable;

/// The longest message of a condition.
const MESSAGE_BYTES: usize = 1000;
/// The features of the Gateway API that are supported, sorted as the specification demands.
const FEATURES: &str = "BackendTLSPolicy BackendTLSPolicySANValidation GRPCRoute GRPCRouteNamedRouteRule Gateway GatewayAddressEmpty \
    GatewayBackendClientCertificate GatewayFrontendClientCertificateValidation \
    GatewayFrontendClientCertificateValidationInsecureFallback GatewayHTTPListenerIsolation \
    GatewayHTTPSListenerDetectMisdirectedRequests GatewayInfrastructure GatewayPort8080 GatewayStaticAddresses HTTPRoute \
    HTTPRoute303RedirectStatusCode HTTPRoute307RedirectStatusCode HTTPRoute308RedirectStatusCode HTTPRouteBackendProtocolH2C \
    HTTPRouteBackendProtocolWebSocket HTTPRouteBackendRequestHeaderModification HTTPRouteBackendTimeout HTTPRouteCORS \
    HTTPRouteDestinationPortMatching HTTPRouteHostRewrite HTTPRouteMethodMatching HTTPRouteNamedRouteRule \
    HTTPRouteParentRefPort HTTPRoutePathRedirect HTTPRoutePathRewrite HTTPRoutePortRedirect HTTPRouteQueryParamMatching \
    HTTPRouteRequestMirror HTTPRouteRequestMultipleMirrors HTTPRouteRequestPercentageMirror HTTPRouteRequestTimeout \
    HTTPRouteResponseHeaderModification HTTPRouteRetry HTTPRouteRetryBackendTimeout HTTPRouteRetryConnectionError \
    HTTPRouteSchemeRedirect ListenerSet ReferenceGrant TCPRoute TLSRoute TLSRouteModeMixed TLSRouteModeTerminate UDPRoute";

/// Whether the proxies have had time to connect since the controller started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Settled {
    No,
    Yes,
}

/// The conditions of one part of a status.
struct Conditions<'a> {
    /// That part as it is now.
    old: &'a Value,
    generation: i64,
    new: Vec<Value>,
}

impl<'a> Conditions<'a> {
    fn new(object: &Object, old: &'a Value) -> Self {
        Self { old, generation: object.generation, new: Vec::new() }
    }

    fn old(&self, kind: &str) -> &'a Value {
        list(&self.old["conditions"]).iter().find(|it| it["type"] == kind).unwrap_or(&Value::Null)
    }

    fn set(&mut self, (kind, status): (&str, &str), reason: &str, message: &str) {
        let old = Some(self.old(kind)).filter(|old| old["status"] == status);
        let now = || format!("{}Z", &Timestamp::from(SystemTime::now()).to_string()[..19]).into();
        self.new.push(json!({
            "type": kind, "status": status, "reason": reason, "message": printable(message, MESSAGE_BYTES),
            "observedGeneration": self.generation,
            "lastTransitionTime": old.map_or_else(now, |old| old["lastTransitionTime"].clone()),
        }));
    }

    /// A condition that is true unless there is a fault.
    fn unless(&mut self, kind: &str, fault: Option<&Fault>) {
        match fault {
            Some(fault) => self.set((kind, "False"), fault.reason, &fault.message),
            None => self.set((kind, "True"), kind, ""),
        }
    }
}

/// Works out statuses.
pub(super) struct Judge<'a> {
    pub(super) state: &'a State,
    pub(super) settled: Settled,
}

impl Judge<'_> {
    /// The fields of an object's status that differ from what they should be. `None` if none do, or if a proxy is about to say more.
    pub(super) fn changes(&self, kind: Kind, object: &Object) -> Option<Value> {
        let key = (kind, object.key.clone());
        let (verdict, arrival) = (self.state.outcome.verdicts.get(&key), self.state.arrivals.get(&key));
        // It has changed since it was translated.
        if arrival.is_some_and(|(generation, _)| *generation != object.generation) {
            return None;
        }
        let since = arrival.map_or(0, |(_, revision)| *revision);
        let wanted = match verdict {
            Some(Verdict::Class(refusal)) => class(object, refusal.as_ref()),
            Some(Verdict::Listeners(verdict)) => self.gateway((kind, object), verdict, since)?,
            Some(Verdict::Route(parents)) => self.route(object, parents, since)?,
            Some(Verdict::Policy(ancestors)) => policy(object, ancestors)?,
            Some(Verdict::Ingress(verdict)) => {
                let is_served = verdict.refusal.is_none() && self.is_in_force(&verdict.proxies, since)?;
                let has_address = !list(&object.status["loadBalancer"]["ingress"]).is_empty();
                // DNS records follow the address, so it stays while the proxies are away.
                let is_shown = is_served || verdict.refusal.is_none() && has_address;
                let shown = |it: &Value| {
                    if it["ip"].is_string() { json!({ "ip": it["ip"] }) } else { json!({ "hostname": it["hostname"] }) }
                };
                let all: Vec<Value> = self.addresses(&verdict.proxies).iter().filter(|_| is_shown).map(shown).collect();
                return (all != list(&object.status["loadBalancer"]["ingress"]))
                    .then(|| json!({ "loadBalancer": { "ingress": all } }));
            }
            None if Kind::ROUTES.contains(&kind) && self.state.stale < Stale::Routes => {
                self.route(object, &[], since)?
            }
            None => return None,
        };
        let is_same = |(field, value): (&String, &Value)| {
            object.status[field] == *value
                || object.status[field].is_null() && value.as_array().is_some_and(Vec::is_empty)
        };
        Some(wanted).filter(|wanted| !wanted.as_object().into_iter().flatten().all(is_same))
    }

    /// Whether a proxy has a revision in force; `None` if one is about to.
    fn is_in_force(&self, proxies: &Key, revision: u64) -> Option<bool> {
        match self.state.sessions.get(proxies).and_then(|sessions| sessions.values().max()) {
            Some(newest) => (*newest >= revision).then_some(true),
            None => (self.settled == Settled::Yes).then_some(false),
        }
    }

    fn addresses(&self, proxies: &Key) -> &[Value] {
        self.state.objects.get(Kind::Service, proxies).map_or(&[], |it| list(&it.status["loadBalancer"]["ingress"]))
    }

    /// Why clients cannot use the listeners that are valid.
    fn obstacle(&self, proxies: &Key, is_in_force: bool) -> Option<Fault> {
        let Key { namespace, name } = proxies;
        let (has, asked) =
            (self.addresses(proxies), self.state.outcome.proxies.get(proxies).map_or(&[][..], |it| &it.addresses));
        let see = |kind| format!("see `kubectl -n {namespace} describe {kind} {name}`");
        if let Some(why) = KINDS.iter().find_map(|kind| self.state.unwritten.get(&(proxies.clone(), *kind))) {
            Some(Fault::new("NoResources", why.clone()))
        } else if let Some(missing) = asked.iter().find(|address| !has.iter().any(|it| it["ip"] == **address)) {
            Some(Fault::new("AddressNotUsable", format!("its Service has not got {missing}; {}", see("service"))))
        } else if has.is_empty() {
            Some(Fault::new(
                "AddressNotAssigned",
                format!("its Service has no address, which an AddressPool gives; {}", see("service")),
            ))
        } else {
            (!is_in_force).then(|| {
                Fault::new("Pending", format!("none of its proxies has reached the controller; {}", see("deployment")))
            })
        }
    }

    fn gateway(&self, (kind, object): (Kind, &Object), verdict: &ListenersVerdict, since: u64) -> Option<Value> {
        let is_served = verdict.listeners.iter().any(|listener| listener.is_served);
        let is_in_force = is_served && self.is_in_force(&verdict.proxies, since)?;
        let mut conditions = Conditions::new(object, &object.status);
        let refused: Vec<&str> =
            verdict.listeners.iter().filter(|it| it.refusal.is_some()).map(|it| it.name.as_str()).collect();
        let invalid =
            Fault::new("ListenersNotValid", format!("these listeners are not accepted: {}", refused.join(", ")));
        match &verdict.refusal {
            None if refused.is_empty() || kind == Kind::ListenerSet => conditions.unless("Accepted", None),
            None if refused.len() < verdict.listeners.len() => {
                conditions.set(("Accepted", "True"), invalid.reason, &invalid.message)
            }
            refusal => conditions.unless("Accepted", refusal.as_ref().or(Some(&invalid))),
        }
        let unserved = match &verdict.refusal {
            Some(fault) if kind == Kind::ListenerSet => Some(fault.clone()),
            Some(fault) => Some(Fault::new("Invalid", fault.message.clone())),
            None if !is_served => {
                Some(Fault::new("Invalid", "none of its listeners can be served; see their conditions"))
            }
            None => self.obstacle(&verdict.proxies, is_in_force),
        };
        conditions.unless("Programmed", unserved.as_ref());
        let listeners: Vec<Value> = verdict.listeners.iter().map(|it| listener(object, it, is_in_force)).collect();
        if kind == Kind::ListenerSet {
            return Some(json!({ "conditions": conditions.new, "listeners": listeners }));
        }
        let unresolved = verdict.listeners.iter().find(|listener| listener.references.is_some());
        let unresolved =
            unresolved.map(|it| Fault::new("ListenersNotResolved", format!("see the listener {}", it.name)));
        conditions.unless("ResolvedRefs", verdict.references.as_ref().or(unresolved.as_ref()));
        if verdict.is_insecure {
            let message = "clients without a valid certificate are served";
            conditions.set(("InsecureFrontendValidationMode", "True"), "ConfigurationChanged", message);
        }
        let asked = self.state.outcome.proxies.get(&verdict.proxies).map_or(&[][..], |it| &it.addresses);
        let address = |it: &Value| match it["ip"].as_str() {
            Some(ip) => (asked.is_empty() || asked.iter().any(|own| own == ip))
                .then(|| json!({ "type": "IPAddress", "value": ip })),
            None => Some(json!({ "type": "Hostname", "value": text(&it["hostname"]) })),
        };
        let addresses: Vec<Value> = self.addresses(&verdict.proxies).iter().filter_map(address).collect();
        let mut status = json!({ "conditions": conditions.new, "listeners": listeners, "addresses": addresses });
        verdict.listener_sets.inspect(|count| status["attachedListenerSets"] = json!(count));
        Some(status)
    }

    fn route(&self, route: &Object, parents: &[ParentVerdict], since: u64) -> Option<Value> {
        let entry = |parent: &ParentVerdict| {
            let reference = &route.spec["parentRefs"][parent.at];
            let mut conditions = Conditions::new(route, own_entry(&route.status["parents"], ("parentRef", reference)));
            let was = conditions.old("Accepted");
            // A restart of the proxies or of the controller does not rewrite every route.
            let was_accepted = was["status"] == "True" && was["observedGeneration"] == route.generation;
            let unwritten = parent.config_map.as_ref().filter(|key| !was_accepted && !self.state.is_written(key));
            match (unwritten, parent.proxies.as_ref().filter(|_| parent.refusal.is_none() && !was_accepted)) {
                (Some(key), _) => {
                    let why = self.state.unwritten.get(&(key.clone(), Kind::ConfigMap))?;
                    conditions.set(("Accepted", "Unknown"), "Pending", why);
                }
                (_, Some(proxies)) if !self.is_in_force(proxies, since)? => {
                    conditions.set(
                        ("Accepted", "Unknown"),
                        "Pending",
                        "it is valid, but no proxy of the Gateway runs yet",
                    );
                }
                _ => conditions.unless("Accepted", parent.refusal.as_ref()),
            }
            conditions.unless("ResolvedRefs", parent.references.as_ref());
            parent.flaw.as_ref().inspect(|it| conditions.set(("PartiallyInvalid", "True"), it.reason, &it.message));
            Some(json!({ "parentRef": reference, "controllerName": CONTROLLER, "conditions": conditions.new }))
        };
        Some(json!({ "parents": merged(&route.status["parents"], parents.iter().map(entry).collect::<Option<_>>()?)? }))
    }
}

fn class(class: &Object, refusal: Option<&Fault>) -> Value {
    let mut conditions = Conditions::new(class, &class.status);
    conditions.unless("Accepted", refusal);
    let features: Vec<Value> = FEATURES.split(' ').map(|name| json!({ "name": name })).collect();
    json!({ "conditions": conditions.new, "supportedFeatures": features })
}

fn listener(owner: &Object, verdict: &ListenerVerdict, is_in_force: bool) -> Value {
    let old = list(&owner.status["listeners"]).iter().find(|it| it["name"] == verdict.name);
    let mut conditions = Conditions::new(owner, old.unwrap_or(&Value::Null));
    conditions.unless("Accepted", verdict.refusal.as_ref());
    conditions.unless("ResolvedRefs", verdict.references.as_ref());
    let conflict = verdict.refusal.as_ref().filter(|fault| fault.reason.ends_with("Conflict"));
    match conflict {
        Some(fault) => conditions.set(("Conflicted", "True"), fault.reason, &fault.message),
        None => conditions.set(("Conflicted", "False"), "NoConflicts", ""),
    }
    let cause = verdict
        .refusal
        .as_ref()
        .or(verdict.references.as_ref())
        .map_or("its Gateway is not accepted", |it| &it.message);
    let unserved = match verdict.is_served {
        true => (!is_in_force).then(|| Fault::new("Pending", "no proxy has it yet")),
        false => Some(Fault::new(conflict.map_or("Invalid", |fault| fault.reason), cause)),
    };
    conditions.unless("Programmed", unserved.as_ref());
    let kinds: Vec<Value> = verdict.kinds.iter().map(|kind| json!({ "group": GROUP, "kind": kind.name() })).collect();
    json!({ "name": verdict.name, "supportedKinds": kinds, "attachedRoutes": verdict.routes, "conditions": conditions.new })
}

fn policy(policy: &Object, ancestors: &[AncestorVerdict]) -> Option<Value> {
    let entry = |verdict: &AncestorVerdict| {
        let mut conditions =
            Conditions::new(policy, own_entry(&policy.status["ancestors"], ("ancestorRef", &verdict.ancestor)));
        conditions.unless("Accepted", verdict.refusal.as_ref());
        conditions.unless("ResolvedRefs", verdict.references.as_ref());
        json!({ "ancestorRef": verdict.ancestor, "controllerName": CONTROLLER, "conditions": conditions.new })
    };
    Some(json!({ "ancestors": merged(&policy.status["ancestors"], ancestors.iter().map(entry).collect())? }))
}

fn own_entry<'a>(entries: &'a Value, (field, reference): (&str, &Value)) -> &'a Value {
    list(entries)
        .iter()
        .find(|it| it["controllerName"] == CONTROLLER && it[field] == *reference)
        .unwrap_or(&Value::Null)
}

/// The entries of other controllers, and then ours. `None` if ours are as they should be, wherever they stand.
fn merged(old: &Value, own: Vec<Value>) -> Option<Vec<Value>> {
    let (known, others): (Vec<_>, Vec<_>) = list(old).iter().partition(|entry| entry["controllerName"] == CONTROLLER);
    (!known.into_iter().eq(&own)).then(|| others.into_iter().cloned().chain(own).collect())
}
