//! What the release before wrote is opened whole, and what its programs say is understood.

use overlay_control::frame::{self, ReplyFrame, RequestFrame};
use overlay_netns_harness::{Binaries, wait_for};
use overlay_tests::{Certified, can_use, lab_name};
use overlay_wire::gossip::Message;
use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const RECORDED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/772f268");
/// When it was recorded: certificates count for a month only.
const THEN: &str = "FAKETIME=@2026-12-23 10:20:00";
const PASSPHRASE: &str = "a passphrase for a fixture\n";
const LIMIT: Duration = Duration::from_secs(30);

fn recorded(name: &str) -> String {
    fs::read_to_string(Path::new(RECORDED).join(name)).unwrap()
}

#[test]
fn recorded_gossip_is_understood_and_said_again_in_the_same_bytes() {
    let text = recorded("gossip.hex");
    for line in text.lines() {
        let bytes: Vec<u8> =
            (0..line.len()).step_by(2).map(|at| u8::from_str_radix(&line[at..at + 2], 16).unwrap()).collect();
        let message = Message::decode(&bytes).unwrap_or_else(|error| panic!("{error}: {line}"));
        let mut again = Vec::new();
        message.encode(&mut again);
        assert_eq!(again, bytes, "{message:?}");
    }
    assert!(text.lines().count() > 30);
}

#[test]
fn recorded_control_messages_are_understood_and_lose_no_field() {
    let text = recorded("control.jsonl");
    let mut kinds = [0, 0];
    for line in text.lines() {
        let before: Value = serde_json::from_str(line).unwrap();
        let is_request = before.get("request").is_some();
        let now = if is_request {
            serde_json::to_value(frame::decode::<RequestFrame>(line.as_bytes()).unwrap()).unwrap()
        } else {
            serde_json::to_value(frame::decode::<ReplyFrame>(line.as_bytes()).unwrap()).unwrap()
        };
        kinds[usize::from(is_request)] += 1;
        assert_holds(&now, &before, line);
    }
    assert!(kinds[0] > 10 && kinds[1] > 10, "{kinds:?}");
}

/// Everything that was said is still said; more may be.
fn assert_holds(now: &Value, before: &Value, line: &str) {
    match (now, before) {
        (Value::Object(now), Value::Object(before)) => {
            for (name, value) in before {
                let here = now.get(name).unwrap_or_else(|| panic!("{name} is gone: {line}"));
                assert_holds(here, value, line);
            }
        }
        (Value::Array(now), Value::Array(before)) => {
            assert_eq!(now.len(), before.len(), "{line}");
            now.iter().zip(before).for_each(|(now, before)| assert_holds(now, before, line));
        }
        _ => assert_eq!(now, before, "{line}"),
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_the_release_before_is_opened_whole() {
    if !can_use("state", &[("command -v faketime", "faketime")]) {
        return;
    }
    let lab = Certified::standby(&lab_name("state"), Binaries::for_tests().unwrap(), 3).unwrap();
    let _logs = lab.lab.logs_on_failure();
    let library = Command::new("sh").args(["-c", "ls /usr/lib/*/faketime/libfaketimeMT.so.1"]).output().unwrap();
    let preload = format!("LD_PRELOAD={}", String::from_utf8(library.stdout).unwrap().trim());
    let hosts = ["h1", "h2", "h3"];
    for host in hosts {
        lab.lab.stop_daemon(host).unwrap();
        let state = lab.lab.host(host).unwrap().path("/var/lib/overlay");
        fs::remove_dir_all(&state).unwrap();
        fs::create_dir(&state).unwrap();
        for entry in fs::read_dir(Path::new(RECORDED).join(host)).unwrap() {
            let from = entry.unwrap().path();
            let to = state.join(from.file_name().unwrap());
            fs::copy(&from, &to).unwrap();
            // Git keeps no modes.
            fs::set_permissions(&to, fs::Permissions::from_mode(0o600)).unwrap();
        }
        lab.lab.start_daemon_under(host, &["env", "TZ=UTC", &preload, THEN, "DONT_FAKE_MONOTONIC=1"]).unwrap();
    }
    for host in hosts {
        lab.lab.add_container(host, "c1").unwrap();
    }
    lab.lab.wait_ready(LIMIT).unwrap();
    for (from, to) in [("h1c1", "h2c1"), ("h2c1", "h3c1"), ("h3c1", "h1c1")] {
        wait_for(&format!("{from} to reach {to}"), LIMIT, || lab.reaches(from, to).then_some(())).unwrap();
    }
    // Each piece of state shows in what the host says now.
    let says = |host: &str, words: &[&str], what: &str| {
        let text = lab.lab.ctl_ok(host, words).unwrap();
        assert!(text.contains(what), "{host}: overlayctl {} without {what}:\n{text}", words.join(" "));
    };
    lab.wait_in_force(&hosts, 1).unwrap();
    says("h3", &["policy", "show"], "tcp/5002");
    says("h2", &["network", "list"], "front");
    says("h3", &["service", "list"], "web");
    says("h1", &["token", "list"], "5");
    says("h3", &["peer", "list"], "h2");
    // The issuer still admits, and its backup still opens.
    lab.invite("h1", &[]).unwrap();
    let place = lab.lab.host("h2").unwrap().path("/run/passphrase");
    fs::write(&place, PASSPHRASE).unwrap();
    fs::set_permissions(&place, fs::Permissions::from_mode(0o600)).unwrap();
    let backup = lab.lab.host("h2").unwrap().path("/run/overlay-ca.backup");
    fs::copy(Path::new(RECORDED).join("overlay-ca.backup"), backup).unwrap();
    lab.lab.ctl_ok("h2", &["ca", "import", "/run/overlay-ca.backup", "--passphrase-file", "/run/passphrase"]).unwrap();
}
