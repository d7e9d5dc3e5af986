//! The underlay's sockets: UDP of both families, and raw ones where an unencrypted encapsulation may be used.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use overlay_config::Config;
use overlay_control::ApiError;
use overlay_forwarder::underlay::socket::{duplicate, steer_lanes};
use overlay_forwarder::underlay::{
    Encapsulator, ListenPort, RawProtocol, SocketError, UnderlayFamily, encapsulator, open_raw, open_udp, segment_sizes,
};
use overlay_forwarder::worker::{RawSocket, ReceiveSockets, SendSockets};
use socket2::SockRef;

use crate::net::gossip_sockets::GossipSockets;
use crate::process::descriptors::{DescriptorLifetime, DescriptorStore};
use crate::process::errors::{internal, socket_error};

/// The underlay's sockets.
pub(super) struct UnderlaySockets {
    /// An IPv4 and an IPv6 socket for each worker.
    udp: Vec<[Option<Arc<OwnedFd>>; 2]>,
    raw: Vec<RawSocket>,
    pub(super) encapsulator: Option<Arc<Encapsulator>>,
}

fn open_pair(
    config: &Config,
    worker: usize,
    descriptors: &DescriptorStore,
) -> Result<[Option<Arc<OwnedFd>>; 2], ApiError> {
    let (number, mark) = (config.overlay.listen_port, config.plumbing.mark_socket);
    // The first bind is exclusive, which proves that the port is free. Shared binds cannot.
    let port = if worker == 0 { ListenPort::Alone(number) } else { ListenPort::Shared(number) };
    let open = |family| {
        descriptors.open(&format!("udp/{}/{number}/{worker}", version(family)), DescriptorLifetime::Member, || {
            open_udp(family, port, mark)
        })
    };
    let udp4 = open(UnderlayFamily::V4).map_err(socket_error)?;
    // A kernel without IPv6 has no such socket; any other failure is reported.
    let udp6 = match open(UnderlayFamily::V6) {
        Ok(fd) => Some(Arc::new(fd)),
        Err(SocketError::Io { source, .. }) if source.raw_os_error() == Some(libc::EAFNOSUPPORT) => None,
        Err(error) => return Err(socket_error(error)),
    };
    Ok([Some(Arc::new(udp4)), udp6])
}

fn version(family: UnderlayFamily) -> u8 {
    if family == UnderlayFamily::V4 { 4 } else { 6 }
}

/// Opens the sockets of the first worker.
pub(super) fn open_sockets(config: &Config, descriptors: &DescriptorStore) -> Result<UnderlaySockets, ApiError> {
    let (first, mark) = (open_pair(config, 0, descriptors)?, config.plumbing.mark_socket);
    let mut raw = Vec::new();
    if config.may_send_plain() {
        let families =
            if first[1].is_some() { &[UnderlayFamily::V4, UnderlayFamily::V6][..] } else { &[UnderlayFamily::V4][..] };
        for &family in families {
            for protocol in RawProtocol::ALL {
                let name = |kind| format!("{kind}/{}/{}", version(family), protocol.number());
                let fd =
                    descriptors.open(&name("raw"), DescriptorLifetime::Member, || open_raw(family, protocol, mark));
                let fd = Arc::new(fd.map_err(socket_error)?);
                let notes = descriptors
                    .open(&name("notes"), DescriptorLifetime::Member, || segment_sizes::open(family, protocol, mark));
                let notes = notes.inspect_err(|error| {
                    tracing::debug!(cause = %error, "UDP that a network interface coalesces cannot be segmented again");
                });
                raw.push(RawSocket { fd, family, protocol, notes: notes.ok().map(Arc::new) });
            }
        }
    }
    let encapsulator = (!raw.is_empty() && config.overlay.offload).then(|| {
        open_encapsulator(config, descriptors).inspect_err(|error| {
            tracing::info!(cause = %error, "GRE and IPIP fall back to software segmentation, which is slower");
        })
    });
    Ok(UnderlaySockets { udp: vec![first], raw, encapsulator: encapsulator.and_then(Result::ok).map(Arc::new) })
}

fn open_encapsulator(config: &Config, descriptors: &DescriptorStore) -> std::io::Result<Encapsulator> {
    let (device, mark) = (encapsulator::device_name(&config.overlay.interface), config.plumbing.mark_socket);
    let name = format!("tap/{device}");
    match descriptors.get(&name, DescriptorLifetime::Member).and_then(|fd| Encapsulator::adopt(fd, &device, mark).ok())
    {
        Some(adopted) => Ok(adopted),
        None => Encapsulator::new(&device, mark)
            .inspect(|new| descriptors.insert(&name, DescriptorLifetime::Member, new.device())),
    }
}

impl UnderlaySockets {
    /// Opens the sockets of one more worker.
    pub(super) fn add_worker(&mut self, config: &Config, descriptors: &DescriptorStore) -> Result<(), ApiError> {
        for first in self.udp[0].iter().flatten() {
            SockRef::from(first)
                .set_reuse_port(true)
                .map_err(|error| internal("the UDP port cannot be shared", error))?;
        }
        self.udp.push(open_pair(config, self.udp.len(), descriptors)?);
        Ok(())
    }

    /// Has the kernel spread members' packets over the workers by lane. It spreads others by address and port.
    pub(super) fn steer(&self) {
        steer_lanes(&self.udp[0], self.udp.len());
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
