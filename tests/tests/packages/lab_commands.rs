//! `cargo lab` as its users run it: with root, without it, on a machine that allows no cluster, and interrupted.

use anyhow::{Context as _, Result};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, clean, netns, run, wait_for, workspace};
use overlay_tests::{can_use, lab_name};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

const CURL: [(&str, &str); 1] = [("command -v curl", "curl")];

// Each of these shell scripts runs its arguments in a situation. Its mounts are its own.
const AS_IS: &str = r#"exec "$@""#;
const WITHOUT_CAPABILITIES: &str = r#"exec setpriv --bounding-set -net_admin,-sys_admin --inh-caps -all "$@""#;
/// The TUN device gets its usual mode, and the programs a path that everybody may follow.
const ORDINARY_USER: &str = r#"exec unshare --mount sh -ec '
    mount -t tmpfs -o mode=755 none /dev/net
    mknod -m 666 /dev/net/tun c 10 200
    mkdir /dev/net/bin
    mount --bind "$OVERLAY_BIN_DIR" /dev/net/bin
    cd /
    shift
    exec setpriv --reuid 61234 --regid 61234 --clear-groups \
        env -i PATH=/usr/bin:/bin OVERLAY_BIN_DIR=/dev/net/bin /dev/net/bin/overlay-lab "$@"' sh "$@""#;
const WITHOUT_TUN: &str = r#"exec unshare --mount sh -ec 'mount -t tmpfs none /dev/net; exec "$@"' sh "$@""#;
/// As in a container: root, but no capabilities and no user namespaces.
const WITHOUT_NAMESPACES: &str = r#"exec unshare --map-root-user sh -ec '
    echo 0 >/proc/sys/user/max_user_namespaces
    exec setpriv --bounding-set -all --inh-caps -all "$@"' sh "$@""#;

fn lab_command(situation: &str, line: &str) -> Result<Command> {
    let binaries = Binaries::for_tests()?;
    let mut command = Command::new("sh");
    command.args(["-c", situation, "sh", &binaries.path("overlay-lab")]).args(line.split_whitespace());
    command.env("OVERLAY_BIN_DIR", binaries.path("")).current_dir(workspace());
    Ok(command)
}

/// A lab of two hosts that `up` has made, with a service `shop` on the second.
struct Session {
    situation: &'static str,
    name: String,
}

impl Session {
    fn up(situation: &'static str, subject: &str) -> Result<Session> {
        let session = Session { situation, name: lab_name(subject) };
        session.run("up", "--hosts 2 --containers 1")?;
        session.run("serve", "h2c1")?;
        session.ctl("h2", "instance add shop 10.42.2.4:80")?;
        Ok(session)
    }

    fn run(&self, verb: &str, rest: &str) -> Result<String> {
        run(&mut lab_command(self.situation, &format!("{verb} --name {} {rest}", self.name))?)
    }

    fn ctl(&self, host: &str, line: &str) -> Result<String> {
        self.run("exec", &format!("{host} -- overlayctl {line}"))
    }

    fn await_output(&self, line: &str, is_right: impl Fn(&str) -> bool) -> Result<()> {
        let waited = wait_for(line, MAX_WAIT, || self.run("exec", line).ok().filter(|said| is_right(said)));
        waited.map(drop).with_context(|| format!("{:?}", self.run("exec", line)))
    }

    fn add_site(&self) -> Result<()> {
        self.ctl("h1", "proxy add edge --hosts h1")?;
        self.ctl("h1", "site add shop.example.com --to shop --hosts h2")?;
        self.await_site()
    }

    fn await_site(&self) -> Result<()> {
        self.await_output("h2 -- curl -sSm5 -H host:shop.example.com 192.0.2.1", |page| page == "Hello, 192.0.2.2\n")
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.run("down", "");
    }
}

fn is_running(pid: &str) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty())
}

