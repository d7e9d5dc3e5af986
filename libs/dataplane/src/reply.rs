//! Replies to the sender of a dropped packet.

use overlay_wire::icmp;
use overlay_wire::packet::Headers;

use crate::tables::PacketTables;
use crate::verdict::ReplyBuffer;

/// The kind of reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReplyKind {
    /// Policy forbids it: a TCP reset or an SCTP ABORT, else ICMP "administratively prohibited".
    Rejected,
    /// Nothing is behind the port: a TCP reset or an SCTP ABORT, else ICMP "port unreachable".
    NoPort,
    /// The destination has no owner.
    Unreachable,
    /// The packet exceeds this MTU.
    TooBig(u16),
}

/// Writes the answer; false when none may be sent. ICMP errors come from the host's own address.
pub(crate) fn write(
    tables: &PacketTables,
    packet: &[u8],
    headers: &Headers,
    answer: ReplyKind,
    reply: &mut ReplyBuffer,
) -> bool {
    let is_refusal = matches!(answer, ReplyKind::Rejected | ReplyKind::NoPort);
    reply.len = match (tables.host_address(headers.src), answer) {
        _ if is_refusal && headers.tcp().is_some() => icmp::build_tcp_reset(headers, &mut reply.buf),
        _ if is_refusal && headers.sctp().is_some() => icmp::build_sctp_abort(packet, headers, &mut reply.buf),
        (None, _) => 0,
        (Some(source), ReplyKind::Rejected) => icmp::build_admin_prohibited(packet, headers, source, &mut reply.buf),
        (Some(source), ReplyKind::NoPort) => {
            icmp::build_error(packet, headers, source, icmp::IcmpError::PortUnreachable, &mut reply.buf)
        }
        (Some(source), ReplyKind::Unreachable) => {
            icmp::build_error(packet, headers, source, icmp::IcmpError::HostUnreachable, &mut reply.buf)
        }
        (Some(source), ReplyKind::TooBig(mtu)) => icmp::build_too_big(packet, headers, source, mtu, &mut reply.buf),
    };
    reply.len != 0
}
