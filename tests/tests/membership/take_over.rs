//! A new daemon takes a host over, or fails to and harms nobody. `cargo lab soak restart` has the full counts.

use overlay_control::api::{Event, LocalEdgeRole, call};
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{Binaries, CONFIG_PATH, HostSpec, Lab, nft, wait_for};
use overlay_tests::restart::{ROWS, Relay, Site};
use overlay_tests::{Certified, Conversation, Echo, Overlay, can_make_namespaces, http, lab_name};
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

overlay_tests::figure_tests! {
    // `crash` kills daemons.
    ROWS, besides ["kills"];
    nothing_is_lost_over_wireguard => "wireguard",
    nothing_is_lost_over_ipip => "ipip",
    thousands_of_flows_move => "pause",
    successor_killed_at_any_step_breaks_no_connection => "successor",
}

const INTERVAL: Duration = Duration::from_millis(50);

fn site(subject: &str) -> Option<Site> {
    let site = can_make_namespaces(subject).then(|| Site::start(subject, Binaries::for_tests().unwrap(), "wireguard"));
    site.map(Result::unwrap).inspect(|site| site.lab().expect_problems(&["TAKE_OVER_FAILED"]))
}

fn overlay(subject: &str) -> Option<Overlay> {
    can_make_namespaces(subject).then_some(())?;
    let (name, binaries) = (lab_name(subject), Binaries::for_tests().unwrap());
    let overlay = Overlay::start(&name, binaries, &HostSpec::numbered(2), 1, "wireguard", |_| {}).unwrap();
    overlay.lab.expect_problems(&["TAKE_OVER_FAILED"]);
    Some(overlay)
}

/// A connection from the container of h1 to that of h2.
fn converse(overlay: &Overlay) -> (Echo, Conversation) {
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let echo = Echo::start(to.view.namespace(), (to.v4, 7000).into()).unwrap();
    let mut kept = Conversation::open(from.view.namespace(), echo.address(), MAX_WAIT).unwrap();
    kept.exchange(MAX_WAIT).unwrap();
    (echo, kept)
}

fn edit_config(lab: &Lab, host: &str, edit: impl FnOnce(String) -> String) {
    let path = lab.host(host).unwrap().path(CONFIG_PATH);
    fs::write(&path, edit(fs::read_to_string(&path).unwrap_or_default())).unwrap();
}

