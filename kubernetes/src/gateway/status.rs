//! The status that each object should have. It says that something is served only once a proxy has it.

mod conditions;
mod gateways;
mod rollout;
mod routes;

use overlay_routes::kubernetes::{ObjectKey, ingress};

pub(super) use self::rollout::GracePeriod;
use self::rollout::{ObjectRollout, ProxyDelivery};
use super::kind::Kind;
use super::object::{KubeMetadata, StatusAuthor};
use super::objects::Staleness;
use super::outcome::ObjectVerdict;
use super::resources::status::{AddressStatus, LoadBalancerAddress, ObjectStatus};
use super::state::ControllerState;
use super::{addresses, classes};

/// The status to write for an object. `None` if it has the right one, or if more will be known in a moment.
pub(super) fn update(
    state: &ControllerState,
    object: &KubeMetadata,
    grace_period: GracePeriod,
) -> Option<ObjectStatus> {
    let id = object.id();
    let revision = match state.translated.get(&id) {
        Some(translated) if translated.generation != object.generation => return None,
        Some(translated) => translated.since_revision,
        None => 0,
    };
    let rollout = ObjectRollout { state, grace_period, revision };

    let objects = &state.objects;
    let key = &object.key;
    match state.outcome.verdicts.get(&id) {
        Some(ObjectVerdict::Class(refusal)) => gateways::class(objects.gateway_classes.get(key)?, refusal.as_ref()),
        Some(ObjectVerdict::Gateway(verdict)) => gateways::gateway(&rollout, objects.gateways.get(key)?, verdict),
        Some(ObjectVerdict::ListenerSet(verdict)) => {
            gateways::listener_set(&rollout, objects.listener_sets.get(key)?, verdict)
        }
        Some(ObjectVerdict::Route(parents)) => routes::route(&rollout, objects.routes(id.kind)?.get(key)?, parents),
        Some(ObjectVerdict::Policy(ancestors)) => {
            let old = match id.kind {
                Kind::RoutePolicy => &objects.route_policies.get(key)?.status,
                _ => &objects.backend_tls_policies.get(key)?.status,
            };
            routes::policy(object, old, ancestors)
        }
        Some(ObjectVerdict::Ingress { proxies, verdict }) => {
            ingress_status(&rollout, &objects.ingresses.get(key)?.status, proxies, verdict)
        }
        None if state.stale < Staleness::Routes && id.kind == Kind::Ingress => departed_ingress_status(state, key),
        // A route that no longer has a parent of ours loses our entries.
        None if state.stale < Staleness::Routes => routes::route(&rollout, objects.routes(id.kind)?.get(key)?, &[]),
        None => None,
    }
}

fn ingress_status(
    rollout: &ObjectRollout<'_>,
    old: &AddressStatus,
    proxies: &ObjectKey,
    verdict: &ingress::IngressVerdict,
) -> Option<ObjectStatus> {
    let objects = &rollout.state.objects;
    let class = &rollout.state.outcome.proxies.get(proxies)?.owner;
    if objects.ingress_classes.get(&class.key).is_some_and(classes::is_foreign) {
        return None;
    }

    // DNS records follow the address, so it stays while the proxies are away or the Ingress is refused.
    let had_address = !old.load_balancer.ingress.is_empty();
    // An address counts as a claim on the hosts after a restart.
    let is_host_taken =
        verdict.refusals.iter().any(|refusal| matches!(refusal, ingress::IngressRefusal::HostTaken { .. }));
    let shows_address =
        had_address && !is_host_taken || !verdict.is_refused() && rollout.delivery(proxies)? == ProxyDelivery::Done;

    let mut status = AddressStatus::default();
    if shows_address {
        for address in addresses::of(objects, proxies) {
            let hostname = if address.ip.is_none() { address.hostname } else { None };
            status.load_balancer.ingress.push(LoadBalancerAddress { ip: address.ip, hostname, ports: None });
        }
    }
    // Another controller's clients must not be led to a 503.
    if verdict.is_refused() && status != *old {
        status = AddressStatus::default();
    }
    (status != *old).then_some(ObjectStatus::Ingress(status))
}

/// Takes our address from an Ingress that we no longer serve. Another controller may have the same one, such as a node's.
fn departed_ingress_status(state: &ControllerState, key: &ObjectKey) -> Option<ObjectStatus> {
    let ingress = state.objects.ingresses.get(key)?;
    let shown = ingress.status.load_balancer.ingress.first()?;

    let is_ours = match ingress.meta.status_author? {
        StatusAuthor::ThisController => true,
        StatusAuthor::Unnamed => {
            let services = state.outcome.proxies.keys().filter_map(|proxies| state.objects.services.get(proxies));
            let mut assigned = services.flat_map(|service| &service.status.load_balancer.ingress);
            assigned.any(|address| address.ip == shown.ip && (shown.ip.is_some() || address.hostname == shown.hostname))
        }
        StatusAuthor::Other => false,
    };
    is_ours.then(|| ObjectStatus::Ingress(AddressStatus::default()))
}
