//! The kernel's fast path on real daemons: it carries allowed flows, and lets nothing pass that the daemon would stop.
//!
//! A test first proves that the kernel carries its flow ([`site::Site::await_kernel`]). `status` and `flow list` make the daemon
//! review its flows, so a test of what a command stops sends its packets before it asks anything.

mod carriage;
mod counters;
mod exemptions;
mod forgery;
mod host;
mod neighbours;
mod packets;
mod pair;
mod restarts;
mod services;
mod site;
mod tcp;
mod unusual;
mod withdrawal;

use overlay_netns_harness::timing::{MAX_WAIT, late};
use std::fmt::Display;
use std::time::Duration;

/// For what must happen.
const LIMIT: Duration = MAX_WAIT;
/// For what must not arrive. The kernel delivers a packet while it is being sent. A daemon may hold it for longer, so this wait
/// follows [`site::Site::flush`] wherever a daemon runs.
const MOMENT: Duration = Duration::from_millis(150);
/// How long the kernel may carry flows without the daemon: `VALID_FOR` in `libs/forwarder/src/fast_path/table.rs`.
const GRACE: Duration = Duration::from_secs(10);
/// The shortest stall of a daemon after which its peer's packets leave the kernel: `FIREWALL_PROOF_MS` in the same file, less the second
/// between two probes.
const LAPSE: Duration = Duration::from_secs(2);
/// The two hosts that have the fast path in every lab.
const BOTH: &[&str] = &["h1", "h2"];

/// Asserts something that holds if the steps before it fit into a window. If they took longer, a miss counts as late.
#[track_caller]
fn assert_if_in_time(holds: bool, took: Duration, window: Duration, miss: impl Display) {
    if !holds {
        assert!(took >= window, "{miss}");
        late(format_args!("after {took:.1?}: {miss}"));
    }
}
