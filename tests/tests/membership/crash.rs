//! What a kill, a restart and a clean stop leave.

use overlay_control::api::{FlowInfo, FlowSelector, Request, Response};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::{MAX_WAIT, within};
use overlay_netns_harness::{Binaries, HostSpec, WaitError, ping, run_in, wait_for};
use overlay_tests::refusal::{Answer, Attempt};
use overlay_tests::{
    Conversation, Echo, Foreign, Overlay, Snapshot, can_make_namespaces, can_use, lab_name, make_key, udp_socket,
};
use std::cell::Cell;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

const LIMIT: Duration = MAX_WAIT;
/// Traffic is back within this time after a kill.
const BACK: Duration = Duration::from_secs(2);
/// How often flows are saved: `EVERY` in `daemon/src/storage/flows/saver.rs`.
const SAVE_EVERY: Duration = Duration::from_secs(3);

fn overlay(subject: &str, encapsulation: &str) -> Option<Overlay> {
    if !can_make_namespaces(subject) {
        return None;
    }
    let binaries = Binaries::for_tests().unwrap();
    let overlay = Overlay::start(&lab_name(subject), binaries, &HostSpec::numbered(2), 1, encapsulation, |_| {});
    Some(overlay.unwrap())
}

/// Kills one daemon, starts it again, and returns how long traffic took to come back.
fn kill_and_restart(overlay: &Overlay, host: &str) -> Duration {
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let echo = Echo::start(to.view.namespace(), SocketAddr::new(to.v4.into(), 7000)).unwrap();
    let mut kept = Conversation::open(from.view.namespace(), echo.address(), LIMIT).unwrap();
    kept.exchange(LIMIT).unwrap();
    overlay.lab.kill_daemon(host).unwrap();
    assert!(!overlay.reaches("h1c1", IpAddr::V4(to.v4)), "traffic without the daemon of {host}");
    let start = Instant::now();
    overlay.lab.spawn_daemon(host).unwrap();
    wait_for("traffic after the restart", LIMIT, || {
        let report = ping(&from.view, "-c 1 -W 0.1", &to.v4.to_string()).ok()?;
        report.is_lossless().then_some(())
    })
    .unwrap();
    let took = start.elapsed();
    kept.exchange(LIMIT).expect("the TCP connection survives");
    took
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn traffic_is_back_within_two_seconds_after_a_kill() {
    for encapsulation in ["wireguard", "ipip"] {
        let Some(overlay) = overlay(&format!("kill{}", &encapsulation[..1]), encapsulation) else { return };
        for host in ["h2", "h1"] {
            let what = format!("traffic after a kill of {host}, {encapsulation}");
            within(&what, BACK, kill_and_restart(&overlay, host));
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn both_daemons_killed_at_once_come_back() {
    let Some(overlay) = overlay("killboth", "wireguard") else { return };
    let to = IpAddr::V4(overlay.container("h2c1").v4);
    for host in ["h1", "h2"] {
        overlay.lab.kill_daemon(host).unwrap();
    }
    let start = Instant::now();
    for host in ["h1", "h2"] {
        overlay.lab.spawn_daemon(host).unwrap();
    }
    wait_for("traffic", LIMIT, || overlay.reaches("h1c1", to).then_some(())).unwrap();
    within("traffic after a kill of both", BACK, start.elapsed());
}

fn is_answered(from: &View, to: IpAddr) -> bool {
    ping(from, &format!("-c 1 -W {}", LIMIT.as_secs()), &to.to_string()).unwrap().is_lossless()
}

/// What filters and leads packets on a host.
fn plumbing_of(view: &View) -> Snapshot {
    let look = |words: &str| run_in(view, &words.split(' ').collect::<Vec<_>>()).unwrap();
    // Without a daemon nobody holds the device, and the one of its process is gone.
    let routes = look("ip route show table all").replace(" linkdown", "");
    let routes = routes.lines().filter(|line| !line.contains("overlay0-out")).collect::<Vec<_>>().join("\n");
    Snapshot([look("nft -s -t list ruleset"), look("ip rule"), look("ip -6 rule"), routes].concat())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn stopped_daemons_leave_containers_up_and_filtered_and_their_connections_wait() {
    let Some(overlay) = one_way("stop") else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let echo = Echo::start(to.view.namespace(), SocketAddr::new(to.v4.into(), 7000)).unwrap();
    let mut kept = Conversation::open(from.view.namespace(), echo.address(), LIMIT).unwrap();
    kept.exchange(LIMIT).unwrap();
    let h2 = overlay.lab.host("h2").unwrap().view();
    let whole = || Some(plumbing_of(h2)).filter(|text| text.0.contains("overlay-shortcut"));
    let (before, _) = wait_for("all tables", LIMIT, whole).unwrap();
    for host in ["h1", "h2"] {
        let status = overlay.lab.stop_daemon(host).unwrap();
        assert!(status.success(), "{status}");
    }
    assert_eq!(before.difference(&plumbing_of(h2)), "", "what a stop changes on the host");
    // The rules let a host ping its containers, and open no connection to them. The ping is the marker behind the attempt.
    let attempt = Attempt::start(h2.namespace(), None, echo.address()).unwrap();
    assert!(is_answered(h2, to.v4.into()), "a host reaches its own container");
    assert_ne!(attempt.answer().unwrap(), Some(Answer::Open));
    drop(attempt);
    std::thread::scope(|scope| {
        let begun = scope.spawn(|| Conversation::open(from.view.namespace(), echo.address(), LIMIT));
        let waits = || run_in(&from.view, &["ss", "-Htn", "state", "syn-sent"]).ok().filter(|list| !list.is_empty());
        wait_for("a connection that waits", LIMIT, waits).unwrap();
        for host in ["h1", "h2"] {
            overlay.lab.start_daemon(host).unwrap();
        }
        begun.join().unwrap().expect("a connection begun without a daemon").exchange(LIMIT).unwrap();
    });
    kept.exchange(LIMIT).expect("a connection of before");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn plumbing_remove_clears_a_stopped_host_and_the_next_start_takes_its_containers_up() {
    let Some(overlay) = overlay("clear", "wireguard") else { return };
    let words = ["plumbing", "remove", "--config", "/run/overlay/overlayd.toml"];
    let refused = overlay.lab.ctl_ok("h2", &words).unwrap_err().to_string();
    assert!(refused.contains("systemctl stop overlayd"), "{refused}");
    overlay.lab.stop_daemon("h2").unwrap();
    let h2 = overlay.lab.host("h2").unwrap().view();
    assert!(is_answered(h2, overlay.container("h2c1").v6.into()));
    for changed in [true, false] {
        assert_eq!(overlay.lab.ctl_json("h2", &words).unwrap()["changed"], changed);
    }
    let left = plumbing_of(h2).0;
    assert!(!left.contains("overlay") && !left.contains("proto 99"), "{left}");
    assert!(run_in(h2, &["ip", "link", "show", "overlay0"]).is_err());
    assert_eq!(run_in(h2, &["ip", "link", "show", "group", "42", "up"]).unwrap(), "");
    overlay.lab.start_daemon("h2").unwrap();
    wait_traffic(&overlay);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_keeps_its_address_over_a_clean_restart() {
    let Some(overlay) = overlay("restart", "wireguard") else { return };
    let to = overlay.container("h2c1").clone();
    overlay.lab.stop_daemon("h2").unwrap();
    overlay.lab.start_daemon("h2").unwrap();
    wait_for("traffic after the restart", LIMIT, || overlay.reaches("h1c1", IpAddr::V4(to.v4)).then_some(())).unwrap();
    let now = overlay.lab.container("h2c1").unwrap();
    assert_eq!((now.v4, now.v6), (to.v4, to.v6));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn daemon_that_starts_again_knows_its_containers_and_routes_from_the_first_packet_on() {
    if !can_use("restart", &[("command -v wg", "wireguard-tools")]) {
        return;
    }
    let foreign = Foreign::start(&lab_name("first"), Binaries::for_tests().unwrap()).unwrap();
    let _logs = foreign.lab.logs_on_failure();
    let key = make_key(&foreign.lab, "h2", "/run/peer.key").unwrap();
    let peer = format!("[[peer]]\nname = \"office\"\npublic_key = \"{key}\"\nallowed_ips = [\"10.99.1.0/24\"]\n");
    foreign.reload(&peer).unwrap();
    let view = foreign.lab.view("h1").unwrap();
    let has_route = || run_in(&view, &["ip", "route", "get", "10.99.1.1"]).unwrap().contains("dev overlay0");
    wait_for("the route to the peer", LIMIT, || has_route().then_some(())).unwrap();
    let before = foreign.lab.log("h1").unwrap().len();

    let from =
        udp_socket(foreign.container.view.namespace(), SocketAddr::new(foreign.container.v4.into(), 5000)).unwrap();
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !over.load(Relaxed) {
                // While no daemon runs the device takes nothing.
                let _ = from.send_to(b"on and on", "10.99.1.1:5000");
                std::thread::sleep(Duration::from_micros(200));
            }
        });
        // The peer has no address, so each packet that a worker takes is dropped for some reason.
        let dropped = || Some(foreign.status().ok()?.drops).filter(|drops| !drops.is_empty());
        let runs = [(); 3].map(|()| foreign.restart(&peer).and_then(|()| Ok(wait_for("a drop", LIMIT, dropped)?.0)));
        over.store(true, Relaxed);
        for run in runs {
            let drops = run.unwrap();
            assert_eq!(drops.get("spoofed_source"), None, "{drops:?}");
        }
    });
    let log = foreign.lab.log("h1").unwrap();
    assert!(log.len() > before);
    assert!(!log[before..].contains("removed route"), "{}", &log[before..]);
}

/// Only containers of h1 may begin, and only with these ports: answers pass by state alone.
const ONE_WAY: [&str; 4] = [
    "allow icmp from any to any",
    "allow udp/9000,9002 from 10.42.1.0/24 to 10.42.2.0/24",
    "allow udp/9001 from 10.42.1.0/24 to 10.42.2.0/24",
    "allow tcp/7000 from 10.42.1.0/24 to 10.42.2.0/24",
];

fn one_way(subject: &str) -> Option<Overlay> {
    if !can_make_namespaces(subject) {
        return None;
    }
    let binaries = Binaries::for_tests().unwrap();
    let overlay = Overlay::start(&lab_name(subject), binaries, &HostSpec::numbered(2), 1, "wireguard", |cluster| {
        cluster.policy = "deny".to_owned();
        cluster.rules = ONE_WAY.map(str::to_owned).to_vec();
    });
    Some(overlay.unwrap())
}

/// A UDP flow from h1c1 to a port of h2c1 that was answered once; what comes back may do so by state alone.
struct Asked {
    near: UdpSocket,
    far: UdpSocket,
    /// The number of the next answer. It tells a new answer from one that was held up.
    next: Cell<u64>,
}

impl Asked {
    fn open(overlay: &Overlay, port: u16) -> Asked {
        let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
        let near = udp_socket(from.view.namespace(), SocketAddr::new(from.v4.into(), port - 4000)).unwrap();
        let far = udp_socket(to.view.namespace(), SocketAddr::new(to.v4.into(), port)).unwrap();
        for socket in [&near, &far] {
            socket.set_nonblocking(true).unwrap();
        }
        let asked = Asked { near, far, next: Cell::new(0) };
        let question = || {
            asked.near.send_to(b"question", asked.far.local_addr().unwrap()).unwrap();
            asked.far.recv(&mut [0; 64]).ok()
        };
        wait_for("a question to arrive", LIMIT, question).unwrap();
        asked.await_answer().unwrap();
        asked
    }

    /// Has h2c1 say something unasked.
    fn speak(&self) {
        let number = self.next.replace(self.next.get() + 1);
        self.far.send_to(&number.to_be_bytes(), self.near.local_addr().unwrap()).unwrap();
    }

    /// Whether the answer with this number, or a later one, has reached h1c1.
    fn has_heard(&self, first: u64) -> bool {
        let mut number = [0; 8];
        std::iter::from_fn(|| self.near.recv(&mut number).ok().map(|_| u64::from_be_bytes(number)))
            .any(|it| it >= first)
    }

    /// Speaks until something that is said from now on arrives.
    fn await_answer(&self) -> Result<(), WaitError> {
        let first = self.next.get();
        let arrives = || {
            self.speak();
            self.has_heard(first).then_some(())
        };
        wait_for("an answer by state alone", LIMIT, arrives).map(drop)
    }

    /// Speaks until a host has refused it so many times for a reason; nothing must have arrived.
    fn is_refused(&self, overlay: &Overlay, host: &str, reason: &str, times: u64) {
        let (before, first) = (overlay.drops(host, reason), self.next.get());
        wait_for(&format!("{reason} on {host}"), LIMIT, || {
            self.speak();
            let is_counted = overlay.drops(host, reason) >= before + times;
            assert!(!self.has_heard(first), "an answer passed that {host} had to refuse");
            is_counted.then_some(())
        })
        .unwrap();
    }
}

fn flow_file(overlay: &Overlay, host: &str) -> PathBuf {
    overlay.lab.host(host).unwrap().path("/var/lib/overlay/flows.state")
}

/// Waits until everything up to now is saved: the save under way may have passed a flow already, the one after has not.
fn wait_saved(overlay: &Overlay, host: &str) {
    let path = flow_file(overlay, host);
    let stamp = || path.metadata().ok().map(|file| (file.ino(), file.mtime(), file.mtime_nsec()));
    // Only a change is saved.
    let asked = Asked::open(overlay, 9002);
    for _ in 0..2 {
        let before = stamp();
        let is_saved = || asked.await_answer().is_ok() && stamp() != before;
        wait_for("flows to be saved", SAVE_EVERY + LIMIT, || is_saved().then_some(())).unwrap();
    }
}

fn restart(overlay: &Overlay, host: &str, kill: bool, between: impl FnOnce()) {
    if kill {
        wait_saved(overlay, host);
        overlay.lab.kill_daemon(host).unwrap();
    } else {
        let status = overlay.lab.stop_daemon(host).unwrap();
        assert!(status.success(), "{status}");
    }
    between();
    overlay.lab.start_daemon(host).unwrap();
}

fn wait_traffic(overlay: &Overlay) {
    let to = IpAddr::V4(overlay.container("h2c1").v4);
    wait_for("traffic after the restart", LIMIT, || overlay.reaches("h1c1", to).then_some(())).unwrap();
}

fn flows(overlay: &Overlay, host: &str, protocol: u8, port: u16) -> Vec<FlowInfo> {
    let selector = FlowSelector { protocol: Some(protocol), port: Some(port), ..FlowSelector::default() };
    match overlay.ask(host, Request::FlowList { selector, limit: 10 }).unwrap() {
        Response::Flows { flows, .. } => flows,
        other => panic!("an answer of the wrong kind: {}", other.name()),
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flows_go_on_over_a_kill_and_a_clean_restart() {
    let Some(overlay) = one_way("flows") else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let echo = Echo::start(to.view.namespace(), SocketAddr::new(to.v4.into(), 7000)).unwrap();
    let asked = Asked::open(&overlay, 9000);
    let mut kept = Conversation::open(from.view.namespace(), echo.address(), LIMIT).unwrap();
    for (host, kill) in [("h1", true), ("h1", false), ("h2", true), ("h2", false)] {
        kept.exchange(LIMIT).unwrap();
        restart(&overlay, host, kill, || {});
        // Before a packet of its own: restored, not picked up in mid-stream.
        let restored = flows(&overlay, host, 6, 7000);
        let [flow] = restored.as_slice() else { panic!("{host}, killed {kill}: {restored:?}") };
        assert_eq!(flow.state, "established", "{host}, killed {kill}");
        assert!(flow.packets > 2 && flow.reply_packets > 1, "{host}, killed {kill}: {flow:?}");
        wait_traffic(&overlay);
        asked.await_answer().unwrap_or_else(|error| panic!("{host}, killed {kill}: {error}"));
        kept.exchange(LIMIT).unwrap_or_else(|error| panic!("{host}, killed {kill}: {error:#}"));
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn unusable_flows_are_told_and_forgotten() {
    let Some(overlay) = one_way("noflows") else { return };
    let _logs = overlay.lab.logs_on_failure();
    for (host, port) in [("h1", 9000), ("h2", 9001)] {
        let asked = Asked::open(&overlay, port);
        restart(&overlay, host, true, || {
            let path = flow_file(&overlay, host);
            let whole = std::fs::read(&path).unwrap();
            std::fs::write(&path, &whole[..whole.len() - 1]).unwrap();
        });
        wait_traffic(&overlay);
        // What the test above relies on: without the file an answer is refused, and by this very host.
        asked.is_refused(&overlay, host, "policy_default", 3);
        let log = overlay.lab.log(host).unwrap();
        assert_eq!(log.matches("no flow is restored").count(), 1, "{log}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flow_that_the_new_policy_forbids_ends_with_the_restart() {
    let Some(mut overlay) = one_way("newpolicy") else { return };
    let allowed = Asked::open(&overlay, 9000);
    let forbidden = Asked::open(&overlay, 9001);
    for host in ["h1", "h2"] {
        assert!(!flows(&overlay, host, 17, 9001).is_empty());
    }
    overlay.cluster.rules.retain(|rule| !rule.contains("9001"));
    let _logs = overlay.lab.logs_on_failure();
    restart(&overlay, "h1", true, || {
        overlay.cluster.write_config(&overlay.lab, overlay.lab.host("h1").unwrap()).unwrap();
    });
    wait_traffic(&overlay);
    allowed.await_answer().expect("the flow is still allowed");
    forbidden.is_refused(&overlay, "h1", "policy_revoked", 1);
    forbidden.is_refused(&overlay, "h1", "policy_default", 3);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn idle_host_leaves_its_file_of_flows_alone() {
    let Some(overlay) = one_way("flowidle") else { return };
    wait_saved(&overlay, "h1");
    let stamp = || flow_file(&overlay, "h1").metadata().and_then(|file| file.modified()).unwrap();
    let rests = || {
        let before = stamp();
        std::thread::sleep(2 * SAVE_EVERY);
        (stamp() == before).then_some(())
    };
    wait_for("a rest of the disk", 2 * LIMIT, rests).unwrap();
}
