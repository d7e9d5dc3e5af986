//! Reads where an instance listens: an address or a container of this host, with or without a port.

use std::net::{IpAddr, SocketAddr};

use overlay_control::api::ApiError;
use overlay_control::codes::Code;

use crate::command::Context;
use crate::command::endpoint::containers::LocalContainers;
use crate::output::CliError;
use crate::units;

/// Returns the address and the port, which is 0 if none is given. Of a container's addresses, IPv4 comes first.
pub(super) fn resolve(context: &mut Context<'_>, text: &str) -> Result<(IpAddr, u16), CliError> {
    if let Ok(socket) = text.parse::<SocketAddr>() {
        return Ok((socket.ip(), socket.port()));
    }
    if let Ok(address) = text.parse() {
        return Ok((address, 0));
    }

    let (name, port) = text.rsplit_once(':').unwrap_or((text, "0"));
    let port = port.parse().map_err(|_| refusal(format!("`{port}` is not a port")))?;
    let links = LocalContainers::ask(context)?.find(context, name).one()?;
    let addresses: Vec<IpAddr> = links.iter().filter_map(|link| link.addresses.iter().min().copied()).collect();

    match addresses[..] {
        [address] => Ok((address, port)),
        [] => Err(refusal(format!("`{name}` is neither an address nor a container of this host"))),
        _ => Err(refusal(format!("{name} is in several networks, as {}", units::list(&addresses)))),
    }
}

fn refusal(why: String) -> CliError {
    let next =
        "write a container or its address, as in web:8080 or 10.42.1.7:8080; `overlayctl endpoint list` shows them";
    ApiError::new(Code::Usage, "the instance was not registered", why, next).into()
}
