//! The TUN device's queues and the underlay's sockets: opened, or taken from a predecessor.

use std::os::fd::AsFd as _;
use std::sync::Arc;

use overlay_config::Config;
use overlay_control::ApiError;
use overlay_forwarder::device::{DeviceConfig, DeviceError, QueueIndex, SourceCredits, TunQueue};
use overlay_wire::Mtu;

use super::sockets::{UnderlaySockets, open_sockets};
use crate::process::descriptors::{DescriptorLifetime, DescriptorStore};
use crate::process::errors::device_error;

/// The state of the host at a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HostAtStart {
    /// Nothing of ours.
    Bare,
    /// The plumbing of an earlier run.
    Plumbed,
}

/// The TUN's queues and the underlay's sockets, one set for each worker.
pub(super) struct PacketPorts {
    pub(super) device: DeviceConfig,
    pub(super) queues: Vec<TunQueue>,
    pub(super) sockets: UnderlaySockets,
    pub(super) host_at_start: HostAtStart,
}

impl PacketPorts {
    /// Opens those of the first worker, and creates the device if it does not exist.
    pub(super) fn open(config: &Config, mtu: Mtu, descriptors: &DescriptorStore) -> Result<Self, ApiError> {
        let sockets = open_sockets(config, descriptors)?;
        let credits = SourceCredits::new().inspect_err(|error| {
            tracing::info!(cause = %error, "no eBPF: a container that floods the overlay costs this host more");
        });
        let name = config.overlay.interface.clone();
        let device = DeviceConfig { name, offload: config.overlay.offload, mtu, credits: credits.ok().map(Arc::new) };
        if overlay_forwarder::device::has_carrier(&device.name) && !has_queue(&device.name, descriptors) {
            return Err(device_error(DeviceError::Busy { name: device.name }));
        }
        // Containers may be attached already, so an earlier run's plumbing stays even if this start fails.
        let host_at_start =
            if overlay_forwarder::device::exists(&device.name) { HostAtStart::Plumbed } else { HostAtStart::Bare };
        Ok(Self { queues: vec![open_queue(&device, 0, descriptors)?], device, sockets, host_at_start })
    }

    /// Opens those of further workers, up to this number.
    pub(super) fn grow(
        &mut self,
        config: &Config,
        workers: usize,
        descriptors: &DescriptorStore,
    ) -> Result<(), ApiError> {
        for index in self.queues.len()..workers {
            let queue = self
                .sockets
                .add_worker(config, descriptors)
                .and_then(|()| open_queue(&self.device, index, descriptors));
            let queue = queue.inspect_err(|_| remove_device(&self.queues[0], self.host_at_start))?;
            self.queues.push(queue);
        }
        // Only with the final number, because a predecessor may be receiving on these sockets.
        self.sockets.steer();
        Ok(())
    }
}

fn queue_name(interface: &str, index: usize) -> String {
    format!("tun/{interface}/{index}")
}

/// Whether the descriptors hold a queue of the device. They do not if a worker has had to make the device anew.
pub(super) fn has_queue(interface: &str, descriptors: &DescriptorStore) -> bool {
    let first = descriptors.get(&queue_name(interface, 0), DescriptorLifetime::Member);
    first.is_some_and(|queue| overlay_forwarder::device::is_attached(queue.as_fd()))
}

fn open_queue(device: &DeviceConfig, index: usize, descriptors: &DescriptorStore) -> Result<TunQueue, ApiError> {
    let (name, index) = (queue_name(&device.name, index), QueueIndex(index as u16));
    if let Some(queue) =
        descriptors.get(&name, DescriptorLifetime::Member).and_then(|fd| TunQueue::adopt(fd, index).ok())
    {
        return Ok(queue);
    }
    TunQueue::open(device, index)
        .map_err(device_error)
        .inspect(|it| descriptors.insert(&name, DescriptorLifetime::Member, it.as_fd()))
}

/// After a failed start, lets a new device disappear when its last queue is closed.
pub(super) fn remove_device(queue: &TunQueue, host_at_start: HostAtStart) {
    if host_at_start == HostAtStart::Bare
        && let Err(error) = overlay_forwarder::device::clear_persistence(queue)
    {
        tracing::warn!(cause = %error, "the TUN device stays");
    }
}
