//! A wire that hands over the packets of a tunnel out of order, and each of them a second time.

use anyhow::{Result, anyhow, bail, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wire::WireSpec;
use overlay_netns_harness::{HostSpec, netns, run_in, wait_for};
use overlay_wire::Cipher;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::flood::paced;
use super::{Bound, Figure, Run, Size};
use crate::cipher::agree_on;
use crate::{Overlay, hold_much, lab_name, udp_socket};

/// The window of the reordering, in packets.
const DEPTH: usize = 1000;
/// Sent at once in the short form. The queue of the sender's device has a thousand slots, but the kernel frees them sixteen at a
/// time (`ptr_ring`), and the daemon's own probes need some too.
const BLOCK: usize = 900;
/// Sent per second, and under way at most.
const RATE: u64 = 10_000;
const UNDER_WAY: u64 = 4000;
const LIMIT: Duration = MAX_WAIT;

#[derive(Default)]
struct Arrived {
    once: AtomicU64,
    again: AtomicU64,
    overtaken: AtomicU64,
    stop: AtomicBool,
}

pub(super) fn run(run: &Run, cipher: Cipher) -> Result<Vec<Figure>> {
    let count = run.count(1_000_000, 20_000);
    let wire = WireSpec { seed: run.seed, shuffle_depth: DEPTH, ..WireSpec::default() };
    let hosts = [HostSpec::named("h1").with_wire(wire), HostSpec::named("h2")];
    let overlay = Overlay::start(
        &lab_name(&format!("replay{}", &cipher.name()[..1])),
        run.binaries.clone(),
        &hosts,
        1,
        "wireguard",
        |_| {},
    )?;
    agree_on(&overlay.lab, &["h1", "h2"], cipher)?;
    // The wire reads nothing while it hands a block over, so its queue must hold all that is under way.
    run_in(&overlay.lab.view("h1")?, &["ip", "link", "set", "eth0", "txqueuelen", &(2 * UNDER_WAY).to_string()])?;
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let receiver = udp_socket(to.view.namespace(), SocketAddr::new(to.v4.into(), 7400))?;
    hold_much(&receiver)?;
    receiver.set_read_timeout(Some(Duration::from_millis(100)))?;
    let sender = netns::within(from.view.namespace(), || Ok(UdpSocket::bind((from.v4, 0))?))?;
    let refused = || overlay.drops("h2", "wireguard_replay");
    let before = refused();
    let arrived = Arc::new(Arrived::default());
    let counting = {
        let arrived = arrived.clone();
        std::thread::spawn(move || take(&receiver, count, &arrived))
    };
    let once = || arrived.once.load(Ordering::Relaxed);
    // An overloaded receiver sheds packets on purpose, after the tunnel has accepted them. Only the suite overloads it.
    let shed = || if run.size == Size::Short { overlay.drops("h2", "share") } else { 0 };
    let send = |number: u64| drop(sender.send_to(&number.to_be_bytes(), (to.v4, 7400)));
    if run.size == Size::Short {
        // One block and its repetitions fit every queue on the way, however long a daemon is held up.
        for start in (0..count).step_by(BLOCK) {
            let end = count.min(start + BLOCK as u64);
            (start..end).for_each(send);
            let is_done = || once() + shed() >= end && refused() - before >= end;
            if wait_for("a block", LIMIT, || is_done().then_some(())).is_err() {
                arrived.stop.store(true, Ordering::Relaxed);
                print_drops(&overlay)?;
                bail!("of {end} packets, {} arrived and {} repetitions were refused", once(), refused() - before);
            }
        }
    } else {
        paced(RATE, |number| {
            let has_room = || (number.saturating_sub(once()) < UNDER_WAY).then_some(());
            let is_stuck = wait_for("packets under way", LIMIT, has_room).is_err();
            send(number);
            !is_stuck && number + 1 < count
        });
    }
    let all = wait_for("all packets", LIMIT, || (once() + shed() >= count).then_some(()));
    // Each packet passes the wire twice; the second of each is refused by the tunnel, if it was handed over at all.
    let second = wait_for("the repetitions", LIMIT, || (refused() - before >= count).then_some(()));
    arrived.stop.store(true, Ordering::Relaxed);
    counting.join().map_err(|_| anyhow!("the receiver panicked"))?;
    if let (Ok(_), Err(error)) = (&all, &second) {
        bail!("{error}; {} repetitions were refused", refused() - before);
    }
    let overtaken = arrived.overtaken.load(Ordering::Relaxed);
    ensure!(overtaken > count / 4, "the wire put only {overtaken} of {count} packets out of order");
    let again = arrived.again.load(Ordering::Relaxed) as f64;
    let lost = count.saturating_sub(once() + shed()) as f64;
    if lost > 0.0 {
        print_drops(&overlay)?;
    }
    let repeated = (refused() - before) as f64;
    let what = format!("packets out of order by up to {DEPTH} and repeated");
    Ok(vec![
        Figure::new(format!("{what}: repetitions refused"), repeated, "packets", Bound::AtLeast(count as f64)),
        Figure::new(format!("{what}: arrived twice"), again, "packets", Bound::AtMost(0.0)),
        Figure::new(format!("{what}: lost"), lost, "lost", Bound::AtMost(0.0)),
    ])
}

fn print_drops(overlay: &Overlay) -> Result<()> {
    for host in ["h1", "h2"] {
        println!("drops on {host}: {:?}", overlay.status(host)?.drops);
        let counters = "grep ^Udp: /proc/net/snmp; cat /proc/net/dev";
        println!("{}", run_in(&overlay.lab.view(host)?, &["sh", "-c", counters])?);
    }
    Ok(())
}

fn take(receiver: &UdpSocket, count: u64, arrived: &Arrived) {
    let mut seen = vec![false; count as usize];
    let mut highest = 0;
    let mut buffer = [0; 64];
    while !arrived.stop.load(Ordering::Relaxed) {
        let Ok(8) = receiver.recv(&mut buffer) else { continue };
        let Some(number) = buffer.first_chunk().map(|bytes| u64::from_be_bytes(*bytes)) else { continue };
        let Some(cell) = seen.get_mut(number as usize) else { continue };
        let counter = if std::mem::replace(cell, true) { &arrived.again } else { &arrived.once };
        counter.fetch_add(1, Ordering::Relaxed);
        arrived.overtaken.fetch_add(u64::from(number < highest), Ordering::Relaxed);
        highest = highest.max(number);
    }
}
