//! `overlayctl service`, `instance`, `check` and `lb`.

mod change;
mod listener;

use overlay_control::api::{ApiError, InstanceInfo, MeshServiceInfo, ServiceInfo, call};
use overlay_control::codes::{Code, exit};
use overlay_wire::service::claim::SiteClaim;
use overlay_wire::service::{CheckProbe, CheckSpec, Registration, ServicePort};
use serde::Serialize;

use super::definition::{DefinitionDraft, EditBase};
use super::{Context, mesh, names, not_listed};
use crate::args::{CheckCommand, InstanceArgs, InstanceCommand, LbCommand, ServiceCommand};
use crate::output::{CliError, CliResult};
use crate::table::TextTable;
use crate::units;

/// A service with its part in the mesh.
#[derive(Serialize)]
struct ServiceOutput<'a> {
    #[serde(flatten)]
    service: &'a ServiceInfo,
    /// Its ports that are in the mesh.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    mesh: Vec<&'a MeshServiceInfo>,
    /// Its rules for requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    rules: Option<&'a overlay_routes::site::KeyTable>,
}

impl<'a> ServiceOutput<'a> {
    fn new(service: &'a ServiceInfo, ports: &'a [MeshServiceInfo], rules: Option<&'a DefinitionDraft>) -> Self {
        let mesh = ports.iter().filter(|it| it.name == service.name).collect();
        Self { service, mesh, rules: rules.map(|draft| &draft.table) }
    }

    fn mesh_ports(&self) -> String {
        units::list(&self.mesh.iter().map(|it| it.port).collect::<Vec<_>>())
    }
}

pub(super) fn service(context: &mut Context<'_>, verb: ServiceCommand) -> CliResult {
    match verb {
        ServiceCommand::Add(args) => change::define(context, EditBase::Empty, &args),
        ServiceCommand::Set(args) => change::define(context, EditBase::Active, &args),
        ServiceCommand::Rm { name } => change::remove(context, &name),
        ServiceCommand::List => {
            let (list, ports) = (context.call(call::service::List)?, mesh::ports(context));
            let list: Vec<ServiceOutput<'_>> =
                list.iter().map(|service| ServiceOutput::new(service, &ports, None)).collect();
            if context.output.json {
                context.output.object("service-list", &serde_json::json!({ "services": list }))?;
            } else {
                context.output.table(&table(&list), "no services")?;
            }
            Ok(exit::OK)
        }
        ServiceCommand::Show { name } => {
            for service in context.call(call::service::Show { name })? {
                let (ports, rules) = (mesh::ports(context), mesh::rules(context, &service.name));
                let shown = ServiceOutput::new(&service, &ports, rules.as_ref());
                if context.output.json {
                    context.output.object("service", &shown)?;
                    continue;
                }
                show(context, &shown)?;
                if let Some(rules) = rules.as_ref().filter(|draft| !draft.table.is_empty()) {
                    context.output.text(&format!("\n{}", rules.to_toml()))?;
                }
            }
            Ok(exit::OK)
        }
        ServiceCommand::Conflicts => {
            let mut list = context.call(call::service::List)?;
            list.retain(|service| !service.conflicts.is_empty());
            if context.output.json {
                context.output.object("service-conflicts", &serde_json::json!({ "services": list }))?;
                return Ok(exit::OK);
            }
            let mut table = TextTable::new(&["SERVICE", "COUNTS", "DOES NOT COUNT"]);
            for service in &list {
                let losers: Vec<&str> = service.conflicts.iter().map(|author| author.host.as_str()).collect();
                let winner = service.defined_by.as_ref().map(|author| author.host.clone()).unwrap_or_default();
                table.row(vec![service.name.clone(), winner, units::list(&losers)]);
            }
            context.output.table(&table, "all hosts agree")?;
            Ok(exit::OK)
        }
    }
}

