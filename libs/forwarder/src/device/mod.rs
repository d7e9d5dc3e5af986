//! The TUN device: one queue per worker, with virtio-net headers and segmentation offloads where the kernel has them.
//!
//! The device is persistent, so that a killed daemon leaves addresses and routes in place (`docs/internals/host-plumbing.md`). A
//! queue survives the device going down (EIO on write) and is opened again when the device vanished (EBADFD).

mod credits;
mod fast;
mod faults;
mod plain;

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;

pub use credits::SourceCredits;
pub use faults::OffloadFaults;
use overlay_wire::Mtu;
use overlay_wire::offload::VnetHeader;
use overlay_wire::offload::coalesce::CoalesceMode;

/// The index of a TUN queue and its worker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct QueueIndex(pub u16);

/// The settings of the device.
#[derive(Clone, Debug)]
pub struct DeviceConfig {
    /// Interface name, at most 15 bytes.
    pub name: String,
    /// Whether to ask for virtio-net headers and segmentation offloads.
    pub offload: bool,
    /// Interface MTU.
    pub mtu: Mtu,
    /// The limits per source, if the kernel supports them.
    pub credits: Option<Arc<SourceCredits>>,
}

/// Why the device could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// `/dev/net/tun` is missing.
    #[error("/dev/net/tun does not exist")]
    NoTunDriver,
    /// The capability or the device permission is missing.
    #[error("not permitted to create the TUN device {name}")]
    NotPermitted {
        /// Interface name.
        name: String,
    },
    /// Another process holds the device.
    #[error("the TUN device {name} is in use by another process")]
    Busy {
        /// Interface name.
        name: String,
    },
    /// The name is empty, too long or holds odd characters.
    #[error("`{name}` is not an interface name")]
    Name {
        /// The invalid name.
        name: String,
    },
    /// Any other failure.
    #[error("cannot {step} the TUN device {name}: {source}")]
    Io {
        /// Which step failed.
        step: &'static str,
        /// Interface name.
        name: String,
        /// The kernel's answer.
        source: io::Error,
    },
}

/// The kinds of super-packet that a queue supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OffloadMode {
    /// None: plain packets, no virtio-net header.
    None,
    /// TCP segmentation both ways.
    Tcp,
    /// TCP and UDP segmentation both ways (Linux 6.2 and later).
    TcpAndUdp,
}

/// One opened queue.
#[derive(Debug)]
pub struct TunQueue {
    fd: OwnedFd,
    index: QueueIndex,
    offload: OffloadMode,
}

impl TunQueue {
    /// Opens a queue of the device, creating the device where it does not exist.
    ///
    /// With `offload` set, the device without virtio-net headers is the automatic fallback; [`Self::offload`] tells
    /// which one it is.
    ///
    /// # Errors
    /// When the driver is missing, permission is missing, or another process holds the device.
    pub fn open(config: &DeviceConfig, index: QueueIndex) -> Result<Self, DeviceError> {
        let (fd, offload) = Self::open_device(config)?;
        let queue = Self { fd, index, offload };
        queue.set_filter(config);
        Ok(queue)
    }

    /// Takes a queue that another process has opened, and may still use.
    ///
    /// # Errors
    /// When its device is gone.
    pub fn adopt(fd: OwnedFd, index: QueueIndex) -> io::Result<Self> {
        let has_headers = crate::tuntap::flags(fd.as_fd())? & libc::IFF_VNET_HDR != 0;
        let offload = if has_headers { fast::enable_offloads(&fd)? } else { OffloadMode::None };
        Ok(Self { fd, index, offload })
    }

    /// Replaces the program at the device's entry. An earlier daemon may have left its own, with sources still limited.
    pub(crate) fn set_filter(&self, config: &DeviceConfig) {
        let filtered = match &config.credits {
            Some(credits) => credits.attach(&self.fd),
            None => fast::set_filter(&self.fd, None),
        };
        if let Err(error) = filtered {
            tracing::debug!(device = %config.name, cause = %error, "cannot attach a program to the TUN device");
        }
    }

    /// A queue without a device: packets are read from a socket and written to it.
    #[cfg(test)]
    pub(crate) fn of_socket(fd: OwnedFd) -> Self {
        Self { fd, index: QueueIndex(0), offload: OffloadMode::None }
    }

    fn open_device(config: &DeviceConfig) -> Result<(OwnedFd, OffloadMode), DeviceError> {
        if config.offload {
            match fast::open(&config.name) {
                Ok(opened) => return Ok(opened),
                Err(error) if !error.wants_plain() => return Err(error.into_device_error(&config.name)),
                Err(error) => {
                    tracing::warn!(device = %config.name, cause = %error, "no segmentation offload; plain device used");
                }
            }
        }
        Ok((plain::open(&config.name)?, OffloadMode::None))
    }

