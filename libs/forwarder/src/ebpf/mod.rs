//! Our eBPF programs, which run in the kernel if it permits them (bpf(2)).
//!
//! Everything works without them too: a kernel may have no eBPF, a host may forbid it, and the service may lack `CAP_BPF`.

#![allow(unsafe_code)]

pub(crate) mod code;
mod maps;

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

pub(crate) use maps::{AtomicValue, HashTable, NumberArray, SharedArray};

const BPF_PROG_LOAD: libc::c_int = 5;

/// Where a program is attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub(crate) enum ProgramType {
    /// To a socket or a TUN queue; the result is how many bytes are kept.
    SocketFilter = 1,
    /// To a device's ingress or egress (tc-bpf(8)); the result is the verdict.
    Classifier = 3,
}

/// `struct { … } BPF_PROG_LOAD` of `union bpf_attr`.
#[repr(C)]
#[derive(Default)]
struct ProgramLoad {
    kind: u32,
    count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
}

fn bpf<T>(command: libc::c_int, attributes: &mut T) -> io::Result<libc::c_long> {
    // SAFETY: the attributes are those of the command, with their length, and what they point to lives through the call.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(attributes), size_of::<T>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

fn own(descriptor: libc::c_long) -> OwnedFd {
    // SAFETY: the kernel has just made it for us; descriptors are ints.
    unsafe { OwnedFd::from_raw_fd(descriptor as libc::c_int) }
}

/// Loads a program.
///
/// # Errors
/// When the kernel has no eBPF or refuses it; if it finds fault with the program, the error has its reason.
pub(crate) fn load(kind: ProgramType, name: &str, instructions: &[u64]) -> io::Result<OwnedFd> {
    let mut attributes = ProgramLoad {
        kind: kind as u32,
        count: instructions.len() as u32,
        instructions: instructions.as_ptr() as u64,
        license: c"MIT".as_ptr() as u64,
        ..ProgramLoad::default()
    };
    for (to, from) in attributes.name[..15].iter_mut().zip(name.bytes()) {
        *to = from;
    }
    let error = match bpf(BPF_PROG_LOAD, &mut attributes) {
        Ok(program) => return Ok(own(program)),
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => return Err(error),
        Err(error) => error,
    };
    // The reason comes last, and before Linux 6.4 a full log loses its end.
    let mut log = vec![0_u8; 8 << 20];
    (attributes.log_level, attributes.log_size, attributes.log) = (1, log.len() as u32, log.as_mut_ptr() as u64);
    match bpf(BPF_PROG_LOAD, &mut attributes) {
        Ok(program) => Ok(own(program)),
        Err(_) => {
            let said = log.split(|byte| *byte == 0).next().unwrap_or_default();
            Err(io::Error::new(error.kind(), format!("{error}; {}", String::from_utf8_lossy(said).trim())))
        }
    }
}

#[cfg(test)]
pub(crate) mod testing;
