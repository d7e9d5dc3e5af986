//! A throw-away host for unit tests. The daemon's unit tests include this file too, so it uses public items only.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use std::path::Path;
use std::process::Command;

use overlay_plumbing::{MasqueradeMode, PlumbingConfig, RoutingTables, UnderlayTracking};

/// A configuration with both families, as the tests of this module use it.
pub(crate) fn config(state_dir: &Path) -> PlumbingConfig {
    PlumbingConfig {
        interface: "overlay0".into(),
        encapsulator: "overlay0-out".into(),
        mtu: 1420,
        txqueuelen: 1000,
        host_addresses: vec!["10.42.1.1".parse().unwrap(), "fd42:0:0:1::1".parse().unwrap()],
        own_prefixes: vec!["10.42.1.0/24".parse().unwrap(), "fd42:0:0:1::/64".parse().unwrap()],
        pool: vec!["10.42.0.0/16".parse().unwrap(), "fd42::/48".parse().unwrap()],
        tables: RoutingTables { local: 1001, overlay: 1002, egress: 1003 },
        rule_priority: 100,
        route_protocol: 99,
        mark_container: 0x100,
        mark_socket: 0x200,
        group: 42,
        nft_table: "overlay".into(),
        masquerade: MasqueradeMode::On,
        border: Default::default(),
        is_node: false,
        opens_forward_chain: false,
        underlay_tracking: UnderlayTracking::Skip,
        listen_port: 51821,
        state_dir: state_dir.to_owned(),
    }
}

pub(crate) fn run(command: &str) -> (bool, String) {
    let output = Command::new("sh").args(["-c", command]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    (output.status.success(), text)
}

pub(crate) fn sh(command: &str) -> String {
    let (ok, text) = run(command);
    assert!(ok, "`{command}` failed: {text}");
    text
}

/// Runs a test as a host: on a thread in a fresh network namespace with an `overlay0` TUN device.
pub(crate) fn on_host<F: Future<Output = ()>>(test: impl FnOnce(PlumbingConfig) -> F + Send + 'static) {
    let thread = std::thread::spawn(move || {
        leave_network_namespace();
        sh("ip link set lo up");
        sh("ip tuntap add overlay0 mode tun");
        let state = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(test(config(state.path())));
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

#[expect(unsafe_code, reason = "a namespace of one thread has no safe interface")]
fn leave_network_namespace() {
    // SAFETY: unshare takes no pointers; it changes the namespace of the calling thread only.
    let result = unsafe { libc::unshare(libc::CLONE_NEWNET) };
    assert_eq!(result, 0, "unshare: {}", std::io::Error::last_os_error());
}
