//! The Gateways of our classes: their listeners, the routes that attach to them, and the sites that result.

mod attachment;
mod auxiliary;
mod ownership;
mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_routes::gateway::TlsCredential;
use overlay_routes::kubernetes::ObjectKey;

use self::attachment::{ListenerBinding, ParentRef, RouteAttachment};
use self::ownership::HostnameOwnership;
use super::listeners::{self, ListenerState};
use super::pass::TranslationPass;
use super::rules::InheritedSettings;
use crate::gateway::kind::Kind;
use crate::gateway::object::{Gateway, KubeMetadata, ListenerSet, Route};
use crate::gateway::objects::Objects;
use crate::gateway::outcome::{
    ConditionFault, ExposedPort, ListenersVerdict, NO_LISTENER_SERVED, ObjectVerdict, ParentVerdict, ProxyGroup,
};
use crate::gateway::resources::CONTROLLER;
use crate::gateway::resources::condition::ConditionReason;
use crate::gateway::resources::gateway::FromNamespaces;
use crate::gateway::resources::reference::ObjectRef;
use crate::gateway::{parameters, workload};

/// The objects that refer to one Gateway, the oldest first.
#[derive(Default)]
struct GatewayChildren<'a> {
    listener_sets: Vec<&'a ListenerSet>,
    routes: Vec<ParentRef<'a>>,
}

pub(super) fn translate(pass: &mut TranslationPass<'_>) {
    let objects = pass.objects;
    let mut children = children_by_gateway(objects);

    for gateway in objects.gateways.iter() {
        let class = objects.gateway_classes.get(&ObjectKey::new("", &gateway.spec.gateway_class_name));
        if class.is_none_or(|class| class.spec.controller_name != CONTROLLER) {
            continue;
        }

        let GatewayChildren { listener_sets, routes } = children.remove(gateway.key()).unwrap_or_default();
        let mut state = GatewayState::read(pass, gateway, &listener_sets);
        state.attach_routes(pass, &routes);
        state.record_verdicts(pass, &listener_sets);
        state.record_proxies(pass);
    }
}

fn children_by_gateway(objects: &Objects) -> BTreeMap<ObjectKey, GatewayChildren<'_>> {
    let mut children = BTreeMap::<ObjectKey, GatewayChildren<'_>>::new();
    for set in objects.listener_sets.oldest_first() {
        if let Some(gateway) = gateway_of(set) {
            children.entry(gateway).or_default().listener_sets.push(set);
        }
    }

    let mut routes: Vec<_> = objects.all_routes().collect();
    routes.sort_by_key(|route| route.meta.age());
    for route in routes {
        for (index, reference) in route.spec.parent_refs.iter().enumerate() {
            if let Some((parent, gateway)) = resolve_parent(objects, route, reference) {
                children.entry(gateway).or_default().routes.push(ParentRef { route, index, parent });
            }
        }
    }
    children
}

fn gateway_of(set: &ListenerSet) -> Option<ObjectKey> {
    let parent = &set.spec.parent_ref;
    parent.is(Kind::Gateway).then(|| parent.key(set.namespace()))
}

/// The Gateway or ListenerSet that a route refers to, and the Gateway that serves it.
fn resolve_parent<'a>(
    objects: &'a Objects,
    route: &Route,
    reference: &ObjectRef,
) -> Option<(&'a KubeMetadata, ObjectKey)> {
    let key = reference.key(route.namespace());
    match reference.kind_or(Kind::Gateway)? {
        Kind::Gateway => Some((&objects.gateways.get(&key)?.meta, key)),
        Kind::ListenerSet => {
            let set = objects.listener_sets.get(&key)?;
            Some((&set.meta, gateway_of(set)?))
        }
        _ => None,
    }
}

/// One Gateway, while it is translated.
struct GatewayState<'a> {
    gateway: &'a Gateway,
    proxies: ObjectKey,
    refusal: Option<ConditionFault>,
    client_certificate_fault: Option<ConditionFault>,
    /// Its own listeners, and then those of each ListenerSet that it allows.
    listeners: Vec<ListenerState<'a>>,
}

