//! Lets overlay traffic through Docker's forward chain, which drops whatever its rules do not match.
//!
//! Our rules go in `DOCKER-USER`, the chain that Docker reserves for the host's administrator. They accept the
//! overlay's packets, which the overlay's own filter then decides on. They also accept packets between neighbours on a
//! bridge, which iptables sees when br_netfilter is loaded.

use std::process::{Command, Stdio};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The chain that Docker never changes.
const CHAIN: &str = "DOCKER-USER";
/// The suffix that marks our rules.
const RULE_SUFFIX: [&str; 6] = ["-m", "comment", "--comment", "overlayd", "-j", "ACCEPT"];
const PROGRAMS: [&str; 2] = ["iptables", "ip6tables"];
/// How often the rules are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Serialises updates, so that no rule is added twice.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());
/// The overlay's device, once the daemon has reported it.
static DEVICE: Mutex<String> = Mutex::new(String::new());
/// Wakes the periodic check, so that a new member does not wait for its rules.
static DEVICE_SET: Condvar = Condvar::new();

/// Remembers what the overlay's device is called.
pub(super) fn set_device(name: &str) {
    *DEVICE.lock() = name.to_owned();
    DEVICE_SET.notify_all();
}

/// Starts checking the rules periodically.
pub(super) fn start_rule_checks() {
    loop {
        let checked = DEVICE.lock().clone();
        admit();
        DEVICE_SET.wait_while_for(&mut DEVICE.lock(), |device| *device == checked, CHECK_INTERVAL);
    }
}

/// Checks the rules now, without blocking the caller.
pub(super) fn admit_soon() {
    let _ = std::thread::Builder::new().name("firewall".into()).spawn(admit);
}

fn admit() {
    let _alone = UPDATE_LOCK.lock();
    let device = DEVICE.lock().clone();
    if device.is_empty() {
        return;
    }
    for program in PROGRAMS {
        // Without the chain, Docker has no rules here.
        if !run(program, &["-S", CHAIN, "1"]) && !run(program, &["-S", CHAIN]) {
            continue;
        }
        for passing in passing(&device) {
            let rule = [&passing[..], &RULE_SUFFIX].concat();
            if !run(program, &[&["-C", CHAIN], &rule[..]].concat())
                && run(program, &[&["-I", CHAIN], &rule[..]].concat())
            {
                eprintln!("{program}: packets of the overlay pass {CHAIN} ({})", passing.join(" "));
            }
        }
    }
}

/// The traffic to accept: to and from the overlay's device, and on the networks' bridges. The daemon's own table blocks
/// traffic from one bridge to another.
fn passing(device: &str) -> [Vec<&str>; 3] {
    [vec!["-i", device], vec!["-o", device], vec!["-i", "ob+", "-o", "ob+"]]
}

/// Removes our rules, whatever device name they were created with, and returns how many there were.
pub(crate) fn withdraw() -> usize {
    let mut count = 0;
    for program in PROGRAMS {
        let listed = command(program, &["-S", CHAIN]).stdout(Stdio::piped()).output();
        let listed = listed.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        count += ours(&listed).iter().filter(|rule| run(program, &[&["-D"], &rule[..]].concat())).count();
    }
    count
}

/// Our rules in a listing, each from the chain's name on.
fn ours(listing: &str) -> Vec<Vec<&str>> {
    let rules = listing.lines().filter_map(|line| line.strip_prefix("-A "));
    rules.map(|rule| rule.split_whitespace().collect::<Vec<_>>()).filter(|rule| rule.ends_with(&RULE_SUFFIX)).collect()
}

fn run(program: &str, words: &[&str]) -> bool {
    command(program, words).status().is_ok_and(|status| status.success())
}

fn command(program: &str, words: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(["-w", "2"]).args(words).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_about_the_device_by_its_name_and_found_again_by_any() {
        let made = passing("ov0").map(|passing| [&passing[..], &RULE_SUFFIX].concat());
        assert_eq!(made[0].join(" "), "-i ov0 -m comment --comment overlayd -j ACCEPT");
        let listed: String = made.iter().map(|rule| format!("-A DOCKER-USER {}\n", rule.join(" "))).collect();
        let listed = format!("-N DOCKER-USER\n-A DOCKER-USER -i eth0 -j DROP\n{listed}-A DOCKER-USER -j RETURN\n");
        let found = ours(&listed);
        assert_eq!(found.len(), 3);
        assert_eq!((found[1][0], &found[1][1..]), ("DOCKER-USER", &made[1][..]));
    }
}