    /// The queue's index.
    #[must_use]
    pub fn index(&self) -> QueueIndex {
        self.index
    }

    /// The kinds of super-packet that the queue supports.
    #[must_use]
    pub fn offload(&self) -> OffloadMode {
        self.offload
    }

    /// Which packets may be joined before a write.
    #[must_use]
    pub fn joining(&self) -> CoalesceMode {
        match self.offload {
            OffloadMode::None => CoalesceMode::Off,
            OffloadMode::Tcp => CoalesceMode::Tcp,
            OffloadMode::TcpAndUdp => CoalesceMode::TcpAndUdp,
        }
    }

    /// The descriptor, for polling.
    #[must_use]
    pub(crate) fn raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }

    /// Reads one packet or super-packet and its device header into the front of `buffer`. Returns the packet's length.
    ///
    /// # Errors
    /// `WouldBlock` when none waits; EBADFD when the device vanished.
    pub fn read(&self, buffer: &mut [u8]) -> io::Result<(VnetHeader, usize)> {
        if self.offload == OffloadMode::None {
            return Ok((VnetHeader::default(), fast::read(&self.fd, buffer)?));
        }
        let mut header = [0; VnetHeader::LEN];
        let len = fast::read_split(&self.fd, &mut header, buffer)?;
        let header = VnetHeader::parse(&header).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok((header, len))
    }

    /// Writes one packet or super-packet given in parts, of which the first is the emitted device header.
    ///
    /// # Errors
    /// EIO when the device is down, EBADFD when it vanished.
    pub fn write(&self, parts: &[IoSlice<'_>]) -> io::Result<()> {
        fast::writev(&self.fd, if self.offload == OffloadMode::None { &parts[1..] } else { parts })
    }
}

impl AsFd for TunQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Whether the descriptor of a queue still has its device.
#[must_use]
pub fn is_attached(queue: BorrowedFd<'_>) -> bool {
    crate::tuntap::flags(queue).is_ok()
}

/// Whether the error says that the device is gone and must be opened again (EBADFD, or the descriptor's EBADF).
#[must_use]
pub(crate) fn vanished(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EBADFD | libc::EBADF | libc::ENODEV))
}

/// Whether an interface of this name exists, such as one left by an earlier run.
#[must_use]
pub fn exists(name: &str) -> bool {
    fast::exists(name)
}

/// Whether the device exists and somebody holds it: a TUN has carrier only while a queue is attached.
#[must_use]
pub fn has_carrier(name: &str) -> bool {
    fast::has_carrier(name)
}

/// The user this process runs as.
#[must_use]
pub fn own_uid() -> u32 {
    fast::own_uid()
}

/// Makes this thread, and threads that it starts, open and make files as another user; capabilities that are not about files stay.
pub fn use_files_as(uid: u32, gid: u32) {
    fast::use_files_as(uid, gid);
}

/// Removes the device for good by clearing its persistence; it goes when the last queue is closed.
///
/// # Errors
/// When the kernel refuses.
pub fn clear_persistence(queue: &TunQueue) -> io::Result<()> {
    fast::set_persistent(&queue.fd, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn device_left_with_another_number_of_queues_is_recreated() {
        let test = || {
            #[expect(unsafe_code, reason = "a namespace of one thread has no safe interface")]
            // SAFETY: unshare takes no pointers; it changes the namespace of the calling thread only.
            let unshared = unsafe { libc::unshare(libc::CLONE_NEWNET) };
            assert_eq!(unshared, 0);
            let script = "ip link set lo up && ip tuntap add overlay0 mode tun";
            assert!(std::process::Command::new("sh").args(["-c", script]).status().unwrap().success());
            let open = |offload| {
                let config = DeviceConfig { name: "overlay0".into(), offload, mtu: Mtu::ETHERNET, credits: None };
                let open = || TunQueue::open(&config, QueueIndex(0)).map(|queue| queue.offload());
                // A process that another test starts holds the last queue open until it has executed its program.
                let again = |_| {
                    std::thread::sleep(std::time::Duration::from_millis(100));
                    open()
                };
                (0..50).fold(open(), |opened, _| opened.or_else(again))
            };
            assert_ne!(open(true).unwrap(), OffloadMode::None);
            assert_eq!(open(false).unwrap(), OffloadMode::None);
            assert_ne!(open(true).unwrap(), OffloadMode::None);
        };
        std::thread::spawn(test).join().unwrap();
    }
}
