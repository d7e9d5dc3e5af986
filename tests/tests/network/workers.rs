//! Several threads carry the packets of one host, within the peer's replay window, and all of them come back with a device that was
//! deleted.

use overlay_control::api::{Request, Response};
use overlay_netns_harness::timing::{MAX_WAIT, late};
use overlay_netns_harness::{Binaries, HostSpec, ip, netns, nft, ping, wait_for};
use overlay_tests::{Overlay, can_make_namespaces, lab_name, udp_socket};
use std::collections::BTreeMap;
use std::fs;
use std::net::UdpSocket;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

const LIMIT: Duration = MAX_WAIT;
const WORKERS: usize = 3;
/// Turns on a processor that packets alone explain: a thread without any wakes once a second.
const BUSY: u64 = 200;

/// How often each worker of a host was on a processor (`/proc/PID/schedstat`, third field), by its name.
pub(crate) fn turns(overlay: &Overlay, host: &str) -> BTreeMap<String, u64> {
    let tasks = format!("/proc/{}/task", overlay.lab.daemon_pid(host).unwrap());
    let read = |task: fs::DirEntry| {
        let name = fs::read_to_string(task.path().join("comm")).ok()?.trim().to_owned();
        let statistics = fs::read_to_string(task.path().join("schedstat")).ok()?;
        Some((name, statistics.split_whitespace().nth(2)?.parse().ok()?))
    };
    let all = fs::read_dir(tasks).unwrap().filter_map(|task| read(task.unwrap()));
    all.filter(|(name, _)| name.starts_with("worker-")).collect()
}

/// Opens flows from h1's container until every worker of h1 has carried some.
fn all_workers_carry(overlay: &Overlay) {
    let before = turns(overlay, "h1");
    assert_eq!(before.len(), WORKERS, "{before:?}");
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let receiver = udp_socket(to.view.namespace(), (to.v4, 0).into()).unwrap();
    receiver.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let address = receiver.local_addr().unwrap();
    wait_for("packets at every worker", LIMIT, || {
        netns::within(from.view.namespace(), || {
            for _ in 0..100 {
                UdpSocket::bind("0.0.0.0:0")?.send_to(b"one more flow", address)?;
                // One at a time, because a worker that is held up would take many in one turn. A lost one does no harm.
                if receiver.recv(&mut [0; 16]).is_err() {
                    break;
                }
            }
            Ok(())
        })
        .unwrap();
        turns(overlay, "h1").iter().all(|(name, now)| now - before[name] >= BUSY).then_some(())
    })
    .unwrap_or_else(|error| panic!("{error}\n{before:?}\n{:?}", turns(overlay, "h1")));
}

