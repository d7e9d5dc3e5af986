//! Lets overlay traffic through Docker's forward chain, which drops whatever its rules do not match.
//!
//! Our rules accept the overlay's packets, which the overlay's own filter then decides on. They also accept packets between neighbours
//! on a bridge, which iptables sees when br_netfilter is loaded. They stand at the end of `FORWARD`, so that every refusal of the
//! host's administrator and of Docker comes first.

use std::ffi::OsStr;
use std::process::{Command, Stdio};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

const CHAIN: &str = "FORWARD";
/// The chain that Docker reserves for the host's administrator. A saved ruleset may bring rules of ours back into it, where they
/// would pass packets before the administrator's refusals.
const USER_CHAIN: &str = "DOCKER-USER";
/// The suffix that marks our rules.
const RULE_SUFFIX: [&str; 6] = ["-m", "comment", "--comment", "overlayd", "-j", "ACCEPT"];
const DAEMON_SUFFIX: [&str; 6] = ["-m", "comment", "--comment", "overlayd node", "-j", "ACCEPT"];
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
        ensure_rules();
        DEVICE_SET.wait_while_for(&mut DEVICE.lock(), |device| *device == checked, CHECK_INTERVAL);
    }
}

/// Checks the rules now, without blocking the caller.
pub(super) fn ensure_rules_soon() {
    let _ = std::thread::Builder::new().name("firewall".into()).spawn(ensure_rules);
}

fn ensure_rules() {
    let _alone = UPDATE_LOCK.lock();
    let device = DEVICE.lock().clone();
    if device.is_empty() {
        return;
    }
    for program in PROGRAMS {
        // Without the chain, Docker has no rules here.
        let Some(listing) = list(program).filter(|listing| listing.contains(USER_CHAIN)) else { continue };
        let commands = repair_commands(&listing, &device);
        if !commands.iter().all(|args| run(program, args)) {
            continue;
        }
        if !commands.is_empty() {
            eprintln!("{program}: packets of the overlay pass at the end of {CHAIN}");
        }

        remove(program, &listing, USER_CHAIN);
        // The daemon's rules, from before the plugin had its own, would stay in front of later bans.
        for matches_to_accept in matches_to_accept(&device).iter().filter(|_| listing.contains(DAEMON_SUFFIX[3])) {
            run(program, &[&["-D", CHAIN], &matches_to_accept[..], &DAEMON_SUFFIX].concat());
        }
    }
}

/// The commands that put our rules behind all others, or before the first that drops everything. A rule is added before its misplaced
/// copy is deleted, so that no packet is lost.
fn repair_commands(listing: &str, device: &str) -> Vec<Vec<String>> {
    let rules = rules(listing, CHAIN);
    let end = rules.iter().position(|rule| drops_everything(rule, listing)).unwrap_or(rules.len());
    let first_ours = rules[..end].iter().rposition(|rule| !is_of_overlay(rule)).map_or(0, |at| at + 1);

    let owned = |parts: &[&[&str]]| parts.concat().into_iter().map(str::to_owned).collect::<Vec<_>>();
    let number = (end + 1).to_string();
    let mut additions = Vec::new();
    let mut deletions = Vec::new();
    for matches_to_accept in matches_to_accept(device) {
        let desired = [&[CHAIN][..], &matches_to_accept[..], &RULE_SUFFIX[..]].concat();
        if !rules[first_ours..end].contains(&desired) {
            additions.push(owned(&[&["-I", CHAIN, &number], &desired[1..]]));
        }
        // `-D` deletes the first copy.
        deletions
            .extend(rules[..first_ours].iter().filter(|rule| **rule == desired).map(|rule| owned(&[&["-D"], rule])));
    }
    [additions, deletions].concat()
}

/// Whether a rule drops everything, by itself or in a chain such as `LOGDROP`. A chain with bans must come first.
fn drops_everything(rule: &[&str], listing: &str) -> bool {
    let drops_all = |rule: &[&str]| matches!(unconditional_target(rule), Some("DROP" | "REJECT"));
    let chain = unconditional_target(rule).filter(|target| !target.starts_with("DOCKER"));
    let further = chain.map(|chain| rules(listing, chain)).unwrap_or_default();
    let has_bans = further.iter().flatten().any(|arg| matches!(*arg, "-s" | "--match-set"));
    drops_all(rule) || !has_bans && further.iter().any(|rule| drops_all(rule))
}

