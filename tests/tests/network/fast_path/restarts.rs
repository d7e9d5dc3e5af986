//! Flows in the kernel while the daemon is down, and daemons that start with other rules, rights or settings.

use overlay_netns_harness::timing::within;
use overlay_netns_harness::{Family, wait_for, wait_slowly};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::fast_path::packets::{Tunnel, datagram};
use crate::fast_path::pair::{Pair, Protocol, assert_all_cut, receive};
use crate::fast_path::site::{self, Site, with_setting};
use crate::fast_path::{BOTH, GRACE, LAPSE, LIMIT, MOMENT, assert_if_in_time};

/// How long the programs of the last run stay after a restart: `OVERLAP` in `libs/forwarder/src/fast_path/mod.rs`.
const OVERLAP: Duration = Duration::from_secs(2);
/// A flow without packets leaves the kernel after this long: `IDLE_FOR` in `libs/forwarder/src/fast_path/table.rs`.
const IDLE_FOR: Duration = Duration::from_secs(20);

/// Starts the daemon of `h1`, and waits for its first answer.
fn start(site: &Site, wrapper: &[&str]) {
    site.lab.start_daemon_under("h1", wrapper).unwrap();
    wait_for("the first answer", LIMIT, || site.status("h1").ok()).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flows_outlive_a_killed_or_stopped_daemon_by_ten_seconds_at_most() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let local = site.carried_between("h1c1", "h1c2", Protocol::Udp, Family::V6);
    let (connection, across) = (site.carried_pair(Protocol::Tcp), site.carried_pair(Protocol::Udp));
    let tunnel = Tunnel::of(&site, &across);
    // This passes the inbound program of h2 alone, whatever h1 does.
    let comes_in = || {
        tunnel.send(&site, &datagram(&across, b"inbound"), 1);
        std::iter::from_fn(|| receive(&across.server, MOMENT)).any(|payload| payload == b"inbound")
    };
    let began = Instant::now();
    site.lab.kill_daemon("h1").unwrap();
    site.lab.stop_daemon("h2").unwrap();
    let (ended, pairs) = (Instant::now(), [&local, &connection, &across]);
    let (mut last, mut tried, mut longest_pause) = (Duration::ZERO, began, Duration::ZERO);
    wait_slowly("the grace to end", GRACE + LIMIT, || {
        let now = ended.elapsed();
        if pairs.iter().all(|pair| pair.forth(MOMENT) && pair.back(MOMENT)) && comes_in() {
            last = now;
        }
        longest_pause = longest_pause.max(std::mem::replace(&mut tried, Instant::now()).elapsed());
        (ended.elapsed() > GRACE).then_some(())
    })
    .unwrap();
    // No daemon runs that could hold a packet.
    assert_all_cut(&pairs, "ten seconds after the daemons ended", || ());
    assert!(!comes_in(), "h2 still takes packets in");
    println!("all flows passed until {last:.1?} after the daemons ended");
    // A slow stop lets the last probe of h1 lapse, and a long pause hides how long the flows lasted.
    assert_if_in_time(last > GRACE / 2, longest_pause, LAPSE, format_args!("the flows ended after {last:?}"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn restart_with_a_stricter_policy_ends_the_flows_of_the_last_run() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let kept = site.carried_pair(Protocol::Udp);
    let [across, local] = ["h2c1", "h1c2"].map(|to| site.carried_between("h1c1", to, Protocol::Udp, Family::V4));
    site.lab.kill_daemon("h1").unwrap();
    let rules = format!("rules = {:?}", [across.rule("deny"), local.rule("deny")]);
    site.configure("h1", |text| text.replace("rules = []", &rules));
    [&across, &local].iter().for_each(|pair| pair.exchange());
    start(&site, &[]);
    assert_all_cut(&[&across, &local], "although the new file forbids it", || site.flush());
    site.await_kernel(BOTH, &kept);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn policy_that_changes_right_after_a_restart_ends_the_flows_of_the_last_run() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let pair = site.carried_pair(Protocol::Udp);
    site.lab.kill_daemon("h1").unwrap();
    pair.exchange();
    site.lab.start_daemon("h1").unwrap();
    let started = Instant::now();
    wait_for("the first answer", LIMIT, || site.status("h1").ok()).unwrap();
    site.apply("h1", &[pair.rule("deny")]);
    assert_all_cut(&[&pair], "although the new policy forbids it", || {
        // Later, the programs of the last run would be gone anyway.
        within("from the start to the packets", OVERLAP, started.elapsed());
        site.flush();
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn programs_of_the_last_run_outlast_the_new_daemons_own_nft_changes() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    // The listing has the id of the program.
    let program = || site.sh("h1", "tc filter show dev overlay0 egress");
    site.carried_pair(Protocol::Udp);
    let before = program();

    site.lab.kill_daemon("h1").unwrap();
    let started = Instant::now();
    start(&site, &[]);
    wait_for("the new daemon's program", LIMIT, || (program() != before).then_some(())).unwrap();
    assert!(started.elapsed() >= OVERLAP, "the programs were replaced after {:?}", started.elapsed());
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn stream_goes_on_while_the_daemon_is_killed_and_started_three_seconds_later() {
    const DOWN: Duration = Duration::from_secs(3);
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let pair = site.carried_pair(Protocol::Tcp);
    let (rounds, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let stream = || {
        let (mut longest, mut last, began) = (Duration::ZERO, Instant::now(), Instant::now());
        while !is_over.load(Relaxed) && began.elapsed() < 2 * LIMIT {
            pair.pour(64 << 10);
            rounds.fetch_add(1, Relaxed);
            longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
            // This paces the stream, so that it leaves the processors to others.
            std::thread::park_timeout(Duration::from_millis(4));
        }
        longest
    };
    let await_progress = |what: &str| {
        let goal = rounds.load(Relaxed) + 10;
        wait_for(what, LIMIT, || (rounds.load(Relaxed) >= goal).then_some(())).unwrap();
    };
    let longest = std::thread::scope(|scope| {
        let stream = scope.spawn(stream);
        await_progress("the stream to begin");
        site.lab.kill_daemon("h1").unwrap();
        let killed = Instant::now();
        while killed.elapsed() < DOWN {
            await_progress("the stream to go on without the daemon");
        }
        start(&site, &[]);
        site.await_shortcut("h1");
        wait_slowly("the new daemon's kernel to carry the stream", LIMIT, || {
            (site.carried("h1") > 1000 && BOTH.iter().all(|host| site.is_in_kernel(host, &pair))).then_some(())
        })
        .unwrap();
        await_progress("the stream to go on after the restart");
        is_over.store(true, Relaxed);
        stream.join().unwrap()
    });
    println!("the longest pause of the stream: {longest:.1?}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn three_capabilities_suffice_and_status_names_the_one_that_is_missing() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    let restart_with = |capabilities: &str| {
        site.lab.stop_daemon("h1").unwrap();
        start(&site, &["setpriv", &format!("--bounding-set=-all,{capabilities}"), "--no-new-privs"]);
        site.await_peers("gre");
    };
    // A changed file has the next test start the daemon in the usual way.
    site.configure("h1", |text| format!("{text}# confined\n"));
    restart_with("+net_admin,+net_raw,+bpf");
    site.carried_pair(Protocol::Tcp);
    let pair = site.carried_pair(Protocol::Udp);

    restart_with("+net_admin,+net_raw");
    let status = site.fast_path("h1");
    assert!(!status.enabled && status.reason.as_ref().unwrap().contains("CAP_BPF"), "{status:?}");
    assert!(!site.filters("h1").contains("clsact"), "the filters of the last run are still there");
    site.assert_by_daemon("h1", &pair, "without CAP_BPF");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn settings_that_rule_the_fast_path_out_are_named_and_remove_its_filters() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    let pair = site.carried_between("h1c1", "h1c2", Protocol::Udp, Family::V4);
    type Change = fn(String) -> String;
    let changes: [(&str, Change); 2] = [
        ("overlay.fast_path", |text| with_setting(&text, "fast_path = false")),
        ("capture_back_seconds", |text| format!("{text}[limits]\ncapture_back_seconds = 1\n")),
    ];
    for (key, change) in changes {
        site.lab.stop_daemon("h1").unwrap();
        site.configure("h1", change);
        start(&site, &[]);
        let status = site.fast_path("h1");
        assert!(!status.enabled && status.reason.as_ref().unwrap().contains(key), "{status:?}");
        assert!(!site.filters("h1").contains("clsact"), "{key}");
        site.assert_by_daemon("h1", &pair, key);
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn full_table_leaves_new_flows_to_the_daemon_and_evicts_none() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    site.lab.stop_daemon("h1").unwrap();
    site.configure("h1", |text| format!("{text}[limits]\nconntrack_entries = 1024\n"));
    start(&site, &[]);
    let open = || Pair::open(site.container("h1c1"), site.container("h1c2"), Protocol::Udp, Family::V4);
    let limit = site.fast_path("h1").limit;
    let pairs: Vec<Pair> = (0..limit).map(|_| open()).collect();
    let (last_round, _) = wait_for("the table to fill", LIMIT, || {
        let began = Instant::now();
        pairs.iter().for_each(Pair::exchange);
        (site.fast_path("h1").flows == limit).then_some(began)
    })
    .unwrap();
    site.assert_by_daemon("h1", &open(), "although there is no room");
    assert!(site.fast_path("h1").reason.unwrap().contains("limits.conntrack_entries"));
    let have_stayed = pairs.iter().all(|pair| site.is_in_kernel("h1", pair));
    assert_if_in_time(have_stayed, last_round.elapsed(), IDLE_FOR, "a flow has left the kernel");
}
