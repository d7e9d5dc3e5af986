//! The underlay's sockets: UDP of both families, and raw ones where an unencrypted encapsulation may be used.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use overlay_config::Config;
use overlay_control::ApiError;
use overlay_forwarder::underlay::socket::duplicate;
use overlay_forwarder::underlay::{
    Encapsulator, Family, Port, RawProtocol, SocketError, encapsulator, open_raw, open_udp, segment_sizes,
};
use overlay_forwarder::worker::{RawSocket, ReceiveSockets, SendSockets};

use crate::net::gossip_sockets::GossipSockets;
use crate::process::errors::{internal, socket_error};

/// The underlay's sockets.
pub(super) struct Sockets {
    /// An IPv4 and an IPv6 socket for each worker.
    udp: Vec<[Option<Arc<OwnedFd>>; 2]>,
    raw: Vec<RawSocket>,
    encapsulator: Option<Arc<Encapsulator>>,
}

fn open_pair(config: &Config, port: Port) -> Result<[Option<Arc<OwnedFd>>; 2], ApiError> {
    let mark = config.plumbing.mark_socket;
    let udp4 = open_udp(Family::V4, port, mark).map_err(socket_error)?;
    // A kernel without IPv6 has no such socket; any other failure is reported.
    let udp6 = match open_udp(Family::V6, port, mark) {
        Ok(fd) => Some(Arc::new(fd)),
        Err(SocketError::Io { source, .. }) if source.raw_os_error() == Some(libc::EAFNOSUPPORT) => None,
        Err(error) => return Err(socket_error(error)),
    };
    Ok([Some(Arc::new(udp4)), udp6])
}

/// Opens the sockets of all workers. With several, the kernel spreads the peers over them by address and port.
pub(super) fn open_sockets(config: &Config, workers: u16) -> Result<Sockets, ApiError> {
    let (port, mark) = (config.overlay.listen_port, config.plumbing.mark_socket);
    let alone = open_pair(config, Port::Alone(port))?;
    let udp = if workers == 1 {
        vec![alone]
    } else {
        // The exclusive bind proved that the port is free, which shared binds cannot.
        drop(alone);
        (0..workers).map(|_| open_pair(config, Port::Shared(port))).collect::<Result<_, _>>()?
    };
    let has_v6 = udp.iter().all(|pair: &[_; 2]| pair[1].is_some());
    let mut raw = Vec::new();
    if config.may_send_plain() {
        let families = if has_v6 { &[Family::V4, Family::V6][..] } else { &[Family::V4][..] };
        for family in families {
            for protocol in RawProtocol::ALL {
                let fd = open_raw(*family, protocol, mark).map_err(socket_error)?;
                let notes = segment_sizes::open(*family, protocol, mark).inspect_err(|error| {
                    tracing::debug!(cause = %error, "UDP that a network interface joins cannot be separated again");
                });
                raw.push(RawSocket { fd: Arc::new(fd), family: *family, protocol, notes: notes.ok().map(Arc::new) });
            }
        }
    }
    let encapsulator = (!raw.is_empty() && config.overlay.offload).then(|| {
        let name = encapsulator::device_name(&config.overlay.interface);
        Encapsulator::new(&name, mark).inspect_err(|error| {
            tracing::info!(cause = %error, "what goes to peers without encryption is cut here, which takes longer");
        })
    });
    Ok(Sockets { udp, raw, encapsulator: encapsulator.and_then(Result::ok).map(Arc::new) })
}

impl Sockets {
    /// Closes the sockets of all workers but the first.
    pub(super) fn keep_first(&mut self) {
        self.udp.truncate(1);
    }

    /// Whether the raw sockets tell joined UDP from single datagrams.
    pub(super) fn tells_joined_udp(&self) -> bool {
        !self.raw.is_empty() && self.raw.iter().all(|raw| raw.notes.is_some())
    }

    /// The first worker's sockets, for occasional senders.
    pub(super) fn first(&self) -> [Option<Arc<OwnedFd>>; 2] {
        self.udp[0].clone()
    }

    /// A worker's receiving sockets. Every raw socket would get its own copy of each packet, so only the first has them.
    pub(super) fn receive(&self, worker: usize) -> ReceiveSockets {
        let raw = if worker == 0 { self.raw.clone() } else { Vec::new() };
        ReceiveSockets { udp: self.udp[worker].iter().flatten().cloned().collect(), raw }
    }

    /// A worker's sending sockets.
    pub(super) fn send(&self, worker: usize) -> SendSockets {
        let [udp4, udp6] = self.udp[worker].clone();
        let encapsulator = self.encapsulator.clone();
        let mut send = SendSockets { udp4, udp6, encapsulator, ..SendSockets::default() };
        for RawSocket { fd, family, protocol, .. } in &self.raw {
            send.raw[*family as usize][*protocol as usize] = Some(Arc::clone(fd));
        }
        send
    }

    pub(super) fn gossip(&self) -> Result<GossipSockets, ApiError> {
        let copy = |fd: &Option<Arc<OwnedFd>>| {
            fd.as_ref().map(|fd| duplicate(fd)).transpose().map_err(|error| internal("no descriptor left", error))
        };
        Ok(GossipSockets { udp4: copy(&self.udp[0][0])?, udp6: copy(&self.udp[0][1])? })
    }
}
