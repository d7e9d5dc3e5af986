//! Reports the rules that have a `fault`, so that one left over from a test is noticed.

use std::collections::BTreeMap;

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_routes::rule::FaultInjection;
use overlay_wire::ShellWord;

use crate::status::{MAX_SHOWN, problem};
use crate::tables::{ActiveTables, CompiledSite};

/// One fallback for each site or service that injects faults, in the order of their names.
pub(crate) fn injected_faults(tables: &ActiveTables) -> Vec<Problem> {
    let mut by_name = BTreeMap::new();

    for compiled in tables.sites.values().chain(tables.listeners.sites()) {
        if let Some(fallback) = fallback(compiled, FaultOwner::Site) {
            by_name.insert(&compiled.name, fallback);
        }
    }

    let frontends = tables.mesh.frontends.values().filter(|frontend| !frontend.is_ending());
    for compiled in frontends.flat_map(|frontend| frontend.sites()) {
        if let Some(fallback) = fallback(compiled, FaultOwner::Service) {
            by_name.insert(&compiled.name, fallback);
        }
    }

    by_name.into_values().take(MAX_SHOWN).collect()
}

#[derive(Clone, Copy)]
enum FaultOwner {
    Site,
    Service,
}

fn fallback(compiled: &CompiledSite, owner: FaultOwner) -> Option<Problem> {
    let CompiledSite { name, site, .. } = compiled;
    // The default rule is the last, and the others may only have inherited its fault.
    let index = site.rules.iter().rposition(|rule| rule.fault.as_deref().is_some_and(|fault| percent(fault) > 0.0))?;
    let fault = site.rules[index].fault.as_deref()?;
    let is_default = site.is_default_rule(index);

    let code = match owner {
        FaultOwner::Site => ProblemCode::SiteFaultInjected,
        FaultOwner::Service => ProblemCode::MeshFaultInjected,
    };
    let remedy = match owner {
        FaultOwner::Site if is_default => format!("`overlayctl site set {} --unset fault`", ShellWord(&name)),
        FaultOwner::Service if is_default => format!("`overlayctl service set {} --unset fault`", ShellWord(&name)),
        FaultOwner::Site | FaultOwner::Service => {
            "remove `fault` from the rule, or in Kubernetes from its RoutePolicy".to_owned()
        }
    };

    let what = format!("requests for {name} get {} on purpose", effect(fault)?);
    let why = format!("the rule {} has a `fault` for {} % of its requests", site.rule_name(index), percent(fault));
    Some(problem(code, what, why, format!("when the test is over, {remedy}")))
}

fn percent(fault: &FaultInjection) -> f64 {
    fault.percent.unwrap_or(100.0)
}

fn effect(fault: &FaultInjection) -> Option<String> {
    match (fault.delay, fault.status) {
        (Some(delay), Some(status)) => Some(format!("a delay of {delay} and the status {status}")),
        (Some(delay), None) => Some(format!("a delay of {delay}")),
        (None, Some(status)) => Some(format!("the status {status}")),
        (None, None) => None,
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{Kind, serve};

    #[tokio::test(start_paused = true)]
    async fn fault_is_reported_until_it_is_removed() {
        for (kind, keys, remedy) in [
            (Kind::Site, "fault.status = 500", "site set web --unset fault"),
            (Kind::Site, "[[rule]]\npath = '/a'\nfault.status = 500", "from the rule"),
            (Kind::Gateway, "fault.status = 500", "RoutePolicy"),
            (Kind::Mesh, "fault.status = 500", "service set web --unset fault"),
        ] {
            let (mut proxy, _backend) = serve(kind, keys);
            let [fallback] = &proxy.shared.fallbacks()[..] else { panic!("{kind:?} does not report {keys}") };
            assert_eq!(fallback.what, "requests for web get the status 500 on purpose");
            assert!(fallback.next.contains(remedy), "{fallback:?}");

            proxy.define("web", "to = 'web'");
            assert_eq!(proxy.shared.fallbacks(), []);
        }
    }
}
