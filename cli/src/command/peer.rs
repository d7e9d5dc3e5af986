//! `overlayctl peer`.

use std::net::SocketAddr;

use overlay_config::{ConfiguredEndpoint, ForeignKind, ForeignPeer, OriginLayer};
use overlay_control::Call as _;
use overlay_control::api::{ApiError, EncapsulationSetting, PeerKind, PeerStatus, call};
use overlay_control::codes::{Code, exit};
use overlay_wire::Encapsulation;

use super::{Context, status};
use crate::args::{PeerAddArgs, PeerCommand};
use crate::output::{CliError, CliResult, Output};
use crate::units;

pub(super) fn run(context: &mut Context<'_>, verb: PeerCommand) -> CliResult {
    match verb {
        PeerCommand::List => {
            let peers = context.call(call::PeerList)?;
            if context.output.json {
                context.output.object("peer-list", &serde_json::json!({ "peers": peers }))?;
            } else {
                status::peers(context.output, &peers)?;
            }
            Ok(exit::OK)
        }
        PeerCommand::Show { name } => {
            let peer = *context.call(call::PeerShow { name })?;
            if context.output.json {
                context.output.object("peer", &peer)?;
            } else {
                show(context.output, &peer)?;
            }
            Ok(exit::OK)
        }
        PeerCommand::Add(add) => {
            let peer = foreign(add)?;
            let done = format!("peer {} added", peer.name);
            context.change(call::PeerAdd { peer }, &done)
        }
        PeerCommand::Rm { name } => {
            let done = format!("peer {name} removed");
            context.change(call::PeerRemove { name }, &done)
        }
        PeerCommand::Set { mut name, default, encapsulation, set, mut settings } => {
            settings.extend(set);
            // In that case the argument in the name's position is a setting.
            if default {
                settings.extend(name.take());
            }
            let endpoint = take_endpoint(&mut settings)?;
            if let (Some(endpoint), None, []) = (&endpoint, &encapsulation, settings.as_slice()) {
                return set_endpoint(context, name, endpoint, None);
            }
            let setting = encapsulation_setting(encapsulation, &settings)?;
            let whose = name.as_deref().map_or("the default".to_owned(), |name| format!("peer {name}"));
            let done = match setting {
                EncapsulationSetting::Config => format!("{whose}: encapsulation as in the configuration file"),
                EncapsulationSetting::Use(kind) => format!("{whose}: encapsulation {kind}"),
            };
            let request = call::PeerSet { name: name.clone(), encapsulation: setting };
            match endpoint {
                Some(endpoint) => set_endpoint(context, name, &endpoint, Some((request, &done))),
                None => context.change(request, &done),
            }
        }
    }
}

/// Sets a member's endpoint. With a second change and its message, it applies both or neither.
fn set_endpoint(
    context: &mut Context<'_>,
    name: Option<String>,
    endpoint: &str,
    second: Option<(call::PeerSet, &str)>,
) -> CliResult {
    let Some(name) = name else {
        let next = "write `overlayctl peer set NAME --set endpoint=ADDRESS`";
        return Err(ApiError::new(Code::Usage, "an endpoint for all members", "each has its own", next).into());
    };
    let endpoint = Some(endpoint.to_owned()).filter(|endpoint| endpoint != "config");
    let request = |endpoint| call::PeerEndpoint { name: name.clone(), endpoint };
    let done = format!("peer {name}: no manual endpoint");
    let Some((second, second_done)) = second else { return context.change(request(endpoint), &done) };
    let undo = vec![request(endpoint_by_hand(context, &name)?).into_request()];
    let first = context.call(request(endpoint))?;
    let second = context.call(second).map_err(|failure| context.roll_back("peer", &name, undo, failure))?;
    context.print_change(first, &done)?;
    context.print_change(second, second_done)
}

