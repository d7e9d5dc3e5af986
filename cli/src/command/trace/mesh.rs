//! The path of a request between services: the proxy of the client's host, its rule and an instance, the packets from the real client to
//! that instance, and the verdict of the instance's host.

use std::net::{IpAddr, SocketAddr};

use http::request::Parts;
use overlay_control::api::{
    MESH_STEP, MeshRules, MeshService, MeshTables, Trace, TraceOutcome, UpstreamFailure, call, pool_key,
};
use overlay_control::codes::Code;
use overlay_routes::gateway::SitePlan;
use overlay_routes::normalise::PathForm;
use overlay_routes::rewrite::Scheme;
use overlay_routes::{Reason, Rule, Site, ValidationError, forwarded, mesh, normalise};
use overlay_wire::ShellWord;

use super::gateway::{SHOW_ENDPOINTS, through_plan};
use super::source;
use super::tracer::{RequestTracer, TracedRequest, begin, choose_rule, packet, serve};
use crate::args::TraceArgs;
use crate::command::Context;
use crate::output::CliError;

/// Traces the connection for a URL's host and port. `None` if they are those of no service and no container.
pub(super) fn connect(
    context: &mut Context<'_>,
    args: &TraceArgs,
    (host, port): (&str, u16),
    is_inside: impl Fn(IpAddr) -> bool,
) -> Result<Option<Trace>, CliError> {
    let host = host.trim_matches(['[', ']']).trim_end_matches('.');
    let mut refusal = None;
    for to in candidate_names(context, &args.from, host) {
        match source::ask(context, packet(args, &args.from, (&to, port)).0) {
            Ok(mut trace) => {
                let is_service = trace.steps.first().is_some_and(|it| [MESH_STEP, "service"].contains(&&*it.step));
                if is_service && !host.contains('.') && trace.names.source_pod.is_none() && !args.from.contains('/') {
                    trace.missing.get_or_insert(format!("whether the client resolves `{host}`: no container has that name, and the service's is below `svc`"));
                }
                return Ok((is_service || is_inside(trace.to)).then_some(trace));
            }
            Err(CliError::Api(error)) if error.code == Code::NotFound.name() => {}
            Err(CliError::Api(error)) if error.code == Code::Invalid.name() => refusal = Some(error),
            Err(other) => return Err(other),
        }
    }
    refusal.map_or(Ok(None), |error| Err(error.into()))
}

/// The names under which the daemon may know a host name, the likeliest first.
fn candidate_names(context: &mut Context<'_>, client: &str, host: &str) -> Vec<String> {
    if host.parse::<IpAddr>().is_ok() {
        return vec![host.to_owned()];
    }
    let domain = context.call(call::dns::Status).map(|status| status.domain).unwrap_or_default();
    let own = Some(host.strip_suffix(&format!(".svc.{domain}")).unwrap_or(host)).filter(|name| !name.contains('.'));
    let in_cluster = match host.split('.').collect::<Vec<_>>()[..] {
        [name] => client.rsplit('/').nth(1).map(|namespace| format!("svc/{namespace}/{name}")),
        [name, namespace] | [name, namespace, "svc", ..] => Some(format!("svc/{namespace}/{name}")),
        _ => None,
    };
    // By its address, because a container may have the service's name too.
    let services = own.and_then(|name| context.call(call::service::Show { name: name.to_owned() }).ok());
    let addresses = services.into_iter().flatten().flat_map(|service| service.vips).map(|address| address.to_string());
    // A client's resolver looks a bare name up among the containers.
    let container = (own == Some(host) && in_cluster.is_none()).then(|| format!("{host}.ctr.{domain}"));
    container.into_iter().chain(addresses).chain(in_cluster).chain([host.to_owned()]).collect()
}

