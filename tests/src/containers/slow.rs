//! No peer delays the traffic to another: a stream keeps its rate beside packets to a host whose link is slow and lossy, or cut.

use anyhow::{Result, anyhow, ensure};
use overlay_netns_harness::load::{self, Amount, Content, Server, Transfer};
use overlay_netns_harness::{Cluster, HostSpec, Impairment, ping, run_in, wait_for};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::stream::offer;
use super::{Bound, Figure, LIMIT, Run, percentile};
use crate::{Overlay, lab_name, udp_socket};

/// How long a stream runs in each turn.
const TURN: Duration = Duration::from_millis(400);
/// Turns of each kind; odd, so that one is in the middle.
const ROUNDS: usize = 3;
/// Bits per second that each of two containers sends to the third host. Together that is ten times its link's capacity, yet leaves
/// the processors time for the stream.
const OFFERED: f64 = 50e6;
/// The link of the third host. Its queue drains within a tenth of a second, so one turn does not disturb the next.
const SLOW: [&str; 13] =
    ["tc", "qdisc", "add", "dev", "h3", "root", "tbf", "rate", "10mbit", "burst", "64kb", "limit", "128kb"];
/// The least fraction of its rate that the stream keeps. If it waited for the third host, a few hundredths would be left; two
/// undisturbed turns may differ by a third on a busy machine.
const KEPT: f64 = 0.5;

/// Bytes of a stream in the short form.
const STREAM: u64 = 4 << 20;
/// The containers that send to the third host. The stream comes from the first.
const SENDERS: [&str; 2] = ["h1c1", "h1c2"];

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    // With more workers, the stream and the slow traffic may have one each.
    let one_queue = |cluster: &mut Cluster| cluster.overlay = "workers = 1\n".to_owned();
    let hosts = HostSpec::numbered(3);
    let mut overlay = Overlay::start(&lab_name("slow"), run.binaries.clone(), &hosts, 1, "wireguard", one_queue)?;
    overlay.containers.push(overlay.lab.add_container("h1", "c2")?);
    for sender in SENDERS {
        let report = ping(&overlay.container(sender).view, "-c 1 -W 30", &overlay.container("h3c1").v4.to_string())?;
        ensure!(report.is_lossless(), "{}", report.text);
    }
    run_in(&overlay.lab.switch(), &SLOW)?;
    overlay.lab.impair("h3", Impairment { loss_percent: 5.0, ..Impairment::default() })?;
    if run.judges_rates() { rates(&overlay) } else { passes(&overlay) }
}

/// A stream arrives whole while twice as much is sent to the third host as its link carries.
fn passes(overlay: &Overlay) -> Result<Vec<Figure>> {
    let whole = || stream(overlay, Amount::Bytes(STREAM), Content::Verified);
    let before = sent(overlay)?;
    let (slow, cut) = beside(overlay, OFFERED / 5.0, || {
        // More than the link's queue holds.
        wait_for("packets to the third host", LIMIT, || (sent(overlay).ok()? > before + (512 << 10)).then_some(()))?;
        let slow = whole()?;
        overlay.lab.cut("h3")?;
        Ok((slow, whole()?))
    })?;
    let figure = |what: &str, transfer: Transfer| {
        let what = format!("a stream beside packets to a host that is {what}, arrived");
        Figure::new(what, transfer.bytes as f64, "bytes", Bound::AtLeast(STREAM as f64))
    };
    Ok(vec![figure("slow", slow), figure("cut off", cut)])
}

/// A stream's rate beside packets to the third host, in turns with its rate alone.
fn rates(overlay: &Overlay) -> Result<Vec<Figure>> {
    let rate = || Ok(stream(overlay, Amount::Time(TURN), Content::Counted)?.bits_per_second());
    let rate_beside = || {
        let before = sent(overlay)?;
        let rate: f64 = beside(overlay, OFFERED, rate)?;
        let (sent, offered) = (sent(overlay)? - before, 2.0 * OFFERED / 8.0 * TURN.as_secs_f64());
        ensure!(sent as f64 > offered / 2.0, "only {sent} bytes of {offered:.0} were sent to the third host");
        Ok(rate)
    };
    let (mut slow, mut cut) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let alone = rate()?;
        slow.push(rate_beside()? / alone);
        let alone = rate()?;
        // It counts as down after 3 s at the earliest, so packets go on being sent to it.
        overlay.lab.cut("h3")?;
        cut.push(rate_beside()? / alone);
        overlay.lab.heal("h3")?;
    }
    let figure = |what: &str, kept: &mut [f64]| {
        let what = format!("a stream beside packets to a host that is {what}, of its rate alone");
        Figure::rate(what, percentile(kept, 0.5), "times", Bound::AtLeast(KEPT))
    };
    Ok(vec![figure("slow", &mut slow), figure("cut off", &mut cut)])
}

/// One stream from the first host to the second.
fn stream(overlay: &Overlay, amount: Amount, content: Content) -> Result<Transfer> {
    let (from, to) = (overlay.container(SENDERS[0]), overlay.container("h2c1"));
    let server = Server::start(to.view.namespace(), SocketAddr::new(to.v4.into(), 0))?;
    load::send(from.view.namespace(), server.address(), amount, content)
}

/// Bytes that the first host has sent to the third.
fn sent(overlay: &Overlay) -> Result<u64> {
    Ok(overlay.peer("h1", "h3")?.tx_bytes)
}

/// Does some work while each sender offers this many bits per second to the third host.
fn beside<T>(overlay: &Overlay, offered: f64, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let third = overlay.container("h3c1");
    // Nobody reads, but the port is open: a closed one would answer.
    let open = udp_socket(third.view.namespace(), (third.v4, 0).into())?;
    let (address, over) = (open.local_addr()?, &AtomicBool::new(false));
    std::thread::scope(|scope| {
        let senders = SENDERS.map(|name| scope.spawn(move || offer(overlay.container(name), address, offered, over)));
        let outcome = work();
        over.store(true, Ordering::Relaxed);
        for sender in senders {
            sender.join().map_err(|_| anyhow!("a sender panicked"))??;
        }
        outcome
    })
}