fn signal(name: &str, pid: impl std::fmt::Display) -> Result<()> {
    run(Command::new("sh").arg("-c").arg(format!("kill -{name} {pid}"))).map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn bench_starts_without_a_terminal() -> Result<()> {
    // The suite has built the program. With `--help` at the end, cargo only checks its arguments.
    let directory = tempfile::tempdir()?;
    let cargo = directory.path().join("cargo");
    fs::write(&cargo, format!("#!/bin/sh\nexec '{}' \"$@\" --help\n", env!("CARGO")))?;
    fs::set_permissions(&cargo, fs::Permissions::from_mode(0o755))?;

    let mut command = lab_command(AS_IS, "bench --help")?;
    command.env("CARGO", &cargo).env("CARGO_TARGET_DIR", overlay_netns_harness::target_directory()?);
    assert!(run(&mut command)?.contains("--ciphers"));
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn hosts_start_restart_and_stop_both_kinds_of_proxy() -> Result<()> {
    if !can_use("lab", &CURL) {
        return Ok(());
    }
    let lab = Session::up(AS_IS, "units")?;
    lab.add_site()?;

    let proxies = || netns::processes(&format!("ovl-{}-h1proxy", lab.name));
    let first = proxies()[0];
    signal("KILL", first)?;
    wait_for("another proxy", MAX_WAIT, || proxies().into_iter().find(|pid| *pid != first))?;
    lab.await_site()?;

    lab.ctl("h1", "site rm shop.example.com")?;
    lab.ctl("h1", "proxy rm edge")?;
    lab.await_output("h1 -- overlayctl endpoint list", |list| !list.contains("overlay-proxy"))?;
    assert!(proxies().is_empty());

    // Only the mesh's proxy can give this answer.
    lab.ctl("h2", "service set shop --http --set fault={status=418}")?;
    lab.await_output("h1c1 -- curl -sSim5 shop.svc.overlay.internal", |answer| answer.starts_with("HTTP/1.1 418"))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn user_namespace_serves_an_ordinary_user_and_root_without_capabilities() -> Result<()> {
    if !can_use("lab", &CURL) {
        return Ok(());
    }
    for situation in [ORDINARY_USER, WITHOUT_CAPABILITIES] {
        let lab = Session::up(situation, "user")?;
        lab.add_site()?;
        assert!(clean::labs().iter().all(|(name, _)| *name != lab.name), "the lab is not in a namespace of its own");

        let on_h1 = lab.run("exec", &format!("sw -- ip netns pids ovl-{}-h1", lab.name))?;
        assert!(on_h1.lines().any(is_running));
        lab.run("down", "")?;
        assert!(!on_h1.lines().any(is_running));
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn missing_right_is_named_before_any_build_and_the_demo_simulates() -> Result<()> {
    if !can_use("lab", &[]) {
        return Ok(());
    }
    for (situation, advice) in [(WITHOUT_TUN, "modprobe tun"), (WITHOUT_NAMESPACES, "allow user namespaces")] {
        let output = lab_command(situation, "up")?.env_remove("OVERLAY_BIN_DIR").env("CARGO", "false").output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
        assert!(said.contains(advice) && said.contains("--cap-add NET_ADMIN"), "{said}");
    }

    let said = run(&mut lab_command(WITHOUT_NAMESPACES, "demo")?)?;
    assert!(said.contains("This is a SIMULATION") && said.contains("partition-heal"), "{said}");
    assert!(!said.contains("Everything worked"), "{said}");
    Ok(())
}

/// Stands in for cargo and for the test program that it builds. The test makes a lab and a child that ignores SIGTERM.
const CARGO_AND_TEST: &str = r#"#!/bin/sh
case $1 in
metadata) exec "$REAL_CARGO" "$@" ;;
test) printf '{"executable":"%s","profile":{"test":true},"target":{"name":"wire","kind":["lib"],"test":true,"src_path":"%s"}}\n' \
    "$0" "$SOURCE" ;;
--list) echo "waits: test" ;;
*)
    "$OVERLAY_BIN_DIR/overlay-lab" up --name "$LAB" --hosts 1 --containers 0
    trap '' TERM
    setsid sleep 300 &
    echo $$ $! $(ip netns pids "ovl-$LAB-h1") >"$0.new"
    mv "$0.new" "$0.pids"
    wait ;;
esac
"#;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn sigterm_ends_the_programs_and_labs_of_a_test_run() -> Result<()> {
    if !can_use("lab", &[]) {
        return Ok(());
    }
    let target = tempfile::tempdir()?;
    let script = target.path().join("program");
    fs::write(&script, CARGO_AND_TEST)?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;

    // With a `/run` of its own, the run cannot take the labs of other tests for abandoned ones.
    let own_run = r#"exec unshare --mount sh -ec 'mount -t tmpfs none /run; exec "$@"' sh "$@""#;
    let mut command = lab_command(own_run, "test wire/lib")?;
    command.env("CARGO", &script).env("REAL_CARGO", env!("CARGO")).env("CARGO_TARGET_DIR", target.path());
    command.env("SOURCE", workspace().join("wire/src/lib.rs")).env("LAB", lab_name("term"));
    let mut suite = command.stdout(Stdio::null()).spawn()?;
    let started = wait_for("the test to start", MAX_WAIT, || fs::read_to_string(script.with_extension("pids")).ok());

    signal("TERM", suite.id())?;
    assert_eq!(suite.wait()?.code(), Some(128 + libc::SIGTERM));
    let (pids, _) = started?;
    assert!(pids.split_whitespace().count() >= 3, "{pids}");
    wait_for("its programs to end", MAX_WAIT, || (!pids.split_whitespace().any(is_running)).then_some(()))?;
    Ok(())
}