fn unconditional_target<'a>(rule: &[&'a str]) -> Option<&'a str> {
    let at = rule.iter().position(|arg| matches!(*arg, "-j" | "-g"))?;
    rule.get(at + 1).copied().filter(|_| at == 1 || rule.get(2) == Some(&"comment"))
}

/// Whether a rule is the plugin's or the daemon's.
fn is_of_overlay(rule: &[&str]) -> bool {
    rule.windows(2).any(|pair| pair[0] == "--comment" && pair[1].trim_start_matches('"') == "overlayd")
}

/// The traffic to accept: to and from the overlay's device, and on the networks' bridges. The daemon's own table blocks
/// traffic from one bridge to another.
fn matches_to_accept(device: &str) -> [Vec<&str>; 3] {
    [vec!["-i", device], vec!["-o", device], vec!["-i", "ob+", "-o", "ob+"]]
}

/// Removes our rules, whatever device name they were created with, and returns how many there were.
pub(crate) fn remove_rules() -> usize {
    let withdraw_from = |program| {
        let listing = list(program).unwrap_or_default();
        remove(program, &listing, CHAIN) + remove(program, &listing, USER_CHAIN)
    };
    PROGRAMS.into_iter().map(withdraw_from).sum()
}

/// Removes our rules in a chain, and returns how many there were.
fn remove(program: &str, listing: &str, chain: &str) -> usize {
    let ours = rules(listing, chain).into_iter().filter(|rule| rule.ends_with(&RULE_SUFFIX));
    ours.filter(|rule| run(program, &[&["-D"], &rule[..]].concat())).count()
}

/// The rules of a chain, each from the chain's name on.
fn rules<'a>(listing: &'a str, chain: &str) -> Vec<Vec<&'a str>> {
    let all = listing.lines().filter_map(|line| line.strip_prefix("-A "));
    all.filter(|rule| rule.split(' ').next() == Some(chain)).map(|rule| rule.split_whitespace().collect()).collect()
}

/// Lists the filter table.
fn list(program: &str) -> Option<String> {
    let output = command(program, &["-S"]).stdout(Stdio::piped()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

fn run(program: &str, args: &[impl AsRef<OsStr>]) -> bool {
    command(program, args).status().is_ok_and(|status| status.success())
}

fn command(program: &str, args: &[impl AsRef<OsStr>]) -> Command {
    let mut command = Command::new(program);
    command.args(["-w", "2"]).args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commands(rules: &[&str]) -> Vec<String> {
        let ours = RULE_SUFFIX.join(" ");
        let listing: String =
            rules.iter().map(|rule| format!("-A FORWARD {}\n", rule.replace("OURS", &ours))).collect();
        repair_commands(&(listing + "-A LOGDROP -j LOG\n-A LOGDROP -j DROP\n-A DOCKER-USER -j DROP\n"), "ov0")
            .iter()
            .map(|args| args.join(" ").replace(&ours, "OURS"))
            .collect()
    }

    #[test]
    fn rules_go_behind_every_refusal_but_the_last() {
        let theirs = ["-j DOCKER-USER", "-s 192.0.2.9/32 -j DROP"];
        let added = ["-I FORWARD 3 -i ov0 OURS", "-I FORWARD 3 -o ov0 OURS", "-I FORWARD 3 -i ob+ -o ob+ OURS"];
        assert_eq!(commands(&theirs), added);
        for last in
            ["-j LOGDROP", "-j REJECT --reject-with icmp-host-prohibited", "-m comment --comment \"the rest\" -j DROP"]
        {
            assert_eq!(commands(&[theirs[0], theirs[1], last]), added, "{last}");
        }
    }

    #[test]
    fn rules_move_behind_one_that_the_owner_appends() {
        let ours = ["-j DOCKER-USER", "-i ov0 OURS", "-o ov0 OURS", "-i ob+ -o ob+ OURS"];
        assert_eq!(commands(&ours), [""; 0]);

        let moved = commands(&[&ours[..], &["-s 192.0.2.9/32 -j DROP"]].concat());
        assert_eq!((moved.len(), &*moved[0], &*moved[3]), (6, "-I FORWARD 6 -i ov0 OURS", "-D FORWARD -i ov0 OURS"));
    }
}
