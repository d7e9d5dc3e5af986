//! Builds the plan for a Gateway's proxies from its listeners and their routes.

use std::collections::BTreeSet;
use std::sync::Arc;

use overlay_routes::gateway::{ListenerMode, PlannedListener, RouteRule, SiteRules};
use overlay_routes::kubernetes::GatewayPlan;
use overlay_routes::matching::RegexOrder;
use overlay_routes::names::HostNameMap;
use overlay_routes::rule::ValueMatch;
use overlay_routes::values::Field;

use super::auxiliary::is_auxiliary;
use crate::gateway::kind::Kind;
use crate::gateway::translate::listeners::{AttachedRoute, ListenerState, sees_host_names};

pub(super) fn build(gateway_namespace: &str, listeners: Vec<ListenerState<'_>>) -> GatewayPlan {
    let mut plan = GatewayPlan::default();
    let mut broken = Vec::new();
    for mut listener in listeners {
        let Some(config) = listener.config.take() else { continue };
        if listener.verdict.is_served {
            add_sites(&mut plan, gateway_namespace, &listener, &config);
            plan.listeners.push(config);
        } else if listener.owner.kind == Kind::Gateway && sees_host_names(config.mode) {
            broken.push(config);
        }
    }

    for config in broken {
        plan.listeners.extend(placeholder(&plan.listeners, &config));
    }
    plan
}

fn add_sites(plan: &mut GatewayPlan, gateway_namespace: &str, listener: &ListenerState<'_>, config: &PlannedListener) {
    let mut wildcard_owners = HostNameMap::default();
    for (hostname, routes) in listener.sites.iter().filter(|(hostname, _)| hostname.starts_with('*')) {
        wildcard_owners.insert(hostname, namespaces(routes));
    }

    for (hostname, routes) in &listener.sites {
        // Of several routes for one stream, the oldest gets it.
        let routes =
            if matches!(config.mode, ListenerMode::Http | ListenerMode::Https) { &routes[..] } else { &routes[..1] };
        let has_pages = routes
            .iter()
            .any(|it| it.route.meta.kind == Kind::HttpRoute && it.translated.rules.iter().any(takes_any_path));
        let rules = routes.iter().map(|AttachedRoute { route, translated }| match route.meta.kind {
            Kind::GrpcRoute if has_pages => translated.rules.iter().cloned().map(only_for_grpc).collect(),
            _ => Arc::clone(&translated.rules),
        });
        let mut site = SiteRules::new(RegexOrder::Ranked, rules.collect());

        // Another namespace's wider name must not get the requests that this site's rules leave over.
        let mut trusted = namespaces(routes);
        trusted.insert(gateway_namespace);
        // The platform's solver must not hide the tenant that serves its host under a wider name.
        let only_assists = routes
            .iter()
            .all(|AttachedRoute { route, .. }| route.namespace() == gateway_namespace && is_auxiliary(route, hostname));
        if only_assists || wildcard_owners.covering(hostname).all(|owners| owners.is_subset(&trusted)) {
            site = site.falling_through();
        }

        plan.insert_site(&config.name, hostname, Arc::new(site));
        plan.pools.extend(routes.iter().flat_map(|attached| &attached.translated.pools).cloned());
    }
}

fn namespaces<'a>(routes: &[AttachedRoute<'a>]) -> BTreeSet<&'a str> {
    routes.iter().map(|attached| attached.route.namespace()).collect()
}

/// A listener without keys or sites that takes the hosts of a broken one. A wider listener would serve them without their policies.
fn placeholder(served: &[PlannedListener], broken: &PlannedListener) -> Option<PlannedListener> {
    let same_port: Vec<_> =
        served.iter().filter(|listener| listener.port == broken.port && listener.mode != ListenerMode::Udp).collect();
    if same_port.iter().any(|listener| listener.hostname == broken.hostname) {
        return None;
    }
    Some(PlannedListener::new(&broken.name, broken.port, same_port.first()?.mode, &broken.hostname))
}

fn takes_any_path(RouteRule { rule, .. }: &RouteRule) -> bool {
    rule.exact.is_none() && rule.regex.is_none() && rule.matched().prefix.is_empty()
}

/// A GRPCRoute's rule without a method would take the browsers of an HTTPRoute for the same host.
fn only_for_grpc(mut route: RouteRule) -> RouteRule {
    if takes_any_path(&route) {
        let name = Field::try_from("content-type".to_owned()).expect("it is a header's name");
        let pattern = "application/grpc.*".to_owned().try_into().expect("it is an expression");
        route.rule.header.entry(name).or_insert(ValueMatch::Like(pattern));
    }
    route
}
