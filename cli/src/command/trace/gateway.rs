//! The path of an HTTP request through a Gateway of Kubernetes, or through the proxies of its Ingresses.

use std::net::SocketAddr;

use overlay_control::api::{GatewayRouting, TraceOutcome};
use overlay_routes::gateway::{self, SitePlan};
use overlay_routes::normalise::CheckedRequest;
use overlay_routes::rewrite::Scheme;
use overlay_routes::values::is_in;
use overlay_routes::{Reason, Rule, Site};

use super::tracer::{RequestTracer, TracedRequest, choose_rule, serve};

/// The advice for a Service without endpoints.
pub(super) const SHOW_ENDPOINTS: &str = "see the Service's endpoints with `kubectl get endpointslices`";

/// Follows a request through the best of the Gateways that listen for it. Returns the instance, if it gets that far.
pub(super) fn follow(
    tracer: &mut RequestTracer,
    traced: &mut TracedRequest,
    checked: &CheckedRequest,
    mut all: Vec<GatewayRouting>,
) -> Option<SocketAddr> {
    let parse = |it: &GatewayRouting| {
        it.sites.iter().filter_map(|(name, text)| Some((name.clone(), SitePlan::parse(text).ok()?))).collect::<Vec<_>>()
    };
    let takes_request = |site: &Site| site.route(&mut traced.head.clone(), &mut checked.clone(), traced.paths).is_ok();
    let has_rule = |it: &GatewayRouting| parse(it).iter().any(|(_, (_, site))| takes_request(site));
    all.sort_by_cached_key(|it| (!has_rule(it), it.sites.first().is_none_or(|(name, _)| name.starts_with('*'))));
    let Some(chosen) = all.first() else {
        let next = Some("see `kubectl get gateways,ingresses --all-namespaces`".to_owned());
        tracer.add(
            "gateway",
            TraceOutcome::NoRoute,
            "no Gateway has a listener for this host, port and scheme".to_owned(),
            next,
        );
        return None;
    };
    tracer.host.clone_from(&chosen.gateway);
    let others: Vec<&str> = all[1..].iter().filter(|it| has_rule(it)).map(|it| it.gateway.as_str()).collect();
    let others = if others.is_empty() { String::new() } else { format!("; {} would serve it too", others.join(", ")) };
    let place = if chosen.addresses.is_empty() {
        "its Service's node ports only (no load balancer has given it an address)".to_owned()
    } else {
        chosen.addresses.join(" and ")
    };
    let is_up = chosen.proxies > 0;
    let text =
        format!("the listener {} at {place}, with {} connected proxies{others}", chosen.listener, chosen.proxies);
    let next = (!is_up).then(|| "see `overlayctl kubernetes status`".to_owned());
    tracer.add("gateway", if is_up { TraceOutcome::Pass } else { TraceOutcome::PathDown }, text, next);
    if chosen.is_passthrough {
        tracer.pass("certificate", "the instance presents its own".to_owned());
    } else if is_up && traced.scheme == Scheme::Https {
        let from = if chosen.secrets.is_empty() {
            "no Secret, so clients do not trust it".to_owned()
        } else {
            format!("the Secret {}", chosen.secrets.join(" or "))
        };
        tracer.pass("certificate", format!("from {from}"));
    }
    let sites = is_up.then(|| parse(chosen))?;
    traced.paths = chosen.normalises_paths.into();
    let found = gateway::route(
        &sites,
        |(_, (plan, site))| (site, plan.falls_through),
        &mut traced.head,
        &mut checked.clone(),
        traced.paths,
    );
    let ((name, (plan, site)), _) = found.or_else(|| tracer.refuse("site", Reason::NoSite, "", None))?;
    tracer.pass("site", name.clone());

    // Another listener may have a site of the same name, with other backends.
    let failures =
        chosen.failures.iter().filter(|failure| failure.site == *name && chosen.pools.contains_key(&failure.service));
    tracer.note_failures(failures.cloned());

    let to = through_plan(tracer, (traced, checked), (plan, site))?;
    tracer.instance(chosen.pools.get(&to), "", SHOW_ENDPOINTS.to_owned())
}

/// Names the logins of an Ingress that its rule does not show. The trace ends if the request cannot have a certificate.
fn through_logins(
    tracer: &mut RequestTracer,
    traced: &TracedRequest,
    plan: &SitePlan,
    at: usize,
    rule: &Rule,
) -> Option<()> {
    let login = plan.entries[at].login.as_deref();
    if let Some(clients) = &plan.clients {
        if traced.scheme == Scheme::Https {
            tracer.pass("client certificate", clients.to_string());
        } else if clients.is_required() && !gateway::is_open_over_http(rule, login, traced.head.uri.path()) {
            return tracer.refuse(
                "client certificate",
                Reason::CertificateDenied,
                "",
                Some("a URL with https".to_owned()),
            );
        }
    }

    if let Some(ranges) = login.and_then(|login| login.satisfy_any.as_ref()) {
        let enough = if is_in(ranges, traced.client) { "the client's address" } else { "any one login" };
        tracer.pass("satisfy any", format!("{enough} is enough, in place of all that the next step lists"));
    }
    Some(())
}

/// Follows a request through the rules that routes have made. Returns the key of its pool.
pub(super) fn through_plan(
    tracer: &mut RequestTracer,
    (traced, checked): (&mut TracedRequest, &CheckedRequest),
    (plan, site): (&SitePlan, &Site),
) -> Option<String> {
    let at = choose_rule(tracer, site, traced, checked)?;
    if let Some(reason) = plan.entries[at].refusal() {
        let cause = &plan.entries[at].closed_because;
        let more = if cause.is_empty() { String::new() } else { format!("The rule is closed: {cause}") };
        return tracer.refuse("rule", reason, &more, None);
    }
    through_logins(tracer, traced, plan, at, &site.rules[at])?;

    let sent = traced.head.uri.clone();
    tracer.check_address(site, &site.rules[at], traced.client)?;
    let to = serve(tracer, (traced, checked), (site, &site.rules[at]))?;
    if to.service.is_empty() {
        return tracer.refuse("service", Reason::NoBackend, "", None);
    }

    if let Some(query) = plan.entries[at].nginx.as_ref().and_then(|extras| extras.query.as_ref()) {
        match query.apply(site.rules[at].regex.as_ref(), &sent, traced.head.uri.path()) {
            Ok(target) => tracer.pass("query", format!("rewrite-target turns that into {target}")),
            Err(reason) => return tracer.refuse("query", reason, "", None),
        }
    }
    Some(to.service.clone())
}
