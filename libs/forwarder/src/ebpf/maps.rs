//! Maps: memory that programs and this process both use.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU32;

use super::{bpf, own};

const BPF_MAP_CREATE: libc::c_int = 0;
const BPF_MAP_UPDATE_ELEM: libc::c_int = 2;
const BPF_MAP_DELETE_ELEM: libc::c_int = 3;
const BPF_MAP_TYPE_HASH: u32 = 1;
const BPF_MAP_TYPE_ARRAY: u32 = 2;
const BPF_F_NO_PREALLOC: u32 = 1;
const BPF_F_MMAPABLE: u32 = 1 << 10;
const BPF_NOEXIST: u64 = 1;
/// The length of a [`NumberArray`].
const NUMBERS: u32 = 1024;

/// `struct { … } BPF_MAP_CREATE` of `union bpf_attr`.
#[repr(C)]
struct MapCreate {
    map_type: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
    map_flags: u32,
}

/// The part of `union bpf_attr` for commands on one element.
#[repr(C)]
#[derive(Default)]
struct MapElement {
    map: u32,
    padding: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// A type that may lie in memory which programs write to.
///
/// # Safety
/// It consists of atomic integers only, and the size of each part is a multiple of eight bytes, as that of an array's entry is.
pub(crate) unsafe trait AtomicValue: Sync {
    /// The number of equal array entries that one value spans.
    const PARTS: u32 = 1;
}

// SAFETY: two atomic integers, eight bytes.
unsafe impl AtomicValue for [AtomicU32; 2] {}
// SAFETY: two sides of 40 bytes, all of them atomic integers.
unsafe impl AtomicValue for overlay_dataplane::slots::FlowSlot {
    const PARTS: u32 = 2;
}

/// An array that this process reads and writes without a system call. It begins as zeros.
#[derive(Debug)]
pub(crate) struct SharedArray<T: AtomicValue> {
    map: OwnedFd,
    memory: NonNull<T>,
    len: usize,
}

// SAFETY: the memory is shared by its nature, and only reached as atomics.
unsafe impl<T: AtomicValue> Send for SharedArray<T> {}
// SAFETY: as above.
unsafe impl<T: AtomicValue> Sync for SharedArray<T> {}

impl<T: AtomicValue> SharedArray<T> {
    /// Makes an array of `len` entries.
    ///
    /// # Errors
    /// When the kernel has no such maps (before Linux 5.5) or does not permit them.
    pub(crate) fn new(len: u32) -> io::Result<Self> {
        let map = own(bpf(
            BPF_MAP_CREATE,
            &mut MapCreate {
                map_type: BPF_MAP_TYPE_ARRAY,
                key_size: 4,
                value_size: size_of::<T>() as u32 / T::PARTS,
                max_entries: len * T::PARTS,
                map_flags: BPF_F_MMAPABLE,
            },
        )?);
        let (len, rights) = (len as usize, libc::PROT_READ | libc::PROT_WRITE);
        // SAFETY: a new mapping that nothing else has; the length is that of the map.
        let memory = unsafe {
            libc::mmap(std::ptr::null_mut(), len * size_of::<T>(), rights, libc::MAP_SHARED, map.as_raw_fd(), 0)
        };
        match NonNull::new(memory.cast::<T>()) {
            Some(entries) if memory != libc::MAP_FAILED => Ok(Self { map, memory: entries, len }),
            _ => Err(io::Error::last_os_error()),
        }
    }

    #[inline]
    pub(crate) fn entries(&self) -> &[T] {
        // SAFETY: the mapping begins at a page, has this length and lives as long as `self`; any bits are valid atomics.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr(), self.len) }
    }
}

impl<T: AtomicValue> AsFd for SharedArray<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.map.as_fd()
    }
}

impl<T: AtomicValue> Drop for SharedArray<T> {
    fn drop(&mut self) {
        // SAFETY: the mapping is ours, and nothing borrows from it any more.
        unsafe { libc::munmap(self.memory.as_ptr().cast(), self.len * size_of::<T>()) };
    }
}

/// 1,024 numbers that programs read and this process writes. Each is the first word of its entry.
#[derive(Debug)]
pub(crate) struct NumberArray(SharedArray<[AtomicU32; 2]>);

impl NumberArray {
    /// All zeros.
    ///
    /// # Errors
    /// As [`SharedArray::new`].
    pub(crate) fn new() -> io::Result<Self> {
        SharedArray::new(NUMBERS).map(Self)
    }

    /// # Panics
    /// When `at` is out of range.
    pub(crate) fn get(&self, at: usize) -> &AtomicU32 {
        &self.0.entries()[at][0]
    }
}

impl AsFd for NumberArray {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A hash table with keys of `KEY` bytes and values of `VALUE` bytes. It takes memory as entries come.
#[derive(Debug)]
pub(crate) struct HashTable<const KEY: usize, const VALUE: usize>(OwnedFd);

impl<const KEY: usize, const VALUE: usize> HashTable<KEY, VALUE> {
    /// Makes an empty table.
    ///
    /// # Errors
    /// When the kernel does not permit it.
    pub(crate) fn new(max_entries: u32) -> io::Result<Self> {
        let (key_size, value_size) = (KEY as u32, VALUE as u32);
        let mut attributes =
            MapCreate { map_type: BPF_MAP_TYPE_HASH, key_size, value_size, max_entries, map_flags: BPF_F_NO_PREALLOC };
        Ok(Self(own(bpf(BPF_MAP_CREATE, &mut attributes)?)))
    }

    /// Inserts an entry.
    ///
    /// # Errors
    /// When the key is taken, or there is no room.
    pub(crate) fn insert(&self, key: &[u8; KEY], value: &[u8; VALUE]) -> io::Result<()> {
        let mut element = MapElement { value: value.as_ptr() as u64, flags: BPF_NOEXIST, ..self.element(key) };
        bpf(BPF_MAP_UPDATE_ELEM, &mut element).map(drop)
    }

    /// Removes an entry, if it is there.
    pub(crate) fn remove(&self, key: &[u8; KEY]) {
        let _ = bpf(BPF_MAP_DELETE_ELEM, &mut self.element(key));
    }

    fn element(&self, key: &[u8; KEY]) -> MapElement {
        MapElement { map: self.0.as_raw_fd() as u32, key: key.as_ptr() as u64, ..MapElement::default() }
    }
}

impl<const KEY: usize, const VALUE: usize> AsFd for HashTable<KEY, VALUE> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