/// Follows a request on a traced connection.
pub(super) fn follow(
    context: &mut Context<'_>,
    args: &TraceArgs,
    head: Parts,
    mut connection: Trace,
) -> Result<Trace, CliError> {
    let mut traced = TracedRequest {
        head,
        scheme: Scheme::Http,
        client: connection.from,
        is_inside: true,
        paths: PathForm::default(),
    };
    let mut trace = Trace {
        port: connection.port,
        names: connection.names.clone(),
        missing: connection.missing.clone().filter(|_| connection.steps.len() > 1),
        ..begin(args, &traced, connection.to)
    };
    let host = connection.steps.first().map(|step| step.host.clone()).unwrap_or_default();
    let mut tracer = RequestTracer::new(host);
    // A connection reaches the proxy only if an instance would admit it.
    if connection.outcome != TraceOutcome::Pass || connection.steps.first().is_none_or(|step| step.step != MESH_STEP) {
        return Ok(tracer.follow_packets(&mut traced, connection, trace));
    }
    tracer.steps.push(connection.steps.swap_remove(0));
    let tables = context.call(call::mesh::Tables)?;
    let service = tables.services.iter().find(|it| it.port == connection.port && it.addresses.contains(&connection.to));
    let namespace = connection.names.source_pod.as_deref().and_then(|pod| Some(pod.split_once('/')?.0));
    let instance = match service {
        Some(service) => {
            let failures = context.call(call::mesh::Status)?.failures;
            tracer.note_failures(failures.into_iter().filter(|failure| concerns(failure, service, &tables)));
            route(&mut tracer, &mut traced, (&tables, service), namespace)
        }
        None => tracer.refuse("rule", Reason::NotInMesh, "", None),
    };
    // The rule may lead to another pod than the connection did.
    trace.names.destination_pod = None;
    match instance {
        Some(instance) => tracer.reach(context, (args, &mut traced), (connection.from, instance), trace),
        None => Ok(tracer.end(trace)),
    }
}

/// Whether a failure belongs to this port of a service.
fn concerns(failure: &UpstreamFailure, service: &MeshService, tables: &MeshTables) -> bool {
    let mut instances = service.pools.iter().filter_map(|key| tables.pools.get(key)).flatten();
    failure.site == service.name && instances.any(|instance| instance.address == failure.address)
}

/// Follows a request through the client's proxy. Returns its instance, if it gets that far.
fn route(
    tracer: &mut RequestTracer,
    traced: &mut TracedRequest,
    (tables, service): (&MeshTables, &MeshService),
    namespace: Option<&str>,
) -> Option<SocketAddr> {
    if let Some(Ok(settings)) = tables.settings.as_deref().map(mesh::settings) {
        traced.paths = settings.normalise_paths;
    }

    let checked =
        normalise::framing(&mut traced.head).map_or_else(|reason| tracer.refuse("request", reason, "", None), Some)?;
    let (pool, next) = match &service.rules {
        MeshRules::Site(rules) => {
            let site = readable(tracer, Site::parse(&rules.name, &rules.text))?;
            let identity: Vec<_> = site.rules.iter().flat_map(Rule::identity_fields).cloned().collect();
            forwarded::remove_alike(&mut traced.head.headers, &identity);
            let rule = &site.rules[choose_rule(tracer, &site, traced, &checked)?];
            if let Some(auth) = &rule.forward_auth {
                tracer.note_login(&auth.to.to_string(), tables.pools.get(&pool_key(&auth.to, &rules.scope)), "", &[]);
            }
            tracer.check_address(&site, rule, traced.client)?;
            let to = serve(tracer, (traced, &checked), (&site, rule))?;
            (pool_key(to, &rules.scope), format!("see `overlayctl service show {}`", ShellWord(&to.service)))
        }
        MeshRules::Plans(plans) => {
            let text = namespace.and_then(|it| plans.get(it)).or_else(|| plans.get(""));
            let text = text.or_else(|| tracer.refuse("rule", Reason::NoBackend, "", None))?;
            let (plan, site) = readable(tracer, SitePlan::parse(text))?;
            (through_plan(tracer, (traced, &checked), (&plan, &site))?, SHOW_ENDPOINTS.to_owned())
        }
    };
    let mut instances = tables.pools.get(&pool).cloned().unwrap_or_default();
    instances.retain(|it| it.address.is_ipv4() == traced.client.is_ipv4());
    // A path to another container is more informative than a hairpin.
    instances.sort_by_key(|it| it.address.ip() == traced.client);
    tracer.instance(Some(&instances), "", next)
}

fn readable<T>(tracer: &mut RequestTracer, rules: Result<T, ValidationError>) -> Option<T> {
    let unread = |fault| {
        tracer.add("rule", TraceOutcome::Dropped, format!("this overlayctl cannot read the rules: {fault}"), None)
    };
    rules.map_err(unread).ok()
}
