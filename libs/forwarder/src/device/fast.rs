//! The TUN device with virtio-net headers, opened by ioctl: `tun-tap` sets neither `IFF_VNET_HDR` nor
//! `IFF_MULTI_QUEUE`.
//!
//! Source: `Documentation/networking/tuntap.rst` and `include/uapi/linux/if_tun.h`.

#![allow(unsafe_code)]

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use overlay_wire::offload::VnetHeader;

use super::{DeviceError, OffloadMode};
use crate::tuntap::{attach, index_of, ioctl, open_driver, request};

const TUNSETPERSIST: libc::c_ulong = 0x4004_54cb;
const TUNSETOFFLOAD: libc::c_ulong = 0x4004_54d0;
const TUNSETVNETHDRSZ: libc::c_ulong = 0x4004_54d8;
const TUNSETVNETLE: libc::c_ulong = 0x4004_54dc;
const TUNSETFILTEREBPF: libc::c_ulong = 0x8004_54e1;

const TUN_F_CSUM: libc::c_ulong = 0x01;
const TUN_F_TSO4: libc::c_ulong = 0x02;
const TUN_F_TSO6: libc::c_ulong = 0x04;
const TUN_F_TSO_ECN: libc::c_ulong = 0x08;
const TUN_F_USO4: libc::c_ulong = 0x20;
const TUN_F_USO6: libc::c_ulong = 0x40;

/// A step of opening a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenStep {
    Open,
    Name,
    Attach,
    HeaderSize,
    Offload,
    Persist,
    Duplicate,
    Configure,
}

impl OpenStep {
    fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Name => "name",
            Self::Attach => "attach",
            Self::HeaderSize => "header size",
            Self::Offload => "offload",
            Self::Persist => "persist",
            Self::Duplicate => "duplicate",
            Self::Configure => "configure",
        }
    }
}

/// Which step of opening failed.
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", step.name())]
pub(super) struct OpenStepError {
    step: OpenStep,
    source: io::Error,
}

impl OpenStepError {
    /// Whether the kernel refused only a feature that the plain device does not need.
    pub(super) fn wants_plain(&self) -> bool {
        matches!(self.step, OpenStep::Offload | OpenStep::HeaderSize)
            || (self.step == OpenStep::Attach && self.source.raw_os_error() == Some(libc::EINVAL))
    }

    pub(super) fn into_device_error(self, name: &str) -> DeviceError {
        classify(self.step, name, self.source)
    }
}

/// Turns the kernel's answer into the error a user can act on.
pub(super) fn classify(step: OpenStep, name: &str, source: io::Error) -> DeviceError {
    let name = name.to_owned();
    match (step, source.raw_os_error()) {
        (OpenStep::Open, Some(libc::ENOENT | libc::ENODEV | libc::ENXIO)) => DeviceError::NoTunDriver,
        (_, Some(libc::EPERM | libc::EACCES)) => DeviceError::NotPermitted { name },
        (OpenStep::Attach, Some(libc::EBUSY)) => DeviceError::Busy { name },
        _ => DeviceError::Io { step: step.name(), name, source },
    }
}

/// Opens `/dev/net/tun`, attaches a queue to the device and switches on what the kernel offers.
pub(super) fn open(name: &str) -> Result<(OwnedFd, OffloadMode), OpenStepError> {
    let fail = |step| move |source| OpenStepError { step, source };
    let fd = open_driver().map_err(fail(OpenStep::Open))?;
    let flags = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR | libc::IFF_MULTI_QUEUE;
    let mut request = request(name).map_err(fail(OpenStep::Name))?;
    match attach(&fd, &mut request, flags) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) && discard_left(name, false).unwrap_or(false) => {
            attach(&fd, &mut request, flags)
        }
        attached => attached,
    }
    .map_err(fail(OpenStep::Attach))?;
    let size: libc::c_int = VnetHeader::LEN as libc::c_int;
    // SAFETY: TUNSETVNETHDRSZ reads one int.
    ioctl(unsafe { libc::ioctl(fd.as_raw_fd(), TUNSETVNETHDRSZ, &size) }).map_err(fail(OpenStep::HeaderSize))?;
    let little: libc::c_int = 1;
    // SAFETY: TUNSETVNETLE reads one int.
    ioctl(unsafe { libc::ioctl(fd.as_raw_fd(), TUNSETVNETLE, &little) }).map_err(fail(OpenStep::HeaderSize))?;
    let offload = enable_offloads(&fd).map_err(fail(OpenStep::Offload))?;
    set_persistent(&fd, true).map_err(fail(OpenStep::Persist))?;
    Ok((fd, offload))
}

