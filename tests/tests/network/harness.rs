//! The lab itself: namespaces, links, faults, the load generator, errors in logs, and cleaning up.

use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wire::WireSpec;
use overlay_netns_harness::{Binaries, Cluster, HostSpec, Impairment, Lab, Topology, clean, netns, ping, wait_for};
use overlay_tests::{Capture, Certified, SharedLab, can_make_namespaces, hold_much, lab_name, udp_socket};
use std::net::{SocketAddr, UdpSocket};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::sync::MutexGuard;

static LAB: SharedLab<Lab> = SharedLab::new();

/// Three hosts: h2 has a smaller MTU, h3 hangs on a userspace wire without faults.
fn lab() -> Option<MutexGuard<'static, Lab>> {
    LAB.lease(
        "harness",
        |name, binaries| {
            let wire = WireSpec { seed: 1, ..WireSpec::default() };
            let hosts =
                [HostSpec::named("h1"), HostSpec::named("h2").with_mtu(1400), HostSpec::named("h3").with_wire(wire)];
            Lab::create(name, Topology::Routed, &hosts, binaries)
        },
        |lab| lab,
    )
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn hosts_reach_each_other_over_both_families() {
    let Some(lab) = lab() else { return };
    for (from, to) in [("h1", "h2"), ("h2", "h3"), ("h3", "h1")] {
        let (from, to) = (lab.host(from).unwrap(), lab.host(to).unwrap());
        for address in [to.underlay_v4().to_string(), to.underlay_v6().to_string()] {
            let report = ping(from.view(), "-c 3 -i 0.05 -W 30", &address).unwrap();
            assert!(report.is_lossless(), "{}", report.text);
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn smaller_link_answers_with_its_mtu() {
    let Some(lab) = lab() else { return };
    let view = lab.host("h1").unwrap().view();
    let report = ping(view, "-c 2 -i 0.05 -W 30 -s 1472 -M do", "192.0.2.2").unwrap();
    assert_eq!(report.received, 0);
    assert!(report.text.contains("mtu = 1400") || report.text.contains("mtu=1400"), "{}", report.text);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn each_host_has_its_own_run_directory() {
    let Some(lab) = lab() else { return };
    lab.exec("h1", &["touch", "/run/overlay/mark", "/var/lib/overlay/mark"]).unwrap();
    for (host, there) in [("h1", true), ("h2", false)] {
        for file in ["/run/overlay/mark", "/var/lib/overlay/mark"] {
            assert_eq!(lab.exec(host, &["test", "-e", file]).unwrap().status.success(), there, "{host} {file}");
        }
    }
    assert!(!std::path::Path::new("/run/overlay/mark").exists(), "the machine's own directory was touched");
    let names = lab.exec("h1", &["ip", "netns", "list"]).unwrap();
    let names = String::from_utf8(names.stdout).unwrap();
    assert!(names.contains(lab.host("h2").unwrap().view().namespace()), "{names}");
}

/// Sends so many datagrams and returns how many arrived. A marker follows them until it arrives too.
fn carried(from: &UdpSocket, to: &UdpSocket, count: usize) -> usize {
    let (address, mut arrived) = (to.local_addr().unwrap(), 0);
    while to.recv(&mut [0; 8]).is_ok() {}
    for _ in 0..count {
        from.send_to(b"data", address).unwrap();
    }
    wait_for("the marker", MAX_WAIT, || {
        from.send_to(b"", address).unwrap();
        while to.recv(&mut [0; 8]).ok()? > 0 {
            arrived += 1;
        }
        Some(())
    })
    .unwrap();
    arrived
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn loss_of_half_the_packets_is_seen_and_goes_away() {
    let Some(lab) = lab() else { return };
    let [one, other] = ["h1", "h2"].map(|name| {
        let host = lab.host(name).unwrap();
        let socket = udp_socket(host.view().namespace(), (host.underlay_v4(), 0).into()).unwrap();
        hold_much(&socket).unwrap();
        socket.set_nonblocking(true).unwrap();
        socket
    });
    let there_and_back = |count| carried(&other, &one, carried(&one, &other, count));
    // This also resolves the addresses before anything is lost.
    assert_eq!(there_and_back(1), 1);
    lab.impair("h2", Impairment { loss_percent: 30.0, ..Impairment::default() }).unwrap();
    let returned = there_and_back(200);
    lab.impair("h2", Impairment::default()).unwrap();
    // Two directions: 49 % come back. The bounds are seven deviations away.
    assert!((50..150).contains(&returned), "{returned} of 200");
    assert_eq!(there_and_back(20), 20);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn duplication_delivers_copies() {
    let Some(lab) = lab() else { return };
    lab.impair("h2", Impairment { duplicate_percent: 100.0, ..Impairment::default() }).unwrap();
    for address in ["192.0.2.2", "2001:db8::2"] {
        let report = ping(lab.host("h1").unwrap().view(), "-c 5 -i 0.02 -W 30", address).unwrap();
        assert!(report.is_lossless() && report.text.contains("(DUP!)"), "{}", report.text);
    }
    lab.impair("h2", Impairment::default()).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn cut_stops_packets_and_heal_lets_them_pass() {
    let Some(lab) = lab() else { return };
    let echoes = |from: &str, to: &str, words: &str| {
        let view = lab.host(from).unwrap().view().clone();
        ping(&view, words, &lab.host(to).unwrap().underlay_v4().to_string()).unwrap().is_lossless()
    };
    let is_cut = |from: &str, to: &str| !echoes(from, to, "-c 1 -W 0.3");
    let reaches = |from: &str, to: &str| echoes(from, to, "-c 1 -W 30");
    lab.cut("h1").unwrap();
    assert!(is_cut("h1", "h2") && reaches("h2", "h3"));
    lab.heal("h1").unwrap();
    lab.cut_between("h1", "h2").unwrap();
    assert!(is_cut("h2", "h1") && reaches("h1", "h3"));
    lab.heal("h2").unwrap();
    assert!(reaches("h1", "h2"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn verified_stream_passes_the_wire() {
    let Some(lab) = lab() else { return };
    let (from, to) = (lab.host("h1").unwrap(), lab.host("h3").unwrap());
    let address = SocketAddr::new(to.underlay_v4().into(), 0);
    let server = Server::start(to.view().namespace(), address).unwrap();
    let sent =
        load::send(from.view().namespace(), server.address(), Amount::Bytes(4 << 20), Content::Verified).unwrap();
    assert_eq!(sent.bytes, 4 << 20);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn capture_finds_plaintext_on_the_underlay() {
    let Some(lab) = lab() else { return };
    let capture = Capture::start(lab.switch().namespace(), Capture::containing(b"\xca\xfe\xf0\x0d")).unwrap();
    ping(lab.host("h1").unwrap().view(), "-c 3 -i 0.02 -W 30 -p cafef00d", "192.0.2.2").unwrap();
    let found = capture.finish();
    assert!(found.matches >= 6, "{found:?}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn corrupting_and_delaying_wire_is_seen() {
    if !can_make_namespaces("corrupting_and_delaying_wire_is_seen") {
        return;
    }
    let wire = WireSpec { seed: 3, delay_ms: 20.0, corrupt_percent: 10.0, ..WireSpec::default() };
    let hosts = [HostSpec::named("h1"), HostSpec::named("h2").with_wire(wire)];
    let lab = Lab::create(&lab_name("wire"), Topology::Routed, &hosts, Binaries::for_tests().unwrap()).unwrap();
    let view = lab.host("h1").unwrap().view();
    // Address resolution crosses the same wire and may need more than one try.
    wait_for("a first answer", MAX_WAIT, || {
        ping(view, "-c 1 -W 0.5", "192.0.2.2").ok().filter(|report| report.is_lossless())
    })
    .unwrap();
    let report = ping(view, "-c 100 -i 0.01 -W 5", "192.0.2.2").unwrap();
    // Four of five come back, of two directions with 10 % damaged each.
    let share = f64::from(report.received) / f64::from(report.sent);
    assert!((0.5..0.97).contains(&share), "{}", report.text);
    // Damage to the time inside an echo shows as none, so a few may seem early; the others tell.
    let times = report.text.split("time=").skip(1).filter_map(|rest| rest.split(' ').next()?.parse::<f64>().ok());
    let (held, early): (Vec<f64>, Vec<f64>) = times.partition(|time| *time >= 40.0);
    assert!(held.len() > 40 && held.len() > 4 * early.len(), "20 ms each way: {}", report.text);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn dropped_lab_leaves_nothing() {
    if !can_make_namespaces("dropped_lab_leaves_nothing") {
        return;
    }
    let name = lab_name("drop");
    let prefix = format!("ovl-{name}-");
    let lab = Lab::create(&name, Topology::Direct, &HostSpec::numbered(2), Binaries::for_tests().unwrap()).unwrap();
    assert_eq!(netns::list(&prefix).len(), 2);
    assert!(Lab::create(&name, Topology::Direct, &HostSpec::numbered(2), Binaries::built()).is_err(), "name in use");
    assert_eq!(netns::list(&prefix).len(), 2, "the refused lab must not remove the first");
    drop(lab);
    assert!(netns::list(&prefix).is_empty());
    assert!(!clean::labs().iter().any(|(left, _)| *left == name));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn lab_of_a_killed_process_is_cleaned_up() {
    if !can_make_namespaces("lab_of_a_killed_process_is_cleaned_up") {
        return;
    }
    let name = lab_name("kill");
    let wire = WireSpec { seed: 1, ..WireSpec::default() };
    let hosts = [HostSpec::named("h1").with_wire(wire), HostSpec::named("h2")];
    let lab = Lab::create(&name, Topology::Routed, &hosts, Binaries::for_tests().unwrap()).unwrap();
    let mut sleeper = lab.command("h2", &["sleep", "1000"]).unwrap().spawn().unwrap();
    // What a kill leaves: the value is never dropped, the processes and namespaces stay.
    std::mem::forget(lab);
    clean::lab(&name).unwrap();
    assert!(netns::list(&format!("ovl-{name}-")).is_empty());
    let (status, _) = wait_for("the sleeper to be gone", MAX_WAIT, || sleeper.try_wait().unwrap()).unwrap();
    assert!(!status.success());
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn generated_configuration_is_accepted() {
    let Some(lab) = lab() else { return };
    for encapsulation in ["wireguard", "gre", "ipip"] {
        let mut cluster = Cluster::new(3, encapsulation);
        cluster.rules = vec!["reject tcp/5002 from any to any name closed".to_owned()];
        for host in lab.hosts() {
            let text = cluster.text(&lab, host);
            overlay_config::Config::parse(&text, "overlayd.toml")
                .unwrap_or_else(|problems| panic!("{problems}\n{text}"));
        }
    }
}

/// A lab whose daemon logged a real ERROR in an earlier run: it had lost the identity that its membership belongs to.
fn lab_with_error(name: &str, binaries: Binaries) -> anyhow::Result<Lab> {
    let certified = Certified::standby(name, binaries, 1)?;
    certified.init("h1")?;
    let lab = certified.lab;
    lab.kill_daemon("h1")?;
    let file = lab.host("h1")?.path("/var/lib/overlay/identity.key");
    let identity = std::fs::read(&file)?;
    std::fs::remove_file(&file)?;
    lab.ctl_ok("h1", &["key", "generate", "--out", "/var/lib/overlay/identity.key"])?;
    lab.start_daemon("h1")?;
    wait_for("the error", MAX_WAIT, || lab.log("h1").ok().filter(|log| log.contains("IDENTITY")))?;
    lab.kill_daemon("h1")?;
    std::fs::write(file, identity)?;
    lab.start_daemon("h1")?;
    Ok(lab)
}

/// The message of the panic that some work ends with.
fn panic_of(work: impl FnOnce()) -> Option<String> {
    catch_unwind(AssertUnwindSafe(work)).err().map(|panic| *panic.downcast::<String>().unwrap())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn error_in_a_log_fails_the_test_unless_it_is_expected() {
    if !can_make_namespaces("error_in_a_log") {
        return;
    }
    let name = lab_name("error");
    let make = || lab_with_error(&name, Binaries::for_tests().unwrap()).unwrap();
    let lab = make();
    lab.expect_error("another error");
    let message = panic_of(|| drop(lab)).expect("the error went unnoticed");
    assert!(message.contains("h1: ") && message.contains("IDENTITY"), "{message}");
    assert!(netns::list(&format!("ovl-{name}-")).is_empty(), "the lab is removed all the same");

    let lab = make();
    lab.expect_error("IDENTITY");
    assert_eq!(panic_of(|| drop(lab)), None);

    // In a lab that tests share, it fails one test and not those after it.
    let lab = make();
    assert!(panic_of(|| drop(lab.logs_on_failure())).is_some());
    assert_eq!(panic_of(|| drop(lab.logs_on_failure())), None);
    drop(lab);

    // A second panic would abort the process.
    let failing = || {
        let _lab = make();
        panic!("{name} fails by itself");
    };
    assert!(panic_of(failing).unwrap().ends_with("fails by itself"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn error_that_no_test_of_a_shared_lab_reported_fails_the_program() {
    const TEST: &str = "harness::error_that_no_test_of_a_shared_lab_reported_fails_the_program";
    static SHARED: SharedLab<Lab> = SharedLab::new();
    if std::env::var_os("OVERLAY_TEST_CHILD").is_some() {
        drop(SHARED.lease("exit", lab_with_error, |lab| lab));
    } else if can_make_namespaces(TEST) {
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--ignored", "--exact", TEST]).env("OVERLAY_TEST_CHILD", "1").output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(101) && errors.contains("in the shared lab"), "{output:?}");
    }
}
