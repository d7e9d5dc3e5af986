//! `overlayctl device add`. The private key is made here, and goes only to standard output.

use getrandom::SysRng;
use overlay_config::{ConfiguredEndpoint, PublicKey};
use overlay_control::api::{DeviceAdded, DeviceTunnel, NewDevice, call};
use overlay_control::codes::exit;
use overlay_control::{ApiError, Code};
use overlay_wire::Prefix;
use overlay_wire::ShellWord;
use rand_core::{Rng as _, UnwrapErr};
use rustix::fs::{FileType, Mode};
use serde_json::json;
use x25519_dalek::StaticSecret;
use zeroize::Zeroizing;

use super::client_file::ClientFile;
use super::qr;
use crate::args::DeviceAddArgs;
use crate::command::Context;
use crate::output::{CliError, CliResult, Output};

const NOT_ADDED: &str = "the device was not added";

pub(super) fn run(context: &mut Context<'_>, args: &DeviceAddArgs) -> CliResult {
    if args.qr && context.output.json {
        let why = "--qr and --json ask for different output";
        return Err(ApiError::new(Code::Usage, NOT_ADDED, why, "leave one out").into());
    }

    let mut tunnel = context.call(call::device::Tunnel)?;
    let endpoint = choose_endpoint(args, &tunnel)?;
    check_routes(&args.routes, &endpoint)?;

    let (public_key, private_key) = match args.public_key {
        Some(public_key) => (public_key, None),
        None => {
            let mut random = Zeroizing::new([0; 32]);
            UnwrapErr(SysRng).fill_bytes(random.as_mut_slice());
            let private_key = StaticSecret::from(*random);
            (PublicKey(x25519_dalek::PublicKey::from(&private_key).to_bytes()), Some(private_key))
        }
    };
    let networks = args.networks.iter().cloned().collect();
    let device = NewDevice { name: args.name.clone(), public_key, networks, expiry: args.expires };
    let mut added = context.call(call::device::Add(device))?;

    added.notes.extend(notes(args, &tunnel));
    if private_key.is_some() && !restrict_standard_output() {
        added
            .notes
            .push("other users can read the output file, which has the private key; run `chmod 600` on it".into());
    }

    tunnel.ranges.extend(&args.routes);
    if args.no_dns {
        tunnel.dns_servers.clear();
    }
    let file = ClientFile { private_key, addresses: &added.device.addresses, tunnel: &tunnel, endpoint };

    if let Err(failure) = print(context.output, args, &added, &file.emit()) {
        context.output.discard();
        let undo = call::device::Remove { name: args.name.clone(), public_key: Some(public_key) };
        let undo = vec![overlay_control::Call::into_request(undo)];
        return Err(context.roll_back("device", &args.name, undo, output_error(failure)));
    }

    for note in &added.notes {
        context.output.remark(note);
    }
    Ok(exit::OK)
}

fn choose_endpoint(args: &DeviceAddArgs, tunnel: &DeviceTunnel) -> Result<ConfiguredEndpoint, ApiError> {
    const NEXT: &str = "give --endpoint a name or an address of this host, as in vpn.example.com or 192.0.2.1:51821";

    let endpoint = match &args.endpoint {
        Some(text) => {
            ConfiguredEndpoint::parse(text, tunnel.listen_port).map_err(|why| format!("--endpoint is invalid: {why}"))
        }
        None => tunnel.endpoint.clone().ok_or_else(|| "this host has found no address of its own".to_owned()),
    };
    let endpoint = endpoint.map_err(|why| ApiError::new(Code::Invalid, NOT_ADDED, why, NEXT))?;

    if tunnel.ranges.iter().any(|range| contains(range, &endpoint)) {
        return Err(ApiError::new(Code::Invalid, NOT_ADDED, format!("{endpoint} is inside the overlay"), NEXT));
    }
    Ok(endpoint)
}

/// Refuses routes that would cut the device off.
fn check_routes(routes: &[Prefix], endpoint: &ConfiguredEndpoint) -> Result<(), ApiError> {
    for route in routes {
        let why = if route.is_default_route() {
            format!("{route} would send everything through the tunnel, which does not lead to the internet")
        } else if contains(route, endpoint) {
            format!("{route} contains the endpoint {endpoint}, so the tunnel would be routed into itself")
        } else {
            continue;
        };
        return Err(ApiError::new(Code::Invalid, NOT_ADDED, why, "give --route a narrower range"));
    }
    Ok(())
}

fn contains(range: &Prefix, endpoint: &ConfiguredEndpoint) -> bool {
    matches!(endpoint, ConfiguredEndpoint::Address(address) if range.contains(address.ip()))
}

fn notes(args: &DeviceAddArgs, tunnel: &DeviceTunnel) -> Vec<String> {
    let name = &args.name;
    let mut notes = Vec::new();

    if args.networks.is_empty() {
        notes.push(format!(
            "{name} reaches no container or service yet, unless a rule about `device:{name}` allows it; \
             `overlayctl device set {} --network NETWORK` opens one of `overlayctl network list`",
            ShellWord(&name)
        ));
    }
    if args.endpoint.is_none() {
        notes.extend(tunnel.endpoint_note.clone());
    }
    if tunnel.dns_servers.is_empty() && !args.no_dns {
        notes.push(format!("{name} will not resolve the cluster's names, because this host's DNS server is off"));
    }

    let next_step = if args.public_key.is_some() {
        "add the private key on the device: `echo \"PrivateKey = $(cat KEY_FILE)\" >> FILE`"
    } else if args.qr {
        "scan this with the WireGuard app, then clear the screen: it has the only copy of the private key"
    } else {
        "import this file into a WireGuard client, and keep it secret: it has the only copy of the private key"
    };
    notes.push(next_step.to_owned());
    notes
}

/// Closes a file that the shell has just made with `>` to other users. Returns whether the output is private now.
fn restrict_standard_output() -> bool {
    let stdout = std::io::stdout();
    let Ok(status) = rustix::fs::fstat(&stdout) else { return true };

    let is_file = FileType::from_raw_mode(status.st_mode) == FileType::RegularFile;
    if !is_file || !Mode::from_raw_mode(status.st_mode).intersects(Mode::RGRP | Mode::ROTH) {
        return true;
    }

    // A file with other contents, such as a log, has readers that we must not lock out.
    status.st_size == 0 && rustix::fs::fchmod(&stdout, Mode::RUSR | Mode::WUSR).is_ok()
}

fn print(output: &mut Output, args: &DeviceAddArgs, added: &DeviceAdded, file: &str) -> Result<(), CliError> {
    if output.json {
        let object = json!({ "name": args.name, "device": added.device, "file": file, "notes": added.notes });
        output.object("device-added", &object)?;
    } else if args.qr {
        qr::print(output, file)?;
    } else {
        output.text(file)?;
    }
    output.flush()
}

/// Turns a failure of the output into an error. Unlike elsewhere a closed pipe is one too, because the key is lost.
fn output_error(failure: CliError) -> CliError {
    let CliError::Output(error) = failure else { return failure };
    let why = format!("its file cannot be written: {error}");
    ApiError::new(Code::Io, NOT_ADDED, why, "check where standard output goes, and add it again").into()
}
