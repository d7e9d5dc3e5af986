//! Traces a packet from the address that its container would give it. With several links, only the container's own routes say which.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use overlay_control::api::{Trace, TraceRequest, call};
use overlay_plugins::attach::Namespace;

use crate::command::Context;
use crate::output::CliError;

pub(super) fn ask(context: &mut Context<'_>, request: TraceRequest) -> Result<Trace, CliError> {
    let mut trace = *context.call(call::Trace(request.clone()))?;
    let Some(namespace) = trace.source_namespace.take().filter(|_| request.from.parse::<IpAddr>().is_err()) else {
        return Ok(trace);
    };

    let to = trace.to;
    match Namespace::named(&namespace).enter(|| source_towards(to)).flatten() {
        Ok(source) if source == trace.from => Ok(trace),
        Ok(source) => ask(context, TraceRequest { from: source.to_string(), to: to.to_string(), ..request }),
        Err(error) => {
            let warning = format!(
                "whether {} sends from {}: it has several links, and its routes cannot be queried ({error})",
                request.from, trace.from
            );
            trace.missing.get_or_insert(warning);
            Ok(trace)
        }
    }
}

/// Connecting a UDP socket looks the route up, and sends nothing.
fn source_towards(to: IpAddr) -> io::Result<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((to, 9))?;
    Ok(socket.local_addr()?.ip())
}
