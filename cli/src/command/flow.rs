//! `overlayctl flow`.

mod selection;
mod watch;

use overlay_control::api::{ApiError, ContainerEnds, FlowInfo, Flows, KubernetesNames};
use overlay_control::codes::{Code, exit};

use self::selection::FlowSelection;
use super::Context;
use crate::args;
use crate::output::{CliError, CliResult, Output};
use crate::table::TextTable;
use crate::units;

const POD_COLUMNS: [&str; 3] = ["FROM-POD", "TO-POD", "SERVICE"];
const CONTAINER_COLUMNS: [&str; 2] = ["FROM-CONTAINER", "TO-CONTAINER"];

pub(super) fn run(context: &mut Context<'_>, verb: args::FlowCommand) -> CliResult {
    match verb {
        args::FlowCommand::List { select, limit, .. } => {
            let listed = FlowSelection::resolve(context, &select)?.list(context, limit)?;
            if context.output.json {
                context
                    .output
                    .object("flow-list", &serde_json::json!({ "flows": listed.flows, "more": listed.more }))?;
            } else {
                print(context.output, &listed)?;
            }
            Ok(exit::OK)
        }
        args::FlowCommand::Watch(args) => watch::run(context, *args),
        args::FlowCommand::Kill { select, all } => {
            let selection = FlowSelection::resolve(context, &select)?;
            if selection.is_everything() && !all {
                let why = "without a selector every flow of this host would be cut";
                let next = "add --from, --to, --port or --peer, or --all if that is what you want";
                return Err(ApiError::new(Code::Usage, "nothing selected", why, next).into());
            }
            let count = selection.kill(context)?;
            if context.output.json {
                context.output.object("flow-kill", &serde_json::json!({ "count": count }))?;
            } else {
                context.output.note(&format!("flows cut: {count}"))?;
            }
            Ok(exit::OK)
        }
    }
}

pub(super) fn print(output: &mut Output, listed: &Flows) -> Result<(), CliError> {
    output.table(&table(&listed.flows), "no flows")?;
    if listed.more {
        output.note("there are more; narrow it down with --from, --to, --port or --peer")?;
    }
    Ok(())
}

fn table(flows: &[FlowInfo]) -> TextTable {
    let mut header = vec!["PROTOCOL", "SOURCE", "DESTINATION", "STATE", "PEER", "SENT", "RECEIVED", "IDLE", "PATH"];
    header.extend(POD_COLUMNS.into_iter().chain(CONTAINER_COLUMNS));
    let mut table = TextTable::new(&header).with_optional(&["PATH", "IDLE", "PEER", "RECEIVED", "SENT", "STATE"]);
    for flow in flows {
        let cells = vec![
            flow.protocol.clone(),
            flow.source.clone(),
            flow.destination.clone(),
            flow.state.clone(),
            flow.peer.clone().unwrap_or_default(),
            units::bytes(flow.bytes),
            units::bytes(flow.reply_bytes),
            units::age(flow.idle_ms),
            if flow.in_kernel { "kernel" } else { "daemon" }.to_owned(),
            flow.names.source_pod.clone().unwrap_or_default(),
            flow.names.destination_pod.clone().unwrap_or_default(),
            flow.names.service.clone().unwrap_or_default(),
            flow.containers.source_container.clone().unwrap_or_default(),
            flow.containers.destination_container.clone().unwrap_or_default(),
        ];
        table.row(cells);
    }
    if flows.iter().all(|flow| flow.names == KubernetesNames::default()) {
        POD_COLUMNS.into_iter().for_each(|column| table.remove_column(column));
    }
    if flows.iter().all(|flow| flow.containers == ContainerEnds::default()) {
        CONTAINER_COLUMNS.into_iter().for_each(|column| table.remove_column(column));
    }
    table
}

/// The number of a protocol name.
pub(super) fn protocol(name: &str) -> Result<u8, CliError> {
    match name {
        "tcp" => Ok(6),
        "udp" => Ok(17),
        "sctp" => Ok(132),
        "icmp" => Ok(1),
        "icmpv6" => Ok(58),
        number => number.parse().map_err(|_| {
            let what = format!("`{number}` is not a protocol");
            let next = "write tcp, udp, sctp, icmp, icmpv6 or a number from 0 to 255";
            ApiError::new(Code::Usage, what, "protocols are named or numbered", next).into()
        }),
    }
}
