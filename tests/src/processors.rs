//! Pinning to processors, so that two hosts of a lab do not take time from each other.

use anyhow::{Context as _, Result, ensure};

/// Keeps a thread on one processor, and the threads it starts afterwards; 0 is the calling thread.
pub(crate) fn pin(thread: i32, processor: usize) -> Result<()> {
    // SAFETY: the set is plain data that lives through the calls.
    let result = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(processor, &mut set);
        libc::sched_setaffinity(thread, size_of::<libc::cpu_set_t>(), &raw const set)
    };
    ensure!(result == 0, "pinning thread {thread}: {}", std::io::Error::last_os_error());
    Ok(())
}

/// Keeps all threads of a process on one processor.
pub(crate) fn pin_process(pid: i32, processor: usize) -> Result<()> {
    for task in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let id = task?.file_name();
        pin(id.to_str().and_then(|id| id.parse().ok()).context("the number of a thread")?, processor)?;
    }
    Ok(())
}
