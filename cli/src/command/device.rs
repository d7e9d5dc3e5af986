//! `overlayctl device`: laptops and phones that connect with a WireGuard client.

mod add;
mod client_file;
mod qr;

use overlay_control::api::{DeviceInfo, call};
use overlay_control::codes::exit;
use overlay_control::{Timestamp, first_names};
use serde_json::json;

use super::{Context, not_listed};
use crate::args::{DeviceCommand, DeviceSetArgs};
use crate::output::CliResult;
use crate::table::TextTable;
use crate::units;

pub(super) fn run(context: &mut Context<'_>, verb: DeviceCommand) -> CliResult {
    match verb {
        DeviceCommand::Add(args) => add::run(context, &args),
        DeviceCommand::List => list(context),
        DeviceCommand::Show { name } => show(context, &name),
        DeviceCommand::Set(args) => set(context, args),
        DeviceCommand::Rm { name } => context.change(call::device::Remove { name, public_key: None }, "device removed"),
    }
}

fn set(context: &mut Context<'_>, args: DeviceSetArgs) -> CliResult {
    let changes_networks = args.no_networks || !args.networks.is_empty();
    let networks = changes_networks.then(|| args.networks.into_iter().collect());
    context.change(call::device::Set { name: args.name, networks, expiry: args.expires }, "device changed")
}

fn list(context: &mut Context<'_>) -> CliResult {
    let list = context.call(call::device::List)?;
    if context.output.json {
        context.output.object("devices", &list)?;
        return Ok(exit::OK);
    }

    let mut table = TextTable::new(&["NAME", "HOST", "ADDRESS", "NETWORKS", "STATE", "LAST SEEN", "EXPIRES"]);
    for device in &list.devices {
        table.row(vec![
            device.name.clone(),
            device.definition.host.clone(),
            units::or_dash(device.definition.addresses.first()),
            networks(device),
            device.state.name().to_owned(),
            last_seen(device),
            expiry(device),
        ]);
    }
    context.output.table(&table, "no devices; `overlayctl device add NAME` adds one")?;

    if !list.unreadable.is_empty() {
        context.output.flush()?;
        context.output.warn(&format!("this release cannot read these devices: {}", first_names(&list.unreadable)));
    }
    Ok(exit::OK)
}

fn show(context: &mut Context<'_>, name: &str) -> CliResult {
    let devices = context.call(call::device::List)?.devices;
    let device = devices.iter().find(|device| device.name == name).ok_or_else(|| not_listed("device", name))?;
    let tunnel = if device.local { Some(context.call(call::device::Tunnel)?) } else { None };

    if context.output.json {
        let mut object = json!(device);
        object["tunnel"] = json!(tunnel);
        context.output.object("device", &object)?;
        return Ok(exit::OK);
    }

    let mut fields = vec![
        ("state", device.state.name().to_owned()),
        ("addresses", units::list(&device.definition.addresses)),
        ("networks", networks(device)),
        ("expires", expiry(device)),
        ("public key", device.definition.public_key.to_string()),
        ("host", device.definition.host.clone()),
    ];
    if let Some(tunnel) = tunnel {
        fields.extend([
            ("host's key", tunnel.public_key.to_string()),
            ("host's endpoint", units::or_dash(tunnel.endpoint)),
            ("last seen", last_seen(device)),
            ("seen at", units::or_dash(device.endpoint)),
            ("received", units::or_dash(device.rx_bytes.map(units::bytes))),
            ("sent", units::or_dash(device.tx_bytes.map(units::bytes))),
        ]);
    }
    context.output.fields(&format!("device {name}"), &fields)?;
    Ok(exit::OK)
}

fn networks(device: &DeviceInfo) -> String {
    units::list(&Vec::from_iter(&device.definition.networks))
}

fn expiry(device: &DeviceInfo) -> String {
    device.definition.expires.clone().unwrap_or_else(|| "never".to_owned())
}

fn last_seen(device: &DeviceInfo) -> String {
    match device.last_seen {
        None if device.local => "never".to_owned(),
        time => units::or_dash(time.map(Timestamp::to_short_string)),
    }
}
