//! `overlayctl ipam`: the addresses of this host.

use overlay_control::api::{AddressState, IpamAddress, IpamUsage, RememberedAddress, call};
use overlay_control::codes::exit;

use super::Context;
use super::endpoint::containers::{COLUMN, LocalContainers, WithContainer};
use crate::args::IpamCommand;
use crate::output::{CliError, CliResult};
use crate::table::TextTable;

pub(super) fn run(context: &mut Context<'_>, verb: IpamCommand) -> CliResult {
    match verb {
        IpamCommand::Release { address } => context.change(call::ipam::Release { address }, "released"),
        IpamCommand::Reserve { address } => context.change(call::ipam::Reserve { address }, "reserved"),
        IpamCommand::Show => {
            let blocks = context.call(call::ipam::Show)?;
            let object = serde_json::json!({ "blocks": blocks });
            print(context, "ipam-show", &object, &usage(&blocks), "this host has no prefix")?;
            Ok(exit::OK)
        }
        IpamCommand::List => {
            let list = context.call(call::ipam::List)?;
            let containers = LocalContainers::ask_or_empty(context);
            let named: Vec<_> = list
                .iter()
                .map(|item| WithContainer { item, container: containers.name_by_address(item.address) })
                .collect();
            let mut remembered = context.call(call::ipam::Remembered)?;
            remembered.retain(|known| list.iter().all(|held| held.address != known.address));
            let object = serde_json::json!({ "addresses": named, "remembered": remembered });
            let table = containers.remove_unused_column(addresses(&list, &remembered, &containers));
            print(context, "ipam-list", &object, &table, "no address is held")?;
            Ok(exit::OK)
        }
        IpamCommand::Check { fix } => {
            let findings = context.call(call::ipam::Check { fix })?;
            let mut table = TextTable::new(&["FOUND", "PUT RIGHT"]);
            for finding in &findings {
                let outcome = match (&finding.why, finding.fixed) {
                    (_, true) => "yes".to_owned(),
                    (Some(why), false) => format!("no: {why}"),
                    (None, false) => "no".to_owned(),
                };
                table.row(vec![finding.what.clone(), outcome]);
            }
            let object = serde_json::json!({ "findings": findings });
            print(context, "ipam-check", &object, &table, "leases, links and addresses agree")?;
            Ok(if findings.iter().all(|finding| finding.fixed) { exit::OK } else { exit::DEGRADED })
        }
    }
}

fn print(
    context: &mut Context<'_>,
    schema: &str,
    object: &serde_json::Value,
    table: &TextTable,
    nothing: &str,
) -> Result<(), CliError> {
    if context.output.json {
        context.output.object(schema, object)?;
    } else {
        context.output.table(table, nothing)?;
    }
    Ok(())
}

fn usage(blocks: &[IpamUsage]) -> TextTable {
    let mut table = TextTable::new(&["PREFIX", "NETWORK", "USED", "COOLDOWN", "RESERVED", "FREE"]);
    for block in blocks {
        table.row(vec![
            block.prefix.to_string(),
            block.network.clone(),
            block.used.to_string(),
            block.resting.to_string(),
            block.reserved.to_string(),
            if block.free == u64::MAX { "many".to_owned() } else { block.free.to_string() },
        ]);
    }
    table
}

fn addresses(list: &[IpamAddress], remembered: &[RememberedAddress], containers: &LocalContainers) -> TextTable {
    let mut table = TextTable::new(&["ADDRESS", "NETWORK", "STATE", COLUMN, "ENDPOINT", "OWNER"]);
    for address in list {
        let state = match (address.state, address.seconds) {
            (AddressState::Used, _) => "used".to_owned(),
            (AddressState::Resting, Some(seconds)) => format!("cooldown {seconds} s"),
            (AddressState::Resting, None) => "cooldown".to_owned(),
            (AddressState::Reserved, _) => "reserved".to_owned(),
        };
        table.row(vec![
            address.address.to_string(),
            address.network.clone(),
            state,
            containers.name_by_address(address.address).unwrap_or_default(),
            address.endpoint.clone().unwrap_or_default(),
            address.owner.clone().unwrap_or_default(),
        ]);
    }
    for RememberedAddress { address, network, identity, .. } in remembered {
        let state = "remembered".to_owned();
        table.row(vec![address.to_string(), network.clone(), state, String::new(), identity.clone(), String::new()]);
    }
    table
}