/// Runs `overlayctl upgrade`, which must fail, and checks that it and `status` name this cause.
#[track_caller]
fn assert_upgrade_fails(lab: &Lab, host: &str, cause: &str) {
    let output = lab.ctl(host, &["upgrade"]).unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("carries on") && said.contains(cause), "{said}");
    let fallbacks = lab.status(host).unwrap().fallbacks;
    assert!(fallbacks.iter().any(|it| it.code == "TAKE_OVER_FAILED" && it.why.contains(cause)), "{fallbacks:?}");
    assert_eq!(lab.upgrade_status(host).unwrap().pid, lab.daemon_pid(host).unwrap().cast_unsigned());
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn upgrade_refuses_bad_releases_and_applies_settings_that_need_a_restart() {
    let Some(site) = site("tupg") else { return };
    let (lab, _logs) = (site.lab(), site.lab().logs_on_failure());
    let (installed, built) =
        (tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(), Binaries::for_tests().unwrap());
    let program = installed.path().join("overlayd");
    let install = |name: &str| {
        let _ = fs::remove_file(installed.path().join(name));
        fs::hard_link(built.path(name), installed.path().join(name)).unwrap();
    };
    ["overlayd", "overlayctl"].into_iter().for_each(install);
    lab.install("h2", Binaries::at(installed.path().to_owned())).unwrap();
    lab.take_over("h2").unwrap();
    let losses = site.under_load(INTERVAL, || {
        fs::remove_file(&program)?;
        assert_upgrade_fails(lab, "h2", "cannot be run");
        std::os::unix::fs::symlink("/bin/false", &program)?;
        assert_upgrade_fails(lab, "h2", "it ended with exit status: 1");
        install("overlayd");
        edit_config(lab, "h2", |text| text + "\n[limits]\nconntrack_entries = 7\n");
        assert_upgrade_fails(lab, "h2", "conntrack_entries");
        edit_config(lab, "h2", |text| text.replace("entries = 7", "entries = 77000"));
        let said = lab.ctl_json("h2", &["upgrade"])?;
        assert!(said["restarted_because"].is_null() && said["flows"].as_u64() > Some(0), "{said}");
        Ok(())
    });
    let losses = losses.unwrap();
    assert!(losses.lost_pings == 0 && losses.broken.is_empty() && losses.unanswered.is_empty(), "{losses:#?}");
    assert!(lab.wait_daemon_end("h2", MAX_WAIT).unwrap().success());
    let config = lab.ctl_ok("h2", &["config", "show"]).unwrap();
    assert!(config.contains("77000"), "{config}");
    assert!(lab.status("h2").unwrap().fallbacks.iter().all(|it| it.code != "TAKE_OVER_FAILED"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn damaged_hand_over_is_refused_and_loses_nothing() {
    let Some(site) = site("tdam") else { return };
    let (lab, _logs) = (site.lab(), site.lab().logs_on_failure());
    let losses = site.under_load(INTERVAL, || {
        for (action, step, cause) in [
            ("garble", "hello:1", "a checksum is wrong"),
            ("garble", "state:1", "a checksum is wrong"),
            ("garble", "flows2:1", "a checksum is wrong"),
            ("cut", "ask_flows:1", "it is cut off"),
            ("cut", "flows3:1", "closed the connection"),
        ] {
            let why = Relay::fail(lab, "h1", action, step)?;
            assert!(why.contains(cause), "{action} at {step}: {why}");
        }
        Ok(())
    });
    let losses = losses.unwrap();
    assert!(losses.lost_pings == 0 && losses.broken.is_empty() && losses.unanswered.is_empty(), "{losses:#?}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn successor_that_hangs_or_reaches_fewer_peers_leaves_the_host_to_the_old_daemon() {
    let Some(overlay) = overlay("thang") else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let (_echo, mut kept) = converse(&overlay);
    for step in ["state:2", "alive:1"] {
        let why = Relay::fail(lab, "h2", "hang", step).unwrap();
        assert!(why.contains("did not respond"), "{why}");
        kept.exchange(MAX_WAIT).unwrap();
    }
    // Sessions that exist go on working, and no new one can be made.
    let rule = "table inet deaf { chain in { type filter hook input priority 0; udp dport 51821 @th,64,8 1 drop; }; }";
    nft(lab.host("h1").unwrap().view().namespace(), rule).unwrap();
    assert_upgrade_fails(lab, "h2", "no handshake was answered by h1");
    kept.exchange(MAX_WAIT).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn member_that_restarts_during_the_handshakes_does_not_fail_the_take_over() {
    let Some(overlay) = overlay("tcrash") else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let _connection = converse(&overlay);

    // h1 answers no handshake until it has crashed.
    let h1 = lab.host("h1").unwrap().view();
    let rule =
        "table inet deaf { chain in { type filter hook input priority 0; udp dport 51821 @th,64,8 1 counter drop; }; }";
    nft(h1.namespace(), rule).unwrap();

    std::thread::scope(|scope| {
        let take_over = scope.spawn(|| lab.take_over("h2"));
        let has_dropped = || {
            let listing =
                lab.command("h1", &["nft", "list", "table", "inet", "deaf"]).unwrap().output().unwrap().stdout;
            (!String::from_utf8_lossy(&listing).contains("packets 0 ")).then_some(())
        };
        wait_for("the successor's handshake", MAX_WAIT, has_dropped).unwrap();

        lab.kill_daemon("h1").unwrap();
        nft(h1.namespace(), "delete table inet deaf").unwrap();
        lab.start_daemon("h1").unwrap();
        take_over.join().unwrap().unwrap();
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn daemons_that_cannot_run_side_by_side_follow_each_other() {
    let Some(overlay) = overlay("tstop") else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let (_echo, mut kept) = converse(&overlay);
    let relay = Relay::start(lab, "h2", "newer", "hello:1").unwrap();
    let why = lab.take_over("h2").unwrap().restarted_because.unwrap();
    assert!(why.contains("no version of the hand-over in common"), "{why}");
    drop(relay);
    kept.exchange(MAX_WAIT).unwrap();
    edit_config(lab, "h2", |text| text.replace("[overlay]\n", "[overlay]\noffload = false\n"));
    assert_eq!(lab.take_over("h2").unwrap().restarted_because.unwrap(), "overlay.offload has changed");
    kept.exchange(MAX_WAIT).unwrap();
    edit_config(lab, "h2", |text| text.replace("offload = false", "offload = true"));
    // It holds the port and the device until it is killed. Its pod then gets no second attempt.
    for (action, cause) in
        [("hang", "did not respond"), ("pod", "failed its probation"), ("pod", "the new pod was refused")]
    {
        let why = Relay::fail(lab, "h2", action, "alive:1").unwrap();
        assert!(why.contains(cause), "{why}");
        kept.exchange(MAX_WAIT).unwrap();
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn stop_during_a_trial_is_announced_to_the_members() {
    let Some(overlay) = overlay("tterm") else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let mut successor = lab.spawn_successor("h2", &[]).unwrap();
    lab.await_successor("h2", &mut successor).unwrap();
    let (began, pids) = (Instant::now(), [successor.id().cast_signed(), lab.daemon_pid("h2").unwrap()]);
    // SAFETY: nobody has waited for these children, so the numbers are still their own.
    pids.into_iter().for_each(|pid| _ = unsafe { libc::kill(pid, libc::SIGTERM) });
    assert!(lab.wait_daemon_end("h2", MAX_WAIT).unwrap().success());
    if timing::in_time("the commit", Duration::from_millis(1900), began.elapsed()) {
        assert!(successor.wait().unwrap().success());
        let is_down = |it: &Event| it.kind == "member-down";
        let down = || lab.control("h1").ok()?.call(call::EventList).ok()?.into_iter().find(is_down);
        assert_eq!(wait_for("h1 to notice", MAX_WAIT, down).unwrap().0.cause, "left");
    }
    successor.wait().unwrap();
    lab.start_daemon("h2").unwrap();
    lab.wait_ready(MAX_WAIT).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn requests_under_way_are_finished_and_the_public_address_stays() {
    let Some(site) = site("treq") else { return };
    let (lab, _logs) = (site.lab(), site.lab().logs_on_failure());
    lab.ctl_ok("h2", &["service", "set", "web", "--public", "192.0.2.80", "--public-hosts", "all"]).unwrap();
    let part = |host| lab.status(host).unwrap().edge.first().map(|it| it.here);
    let is_elected = || {
        matches!(
            [part("h1"), part("h2")],
            [Some(LocalEdgeRole::Announcing), Some(LocalEdgeRole::Standby)]
                | [Some(LocalEdgeRole::Standby), Some(LocalEdgeRole::Announcing)]
        )
    };
    wait_for("the election", MAX_WAIT, || is_elected().then_some(())).unwrap();
    let host = if part("h1") == Some(LocalEdgeRole::Announcing) { "h1" } else { "h2" };
    let index = http::request(lab, host, "GET", "/v1/catalog/services", "").unwrap().index;
    let mut idle = lab.control(host).unwrap();
    idle.set_timeout(MAX_WAIT).unwrap();
    idle.call(call::Version).unwrap();
    let began = Instant::now();
    std::thread::scope(|scope| {
        let blocking = scope
            .spawn(|| http::request(lab, host, "GET", &format!("/v1/catalog/services?index={index}&wait=50s"), ""));
        wait_for("the query to wait", MAX_WAIT, || (http::waiting(lab, host).ok()? == 1).then_some(())).unwrap();
        lab.take_over(host).unwrap();
        let answer = blocking.join().unwrap().unwrap();
        assert!(answer.status == 200 && answer.body.contains("web"), "{answer:?}");
    });
    assert_eq!(idle.call(call::Version).unwrap().pid, lab.daemon_pid(host).unwrap().cast_unsigned());
    let script = "import socket, struct\ns = socket.socket(socket.AF_UNIX)\ns.connect('/run/overlay/overlayd.sock')\n\
                  print(struct.unpack('i', s.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 4))[0])";
    let listener = String::from_utf8(lab.exec(host, &["python3", "-c", script]).unwrap().stdout).unwrap();
    assert_eq!(listener.trim(), lab.daemon_pid(host).unwrap().to_string(), "the process that clients see");
    // A machine that stalls a daemon moves its addresses too.
    assert!(
        part(host) == Some(LocalEdgeRole::Announcing)
            || !timing::in_time("the take-over", Duration::from_secs(3), began.elapsed())
    );
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn members_by_certificate_are_taken_over_all_at_once_and_a_lingering_daemon_takes_its_host_back() {
    if !can_make_namespaces("tall") {
        return;
    }
    let cluster = Certified::cluster(&lab_name("tall"), Binaries::for_tests().unwrap(), 3).unwrap();
    let (lab, _logs) = (&cluster.lab, cluster.lab.logs_on_failure());
    std::thread::scope(|scope| {
        for host in ["h1", "h2", "h3"] {
            scope.spawn(move || {
                let mut successor = lab.spawn_successor(host, &["--linger"]).unwrap();
                assert_eq!(lab.await_successor(host, &mut successor).unwrap().restarted_because, None);
                lab.adopt_successor(host, successor).unwrap();
            });
        }
    });
    assert!(cluster.passes("h1c1", "h2c1") && cluster.passes("h2c1", "h3c1") && cluster.passes("h3c1", "h1c1"));
    cluster.invite("h1", &[]).expect("the issuer has its authority");
    assert!(cluster.refused("h2", &["upgrade"]).unwrap().1.contains("would end with it"));

    let mut successor = lab.spawn_successor("h2", &[]).unwrap();
    wait_for("the old daemon to linger", MAX_WAIT, || {
        lab.log("h2").ok()?.contains("waits to be stopped").then_some(())
    })
    .unwrap();
    successor.kill().and_then(|()| successor.wait()).unwrap();
    let old = lab.daemon_pid("h2").unwrap().cast_unsigned();
    wait_for("it to take the host back", MAX_WAIT, || lab.upgrade_status("h2").ok().filter(|it| it.pid == old))
        .unwrap();
    lab.wait_ready(MAX_WAIT).unwrap();
    assert!(cluster.passes("h1c1", "h2c1"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn caller_that_waits_while_the_daemon_starts_is_heard() {
    let Some(overlay) = overlay("tearly") else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let door = lab.host("h2").unwrap().path("/run/overlay/overlayd.next");
    for round in 0..6 {
        lab.kill_daemon("h2").unwrap();
        lab.spawn_daemon("h2").unwrap();
        let (mut stream, _) = wait_for("the door", MAX_WAIT, || UnixStream::connect(&door).ok()).unwrap();
        wait_for("the daemon to answer", MAX_WAIT, || lab.status("h2").ok()).unwrap();
        stream.set_read_timeout(Some(MAX_WAIT)).unwrap();
        // A frame with a wrong checksum is answered at once.
        let answer = stream.write_all(&[0; 14]).and_then(|()| stream.read(&mut [0]));
        // A busy machine may take longer than the daemon waits for a hello. That is reported too.
        assert!(answer.is_ok_and(|len| len == 1) || lab.upgrade_status("h2").unwrap().failure.is_some(), "{round}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn other_users_get_nothing() {
    let Some(overlay) = overlay("tuser") else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let door = lab.host("h2").unwrap().path("/run/overlay/overlayd.next");
    assert_eq!(door.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    fs::set_permissions(&door, fs::Permissions::from_mode(0o666)).unwrap();
    let script = "import os, socket\nos.chdir('/run/overlay')\nos.chmod('.', 0o755)\nos.setuid(65534)\n\
                  s = socket.socket(socket.AF_UNIX)\ns.connect('overlayd.next')\nprint(s.recv(1))";
    let output = lab.exec("h2", &["python3", "-c", script]).unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "b''\n", "{output:?}");
    assert!(lab.log("h2").unwrap().contains("an unauthorized user tried to take over"));
    assert_eq!(lab.upgrade_status("h2").unwrap().failure, None);
}
