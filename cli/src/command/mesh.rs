//! `overlayctl mesh`, and the part of `overlayctl service` that concerns the mesh.

mod warnings;

use std::path::Path;

use clap::Args as _;
use overlay_control::ProblemCode;
use overlay_control::api::{
    ApiError, DefinitionChange, MESH_NAME, MeshRunState, MeshServiceInfo, MeshStatus, NamedKeys, ServiceInfo, call,
};
use overlay_control::codes::{Code, exit};
use overlay_definitions::definition::misplaced_key;
use overlay_definitions::{DefinitionSet, file};
use overlay_routes::ValidationError;
use overlay_routes::mesh::{self, ServiceRules};
use overlay_routes::site::KeyTable;
use overlay_wire::ShellWord;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::gossip::LabelSet;
use overlay_wire::service::{MESH_META, ServiceDefinition};
use serde_json::json;

use super::Context;
use super::definition::{self, CurrentDefinitions, DefinitionDraft, KeyEdits, UpdateOutcome};
use super::proxy::{self, ProxyContainer, REUSE_PORTS};
use crate::args::{HttpArgs, MeshCommand, ServiceArgs, SettingArgs};
use crate::output::{CliError, CliResult};
use crate::table::TextTable;
use crate::units;

pub(super) fn run(context: &mut Context<'_>, verb: MeshCommand) -> CliResult {
    match verb {
        MeshCommand::Status => status(context)?,
        MeshCommand::Set(SettingArgs { set, unset, trial }) => {
            let key = definition::key(DefinitionKind::MESH, mesh::NAME)?;
            let settings = KeyEdits::parse(DefinitionKind::MESH, &set, &unset)?;
            return definition::write(
                context,
                &key,
                &trial,
                &NamedKeys::default(),
                "the mesh's settings are active",
                |_, current| Ok(Some(settings.apply(current.parse(&key)?.unwrap_or_default()))),
            );
        }
        MeshCommand::Attach(netns) => {
            proxy::attach(
                context,
                ProxyContainer {
                    endpoint: MESH_NAME,
                    netns: &netns.name,
                    labels: LabelSet::new(),
                    settings: &[REUSE_PORTS],
                },
            )?;
        }
        MeshCommand::Detach(netns) => proxy::detach(context, MESH_NAME, &netns.name)?,
    }
    Ok(exit::OK)
}

fn status(context: &mut Context<'_>) -> Result<(), CliError> {
    let status = context.call(call::mesh::Status)?;
    let settings =
        DefinitionDraft::find(context, DefinitionKind::MESH, mesh::NAME)?.filter(|draft| !draft.table.is_empty());
    let mut faults = context.call(call::Status)?.fallbacks;
    faults.retain(|fallback| fallback.code == ProblemCode::MeshFaultInjected.name());

    let output = &mut *context.output;
    if output.json {
        let settings = settings.map(|draft| draft.table).unwrap_or_default();
        return output.object("mesh-status", &json!({ "mesh": status, "settings": settings, "faults": faults }));
    }
    let rules = if status.has_request_rules { "has rules about requests" } else { "has no rule about requests" };
    let fields = [
        ("address", units::list(&status.addresses)),
        ("connections", status.connections.to_string()),
        ("policy", rules.to_owned()),
    ];
    output.fields(&format!("mesh proxy of this host: {}", status.proxy.name()), &fields)?;
    output.line("")?;
    let mut table = TextTable::new(&["SERVICE", "PORT", "FROM", "TO", "INSTANCES", "NOTE"]);
    for MeshServiceInfo { name, port, source, to, instances, notes } in status.services {
        table.row(vec![name, port.to_string(), source, units::list(&to), instances.to_string(), notes.join("; ")]);
    }
    output.table(&table, "no service is in the mesh; `overlayctl service set NAME --http` adds one")?;
    for failure in &status.failures {
        output.line(&format!("requests for {} fail with {failure}", failure.site))?;
    }
    for fault in faults {
        output.line("")?;
        output.fields(&fault.what, &[("why", fault.why), ("next", fault.next)])?;
    }
    settings.map_or(Ok(()), |draft| output.text(&format!("\n{}", draft.to_toml())))
}

