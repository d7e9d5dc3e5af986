//! Returns memory to the kernel that the process has touched and no longer needs.

#![allow(unsafe_code)]

use std::ops::Range;

/// Returns the whole pages of a buffer. Their bytes become zero, and they are mapped again when they are next used.
pub(crate) fn release(buffer: &mut [u8]) {
    let Range { start, end } = buffer.as_mut_ptr_range();

    // SAFETY: the buffer is borrowed exclusively, and zero is a valid byte.
    unsafe { unmap_pages(start, end) };
}

/// Returns the free parts of the heap. The allocator itself returns only what lies at the heap's end.
///
/// It takes the allocator's locks, and several milliseconds on a large heap, so a worker must not call it.
pub fn trim_heap() {
    // SAFETY: the call has no preconditions.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Unmaps the program's code and constants, most of which only its start has used.
///
/// The pages stay in the page cache, so those that are still in use come back without reading the disk. The others are the
/// first that the kernel reclaims, and no longer count when it chooses a process to kill for lack of memory.
pub fn release_code() {
    unsafe extern "C" {
        /// The linker's symbols for the beginning of the program, and the end of its code (end(3)).
        static __executable_start: u8;
        static etext: u8;
    }

    // SAFETY: linkers put all writable segments behind `etext`. The pages before it are read again from the file, unchanged.
    unsafe { unmap_pages((&raw const __executable_start).cast_mut(), (&raw const etext).cast_mut()) };
}

/// Drops the pages that lie wholly between two addresses. Locked memory refuses that, and stays as it is.
///
/// # Safety
/// The range must be one mapping's or allocation's, and nothing may rely on what was written to it.
unsafe fn unmap_pages(start: *mut u8, end: *mut u8) {
    // SAFETY: the call has no preconditions.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let first = start.addr().next_multiple_of(page_bytes);
    let last = end.addr() / page_bytes * page_bytes;

    if first < last {
        // SAFETY: the pages are within the caller's range.
        unsafe { libc::madvise(start.with_addr(first).cast(), last - first, libc::MADV_DONTNEED) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_buffer_loses_only_its_own_whole_pages() {
        const EDGE: usize = 1001;
        let mut memory = vec![7; 1 << 20];
        let end = memory.len() - EDGE;

        release(&mut memory[EDGE..end]);

        assert!(memory[..EDGE].iter().chain(&memory[end..]).all(|byte| *byte == 7));
        assert!(memory.iter().filter(|byte| **byte == 0).count() >= 3 << 18);
    }

    #[test]
    fn released_code_still_runs_and_relocated_constants_are_kept() {
        static WORDS: [&str; 2] = ["still", "there"];

        release_code();

        assert_eq!(std::hint::black_box(&WORDS).join(" "), "still there");
    }
}