/// A socket whose datagrams the kernel passes on as runs of 100 bytes each (`UDP_SEGMENT`, udp(7)).
pub(crate) fn segmenting_socket(namespace: &str) -> UdpSocket {
    let socket = udp_socket(namespace, ([0, 0, 0, 0], 0).into()).unwrap();
    let size: libc::c_int = 100;
    let (value, length) = ((&raw const size).cast(), size_of_val(&size) as libc::socklen_t);
    // SAFETY: the option reads one integer, which lives across the call.
    assert_eq!(unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_UDP, libc::UDP_SEGMENT, value, length) }, 0);
    socket
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn workers_that_send_to_one_peer_stay_within_its_replay_window() {
    flood_one_peer("window", |_| {});
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn workers_that_open_one_session_stay_within_its_replay_window() {
    flood_one_peer("shared", |overlay| {
        // The handshakes of lanes are lost from here on, so all lanes stay in the main session.
        assert!(overlay.passes("h1c1", overlay.container("h2c1").v4.into()));
        let chain = "chain f { type filter hook forward priority -1; udp length 200 @th,64,8 4 drop; }";
        nft(overlay.lab.switch().namespace(), &format!("table inet block {{\n{chain}\n}}")).unwrap();
    });
}

fn flood_one_peer(subject: &str, prepare: impl FnOnce(&Overlay)) {
    if !can_make_namespaces("replay window") {
        return;
    }
    let binaries = Binaries::for_tests().unwrap();
    let overlay = Overlay::start(&lab_name(subject), binaries, &HostSpec::numbered(2), 1, "wireguard", |cluster| {
        cluster.overlay = format!("workers = {WORKERS}\n");
    })
    .unwrap();
    // One path only. An overloaded receiver loses probes, and after a move to the other address new packets overtake its backlog.
    for host in overlay.lab.hosts() {
        ip(&format!("-n {} -6 address flush dev eth0", host.view().namespace())).unwrap();
    }
    prepare(&overlay);
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    // Nobody reads or answers, so the flows stay spread over the workers.
    let open = udp_socket(to.view.namespace(), (to.v4, 0).into()).unwrap();
    let address = open.local_addr().unwrap();
    let flows: Vec<UdpSocket> = (0..32).map(|_| segmenting_socket(from.view.namespace())).collect();
    wait_for("half a million datagrams", 4 * LIMIT, || {
        for flow in flows.iter().cycle().take(1000) {
            flow.send_to(&[0; 6000], address).unwrap();
        }
        (overlay.peer("h2", "h1").unwrap().rx_packets > 500_000).then_some(())
    })
    .unwrap();
    // Workers that ignore each other lose tens of thousands. One that is kept from its processor for long may still lose a batch.
    let dropped = overlay.drops("h2", "wireguard_replay");
    if dropped >= 1000 {
        late(format_args!("{dropped} datagrams came too late for the window"));
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flows_are_spread_over_all_workers_also_after_the_device_was_deleted() {
    if !can_make_namespaces("workers") {
        return;
    }
    let binaries = Binaries::for_tests().unwrap();
    let overlay = Overlay::start(&lab_name("workers"), binaries, &HostSpec::numbered(2), 1, "wireguard", |cluster| {
        cluster.overlay = format!("workers = {WORKERS}\n");
    })
    .unwrap();
    all_workers_carry(&overlay);

    let host = overlay.lab.host("h1").unwrap().view().namespace().to_owned();
    ip(&format!("-n {host} link delete overlay0")).unwrap();
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1").v4.to_string());
    wait_for("a ping after the device was deleted", LIMIT, || {
        ping(&from.view, "-c 1 -W 0.2", &to).ok()?.is_lossless().then_some(())
    })
    .unwrap();
    all_workers_carry(&overlay);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn status_says_so_when_a_worker_does_not_answer() {
    if !can_make_namespaces("late worker") {
        return;
    }
    let (binaries, hosts) = (Binaries::for_tests().unwrap(), HostSpec::numbered(2));
    let overlay = Overlay::start(&lab_name("late"), binaries, &hosts, 1, "wireguard", |_| {}).unwrap();
    let mut tasks = fs::read_dir(format!("/proc/{}/task", overlay.lab.daemon_pid("h1").unwrap())).unwrap().flatten();
    let worker =
        tasks.find(|task| fs::read_to_string(task.path().join("comm")).is_ok_and(|it| it.starts_with("worker-")));
    let worker: libc::pid_t = worker.unwrap().file_name().to_str().unwrap().parse().unwrap();
    let is_reported = || {
        let mut daemon = overlay.lab.control("h1").ok()?;
        daemon.set_timeout(LIMIT / 6).ok()?;
        let Response::Status(status) = daemon.call(Request::Status).ok()? else { return None };
        Some(status.fallbacks.iter().any(|it| it.code == "WORKERS_LATE"))
    };
    // The worker goes on when the thread that traces it ends.
    let while_stopped = || {
        for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
            // SAFETY: these requests touch no memory.
            (unsafe { libc::ptrace(request, worker, 0_usize, 0_usize) } == 0).then_some(())?;
        }
        is_reported().filter(|it| *it)
    };
    // A worker that is stopped while it holds a lock blocks the status, so it may take another attempt.
    wait_for("the fallback", LIMIT, || std::thread::scope(|scope| scope.spawn(while_stopped).join().unwrap())).unwrap();
    wait_for("the fallback to end", LIMIT, || is_reported().filter(|it| !it)).unwrap();
}