/// The mesh in one line, for `status`.
pub(super) fn summary(status: &MeshStatus) -> String {
    let names: std::collections::BTreeSet<&String> = status.services.iter().map(|it| &it.name).collect();
    let services = format!("{} {}", names.len(), if names.len() == 1 { "service" } else { "services" });
    let rules = if status.has_request_rules { ", and rules about requests" } else { "" };
    let connections = match (status.proxy, status.connections) {
        (MeshRunState::Running, 1) => ", 1 connection".to_owned(),
        (MeshRunState::Running, count) => format!(", {count} connections"),
        _ => String::new(),
    };
    format!("{services}{rules}; proxy {}{connections}", status.proxy.name())
}

/// The answer to a request about the mesh. It only adds to a command's output, so a refusal does not fail the command.
fn or_default<T: Default>(context: &mut Context<'_>, answer: Result<T, CliError>) -> T {
    answer.inspect_err(|_| context.disconnect()).unwrap_or_default()
}

/// The ports that are in the mesh.
pub(super) fn ports(context: &mut Context<'_>) -> Vec<MeshServiceInfo> {
    let answer = context.call(call::mesh::Status);
    or_default(context, answer).services
}

/// A service's rules for requests, if it has any.
pub(super) fn rules(context: &mut Context<'_>, service: &str) -> Option<DefinitionDraft> {
    let answer = DefinitionDraft::find(context, DefinitionKind::SERVICE_RULES, service);
    or_default(context, answer)
}

/// The warnings for a service, if its `rules` or its labels put it into the mesh.
///
/// A new definition takes a moment to show in `service`, so the command passes the one that it has `written`.
pub(super) fn warnings(
    name: &str,
    rules: Option<&str>,
    service: Option<&ServiceInfo>,
    written: Option<&ServiceDefinition>,
) -> Vec<String> {
    let text = match rules {
        Some(text) => text,
        None if service.is_some_and(is_labelled) => "{}",
        None => return Vec::new(),
    };
    let Ok(rules) = ServiceRules::parse(name, text) else { return Vec::new() };
    let Some(definition) = written.or(service.map(|service| &service.definition)) else { return Vec::new() };

    let ports = service.map_or(&[][..], |service| &service.ports);
    warnings::all(name, definition, ports, &rules)
}

/// The warnings for all services that a file puts into the mesh.
pub(super) fn warnings_for_file(context: &mut Context<'_>, file: &DefinitionSet) -> Result<Vec<String>, CliError> {
    let mut all = Vec::new();
    if file.keys().all(|key| key.kind != DefinitionKind::SERVICE_RULES) {
        return Ok(all);
    }

    for service in context.call(call::service::List)? {
        if let Some(rules) = file.get(&DefinitionId::new(DefinitionKind::SERVICE_RULES, &service.name)) {
            all.extend(warnings(&service.name, Some(&rules.to_text()), Some(&service), None));
        }
    }
    Ok(all)
}

/// The options about a service's rules. Files that they name have been read.
pub(super) struct RulesEdit<'a> {
    key: DefinitionId,
    args: &'a HttpArgs,
    replacement: Option<KeyTable>,
    settings: KeyEdits<'a>,
}

impl<'a> RulesEdit<'a> {
    pub(super) fn parse(name: &str, args: &'a HttpArgs) -> Result<Self, ApiError> {
        Ok(Self {
            key: definition::key(DefinitionKind::SERVICE_RULES, name)?,
            args,
            replacement: args.rules.as_deref().map(read_rules).transpose()?,
            settings: KeyEdits::parse(DefinitionKind::SERVICE_RULES, &args.http_set, &args.http_unset)?,
        })
    }

