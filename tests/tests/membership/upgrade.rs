//! What the release before wrote is opened whole, and what its programs say is understood.

use overlay_control::frame::{self, ReplyFrame, RequestFrame};
use overlay_netns_harness::{Binaries, Lab, run, run_in, wait_for};
use overlay_tests::sites::{Helper, await_problem};
use overlay_tests::{Certified, Laptop, can_use, lab_name};
use overlay_wire::gossip::GossipMessage;
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures");
const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
const PASSPHRASE: &str = "a passphrase for a fixture\n";
const LIMIT: Duration = Duration::from_secs(30);

fn recorded(name: &str) -> String {
    fs::read_to_string(Path::new(FIXTURES).join("772f268").join(name)).unwrap()
}

#[test]
fn recorded_gossip_is_understood_and_said_again_in_the_same_bytes() {
    let text = recorded("gossip.hex");
    for line in text.lines() {
        let bytes: Vec<u8> =
            (0..line.len()).step_by(2).map(|at| u8::from_str_radix(&line[at..at + 2], 16).unwrap()).collect();
        let message = GossipMessage::decode(&bytes).unwrap_or_else(|error| panic!("{error}: {line}"));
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
    restore("772f268", "2026-12-23 10:20:00");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_3_is_opened_with_its_sites_mesh_and_proxy() {
    let Some(Certified { lab, .. }) = &restore("31fcc442", "2026-12-31 04:00:00") else { return };
    // The container of the recorded instance and the site's certificate file went with their lab.
    lab.expect_problems(&["INSTANCE_WITHOUT_CONTAINER", "SITE_UNSERVED", "SITE_CERTIFICATE"]);
    for host in HOSTS {
        assert_says(lab, host, &["site", "show", "shop.example.com"], "compress");
        assert_says(lab, host, &["site", "list"], "*.apps.example.com");
        assert_says(lab, host, &["service", "show", "web"], "503");
        lab.start_mesh_proxy(host).unwrap();
    }
    assert_says(lab, "h3", &["cert", "show"], "192.168.7.0/24");

    let fixture = Path::new(FIXTURES).join("31fcc442");
    let state = lab.host("h1").unwrap().path("/var/lib/overlay-proxy");
    copy_state(&fixture.join("h1-proxy"), &state);
    lab.start_proxy("h1", &[]).unwrap();
    let (authority, _) = wait_for("the inner authority", LIMIT, || lab.ctl_ok("h1", &["proxy", "ca"]).ok()).unwrap();
    assert_eq!(authority, fs::read_to_string(fixture.join("inner-authority.crt")).unwrap());
    assert_eq!(run(Command::new("find").arg(state).args(["-name", "*.unread"])).unwrap(), "");
    assert!(await_problem(lab, "h1", "SITE_CERTIFICATE").unwrap().contains("the file that covered the name is gone"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_4_is_opened_with_its_store_device_leases_and_docker_plugin() {
    restore_with_store("9ffc583d", "2027-01-02 04:00:00");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_5_is_opened_with_its_recording_and_local_authority() {
    let Some(Certified { lab, .. }) = &restore_with_store("cdc7ad1a", "2027-01-04 05:00:00") else { return };
    for (file, words) in [("suggested-rules.txt", "policy suggest"), ("local-authority.crt", "proxy ca --local")] {
        let printed = lab.ctl_ok("h1", &Vec::from_iter(words.split(' '))).unwrap();
        // That release dropped the user's own refusal from a suggestion.
        let printed = printed.strip_prefix("reject tcp/5002 from any to any name closed\n\n").unwrap_or(&printed);
        assert_eq!(printed, fs::read_to_string(Path::new(FIXTURES).join("cdc7ad1a").join(file)).unwrap());
    }
}

/// Like [`restore`], and checks what every release from 0.4.0 on has.
fn restore_with_store(commit: &str, time: &str) -> Option<Certified> {
    if !Laptop::can_use("state") || !can_use("state", &[("command -v curl", "curl")]) {
        return None;
    }
    let cluster = restore(commit, time)?;
    let lab = &cluster.lab;
    lab.expect_problems(&["INSTANCE_WITHOUT_CONTAINER", "SITE_UNSERVED", "SITE_CERTIFICATE"]);
    let fixture = Path::new(FIXTURES).join(commit);

    // The cluster's file of that release describes exactly what each host has in its store.
    let file = fixture.join("cluster.toml").display().to_string();
    for host in HOSTS {
        lab.ctl_ok(host, &["diff", &file]).unwrap();
        assert_says(lab, host, &["site", "settings", "list"], "office");
        lab.start_mesh_proxy(host).unwrap();
    }

    let state = lab.host("h1").unwrap().path("/var/lib/overlay-proxy");
    copy_state(&fixture.join("h1-proxy"), &state);
    lab.start_proxy("h1", &[]).unwrap();
    let (authority, _) = wait_for("the inner authority", LIMIT, || lab.ctl_ok("h1", &["proxy", "ca"]).ok()).unwrap();
    assert_eq!(authority, fs::read_to_string(fixture.join("inner-authority.crt")).unwrap());

    // The device connects with the file that it was given then.
    let device_file = fs::read_to_string(fixture.join("laptop.conf")).unwrap();
    let laptop = Laptop::up(lab.switch().namespace(), &device_file).unwrap();
    let (address, _) = wait_for("the device", LIMIT, || laptop.resolve("h2.node.overlay.internal").ok()).unwrap();
    assert_eq!(address.to_string(), "10.42.1.1");

    // The containers went with their lab, so each daemon ends the leases that it has read.
    for host in HOSTS {
        let leases = json_files(&fixture.join(host).join("leases"));
        assert!(!leases.is_empty());
        for name in leases.iter().map(|lease| lease.1["name"].as_str().unwrap()) {
            wait_for(&format!("the end of {name}"), LIMIT, || lab.log(host).ok()?.contains(name).then_some(()))
                .unwrap();
        }
    }
    assert_plugin_knows_its_pool(lab, &fixture.join("h3-docker"));
    Some(cluster)
}

/// Starts Docker's plugin on h3, and asks it for an address of the recorded network, as dockerd would.
fn assert_plugin_knows_its_pool(lab: &Lab, recorded: &Path) {
    // The plugin misses the recorded container.
    lab.expect_problems(&["DOCKER_DETACHED", "DOCKER_DNS"]);
    let host = lab.host("h3").unwrap();
    copy_state(recorded, &host.path("/var/lib/overlay-docker"));
    let program = Binaries::for_tests().unwrap().path("overlay-docker");
    let words = [program.as_str(), "--listen", "/run/plugin.sock"];
    let plugin = Helper::spawn(host.view(), &words, host.path("/run/plugin.log")).unwrap();

    let pools = json_files(&recorded.join("pools"));
    let (pool, _) = pools.iter().find(|(_, pool)| pool["network"].is_string()).unwrap();
    let body = json!({ "PoolID": pool, "Address": "" }).to_string();
    let url = "http://localhost/IpamDriver.RequestAddress";
    let curl = ["curl", "-sS", "--noproxy", "*", "--unix-socket", "/run/plugin.sock", "-d", &body, url];
    let answer = wait_for("the plugin", LIMIT, || run_in(host.view(), &curl).ok());
    let answer: Value = serde_json::from_str(&answer.unwrap_or_else(|_| panic!("{}", plugin.logged())).0).unwrap();

    let address = answer["Address"].as_str().and_then(|prefix| prefix.split('/').next());
    let address = address.unwrap_or_else(|| panic!("{answer}"));
    let listed = lab.ctl_ok("h3", &["ipam", "list"]).unwrap();
    assert!(listed.lines().any(|line| line.contains(address) && line.contains("shop")), "{address}: {listed}");
}

/// The JSON files of a directory, each with its name.
fn json_files(directory: &Path) -> Vec<(String, Value)> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| {
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        (name, serde_json::from_slice(&fs::read(path).unwrap()).unwrap())
    };
    paths.filter(|path| path.extension().is_some_and(|end| end == "json")).map(read).collect()
}

fn copy_state(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-rT").args([from, to])).unwrap();
    // Git keeps no modes.
    run(Command::new("chmod").args(["-R", "go="]).arg(to)).unwrap();
}

fn assert_says(lab: &Lab, host: &str, words: &[&str], what: &str) {
    let text = lab.ctl_ok(host, words).unwrap();
    assert!(text.contains(what), "{host}: overlayctl {} without {what}:\n{text}", words.join(" "));
}

/// Writes wrappers that start today's programs at an earlier time, because certificates count for a month only.
fn programs_at(time: &str, directory: &Path) -> Binaries {
    let library = run(Command::new("sh").args(["-c", "ls /usr/lib/*/faketime/libfaketimeMT.so.1"])).unwrap();
    let clock = format!("TZ=UTC LD_PRELOAD={} FAKETIME='@{time}' DONT_FAKE_MONOTONIC=1", library.trim());
    for name in ["overlayd", "overlayctl", "overlay-proxy"] {
        let program = Binaries::for_tests().unwrap().path(name);
        // The library leaves files in `/dev/shm` when its process is killed. Each command of a lab has its own mounts.
        let mount = if name == "overlayctl" { "" } else { "mount -t tmpfs none /dev/shm\n" };
        fs::write(directory.join(name), format!("#!/bin/sh\n{mount}exec env {clock} '{program}' \"$@\"\n")).unwrap();
        fs::set_permissions(directory.join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    Binaries::at(directory.to_owned())
}

/// Starts three hosts on a release's state, soon after it was recorded, and checks the settings that every release has.
fn restore(commit: &str, time: &str) -> Option<Certified> {
    can_use("state", &[("command -v faketime", "faketime")]).then_some(())?;
    let lab = Certified::standby(&lab_name(commit), Binaries::for_tests().unwrap(), 3).unwrap();
    let fixture = Path::new(FIXTURES).join(commit);

    // A directory with this name is removed with its lab.
    let wrappers = tempfile::TempDir::with_prefix(format!("ovl-{}-", lab.lab.name())).unwrap().keep();
    let programs = programs_at(time, &wrappers);
    for host in HOSTS {
        lab.lab.stop_daemon(host).unwrap();
        let state = lab.lab.host(host).unwrap().path("/var/lib/overlay");
        fs::remove_dir_all(&state).unwrap();
        copy_state(&fixture.join(host), &state);
        lab.lab.install(host, programs.clone()).unwrap();
        lab.lab.start_daemon(host).unwrap();
    }
    for host in HOSTS {
        lab.lab.add_container(host, "c1").unwrap();
    }
    lab.lab.wait_ready(LIMIT).unwrap();
    for (from, to) in [("h1c1", "h2c1"), ("h2c1", "h3c1"), ("h3c1", "h1c1")] {
        wait_for(&format!("{from} to reach {to}"), LIMIT, || lab.reaches(from, to).then_some(())).unwrap();
    }
    // Each piece of state shows in what the host says now.
    let says = |host, words: &[&str], what| assert_says(&lab.lab, host, words, what);
    lab.wait_in_force(&HOSTS, 1).unwrap();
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
    fs::copy(fixture.join("overlay-ca.backup"), backup).unwrap();
    lab.lab.ctl_ok("h2", &["ca", "import", "/run/overlay-ca.backup", "--passphrase-file", "/run/passphrase"]).unwrap();
    Some(lab)
}
