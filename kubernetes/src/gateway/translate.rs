//! Translates all objects into plans and verdicts. It does no input or output, and a fault in one object affects only that object.

mod backends;
mod gateways;
mod hosts;
mod ingresses;
mod listeners;
mod pass;
mod policy;
mod references;
mod rules;
mod services;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::backends::Backends;
use self::gateways::Attachment;
pub(super) use self::pass::Memory;
use self::pass::Pass;
use self::policy::Policies;
use super::objects::{Key, Kind, Object, Objects, list, text};
use super::outcome::{Fault, Outcome, Verdict};
use super::settings::GatewaySettings;

/// The controller that a GatewayClass names.
pub(super) const CONTROLLER: &str = "overlay.internal/gateway";

pub(super) fn translate(objects: &Objects, settings: &GatewaySettings, memory: &mut Memory) -> Outcome {
    let backends = Backends::new(objects, settings);
    let mut pass = Pass {
        policies: Arc::clone(memory.policies.get_or_insert_with(|| Arc::new(Policies::new(&backends)))),
        earlier_rules: std::mem::take(&mut memory.rules),
        earlier_claims: std::mem::take(&mut memory.claims),
        outcome: Outcome::default(),
        backends,
        memory,
    };
    for class in objects.all(Kind::GatewayClass).filter(|class| class.spec["controllerName"] == CONTROLLER) {
        let why = "this controller takes no parameters; use the chart's values";
        let refusal = class.spec.get("parametersRef").map(|_| Fault::new("InvalidParameters", why));
        pass.outcome.verdicts.insert((Kind::GatewayClass, class.key.clone()), Verdict::Class(refusal));
    }
    let is_ours = |gateway: &&Object| {
        pass.outcome.verdicts.contains_key(&(Kind::GatewayClass, Key::new("", text(&gateway.spec["gatewayClassName"]))))
    };
    let gateways = objects.all(Kind::Gateway).filter(is_ours);
    let mut gateways: BTreeMap<_, _> = gateways.map(|it| (&it.key, (it, Vec::new(), Vec::new()))).collect();
    let gateway_of = |set: &Object| {
        let reference = &set.spec["parentRef"];
        Kind::Gateway.is_named_by(reference, Kind::Gateway).then(|| Key::named_by(reference, &set.key.namespace))
    };
    for set in objects.by_age(Kind::ListenerSet) {
        gateway_of(set)
            .and_then(|key| gateways.get_mut(objects.get(Kind::Gateway, &key).map(|it| &it.key)?))
            .into_iter()
            .for_each(|it| it.1.push(set));
    }
    for (kind, route) in Kind::ROUTES.into_iter().flat_map(|kind| objects.all(kind).map(move |route| (kind, route))) {
        for (at, reference) in list(&route.spec["parentRefs"]).iter().enumerate() {
            let parent =
                [Kind::Gateway, Kind::ListenerSet].into_iter().find(|it| it.is_named_by(reference, Kind::Gateway));
            let parent =
                parent.and_then(|it| Some((it, objects.get(it, &Key::named_by(reference, &route.key.namespace))?)));
            let Some(parent) = parent else { continue };
            let gateway = if parent.0 == Kind::Gateway {
                Some(parent.1)
            } else {
                gateway_of(parent.1).and_then(|key| objects.get(Kind::Gateway, &key))
            };
            if let Some((.., attachments)) = gateway.and_then(|gateway| gateways.get_mut(&gateway.key)) {
                attachments.push(Attachment { route: (kind, route), at, parent });
            }
        }
    }
    for (gateway, sets, attachments) in gateways.into_values() {
        gateways::translate(&mut pass, gateway, &sets, attachments);
    }
    services::translate(&mut pass);
    let Pass { backends, policies, outcome, .. } = &mut pass;
    let used: Vec<_> = outcome.proxies.values().map(|proxies| (&proxies.owner.1, &proxies.plan.pools)).collect();
    for policy in objects.all(Kind::BackendTlsPolicy) {
        outcome
            .verdicts
            .insert((Kind::BackendTlsPolicy, policy.key.clone()), Verdict::Policy(backends.judge(policy, &used)));
    }
    for policy in objects.all(Kind::RoutePolicy) {
        outcome
            .verdicts
            .insert((Kind::RoutePolicy, policy.key.clone()), Verdict::Policy(policies.judge(backends, policy)));
    }
    ingresses::translate(&mut pass);
    pass.outcome
}
