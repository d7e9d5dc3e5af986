//! Cleaning up when the user interrupts.

use overlay_netns_harness::clean;

pub use overlay_netns_harness::clean::on_interrupt as clean_on_interrupt;

/// Does work that makes no lab, such as a build. An interrupt ends its programs. No thread is left afterwards.
pub fn interruptibly<T>(work: impl FnOnce() -> T) -> T {
    let _watch = clean::on_interrupt_remove(Vec::new);
    work()
}