fn table(services: &[ServiceOutput<'_>]) -> TextTable {
    let mut table = TextTable::new(&["SERVICE", "ADDRESS", "PORTS", "BALANCING", "HEALTHY", "CONNECTIONS", "MESH"]);
    for shown @ ServiceOutput { service, .. } in services {
        let healthy = service.instances.iter().filter(|instance| is_healthy(instance)).count();
        table.row(vec![
            service.name.clone(),
            units::list(
                &service.vips.iter().chain(service.public.iter().flat_map(|it| &it.addresses)).collect::<Vec<_>>(),
            ),
            units::list(&service.ports),
            if service.vips.is_empty() { String::new() } else { service.definition.lb.to_string() },
            format!("{healthy}/{}", service.instances.len()),
            service.active.to_string(),
            shown.mesh_ports(),
        ]);
    }
    if services.iter().all(|it| it.mesh.is_empty()) {
        table.remove_column("MESH");
    }
    table
}

fn is_healthy(instance: &InstanceInfo) -> bool {
    instance.reachable && instance.instance.health != overlay_wire::service::Health::Critical
}

fn show(context: &mut Context<'_>, shown: &ServiceOutput<'_>) -> Result<(), CliError> {
    let service = shown.service;
    let mut text = format!("service {}\n", service.name);
    let mut line = |name: &str, value: String| text.push_str(&format!("  {name:<12} {value}\n"));
    line(
        "address",
        if service.vips.is_empty() {
            "none: its name resolves to its instances".into()
        } else {
            units::list(&service.vips)
        },
    );
    if let Some(public) = &service.public {
        line("public", super::edge::public_summary(public));
    }
    line("ports", units::list(&service.ports));
    if !service.vips.is_empty() {
        line("balancing", service.definition.lb.to_string());
    }
    match shown.mesh.first() {
        Some(first) => line("mesh", format!("HTTP at {}, by {}", shown.mesh_ports(), first.source)),
        None if shown.rules.is_some() => {
            line("mesh", "requested, but no port is in it; `overlayctl status` says why".into())
        }
        None => {}
    }
    let notes: std::collections::BTreeSet<&String> = shown.mesh.iter().flat_map(|it| &it.notes).collect();
    notes.into_iter().for_each(|note| line("note", note.clone()));
    line(
        "defined by",
        service.defined_by.as_ref().map_or("nobody: it has instances only".into(), |author| author.host.clone()),
    );
    if !service.conflicts.is_empty() {
        let hosts: Vec<&str> = service.conflicts.iter().map(|author| author.host.as_str()).collect();
        line("conflict", format!("{} had a conflicting definition, which is ignored", units::list(&hosts)));
    }
    let ServiceInfo { opened, active, retried, limited, refused, .. } = service;
    line(
        "from here",
        format!(
            "{opened} connections, {active} now, {retried} tried again, {limited} over a limit, {refused} without an instance"
        ),
    );
    context.output.text(&text)?;
    context.output.table(&instances(&service.instances), "no instances")
}

fn instances(list: &[InstanceInfo]) -> TextTable {
    let mut table = TextTable::new(&["SERVICE", "HOST", "ID", "ADDRESS", "WEIGHT", "STATE", "CHECKS", "NOW"]);
    for info in list {
        let instance = &info.instance;
        table.row(vec![
            instance.service.clone(),
            info.host.clone(),
            instance.id.clone(),
            address_of(info),
            instance.weight.to_string(),
            state_of(info).to_owned(),
            checks_of(info),
            info.active.to_string(),
        ]);
    }
    table
}

fn address_of(InstanceInfo { instance, .. }: &InstanceInfo) -> String {
    match instance.port {
        0 => instance.address.to_string(),
        port => std::net::SocketAddr::new(instance.address, port).to_string(),
    }
}

fn state_of(info: &InstanceInfo) -> &'static str {
    match info {
        _ if !info.reachable => "host does not answer",
        _ if info.instance.draining => "draining",
        _ if info.ejected => "left out: connects fail",
        _ => info.instance.health.name(),
    }
}

fn checks_of(info: &InstanceInfo) -> String {
    let checks = info.instance.checks.iter().map(|check| format!("{} {}", check.name, check.health.name()));
    units::list(&checks.collect::<Vec<_>>())
}