    /// Applies the options to the active rules, and checks the result.
    pub(super) fn change(&self, current: &CurrentDefinitions) -> Result<Option<DefinitionChange>, ApiError> {
        if current.text(&self.key).is_none() && !self.args.enables_mesh() {
            return Ok(None);
        }
        if self.args.no_http {
            return Ok(Some(current.change(&self.key, None)));
        }

        let table = match &self.replacement {
            Some(table) => table.clone(),
            None => current.parse(&self.key)?.unwrap_or_default(),
        };
        let text = self.settings.apply(table);
        if let Some(key) = overlay_routes::site::table(&text).ok().as_ref().and_then(misplaced_key) {
            return Err(misplaced(&self.key.name, key));
        }
        ServiceRules::parse(&self.key.name, &text)
            .and_then(|rules| rules.check_guards())
            .map_err(|fault| definition::usage(DefinitionKind::SERVICE_RULES, fault))?;
        Ok(Some(current.change(&self.key, Some(text))))
    }

    /// The line of success, if the rules have changed.
    pub(super) fn done(&self, updated: &UpdateOutcome) -> Option<String> {
        if !updated.changed.contains(&self.key) {
            return None;
        }

        let name = &self.key.name;
        Some(match updated.before.text(&self.key) {
            None => format!("service {name} is in the mesh"),
            Some(_) if self.args.no_http => format!("the rules of service {name} are removed"),
            Some(_) => format!("the rules of service {name} are active"),
        })
    }

    /// The reason why the service is not where the options have asked for, if there is one.
    pub(super) fn caveat(&self, updated: &UpdateOutcome, service: Option<&ServiceInfo>) -> Option<String> {
        let name = &self.key.name;
        match service {
            Some(service) if self.args.no_http && is_labelled(service) => Some(format!(
                "{name} stays in the mesh, because all its instances have the label overlay.service.http=true"
            )),
            _ if updated.requested_text(&self.key).is_none() => None,
            None => Some(format!(
                "there is no service {name} yet; this takes effect with its first instance or `service add`"
            )),
            Some(service) if service.vips.is_empty() => {
                Some(format!("requests for {name} bypass the mesh while it has no virtual address"))
            }
            Some(_) => None,
        }
    }
}

/// The error for a key of a service's definition among its rules for requests.
fn misplaced(service: &str, key: &str) -> ApiError {
    let why =
        format!("{key}: --set changes the rules for requests in the mesh, and this is a setting of the service itself");
    let option = key.replace('_', "-");

    let options = ServiceArgs::augment_args(clap::Command::new("set"));
    let next = if options.get_arguments().any(|argument| argument.get_long() == Some(&option)) {
        format!("use `overlayctl service set {} --{option} VALUE`", ShellWord(&service))
    } else {
        format!(
            "see `overlayctl service set --help`, or write it under [service_definition.{service}] in the cluster's file"
        )
    };
    ApiError::new(Code::Invalid, "nothing was changed", why, next)
}

fn is_labelled(service: &ServiceInfo) -> bool {
    let mut declared = service.instances.iter().map(|it| it.instance.meta.get(MESH_META.0));
    !service.instances.is_empty() && declared.all(|it| it.is_some_and(|it| it == MESH_META.1))
}

fn read_rules(path: &Path) -> Result<KeyTable, ApiError> {
    let refused = |fault: ValidationError| ApiError {
        what: format!("{} was refused", path.display()),
        ..definition::usage(DefinitionKind::SERVICE_RULES, fault)
    };
    let table = file::parse_table(&definition::read_text(path)?).map_err(refused)?;
    if ["service", "mesh_service"].iter().any(|name| table.get(*name).is_some_and(serde_json::Value::is_object)) {
        let (why, next) = (
            "it has a table [service.NAME]",
            "use `overlayctl site apply` for such a file, or write bare keys and [[rule]]",
        );
        return Err(ApiError::new(Code::Invalid, format!("{} was refused", path.display()), why, next));
    }
    Ok(table)
}
