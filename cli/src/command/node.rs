//! `overlayctl node`: the members of the cluster, this host included.

mod add;
mod admission;
mod interrupt;
mod package;
mod plan;
mod shell;
mod ssh;
mod target;

use overlay_config::PublicKey;
use overlay_control::api::{ControlState, PeerKind, PromotionKind, call};
use overlay_control::codes::exit;
use overlay_wire::{HostId, Prefix};
use serde::Serialize;

use super::{Context, not_listed, removal, setup, status};
use crate::args::NodeCommand;
use crate::output::{CliError, CliResult};
use crate::table::TextTable;
use crate::units;

/// The information that is known about this host and other members alike.
#[derive(Debug, Serialize)]
struct MemberSummary {
    name: String,
    /// Whether it is this host.
    own: bool,
    id: Option<HostId>,
    identity: Option<PublicKey>,
    state: ControlState,
    subnets: Vec<Prefix>,
    /// The underlay address in use; this host has none.
    endpoint: Option<String>,
    version: Option<String>,
}

impl MemberSummary {
    fn title(&self) -> String {
        if self.own { format!("{} (this host)", self.name) } else { self.name.clone() }
    }
}

pub(super) fn run(context: &mut Context<'_>, verb: NodeCommand) -> CliResult {
    match verb {
        NodeCommand::List => list(context),
        NodeCommand::Show { member } => show(context, member.as_deref()),
        NodeCommand::Add(args) => add::run(context, &args),
        NodeCommand::Grant { member } => {
            let done = format!("{member} has the permissions granted to its name");
            context.change_membership(call::membership::NodeGrant { member }, &done)
        }
        NodeCommand::Promote { member, policy_only } => {
            let promotion = if policy_only { PromotionKind::PolicyOnly } else { PromotionKind::Issuer };
            let done = format!("{member} can change the cluster");
            if let Some(note) = setup::share_earlier_record(context) {
                context.output.warn(&note);
            }
            context.change_membership(call::membership::NodePromote { member, promotion }, &done)
        }
        NodeCommand::Demote { member } => {
            let done = format!("{member} can no longer change the cluster");
            context.change_membership(call::membership::NodeDemote { member }, &done)
        }
        NodeCommand::Rm { member, retired: false } => {
            removal::revoke(context, &member, call::membership::NodeForget { member: member.clone() })
        }
        NodeCommand::Rm { member, retired: true } => {
            let done = format!("{member} is permanently revoked");
            context.change_membership(call::membership::NodeRetire { member }, &done)
        }
    }
}

fn list(context: &mut Context<'_>) -> CliResult {
    let members = members(context)?;
    if context.output.json {
        context.output.object("node-list", &serde_json::json!({ "nodes": members }))?;
        return Ok(exit::OK);
    }
    let mut table = TextTable::new(&["HOST", "STATE", "SUBNETS", "ENDPOINT", "VERSION"]);
    for member in &members {
        table.row(vec![
            member.title(),
            status::control(member.state).to_owned(),
            units::list(&member.subnets),
            units::or_dash(member.endpoint.as_ref()),
            units::or_dash(member.version.as_ref()),
        ]);
    }
    context.output.table(&table, "no hosts")?;
    Ok(exit::OK)
}

fn show(context: &mut Context<'_>, requested: Option<&str>) -> CliResult {
    let is_selected = |member: &MemberSummary| match requested {
        Some(requested) => member.name == requested || member.id.is_some_and(|id| id.to_string() == requested),
        None => member.own,
    };
    let member = members(context)?.into_iter().find(is_selected);
    let member = member.ok_or_else(|| not_listed("node", requested.unwrap_or_default()))?;
    if context.output.json {
        context.output.object("node", &member)?;
        return Ok(exit::OK);
    }
    let fields = [
        ("state", status::control(member.state).to_owned()),
        ("host id", units::or_dash(member.id)),
        ("identity", units::or_dash(member.identity)),
        ("subnets", units::list(&member.subnets)),
        ("endpoint", units::or_dash(member.endpoint.as_ref())),
        ("version", units::or_dash(member.version.as_ref())),
    ];
    context.output.fields(&member.title(), &fields)?;
    Ok(exit::OK)
}

/// All members by name.
fn members(context: &mut Context<'_>) -> Result<Vec<MemberSummary>, CliError> {
    let status = *context.call(call::Status)?;
    let host = status.host;
    let mut members = vec![MemberSummary {
        name: host.name,
        own: true,
        id: Some(host.id),
        identity: Some(host.identity),
        state: ControlState::Up,
        subnets: [host.prefixes, host.announce].concat(),
        endpoint: None,
        version: Some(status.daemon.version),
    }];
    members.extend(status.peers.into_iter().filter(|peer| peer.kind == PeerKind::Member).map(|peer| MemberSummary {
        name: peer.name,
        own: false,
        id: peer.id,
        identity: peer.public_key,
        state: peer.control,
        subnets: peer.subnets,
        endpoint: peer.endpoint,
        version: peer.version,
    }));
    members.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(members)
}