fn show_instance(context: &mut Context<'_>, id: &str, host: Option<&str>) -> CliResult {
    let all = context.call(call::service::List)?.into_iter().flat_map(|service| service.instances);
    let found: Vec<InstanceInfo> =
        all.filter(|info| info.instance.id == id && host.is_none_or(|host| host == info.host)).collect();
    if found.is_empty() {
        return Err(not_listed("instance", id));
    }
    if context.output.json {
        context.output.object("instance-show", &serde_json::json!({ "instances": found }))?;
        return Ok(exit::OK);
    }
    for info in &found {
        let fields = [
            ("service", info.instance.service.clone()),
            ("address", address_of(info)),
            ("weight", info.instance.weight.to_string()),
            ("tags", units::list(&info.instance.tags)),
            ("metadata", units::pairs(&info.instance.meta)),
            ("checks", checks_of(info)),
            ("from here", format!("{} connections, {} now", info.picked, info.active)),
        ];
        context.output.fields(&format!("instance {id} on {}: {}", info.host, state_of(info)), &fields)?;
    }
    Ok(exit::OK)
}

pub(super) fn instance(context: &mut Context<'_>, verb: InstanceCommand) -> CliResult {
    match verb {
        InstanceCommand::Add(args) => {
            let registration = registration(context, &args)?;
            let done = format!("an instance of {} is registered", args.service);
            context.change(call::service::Register(Box::new(registration)), &done)
        }
        InstanceCommand::Rm { id } => {
            let done = format!("instance {id} is gone");
            context.change(call::service::Deregister { id }, &done)
        }
        InstanceCommand::Weight { id, weight } => {
            let done = format!("instance {id} has weight {weight}");
            context.change(call::service::Weight { id, weight }, &done)
        }
        InstanceCommand::Drain { id, undo } => {
            let done =
                if undo { format!("instance {id} gets connections again") } else { format!("instance {id} drains") };
            context.change(call::service::Drain { id, draining: !undo }, &done)
        }
        InstanceCommand::Maint { id, reason, undo } => {
            let what = id.as_ref().map_or("this host".to_owned(), |id| format!("instance {id}"));
            let done = if undo { format!("{what} is back") } else { format!("{what} is in maintenance") };
            let reason = (!undo).then_some(reason);
            context.change(call::service::Maintenance { id, reason }, &done)
        }
        InstanceCommand::Show { id, host } => show_instance(context, &id, host.as_deref()),
        InstanceCommand::List => {
            let all: Vec<InstanceInfo> =
                context.call(call::service::List)?.into_iter().flat_map(|service| service.instances).collect();
            if context.output.json {
                context.output.object("instance-list", &serde_json::json!({ "instances": all }))?;
            } else {
                context.output.table(&instances(&all), "no instances")?;
            }
            Ok(exit::OK)
        }
    }
}

fn registration(context: &mut Context<'_>, args: &InstanceArgs) -> Result<Registration, CliError> {
    let refuse = |why: String, next: &str| {
        CliError::Api(ApiError::new(Code::Usage, "the instance was not registered", why, next))
    };
    let (address, port) = listener::resolve(context, &args.address)?;
    let is_at_its_own =
        args.check_tcp.as_deref() == Some("-") || args.check_http.as_ref().is_some_and(|url| url.starts_with('/'));
    // An instance without a port of its own listens on the service's port.
    let checked = if port == 0 && is_at_its_own {
        let known = context.call(call::service::Show { name: args.service.clone() }).unwrap_or_default();
        known.iter().flat_map(|service| &service.definition.ports).map(ServicePort::target).next().ok_or_else(|| {
            let why = format!("no port of {} is known on this host, so nothing can be checked", args.service);
            refuse(why, "add the port after the address, as in 10.42.1.7:8080, or define the service first")
        })?
    } else {
        port
    };
    let own = std::net::SocketAddr::new(address, checked);
    let mut probes = Vec::new();
    if let Some(to) = &args.check_tcp {
        let to = if to == "-" {
            own
        } else {
            match listener::resolve(context, to)? {
                (_, 0) => return Err(refuse(format!("`{to}` has no port"), "write --check-tcp ADDRESS:PORT")),
                listener => listener.into(),
            }
        };
        probes.push(CheckProbe::Tcp(to));
    }
    if let Some(url) = &args.check_http {
        probes.push(CheckProbe::Http(if url.starts_with('/') { format!("http://{own}{url}") } else { url.clone() }));
    }
    probes.extend(args.check_ttl.map(CheckProbe::Ttl));
    let check = |probe| CheckSpec {
        interval: args.interval,
        timeout: args.timeout.min(args.interval),
        fall: args.fall,
        rise: args.rise,
        ..CheckSpec::new(probe)
    };
    let claim = site_claim(&args.site).map_err(|why| refuse(why, "write --site host=NAME --site path=/api"))?;
    Ok(Registration {
        id: args.id.clone().unwrap_or_default(),
        weight: args.weight,
        tags: args.tags.clone(),
        external: args.external,
        meta: claim.iter().map(SiteClaim::emit).collect(),
        checks: probes.into_iter().map(check).collect(),
        ..Registration::new(&args.service, address, port)
    })
}

