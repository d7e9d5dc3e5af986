//! `overlayctl edge` and `egress`, and the public addresses of `service`.

use std::net::IpAddr;

use overlay_control::api::{ApiError, Done, EdgeAddress, EdgeReport, EgressInfo, LocalEdgeRole, call};
use overlay_control::codes::{Code, exit};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::{self, EdgePurpose, EgressSpec, PublicAddresses, TrafficPolicy};

use super::definition::{self, to_json};
use super::{Context, endpoint, not_listed};
use crate::args::{EdgeCommand, EgressArgs, EgressCommand, NameOr, PublicAddressArgs};
use crate::output::{CliError, CliResult, Output};
use crate::table::TextTable;
use crate::units;

pub(super) fn edge(context: &mut Context<'_>, verb: EdgeCommand) -> CliResult {
    let addresses = context.call(call::edge::List)?.addresses;
    let output = &mut *context.output;
    match verb {
        EdgeCommand::List if output.json => {
            output.object("edge-list", &serde_json::json!({ "addresses": addresses }))?
        }
        EdgeCommand::List => output.table(&address_table(&addresses), "no edge addresses")?,
        EdgeCommand::Show { address } => {
            let found = find(output, addresses, &address)?;
            if output.json {
                output.object("edge", &found)?;
            } else {
                let EdgeAddress { address, purpose, name, announcer, standbys, here, note } = found;
                let announcer = announcer.unwrap_or_else(|| "nobody".to_owned());
                let lines = [
                    ("announced by", announcer),
                    ("standbys", units::list(&standbys)),
                    ("here", role(here)),
                    ("note", note),
                ];
                output.text(&fields(&format!("{address}: the {purpose} address of {name}"), &lines))?;
            }
        }
    }
    Ok(exit::OK)
}

/// Finds an address, or the first one of a name.
fn find(output: &Output, addresses: Vec<EdgeAddress>, requested: &NameOr<IpAddr>) -> Result<EdgeAddress, CliError> {
    let requested = match requested {
        NameOr::Name(name) => name.clone(),
        NameOr::Literal(address) => address.to_string(),
    };

    let mut found =
        addresses.into_iter().filter(|edge| edge.name == requested || edge.address.to_string() == requested);
    let first = found.next().ok_or_else(|| not_listed("edge", &requested))?;
    for other in found.filter(|other| other.address != first.address) {
        output.remark(&format!("{requested} also has {}", other.address));
    }
    Ok(first)
}

pub(super) fn egress(context: &mut Context<'_>, verb: EgressCommand) -> CliResult {
    match verb {
        EgressCommand::Add(args) => {
            let EgressArgs { name, labels, addresses, via, to, except } = *args;
            let exit = EgressSpec { addresses, gateways: via, to, except };
            let rule = edge::EgressDefinition { labels: endpoint::labels(labels)?, exit };
            // The daemon's first note names the gateway, which is the line of success.
            let answer = write_rule(context, &name, Some(&rule))?;
            return context.print_change(answer, "the rule is active");
        }
        EgressCommand::Rm { name } => return remove_rule(context, &name),
        EgressCommand::List => {
            let report = context.call(call::edge::List)?;
            if context.output.json {
                context.output.object("egress-list", &serde_json::json!({ "rules": report.egress }))?;
            } else {
                context.output.table(&rule_table(&report), "no egress rules")?;
            }
        }
        EgressCommand::Show { name } => {
            let report = context.call(call::edge::List)?;
            let rule = report.egress.iter().find(|rule| rule.name == name);
            let rule = rule.ok_or_else(|| not_listed("egress", &name))?;
            if context.output.json {
                context.output.object("egress", rule)?;
            } else {
                let containers = endpoint::containers::LocalContainers::ask_or_empty(context);
                let named = |address: &IpAddr| match containers.name_by_address(*address) {
                    Some(name) => format!("{address} ({name})"),
                    None => address.to_string(),
                };
                let chosen: Vec<String> = rule.chosen.iter().map(named).collect();
                let lines = [
                    ("chooses", selector_text(rule)),
                    ("to", destinations(&rule.exit)),
                    ("address", units::list(&rule.exit.addresses)),
                    ("gateway", gateway(rule, &report)),
                    ("via", units::list(&rule.exit.gateways)),
                    ("chosen here", units::list(&chosen)),
                ];
                context.output.text(&fields(&format!("egress rule {name}"), &lines))?;
            }
        }
    }
    Ok(exit::OK)
}

fn write_rule(context: &mut Context<'_>, name: &str, rule: Option<&edge::EgressDefinition>) -> Result<Done, CliError> {
    let key = DefinitionId::new(DefinitionKind::EGRESS, name);
    let updated = definition::update(context, std::slice::from_ref(&key), None, |_, current| {
        Ok(vec![current.change(&key, rule.map(to_json))])
    })?;
    Ok(Done { changed: !updated.changed.is_empty(), notes: updated.notes })
}

