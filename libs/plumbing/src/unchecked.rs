//! Closes the host's own idle connections to a port when a policy rule about HTTP requests is first enforced there.
//!
//! They do not pass the proxy, so their next request would be refused. A client that finds one closed opens another. The packet
//! path does this for all other clients, but it has never seen these connections.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use overlay_dataplane::policy::GuardedPorts;
use overlay_wire::packet::protocol;

use crate::PlumbingConfig;
use crate::desired::{IpFamily, PacketMark};
use crate::ports::tracked;
use crate::tcp_sockets::{TcpSocketInfo, TcpSockets};

/// The most segments of a short response: its head and its body.
const SHORT_RESPONSE_SEGMENTS: u32 = 2;
/// The silence after which a short response counts as complete.
const SHORT_PAUSE: Duration = Duration::from_millis(20);
/// The same for one that may be a stream.
const LONG_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct UncheckedCalls {
    /// The rules whose connections have been looked at.
    handled_rules: Vec<GuardedPorts>,
}

impl UncheckedCalls {
    /// Closes the idle connections under those of the rules that are new and enforced.
    pub(crate) fn close_idle(&mut self, config: &PlumbingConfig, guarded: &[GuardedPorts]) {
        if self.handled_rules == guarded {
            return;
        }
        let new: Vec<&GuardedPorts> =
            guarded.iter().filter(|rule| !rule.is_audited && !self.handled_rules.contains(rule)).collect();
        self.handled_rules = guarded.to_vec();

        if !new.is_empty()
            && let Err(error) = close_idle(config, &new)
        {
            tracing::warn!(
                cause = %error,
                "this host's connections that predate an HTTP rule stay open; their next request is reset"
            );
        }
    }
}

fn close_idle(config: &PlumbingConfig, rules: &[&GuardedPorts]) -> io::Result<()> {
    let direct = direct_connections(config, rules)?;
    if direct.is_empty() {
        return Ok(());
    }

    let sockets = TcpSockets::open()?;
    for socket in sockets.established()? {
        let is_health_check = socket.mark == config.mark_socket;
        if direct.contains(&(socket.local, socket.remote)) && !is_health_check && seems_idle(&socket) {
            sockets.abort(&socket)?;
        }
    }
    Ok(())
}

/// The connections to guarded ports that are not marked for the daemon, each as its client and the address that it has called.
fn direct_connections(
    config: &PlumbingConfig,
    rules: &[&GuardedPorts],
) -> io::Result<BTreeSet<(SocketAddr, SocketAddr)>> {
    let diverted = PacketMark::of_guarded(config);
    let mut connections = BTreeSet::new();

    for family in IpFamily::ALL {
        tracked::visit_flows(family == IpFamily::V4, |flow| {
            let is_direct = flow.protocol == protocol::TCP && flow.mark & diverted.mask != diverted.value;
            if is_direct && rules.iter().any(|rule| covers(rule, flow.answers)) {
                connections.insert((SocketAddr::new(flow.from, flow.from_port), flow.to));
            }
        })?;
    }
    Ok(connections)
}

fn covers(rule: &GuardedPorts, instance: SocketAddr) -> bool {
    rule.ports.iter().any(|ports| ports.contains(instance.port()))
        && rule.to.iter().any(|prefix| prefix.contains(instance.ip()))
}

/// Whether a client seems to have read the whole response to its last request.
fn seems_idle(socket: &TcpSocketInfo) -> bool {
    // The kernel's clock is coarse. If it cannot tell which came last, each request must have had a response.
    let is_answered = socket.since_received < socket.since_sent
        || socket.since_received == socket.since_sent && socket.segments_received >= socket.segments_sent;
    let has_short_responses = socket.segments_received <= socket.segments_sent.saturating_mul(SHORT_RESPONSE_SEGMENTS);
    let pause = if has_short_responses { SHORT_PAUSE } else { LONG_PAUSE };

    is_answered && socket.unread_bytes == 0 && socket.since_received >= pause
}