fn endpoint_by_hand(context: &mut Context<'_>, name: &str) -> Result<Option<String>, CliError> {
    let key = format!("member[{name}].endpoint");
    let all = context.call(call::ConfigShow)?;
    Ok(all.into_iter().find(|it| it.key == key && it.origin.layer == OriginLayer::Cli).map(|it| it.value))
}

/// Takes `endpoint=…` out of the settings.
fn take_endpoint(settings: &mut Vec<String>) -> Result<Option<String>, CliError> {
    let (endpoints, others): (Vec<String>, Vec<String>) =
        std::mem::take(settings).into_iter().partition(|setting| setting.starts_with("endpoint="));
    *settings = others;
    match endpoints.as_slice() {
        [] => Ok(None),
        [one] => Ok(one.strip_prefix("endpoint=").map(str::to_owned)),
        _ => {
            let why = "a member has only one manual endpoint; those that it publishes are tried as well";
            Err(ApiError::new(Code::Usage, "endpoint is set twice", why, "give one; a name may have several addresses")
                .into())
        }
    }
}

fn encapsulation_setting(option: Option<String>, settings: &[String]) -> Result<EncapsulationSetting, CliError> {
    let next =
        "write `overlayctl peer set NAME --set endpoint=ADDRESS` or `overlayctl peer set NAME --set encapsulation=gre`";
    let usage = |what: String| {
        ApiError::new(Code::Usage, what, "the settings of a member are its endpoint and its encapsulation", next)
    };
    let mut value = option;
    for setting in settings {
        match setting.split_once('=') {
            Some(("encapsulation" | "encap", kind)) if value.is_none() => value = Some(kind.to_owned()),
            Some(("encapsulation" | "encap", _)) => return Err(usage("encapsulation is set twice".to_owned()).into()),
            _ => return Err(usage(format!("`{setting}` is not a setting")).into()),
        }
    }
    let value = value.ok_or_else(|| usage("nothing to set".to_owned()))?;
    if value == "config" {
        return Ok(EncapsulationSetting::Config);
    }
    match value.parse::<Encapsulation>() {
        Ok(kind) => Ok(EncapsulationSetting::Use(kind)),
        Err(error) => Err(usage(error.to_string()).into()),
    }
}

fn foreign(add: PeerAddArgs) -> Result<ForeignPeer, CliError> {
    let usage = |what: &str, why: &str, next: &str| CliError::from(ApiError::new(Code::Usage, what, why, next));
    let kind = match add.encapsulation {
        Encapsulation::Wireguard => {
            if add.gre_key.is_some() || add.gre_checksum || add.gre_sequence {
                return Err(usage(
                    "a GRE option for a WireGuard peer",
                    "the two have nothing in common",
                    "add --encapsulation gre",
                ));
            }
            let Some(public_key) = add.public_key else {
                return Err(usage(
                    "--public-key is missing",
                    "a WireGuard peer is known by its key",
                    "add --public-key KEY",
                ));
            };
            let endpoint = add.endpoint.as_deref().map(looked_up).transpose()?;
            ForeignKind::Wireguard {
                public_key,
                endpoint,
                preshared_key_file: add.preshared_key_file,
                persistent_keepalive: add.persistent_keepalive.filter(|seconds| *seconds > 0),
            }
        }
        plain => {
            if add.public_key.is_some() || add.preshared_key_file.is_some() || add.persistent_keepalive.is_some() {
                let what = format!("a WireGuard option for a peer with encapsulation {plain}");
                return Err(usage(&what, "the two have nothing in common", "add --encapsulation wireguard"));
            }
            let Some(endpoint) = add.endpoint.as_deref().and_then(|text| text.parse().ok()) else {
                let why = format!("{plain} packets have no port");
                return Err(usage("--endpoint is not an IP address", &why, "write --endpoint 192.0.2.9"));
            };
            if plain == Encapsulation::Gre {
                ForeignKind::Gre { endpoint, key: add.gre_key, checksum: add.gre_checksum, sequence: add.gre_sequence }
            } else if add.gre_key.is_some() || add.gre_checksum || add.gre_sequence {
                return Err(usage("a GRE option for an ipip peer", "ipip has no options", "add --encapsulation gre"));
            } else {
                ForeignKind::Ipip { endpoint }
            }
        }
    };
    Ok(ForeignPeer { name: add.name, allowed_ips: add.allowed_ips, kind })
}