impl<'a> GatewayState<'a> {
    fn read(pass: &mut TranslationPass<'a>, gateway: &'a Gateway, sets: &[&'a ListenerSet]) -> Self {
        let objects = pass.objects;
        let client_certificate = client_certificate(pass, gateway);
        let client = client_certificate.as_ref().ok().and_then(Option::as_ref);

        let mut listeners = Vec::new();
        for spec in &gateway.spec.listeners {
            listeners.push(ListenerState::read(pass, gateway, client, &gateway.meta, spec));
        }
        for set in sets.iter().filter(|set| allows_set(objects, gateway, set)) {
            for spec in &set.spec.listeners {
                listeners.push(ListenerState::read(pass, gateway, client, &set.meta, spec));
            }
        }
        listeners::refuse_conflicts(&mut listeners);

        let refusal = parameters::refusal(objects, pass.settings, gateway).or_else(|| address_refusal(gateway));
        for listener in &mut listeners {
            listener.verdict.is_served = refusal.is_none() && listener.can_be_served();
        }

        let proxies = workload::name_for(gateway.key());
        Self { gateway, proxies, refusal, client_certificate_fault: client_certificate.err(), listeners }
    }

    fn attach_routes(&mut self, pass: &mut TranslationPass<'a>, references: &[ParentRef<'a>]) {
        let attachments: Vec<_> =
            references.iter().map(|reference| reference.bind(pass.objects, &self.listeners)).collect();
        let earlier_claims = pass.earlier_claims.get(&self.proxies);
        let mut ownership = HostnameOwnership::settle(self.gateway.namespace(), &attachments, earlier_claims);

        for RouteAttachment { route, index, bindings } in attachments {
            let attached = bindings.and_then(|bindings| {
                ownership.claim(route, &bindings)?;
                Ok(self.attach(pass, route, &bindings))
            });
            let verdict = attached.unwrap_or_else(|fault| {
                // The status reports broken references even for a route that is refused.
                let unresolved = pass.route(route, &InheritedSettings::default()).unresolved.clone();
                ParentVerdict { refusal: Some(fault), unresolved, ..ParentVerdict::default() }
            });
            pass.outcome.add_parent(route.meta.id(), ParentVerdict { index, ..verdict });
        }

        for index in 0..self.listeners.len() {
            if let Err(fault) = ownership.check_listener(&self.listeners[index], &self.listeners) {
                let verdict = &mut self.listeners[index].verdict;
                verdict.refusal = Some(fault);
                verdict.is_served = false;
            }
        }
        pass.cache.claims.insert(self.proxies.clone(), ownership.claims);
    }

