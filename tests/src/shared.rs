//! Labs shared by the tests of one file.

use anyhow::Result;
use overlay_netns_harness::timing::{PHASE, SKIPPED_MARK};
use overlay_netns_harness::{Binaries, Lab, packages};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

/// Whether this process may make namespaces. Without that right the test is skipped.
///
/// # Panics
/// In a test that lacks `#[ignore]`, because plain `cargo test` must need no rights and install nothing.
pub fn can_make_namespaces(test: &str) -> bool {
    let was_asked_for = std::env::args().any(|word| word == "--ignored" || word == "--include-ignored");
    assert!(was_asked_for, "mark this test with #[ignore = \"needs the lab: cargo lab test\"]");

    // SAFETY: geteuid has no preconditions.
    let is_root = unsafe { libc::geteuid() } == 0;
    if !is_root {
        skip(test, "network namespaces need root");
    }
    is_root
}

/// Whether a test has root and the programs that it needs; if not, it is skipped. Each need is a shell command that detects the
/// program, and the Debian package to install if it is missing.
pub fn can_use(test: &str, needed: &[(&str, &str)]) -> bool {
    let there =
        |probe: &str| Command::new("sh").args(["-c", probe]).output().is_ok_and(|output| output.status.success());
    can_make_namespaces(test)
        && needed.iter().all(|(probe, package)| {
            can_have(test, if there(probe) { Ok(()) } else { packages::install(&[package]) }).is_some()
        })
}

/// A wrapper that runs a program in a lab host with another clock, such as `+2h`. It needs the package `faketime`.
///
/// The program of that name would stay in between, and be killed in place of the daemon. The library leaves files in
/// `/dev/shm` when its process is killed, so that gets a mount of its own.
pub fn with_clock(time: &str) -> [&str; 4] {
    let script = r#"mount -t tmpfs none /dev/shm && library=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1) &&
        exec env LD_PRELOAD="$library" FAKETIME="$0" DONT_FAKE_MONOTONIC=1 "$@""#;
    ["sh", "-c", script, time]
}

/// Like [`with_clock`], but the offset is in a file of the host, and may change while the program runs.
pub fn with_clock_from(path: &str) -> [&str; 4] {
    let script = r#"mount -t tmpfs none /dev/shm && library=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1) &&
        exec env LD_PRELOAD="$library" FAKETIME_TIMESTAMP_FILE="$0" FAKETIME_NO_CACHE=1 DONT_FAKE_MONOTONIC=1 "$@""#;
    ["sh", "-c", script, path]
}

/// Returns something that a test needs, or skips the test if it cannot be had.
pub fn can_have<T>(test: &str, needed: Result<T>) -> Option<T> {
    needed.map_err(|error| skip(test, &format!("{error:#}"))).ok()
}

/// One of [`overlay_netns_harness::tools`], for a test that needs root too. If either cannot be had, the test is skipped.
pub fn tool<T>(provide: fn() -> Result<T>) -> Option<T> {
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    can_make_namespaces(&test).then(|| can_have(&test, provide())).flatten()
}

/// Reports that the running test is skipped. `cargo lab test` counts it. Plain `cargo test` cannot, so there the test fails.
fn skip(test: &str, reason: &str) {
    assert!(std::env::var_os(PHASE).is_some(), "{test} cannot run here: {reason}");
    eprintln!("\n{SKIPPED_MARK}: {}", reason.split_whitespace().collect::<Vec<_>>().join(" "));
}

/// A name for a lab that no other process uses: `t`, the subject, the process number.
pub fn lab_name(subject: &str) -> String {
    format!("t{subject}{}", std::process::id())
}

/// A lab made by the first test that asks for it and removed when the process exits. One test uses it at a time.
#[derive(Debug)]
pub struct SharedLab<T> {
    made: OnceLock<std::result::Result<Mutex<T>, String>>,
}

impl<T> Default for SharedLab<T> {
    fn default() -> Self {
        SharedLab::new()
    }
}

impl<T> SharedLab<T> {
    /// Nothing is made yet.
    pub const fn new() -> SharedLab<T> {
        SharedLab { made: OnceLock::new() }
    }

    /// The lab, or nothing where this process may not make one. A lab that could not be made fails every test.
    pub fn lease(
        &self,
        subject: &str,
        make: impl FnOnce(&str, Binaries) -> Result<T>,
        lab: impl Fn(&T) -> &Lab,
    ) -> Option<MutexGuard<'_, T>> {
        if !can_make_namespaces(subject) {
            return None;
        }
        let made = self.made.get_or_init(|| {
            let made = Binaries::for_tests().and_then(|binaries| make(&lab_name(subject), binaries));
            made.map(Mutex::new).map_err(|error| format!("{error:#}"))
        });
        match made {
            Ok(value) => {
                let guard = value.lock().unwrap_or_else(PoisonError::into_inner);
                lab(&guard).remove_at_exit();
                Some(guard)
            }
            Err(error) => panic!("the lab could not be made: {error}"),
        }
    }
}
