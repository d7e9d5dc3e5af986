//! The rules of Ingresses and Gateways as rows of `overlayctl exposure`. It runs in the pod of their controller.

use overlay_control::api::{EntryPoint, EntryPointKind, ExposureReport, GatewayRouting, Openness, call};
use overlay_control::codes::exit;
use overlay_control::first_names;
use overlay_definitions::exposure::{NameScope, site_entry_points};
use overlay_routes::gateway::{RuleEntry, SitePlan, VerifyClient};

use crate::command::Context;
use crate::output::CliResult;

pub(super) fn run_here(context: &mut Context<'_>) -> CliResult {
    let mut exposure = ExposureReport::default();
    for listener in context.call(call::site::Listeners)?.unwrap_or_default() {
        for (host, text) in &listener.sites {
            match entry_points_of(&listener, host, text) {
                Some(entry_points) => exposure.ways.extend(entry_points),
                None => exposure.notes.push(format!("the rules of {host} at {} cannot be read", listener.gateway)),
            }
        }
    }
    context.output.stream("exposure", &exposure)?;
    Ok(exit::OK)
}

fn entry_points_of(listener: &GatewayRouting, host: &str, text: &str) -> Option<Vec<EntryPoint>> {
    let (plan, site) = SitePlan::parse(text).ok()?;
    let demands_certificate =
        listener.demands_certificate || plan.clients.as_ref().is_some_and(|it| it.verify == VerifyClient::On);
    let mut entry_points = site_entry_points(&format!("{host}:{}", listener.port), &site, NameScope::Outer);

    for (entry_point, entry) in entry_points.iter_mut().zip(&plan.entries) {
        entry_point.kind = EntryPointKind::Ingress;
        entry_point.decided_by.insert(0, listener.gateway.clone());
        add_entry(entry_point, entry);

        if demands_certificate && !entry.login.as_ref().is_some_and(|login| login.is_challenge) {
            entry_point.openness = entry_point.openness.max(Openness::Authenticated);
            entry_point.who += " with a certificate";
        }
        let mut pools = entry.backends.iter().filter_map(|backend| listener.pools.get(backend.pool.as_ref()?));
        let outage = if listener.proxies == 0 {
            "no proxy runs"
        } else if entry.refusal().is_some() {
            "it is refused, or has no backend"
        } else if !entry.backends.is_empty() && pools.all(Vec::is_empty) {
            "it has no endpoint"
        } else {
            continue;
        };
        (entry_point.openness, entry_point.who) = (Openness::Nobody, format!("nobody: {outage}"));
    }
    Some(entry_points)
}

/// Adds the ranges that `satisfy: any` lets past the login.
fn add_entry(entry_point: &mut EntryPoint, entry: &RuleEntry) {
    let ranges = entry.login.as_ref().and_then(|login| login.satisfy_any.as_deref()).unwrap_or_default();
    if ranges.is_empty() || entry_point.openness != Openness::Authenticated {
        return;
    }

    entry_point.who += &format!("; {} without a login", first_names(ranges.iter().map(|range| range.0.to_string())));
    entry_point.decided_by.push("`satisfy`".to_owned());
    if ranges.iter().any(|range| range.0.is_default_route()) {
        entry_point.openness = Openness::Anybody;
    }
}