/// Switches on the offloads that the kernel has.
pub(super) fn enable_offloads(fd: &OwnedFd) -> io::Result<OffloadMode> {
    let tcp = TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6 | TUN_F_TSO_ECN;
    // SAFETY: TUNSETOFFLOAD takes its flags by value.
    let with_udp = unsafe { libc::ioctl(fd.as_raw_fd(), TUNSETOFFLOAD, tcp | TUN_F_USO4 | TUN_F_USO6) };
    if with_udp == 0 {
        return Ok(OffloadMode::TcpAndUdp);
    }
    // SAFETY: as above.
    ioctl(unsafe { libc::ioctl(fd.as_raw_fd(), TUNSETOFFLOAD, tcp) }).map(|()| OffloadMode::Tcp)
}

/// Removes a TUN device that an earlier run left with a different number of queues, which the kernel refuses to open.
/// Returns whether there was such a device that was not in use. `many` says whether that device has several queues.
pub(super) fn discard_left(name: &str, many: bool) -> io::Result<bool> {
    if !exists(name) || has_carrier(name) {
        return Ok(false);
    }
    let fd = open_driver()?;
    let queues = if many { libc::IFF_MULTI_QUEUE } else { 0 };
    attach(&fd, &mut request(name)?, libc::IFF_TUN | libc::IFF_NO_PI | queues)?;
    set_persistent(&fd, false)?;
    Ok(true)
}

/// Whether there is an interface of this name.
pub(super) fn exists(name: &str) -> bool {
    index_of(name).is_ok()
}

/// Makes the device outlive its descriptor, or not.
pub(super) fn set_persistent(fd: &OwnedFd, persistent: bool) -> io::Result<()> {
    // SAFETY: TUNSETPERSIST takes its argument by value.
    ioctl(unsafe { libc::ioctl(fd.as_raw_fd(), TUNSETPERSIST, libc::c_ulong::from(persistent)) })
}

/// Sets or removes the program that filters packets entering the device, for all its queues.
pub(super) fn set_filter(fd: &OwnedFd, program: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let program: libc::c_int = program.map_or(-1, |program| program.as_raw_fd());
    // SAFETY: TUNSETFILTEREBPF reads one int.
    ioctl(unsafe { libc::ioctl(fd.as_raw_fd(), TUNSETFILTEREBPF, &program) })
}

pub(super) fn read(fd: &OwnedFd, buffer: &mut [u8]) -> io::Result<usize> {
    // SAFETY: the kernel writes at most `buffer.len()` bytes to `buffer`.
    let len = unsafe { libc::read(fd.as_raw_fd(), buffer.as_mut_ptr().cast(), buffer.len()) };
    if len < 0 { Err(io::Error::last_os_error()) } else { Ok(len as usize) }
}

pub(super) fn read_split(fd: &OwnedFd, header: &mut [u8; VnetHeader::LEN], buffer: &mut [u8]) -> io::Result<usize> {
    let parts = [
        libc::iovec { iov_base: header.as_mut_ptr().cast(), iov_len: header.len() },
        libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() },
    ];
    // SAFETY: both parts point to live, exclusively borrowed memory of the stated lengths.
    let len = unsafe { libc::readv(fd.as_raw_fd(), parts.as_ptr(), 2) };
    if len < 0 {
        return Err(io::Error::last_os_error());
    }
    (len as usize)
        .checked_sub(VnetHeader::LEN)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "read shorter than its device header"))
}

pub(super) fn writev(fd: &OwnedFd, parts: &[IoSlice<'_>]) -> io::Result<()> {
    // SAFETY: IoSlice has the layout of iovec, and each points to borrowed memory of its length.
    let len = unsafe { libc::writev(fd.as_raw_fd(), parts.as_ptr().cast(), parts.len() as libc::c_int) };
    if len < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Whether the interface is there and has carrier.
///
/// Asked by `ETHTOOL_GLINK`, which answers at once; `IFF_RUNNING` would lag by up to a second behind the end of a killed
/// daemon.
pub(super) fn has_carrier(name: &str) -> bool {
    const ETHTOOL_GLINK: u32 = 0x0a;
    let Ok(mut request) = request(name) else { return false };
    let Ok(socket) = std::net::UdpSocket::bind("127.0.0.1:0") else { return false };
    // The layout of `struct ethtool_value`: command, answer.
    let mut value = [ETHTOOL_GLINK, 0];
    request.ifr_ifru.ifru_data = value.as_mut_ptr().cast();
    // SAFETY: SIOCETHTOOL reads the name and the pointer of one ifreq and writes the answer to `value`, which lives on.
    let asked = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as libc::c_ulong, &mut request) };
    asked == 0 && value[1] != 0
}

/// See setfsuid(2). The kernel looks only at the number, and changes nothing if the caller lacks permission.
pub(super) fn use_files_as(uid: u32, gid: u32) {
    // SAFETY: both take their argument by value.
    unsafe {
        libc::setfsgid(gid);
        libc::setfsuid(uid);
    }
}

/// The effective user id.
pub(super) fn own_uid() -> u32 {
    // SAFETY: geteuid takes nothing and cannot fail.
    unsafe { libc::geteuid() }
}