fn site_claim(pairs: &[String]) -> Result<Option<SiteClaim>, String> {
    if pairs.is_empty() {
        return Ok(None);
    }

    let mut claim = SiteClaim::default();
    for pair in pairs {
        let (word, value) = pair.split_once('=').ok_or_else(|| format!("--site {pair} has no value"))?;
        claim.set(word, value).map_err(|error| format!("--site {pair}: {error}"))?;
    }
    if claim.names.is_empty() {
        return Err("--site names no host".to_owned());
    }
    Ok(Some(claim))
}

fn show_check(context: &mut Context<'_>, id: &str) -> CliResult {
    let check = context
        .call(call::service::Checks)?
        .into_iter()
        .find(|check| check.id == id)
        .ok_or_else(|| not_listed("check", id))?;
    if context.output.json {
        context.output.object("check", &check)?;
        return Ok(exit::OK);
    }
    let CheckSpec { interval, timeout, fall, rise, .. } = check.spec;
    let mut fields = vec![("service", check.service), ("instance", check.instance), ("what", check.name)];
    if !matches!(check.spec.probe, CheckProbe::Ttl(_)) {
        fields.push(("runs", format!("every {interval}, for at most {timeout}; fall {fall}, rise {rise}")));
    }
    fields.extend(check.output.lines().map(|line| ("said", line.to_owned())));
    context.output.fields(&format!("check {id}: {}", check.health.name()), &fields)?;
    Ok(exit::OK)
}

pub(super) fn check(context: &mut Context<'_>, verb: CheckCommand) -> CliResult {
    if let CheckCommand::Show { id } = &verb {
        return show_check(context, id);
    }
    if let Some((health, report)) = verb.report() {
        let done = format!("check {} is {}", report.id, health.name());
        let request = call::service::TellCheck { id: report.id, health, note: report.note };
        return context.change(request, &done);
    }
    let checks = context.call(call::service::Checks)?;
    if context.output.json {
        context.output.object("check-list", &serde_json::json!({ "checks": checks }))?;
        return Ok(exit::OK);
    }
    let mut table = TextTable::new(&["CHECK", "SERVICE", "INSTANCE", "STATE", "WHAT", "SAID"]);
    for check in &checks {
        let author = check.output.lines().next().unwrap_or_default().chars().take(60).collect();
        let state = check.health.name().to_owned();
        table.row(vec![
            check.id.clone(),
            check.service.clone(),
            check.instance.clone(),
            state,
            check.name.clone(),
            author,
        ]);
    }
    context.output.table(&table, "no checks on this host")?;
    Ok(exit::OK)
}

pub(super) fn lb(context: &mut Context<'_>, verb: LbCommand) -> CliResult {
    let LbCommand::Explain { service: name, client } = verb;
    let client = names::address(context, &client)?;
    let choices = context.call(call::service::Explain { name, client })?;
    if context.output.json {
        context.output.object("lb-explain", &serde_json::json!({ "choices": choices }))?;
        return Ok(exit::OK);
    }
    for choice in &choices {
        let next = choice.chosen.clone().unwrap_or_else(|| "differs from connection to connection".to_owned());
        context.output.line(&format!("{} ({}): {next}", choice.vip, choice.algorithm))?;
        let mut table = TextTable::new(&["INSTANCE", "ADDRESS", "SHARE", "NOTE"]);
        for candidate in &choice.candidates {
            let share = units::percent(f64::from(candidate.share) / 10.0);
            table.row(vec![candidate.id.clone(), candidate.address.to_string(), share, candidate.note.clone()]);
        }
        context.output.table(&table, "no instances")?;
    }
    if choices.is_empty() {
        context.output.note("the service has no address of the client's family")?;
    }
    Ok(exit::OK)
}