/// Resolves an endpoint to an address, looking up names as `wg set` does.
fn looked_up(text: &str) -> Result<SocketAddr, CliError> {
    let next = "write --endpoint 192.0.2.9:51820";
    match text.parse::<ConfiguredEndpoint>() {
        Ok(ConfiguredEndpoint::Address(address)) => Ok(address),
        Ok(ConfiguredEndpoint::Name(name)) => {
            let found = overlay_resolver::lookup(&name.host, name.port).map(|found| found.first().copied());
            found
                .map_err(|error| error.to_string())
                .and_then(|found| found.ok_or("it has no address".to_owned()))
                .map_err(|why| {
                    ApiError::new(Code::NotFound, format!("`{}` has no address", name.host), why, next).into()
                })
        }
        Err(_) => {
            let what = format!("`{text}` is neither ADDRESS:PORT nor NAME:PORT");
            Err(ApiError::new(Code::Usage, what, "WireGuard runs over UDP", next).into())
        }
    }
}

fn show(output: &mut Output, peer: &PeerStatus) -> Result<(), CliError> {
    let kind = match peer.kind {
        PeerKind::Member => "member",
        PeerKind::Foreign => "foreign peer",
    };
    let encapsulation = if peer.authenticated {
        peer.encapsulation.to_string()
    } else {
        format!("{} (unauthenticated underlay)", peer.encapsulation)
    };
    let mut spread = String::new();
    if let Some(lanes @ 2..) = peer.lane_sessions.filter(|_| !peer.uses_aes()) {
        spread += &format!(", in {lanes} parallel sessions");
    }
    if let Some(ports @ 2..) = peer.source_ports {
        spread += &format!(", from {ports} source ports");
    }
    output.line(&format!("{} ({kind})", peer.name))?;
    for (name, value) in [
        ("host id", units::or_dash(peer.id)),
        ("public key", units::or_dash(peer.public_key)),
        ("subnets", units::list(&peer.subnets)),
        ("encapsulation", encapsulation),
        ("cipher", units::or_dash(peer.cipher.as_ref()) + &spread),
        ("endpoint", units::or_dash(peer.describe_path())),
        ("tried at", units::list(&peer.endpoints)),
        ("control", status::control(peer.control).to_owned()),
        ("data", status::data(peer.data).to_owned()),
        ("arriving", status::data(peer.arriving).to_owned()),
        ("round trip", units::or_dash(peer.rtt_us.map(units::rtt))),
        ("loss", units::or_dash(peer.loss_percent.map(units::percent))),
        ("handshake", units::or_dash(peer.handshake_age_ms.map(|ms| format!("{} ago", units::age(ms))))),
        ("sent", format!("{} in {} packets", units::bytes(peer.tx_bytes), peer.tx_packets)),
        ("received", format!("{} in {} packets", units::bytes(peer.rx_bytes), peer.rx_packets)),
        ("inner MTU", units::or_dash(peer.mtu)),
        ("version", units::or_dash(peer.version.as_ref())),
        ("commit", units::or_dash(peer.commit.as_ref())),
    ] {
        output.line(&format!("  {name:<14} {value}"))?;
    }
    if let Some(fallback) = &peer.no_direct_path {
        output.line(&format!("  {:<14} {}", "no direct path", fallback.why))?;
        output.line(&format!("  {:<14} {}", "to get one", fallback.next))?;
    }
    for problem in &peer.problems {
        status::problem(output, None, problem)?;
    }
    Ok(())
}