    fn attach(
        &mut self,
        pass: &mut TranslationPass<'a>,
        route: &'a Route,
        bindings: &[ListenerBinding<'a>],
    ) -> ParentVerdict {
        let mut verdict = ParentVerdict::default();
        for binding in bindings {
            let listener = &mut self.listeners[binding.listener];
            let translated = pass.route(route, &listener.inheritance);

            verdict.unresolved = verdict.unresolved.or_else(|| translated.unresolved.clone());
            if translated.rules.is_empty() {
                verdict.refusal = translated.invalid_rule.clone();
                continue;
            }

            verdict.invalid_rule = verdict.invalid_rule.or_else(|| translated.invalid_rule.clone());
            if listener.verdict.is_served {
                verdict.proxies.get_or_insert_with(|| self.proxies.clone());
            }
            listener.attach(binding.hostname, route, translated);
        }
        verdict
    }

    fn record_verdicts(&self, pass: &mut TranslationPass<'_>, sets: &[&ListenerSet]) {
        let mut attached_sets = 0;
        for set in sets {
            let verdict = self.set_verdict(pass.objects, set);
            if verdict.refusal.is_none() {
                attached_sets += 1;
            }
            pass.outcome.verdicts.insert(set.meta.id(), ObjectVerdict::ListenerSet(verdict.into()));
        }

        let unresolved = self
            .client_certificate_fault
            .clone()
            .or_else(|| pass.policies.unmet_demand(&self.gateway.meta, &[]))
            .or_else(|| pass.policies.stray_section(pass.objects, &self.gateway.meta));
        let mut client_checks = self.listeners.iter().filter_map(|listener| listener.config.as_ref()?.clients.as_ref());
        let verdict = ListenersVerdict {
            refusal: self.refusal.clone(),
            unresolved,
            is_insecure: client_checks.any(|check| check.is_optional),
            listener_sets: pass.objects.version(Kind::ListenerSet).is_some().then_some(attached_sets),
            ..self.listeners_verdict(&self.gateway.meta)
        };
        pass.outcome.verdicts.insert(self.gateway.meta.id(), ObjectVerdict::Gateway(verdict.into()));
    }

    fn set_verdict(&self, objects: &Objects, set: &ListenerSet) -> ListenersVerdict {
        let verdict = self.listeners_verdict(&set.meta);
        let refusal = if !allows_set(objects, self.gateway, set) {
            Some(ConditionFault::new(
                ConditionReason::NotAllowed,
                "allowedListeners of the Gateway does not admit this namespace",
            ))
        } else if let Some(fault) = &self.refusal {
            Some(fault.with_reason(ConditionReason::ParentNotAccepted))
        } else if !verdict.is_served() {
            Some(ConditionFault::new(ConditionReason::ListenersNotValid, NO_LISTENER_SERVED))
        } else {
            None
        };
        ListenersVerdict { refusal, ..verdict }
    }

    fn listeners_verdict(&self, owner: &KubeMetadata) -> ListenersVerdict {
        let own = self.listeners.iter().filter(|listener| listener.belongs_to(owner));
        let listeners = own.map(|listener| listener.verdict.clone()).collect();
        ListenersVerdict { proxies: self.proxies.clone(), listeners, ..ListenersVerdict::default() }
    }

    fn record_proxies(self, pass: &mut TranslationPass<'_>) {
        let plan = plan::build(self.gateway.namespace(), self.listeners);
        let proxies = ProxyGroup {
            owner: self.gateway.meta.id(),
            ports: plan.listeners.iter().map(ExposedPort::of).collect(),
            addresses: self
                .gateway
                .spec
                .addresses
                .iter()
                .filter_map(|address| Some(address.ip()?.to_string()))
                .collect(),
            shape: parameters::shape(pass.objects, pass.settings, self.gateway),
            plan: Arc::new(plan),
        };
        pass.outcome.proxies.insert(self.proxies, proxies);
    }
}

fn allows_set(objects: &Objects, gateway: &Gateway, set: &ListenerSet) -> bool {
    let allowed = &gateway.spec.allowed_listeners.namespaces;
    listeners::admits(objects, allowed, FromNamespaces::None, &gateway.meta, set.namespace())
}

/// The certificate that a Gateway shows to backends.
fn client_certificate(
    pass: &mut TranslationPass<'_>,
    gateway: &Gateway,
) -> Result<Option<TlsCredential>, ConditionFault> {
    let Some(reference) = &gateway.spec.tls.backend.client_certificate_ref else { return Ok(None) };
    pass.cache
        .certificates
        .resolve(pass.objects, &gateway.meta, reference, ConditionReason::InvalidClientCertificateRef)
        .map(Some)
}

fn address_refusal(gateway: &Gateway) -> Option<ConditionFault> {
    if let Some(scoped) = gateway.spec.addresses.iter().find(|address| !address.routability.is_empty()) {
        let why = format!(
            "the routability {} is not supported; remove it, and set the Service's type in the Gateway's parameters",
            scoped.routability
        );
        return Some(ConditionFault::new(ConditionReason::UnsupportedAddress, why));
    }

    let unsupported = gateway.spec.addresses.iter().find(|address| !address.is_supported())?;
    let quoted = serde_json::Value::from(unsupported.value.as_deref());
    Some(ConditionFault::new(
        ConditionReason::UnsupportedAddress,
        format!("{quoted} is not an address of the type IPAddress"),
    ))
}
