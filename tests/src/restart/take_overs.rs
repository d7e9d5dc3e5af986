//! One take-over after another, under load.

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::{Event, call};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Container, Lab, wait_for};
use std::time::Duration;

use super::site::Site;
use crate::figures::{Bound, Figure, Run};
use crate::{allocated_kib, udp_socket};

pub(super) fn wireguard(run: &Run) -> Result<Vec<Figure>> {
    repeat(run, "wireguard", ["h2", "h1"])
}

pub(super) fn ipip(run: &Run) -> Result<Vec<Figure>> {
    repeat(run, "ipip", ["h1", "h2"])
}

/// The time between two pings. Unoptimised daemons on a busy machine get fewer.
pub(super) fn interval(run: &Run) -> Duration {
    Duration::from_millis(if run.judges_rates() { 2 } else { 20 })
}

/// Takes one host over many times, and the other a fifth as often.
fn repeat(run: &Run, encapsulation: &str, [host, other]: [&str; 2]) -> Result<Vec<Figure>> {
    let site = Site::start(&format!("r{}", &encapsulation[..2]), run.binaries.clone(), encapsulation)?;
    let (lab, rounds) = (site.lab(), run.count(100, 2));
    let _logs = lab.logs_on_failure();
    let (mut sizes, mut noticed) = (Vec::new(), Vec::new());
    let mut take_over = |host, watcher| -> Result<()> {
        let before = events(lab, watcher)?;
        let restarted_because = lab.take_over(host)?.restarted_because;
        ensure!(restarted_because.is_none(), "{host} was restarted: {restarted_because:?}");
        let is_news = |event: &Event| event.subject.as_deref() == Some(host) && !before.contains(event);
        noticed.extend(events(lab, watcher)?.into_iter().filter(is_news));
        Ok(())
    };
    let first = site.under_load(interval(run), || {
        // The flows of the load take memory. This is how long it takes until as many expire as begin.
        std::thread::sleep(Duration::from_secs(run.count(30, 0)));
        (0..rounds).try_for_each(|_| take_over(host, other).and_then(|()| size(lab, host)).map(|it| sizes.push(it)))
    })?;
    let few = rounds.div_ceil(5);
    let second = site.under_load(interval(run), || (0..few).try_for_each(|_| take_over(other, host)))?;
    noticed.iter().take(20).for_each(|event| eprintln!("noticed: {event:?}"));
    let mut all = first.figures(&format!("{rounds} take-overs of {host}"));
    all.extend(second.figures(&format!("{few} take-overs of {other}")));
    all.push(Figure::time("events about a host on the other", noticed.len() as f64, "events", Bound::AtMost(0.0)));
    let (first, last) = (sizes[0], sizes[sizes.len() - 1]);
    let growth = |first: f64, last: f64| (last / first - 1.0) * 100.0;
    all.push(Figure::new("memory after the first", first.0, "KiB", Bound::None));
    all.push(Figure::rate("more memory after the last", growth(first.0, last.0), "%", Bound::AtMost(10.0)));
    all.push(Figure::new("more descriptors after the last", growth(first.1, last.1), "%", Bound::AtMost(10.0)));
    Ok(all)
}

fn events(lab: &Lab, host: &str) -> Result<Vec<Event>> {
    Ok(lab.control(host)?.call(call::EventList)?)
}

/// The memory of a host's daemon in KiB, and its descriptors. Those of requests come and go, so the lowest count is taken.
fn size(lab: &Lab, host: &str) -> Result<(f64, f64)> {
    let pid = lab.daemon_pid(host)?;
    let count = |_| {
        std::thread::sleep(Duration::from_millis(3));
        std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count)
    };
    Ok((allocated_kib(pid).context("the daemon has ended")? as f64, (0..10).map(count).min().unwrap_or(0) as f64))
}

pub(super) fn pause(run: &Run) -> Result<Vec<Figure>> {
    let site = Site::start("rpause", run.binaries.clone(), "wireguard")?;
    let (lab, flows) = (site.lab(), run.count(60_000, 3_000));
    let _logs = lab.logs_on_failure();
    let to = site.overlay.container("h2c1");
    let server = udp_socket(to.view.namespace(), (to.v4, 9).into())?;
    // One container may have only an eighth of the table.
    let senders = [lab.add_container("h1", "c2")?, lab.add_container("h1", "c3")?, lab.add_container("h1", "c4")?];
    let open = |from: &Container| udp_socket(from.view.namespace(), (from.v4, 0).into());
    let sockets: Vec<_> = senders.iter().cycle().take(60).map(open).collect::<Result<_>>()?;
    let (mut longest, mut fewest, mut slowest) = (0, u64::MAX, Duration::ZERO);
    let (mut lost, mut slowest_ping) = (0, 0.0_f64);
    for host in ["h1", "h2"].into_iter().cycle().take(run.count(10, 1) as usize) {
        for port in 0..flows.div_ceil(60) as u16 {
            sockets.iter().try_for_each(|socket| socket.send_to(b"flow", (to.v4, 10_000 + port)).map(drop))?;
            // The marker keeps the queues short.
            server.set_read_timeout(Some(Duration::from_millis(200)))?;
            let arrives = || sockets[0].send_to(b"marker", (to.v4, 9)).and_then(|_| server.recv(&mut [0])).ok();
            wait_for("the datagrams to arrive", MAX_WAIT, arrives)?;
        }
        let losses = site.under_load(interval(run), || {
            let took_over = lab.take_over(host)?;
            (longest, fewest) = (longest.max(took_over.pause_us), fewest.min(took_over.flows));
            Ok(())
        })?;
        lost += losses.lost_pings + losses.broken.len() + losses.unanswered.len();
        (slowest, slowest_ping) = (slowest.max(losses.slowest), slowest_ping.max(losses.slowest_ping_ms));
    }
    Ok(vec![
        Figure::new("flows that moved, at least", fewest as f64, "flows", Bound::AtLeast(flows as f64)),
        Figure::rate("longest pause", longest as f64 / 1e3, "ms", Bound::AtMost(10.0)),
        Figure::new("slowest ping, while the successor starts and copies too", slowest_ping, "ms", Bound::None),
        Figure::new("slowest request, DNS and HTTP included", slowest.as_secs_f64() * 1e3, "ms", Bound::None),
        Figure::new("pings and requests lost", lost as f64, "", Bound::AtMost(0.0)),
    ])
}