fn remove_rule(context: &mut Context<'_>, name: &str) -> CliResult {
    let answer = write_rule(context, name, None)?;
    if !answer.changed {
        let what = format!("there is no egress rule `{name}`");
        let why = "no rule of this name was added with `egress add`; use kubectl to delete an EgressAddress";
        return Err(ApiError::new(Code::NotFound, what, why, "list them with `overlayctl egress list`").into());
    }

    definition::print_with_notes(context, answer, &format!("the egress rule {name} is removed"))
}

impl PublicAddressArgs {
    /// Whether any of them is given.
    pub(super) fn are_given(&self) -> bool {
        self.no_public || !self.public.is_empty() || !self.public_hosts.is_empty() || self.public_traffic.is_some()
    }

    /// Applies them to a service's public address. Returns `None` if the address is to be removed.
    pub(super) fn apply(
        &self,
        name: &str,
        before: Option<PublicAddresses>,
    ) -> Result<Option<PublicAddresses>, ApiError> {
        if self.no_public {
            return Ok(None);
        }
        let mut public = before.unwrap_or_default();
        if !self.public.is_empty() {
            public.addresses.clone_from(&self.public);
        }
        if !self.public_hosts.is_empty() {
            public.hosts = if self.public_hosts == ["all"] { Vec::new() } else { self.public_hosts.clone() };
        }
        public.traffic = self.public_traffic.map_or(public.traffic, Into::into);
        if public.addresses.is_empty() {
            let why = format!("{name} has no public address");
            return Err(ApiError::new(Code::Usage, "nothing was changed", why, "give it one with --public ADDRESS"));
        }
        Ok(Some(public))
    }
}

/// A service's public addresses, for `service show`.
pub(super) fn public_summary(public: &PublicAddresses) -> String {
    let hosts = if public.hosts.is_empty() { "any host".to_owned() } else { units::list(&public.hosts) };
    let local = if public.traffic == TrafficPolicy::Local { " with an instance" } else { "" };
    format!("{}, announced by {hosts}{local}", units::list(&public.addresses))
}

/// The edge addresses in one line, for `status`.
pub(super) fn summary(addresses: &[EdgeAddress]) -> String {
    let here: Vec<_> =
        addresses.iter().filter(|it| it.here == LocalEdgeRole::Announcing).map(|it| it.address).collect();
    let vacant = addresses.iter().filter(|it| it.announcer.is_none()).count();
    let count = format!("{} {}", addresses.len(), if addresses.len() == 1 { "address" } else { "addresses" });
    let vacant = if vacant > 0 { format!(", {vacant} not announced") } else { String::new() };
    let here = match here.len() {
        0 => "none".to_owned(),
        1..=3 => units::list(&here),
        many => many.to_string(),
    };
    format!("{count}{vacant}; this host announces {here}")
}

fn fields(title: &str, lines: &[(&str, String)]) -> String {
    lines.iter().fold(format!("{title}\n"), |text, (name, value)| format!("{text}  {name:<12} {value}\n"))
}

fn role(role: LocalEdgeRole) -> String {
    role.name().replace('_', " ")
}

fn address_table(addresses: &[EdgeAddress]) -> TextTable {
    let mut table = TextTable::new(&["ADDRESS", "FOR", "NAME", "ANNOUNCER", "STANDBYS", "HERE", "NOTE"]);
    for it in addresses {
        table.row(vec![
            it.address.to_string(),
            it.purpose.to_string(),
            it.name.clone(),
            it.announcer.clone().unwrap_or_default(),
            units::list(&it.standbys),
            role(it.here),
            it.note.clone(),
        ]);
    }
    table
}

fn rule_table(report: &EdgeReport) -> TextTable {
    let mut table = TextTable::new(&["RULE", "CHOOSES", "TO", "ADDRESS", "GATEWAY", "VIA", "CHOSEN HERE"]);
    for rule in &report.egress {
        table.row(vec![
            rule.name.clone(),
            selector_text(rule),
            destinations(&rule.exit),
            units::list(&rule.exit.addresses),
            gateway(rule, report),
            units::list(&rule.exit.gateways),
            rule.chosen.len().to_string(),
        ]);
    }
    table
}

fn selector_text(rule: &EgressInfo) -> String {
    let Some(labels) = &rule.labels else { return "pods of its EgressAddress".to_owned() };
    units::list(&labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>())
}

fn destinations(exit: &EgressSpec) -> String {
    let to = if exit.to.is_empty() { "outside".to_owned() } else { units::list(&exit.to) };
    if exit.except.is_empty() { to } else { format!("{to} except {}", units::list(&exit.except)) }
}

/// The announcer of each of its addresses.
fn gateway(rule: &EgressInfo, report: &EdgeReport) -> String {
    let own = report.addresses.iter().filter(|it| it.purpose == EdgePurpose::Egress && it.name == rule.name);
    let mut hosts: Vec<&str> = own.map(|it| it.announcer.as_deref().unwrap_or("none")).collect();
    hosts.dedup();
    units::list(&hosts)
}
