//! The controller's metrics. `docs/reference/gateway.md` explains each.

use std::collections::BTreeMap;

use overlay_monitoring::PrometheusPage;

use super::outcome::ObjectVerdict;
use super::state::ControllerState;
use super::{certificates, report};
use crate::api;

pub(super) fn page(state: &ControllerState) -> PrometheusPage {
    let mut page = PrometheusPage::default();
    page.gauge("overlay_gateway_controller_leader", "1 while it holds the Lease.")
        .sample(&[], u8::from(state.is_leader));
    page.gauge("overlay_gateway_controller_ready", "1 once it has read all objects.")
        .sample(&[], u8::from(state.revision > 0));
    page.gauge("overlay_gateway_controller_problems", "Watches and writes that fail at present.")
        .sample(&[], report::problems(state).len());

    let metrics = api::metrics();
    let mut requests = page.counter("overlay_gateway_api_requests_total", "Requests to the API server.");
    for (verb, count) in &metrics.requests {
        requests.sample(&[("verb", verb)], count);
    }
    page.counter("overlay_gateway_api_failures_total", "Requests without a response, or with 429 or 5xx.")
        .sample(&[], metrics.failures);

    add_proxies(&mut page, state);
    add_objects(&mut page, state);
    add_certificates(&mut page, state);
    page
}

fn add_proxies(page: &mut PrometheusPage, state: &ControllerState) {
    let mut family = page.gauge("overlay_gateway_proxies", "The proxies of each class and Gateway.");
    for (key, _) in report::desired_proxies(state) {
        let deployment = state.objects.deployments.get(key);
        let desired = deployment.map_or(0, |deployment| deployment.spec.replicas);
        let ready = deployment.map_or(0, |deployment| deployment.status.ready_replicas);

        let name = key.to_string();
        family.sample(&[("proxies", &name), ("state", "wanted")], desired);
        family.sample(&[("proxies", &name), ("state", "ready")], ready);
        family.sample(&[("proxies", &name), ("state", "connected")], report::connected(state, key));
    }
}

fn add_objects(page: &mut PrometheusPage, state: &ControllerState) {
    let mut refused = BTreeMap::<_, usize>::new();
    for (id, verdict) in &state.outcome.verdicts {
        *refused.entry((id.kind.name(), id.key.namespace.as_str())).or_default() += usize::from(is_refused(verdict));
    }

    let mut family = page.gauge("overlay_gateway_refused_objects", "Ingresses, routes and others that are refused.");
    for ((kind, namespace), count) in refused {
        family.sample(&[("kind", kind), ("route_namespace", namespace)], count);
    }
}

fn is_refused(verdict: &ObjectVerdict) -> bool {
    match verdict {
        ObjectVerdict::Class(refusal) => refusal.is_some(),
        ObjectVerdict::Gateway(verdict) | ObjectVerdict::ListenerSet(verdict) => {
            verdict.refusal.is_some() || verdict.listeners.iter().any(|listener| listener.refusal.is_some())
        }
        ObjectVerdict::Route(parents) => parents.iter().any(|parent| parent.refusal.is_some()),
        ObjectVerdict::Policy(ancestors) => ancestors.iter().any(|ancestor| ancestor.refusal.is_some()),
        ObjectVerdict::Ingress { verdict, .. } => verdict.is_refused(),
    }
}

fn add_certificates(page: &mut PrometheusPage, state: &ControllerState) {
    let certificates = certificates::in_use(state);

    let mut expiry = page.gauge("overlay_gateway_certificate_expiry_seconds", "A certificate's end, in Unix time.");
    for ((namespace, name), validity) in &certificates {
        expiry.sample(&[("secret_namespace", namespace), ("secret", name)], validity.not_after);
    }

    let mut lifetime = page.gauge("overlay_gateway_certificate_lifetime_seconds", "A certificate's total lifetime.");
    for ((namespace, name), validity) in &certificates {
        lifetime.sample(&[("secret_namespace", namespace), ("secret", name)], validity.not_after - validity.not_before);
    }
}
