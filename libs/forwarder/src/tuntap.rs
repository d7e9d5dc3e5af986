//! The kernel's TUN/TAP driver, on which both the overlay's device and the encapsulator's device are opened.
//!
//! Source: `Documentation/networking/tuntap.rst` and `include/uapi/linux/if_tun.h`.

#![allow(unsafe_code)]

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

const TUNSETIFF: libc::c_ulong = 0x4004_54ca;
const TUNGETIFF: libc::c_ulong = 0x8004_54d2;

/// Makes an Ethernet device that lasts as long as the descriptor, and has carrier; also returns the number of its interface.
///
/// # Errors
/// When the driver or permission is missing, or the name is taken.
pub(crate) fn open_tap(name: &str) -> io::Result<(OwnedFd, u32)> {
    let fd = open_driver()?;
    let mut request = request(name)?;
    attach(&fd, &mut request, libc::IFF_TAP | libc::IFF_NO_PI)?;
    Ok((fd, index_of(name)?))
}

/// The number of the interface with this name.
pub(crate) fn index_of(name: &str) -> io::Result<u32> {
    // SAFETY: the name of an ifreq ends with a zero.
    match unsafe { libc::if_nametoindex(request(name)?.ifr_name.as_ptr()) } {
        0 => Err(io::Error::last_os_error()),
        index => Ok(index),
    }
}

/// The flags with which the descriptor was attached; an error if its device is gone.
pub(crate) fn flags(fd: BorrowedFd<'_>) -> io::Result<libc::c_int> {
    let mut request = request("any")?;
    // SAFETY: TUNGETIFF writes one ifreq, which `request` is, and sets its flags.
    unsafe {
        ioctl(libc::ioctl(fd.as_raw_fd(), TUNGETIFF, &mut request))?;
        Ok(libc::c_int::from(request.ifr_ifru.ifru_flags.cast_unsigned()))
    }
}

/// Opens the driver, not yet attached to a device.
pub(crate) fn open_driver() -> io::Result<OwnedFd> {
    let flags = libc::O_NONBLOCK | libc::O_CLOEXEC;
    Ok(OpenOptions::new().read(true).write(true).custom_flags(flags).open("/dev/net/tun")?.into())
}

/// Attaches the descriptor to the device that `request` names, and creates the device if needed.
pub(crate) fn attach(fd: &OwnedFd, request: &mut libc::ifreq, flags: libc::c_int) -> io::Result<()> {
    request.ifr_ifru.ifru_flags = flags as libc::c_short;
    // SAFETY: TUNSETIFF reads and writes one ifreq, which `request` is and outlives the call.
    ioctl(unsafe { libc::ioctl(fd.as_raw_fd(), TUNSETIFF, request) })
}

/// An interface request for this name; `EINVAL` if no interface can have it.
pub(crate) fn request(name: &str) -> io::Result<libc::ifreq> {
    let odd = name.is_empty()
        || name.len() >= libc::IFNAMSIZ
        || !name.bytes().all(|b| b.is_ascii_graphic() && b != b'/' && b != b'%');
    if odd {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    // SAFETY: all-zero bytes are a valid ifreq.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    Ok(request)
}

/// Turns the return value of an ioctl into a result.
pub(crate) fn ioctl(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
