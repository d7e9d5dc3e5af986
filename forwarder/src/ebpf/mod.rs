//! Our eBPF programs, which run in the kernel if it permits them (bpf(2)).
//!
//! Everything works without them too: a kernel may have no eBPF, a host may forbid it, and the service may lack `CAP_BPF`.

#![allow(unsafe_code)]

pub(crate) mod code;

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU32;

const BPF_MAP_CREATE: libc::c_int = 0;
const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_MAP_TYPE_ARRAY: u32 = 2;
const BPF_F_MMAPABLE: u32 = 1 << 10;
/// Numbers of a map.
const NUMBERS: usize = 1024;

/// Where a program is attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub(crate) enum Kind {
    /// To a socket or a TUN queue; the result is how many bytes are kept.
    SocketFilter = 1,
    /// To what leaves or enters a device (tc-bpf(8)); the result says what becomes of the packet.
    Classifier = 3,
}

/// `struct { … } BPF_MAP_CREATE` of `union bpf_attr`.
#[repr(C)]
#[derive(Default)]
struct MapCreate {
    map_type: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
    map_flags: u32,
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
pub(crate) fn load(kind: Kind, name: &str, instructions: &[u64]) -> io::Result<OwnedFd> {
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
    let mut log = vec![0_u8; 64 << 10];
    (attributes.log_level, attributes.log_size, attributes.log) = (1, log.len() as u32, log.as_mut_ptr() as u64);
    match bpf(BPF_PROG_LOAD, &mut attributes) {
        Ok(program) => Ok(own(program)),
        Err(_) => {
            let said = log.split(|byte| *byte == 0).next().unwrap_or_default();
            Err(io::Error::new(error.kind(), format!("{error}; {}", String::from_utf8_lossy(said).trim())))
        }
    }
}

/// Numbers that programs read and this process writes, without a system call.
#[derive(Debug)]
pub(crate) struct Numbers {
    map: OwnedFd,
    memory: NonNull<AtomicU32>,
}

// SAFETY: the memory is shared by its nature, and only reached as atomics.
unsafe impl Send for Numbers {}
// SAFETY: as above.
unsafe impl Sync for Numbers {}

impl Numbers {
    /// A map of 1,024 zeros, with keys and values of four bytes.
    ///
    /// # Errors
    /// When the kernel has no such maps (before Linux 5.5) or does not permit them.
    pub(crate) fn new() -> io::Result<Self> {
        let mut attributes = MapCreate {
            map_type: BPF_MAP_TYPE_ARRAY,
            key_size: 4,
            value_size: 4,
            max_entries: NUMBERS as u32,
            map_flags: BPF_F_MMAPABLE,
        };
        let map = own(bpf(BPF_MAP_CREATE, &mut attributes)?);
        // SAFETY: a new mapping that nothing else has; the length is that of the map, in whole pages or less.
        let memory = unsafe {
            let (length, rights) = (Self::LENGTH, libc::PROT_READ | libc::PROT_WRITE);
            libc::mmap(std::ptr::null_mut(), length, rights, libc::MAP_SHARED, map.as_raw_fd(), 0)
        };
        match NonNull::new(memory.cast::<AtomicU32>()) {
            Some(numbers) if memory != libc::MAP_FAILED => Ok(Self { map, memory: numbers }),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// An entry of an array takes its size rounded up to eight bytes, which are so many of our numbers.
    const STRIDE: usize = 2;
    const LENGTH: usize = NUMBERS * Self::STRIDE * size_of::<u32>();

    /// One of them.
    ///
    /// # Panics
    /// When there are not so many.
    pub(crate) fn get(&self, at: usize) -> &AtomicU32 {
        assert!(at < NUMBERS);
        // SAFETY: within the mapping, which lives as long as `self`; aligned, and zeros are valid atomics.
        unsafe { self.memory.add(at * Self::STRIDE).as_ref() }
    }
}

impl AsFd for Numbers {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.map.as_fd()
    }
}

impl Drop for Numbers {
    fn drop(&mut self) {
        // SAFETY: the mapping is ours, and nothing borrows from it any more.
        unsafe { libc::munmap(self.memory.as_ptr().cast(), Self::LENGTH) };
    }
}

#[cfg(test)]
pub(crate) mod testing;
