//! Our own daemon in the guest: an older kernel than this machine's accepts the programs of the fast path, and runs them.

use overlay_netns_harness::qemu::GUEST_V4;
use overlay_netns_harness::wait_slowly;
use overlay_tests::{Conversation, FOREIGN_V4};
use serde_json::Value;
use std::net::SocketAddr;

use crate::interop_kernel::{ALLOWED, ECHO_PORT, Kernel, LIMIT, kernel};

/// The guest's configuration. Its own address on the overlay is that of the foreign peer in the other tests.
const CONFIG: [&str; 14] = [
    "[node]",
    r#"name = "guest""#,
    r#"prefixes = ["10.99.0.0/24"]"#,
    "[overlay]",
    r#"pool = ["10.99.0.0/16"]"#,
    r#"trusted_underlay = ["192.0.2.0/24"]"#,
    "[policy]",
    r#"rules = ["allow any from 10.42.1.0/24 to any"]"#,
    "[[peer]]",
    r#"name = "h1""#,
    r#"allowed_ips = ["10.42.1.0/24"]"#,
    r#"encapsulation = "gre""#,
    r#"endpoint = "192.0.2.1""#,
    "gre_key = 4711",
];
/// The daemon has the capabilities and the locked memory of the shipped unit. The verifier is stricter then than it is for root.
const START: &str = "ulimit -l 32768; /usr/bin/setpriv --bounding-set=-all,+net_admin,+net_raw,+bpf --no-new-privs \
                     overlayd --config /run/guest.toml > /run/guest.log 2>&1 & daemon=$!";
/// Stands for a container of the guest: TCP to a host's own address stays with the daemon.
const CONTAINER: &str = "10.99.0.9";
/// Exchanges that show who carries a flow.
const SAMPLE: u64 = 20;

/// Removes the daemon and its plumbing when it is dropped, because the other tests share the guest.
struct Daemon<'a>(&'a Kernel);

impl Daemon<'_> {
    fn fast_path(&self) -> Option<Value> {
        let (_, text) = self.0.try_run("overlayctl --json status");
        Some(serde_json::from_str::<Value>(&text).ok()?["fast_path"].take()).filter(Value::is_object)
    }
}

impl Drop for Daemon<'_> {
    fn drop(&mut self) {
        let remove =
            "kill $daemon; wait $daemon; overlayd --config /run/guest.toml --remove-plumbing; cat /run/guest.log";
        self.0.try_run(&format!("ip addr del {CONTAINER}/32 dev lo"));
        let (_, log) = self.0.try_run(remove);
        if std::thread::panicking() {
            eprintln!("the log of the guest's daemon:\n{log}");
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn older_kernel_loads_the_programs_and_carries_a_flow() {
    let Some(kernel) = kernel("fast path") else { return };
    let _logs = kernel.foreign.lab.logs_on_failure();
    let peer =
        format!("name = \"kernel\"\n{ALLOWED}encapsulation = \"gre\"\nendpoint = \"{GUEST_V4}\"\ngre_key = 4711");
    kernel.set_peer(&format!("[[peer]]\n{peer}\n")).unwrap();
    kernel.run("load_modules daemon; mkdir -p /var/lib/overlay /run/overlay");
    kernel.run("overlayctl key generate --out /var/lib/overlay/identity.key");
    kernel.run(&format!("printf '%s\\n' '{}' > /run/guest.toml", CONFIG.join("' '")));
    kernel.run(START);
    let daemon = Daemon(&kernel);
    // Emulating overlayctl would take the guest's processor from the daemon while it starts.
    let is_up = || (kernel.try_run("grep -q 'is up' /run/guest.log").0 == 0).then_some(());
    wait_slowly("the guest's daemon to start", 2 * LIMIT, is_up).unwrap();
    let (status, _) = wait_slowly("the guest's daemon to answer", LIMIT, || daemon.fast_path()).unwrap();
    assert_eq!(status["enabled"], true, "{status}");

    kernel.reaches("the guest's daemon", FOREIGN_V4);
    kernel.run(&format!("ip addr add {CONTAINER}/32 dev lo"));
    let echo = SocketAddr::new(CONTAINER.parse().unwrap(), ECHO_PORT);
    let mut talk = Conversation::open(kernel.foreign.container.view.namespace(), echo, LIMIT).unwrap();
    let carried = || daemon.fast_path()?["packets"].as_u64();
    wait_slowly("the guest's kernel to carry both directions", LIMIT, || {
        let before = carried()?;
        (0..SAMPLE).for_each(|_| talk.exchange(LIMIT).unwrap());
        (carried()? - before >= 2 * SAMPLE).then_some(())
    })
    .unwrap_or_else(|error| panic!("{error}: {:?}", daemon.fast_path()));
    kernel.stream(CONTAINER).unwrap();
}
