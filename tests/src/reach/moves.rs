//! Moves between paths while pings run: after a break, back to the direct path, and through a take-over.

use anyhow::{Result, ensure};
use overlay_netns_harness::Nat::{OnlyHttps, Symmetric, Unfiltered};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{nft, wait_for};
use std::time::{Duration, Instant};

use super::sites::{LISTEN, Sites, Way, configure};
use super::situations::{cut_one_way, kill_relay};
use crate::figures::{Bound, Figure, Run};

fn interval(run: &Run) -> Duration {
    Duration::from_millis(if run.judges_rates() { 2 } else { 20 })
}

/// The seconds from a change until traffic flows again.
fn outage(sites: &Sites, change: impl FnOnce() -> Result<()>) -> Result<f64> {
    change()?;
    let began = Instant::now();
    sites.await_traffic().map(|_| began.elapsed().as_secs_f64())
}

/// The pings that are lost during a step.
fn lost_during(run: &Run, sites: &Sites, step: impl FnOnce() -> Result<()>) -> Result<f64> {
    let mut pings = sites.ping(interval(run))?;
    step()?;
    pings.wait_for_more(20)?;
    Ok(pings.stop()?.lost.len() as f64)
}

pub(super) fn failover(run: &Run) -> Result<Vec<Figure>> {
    let (mut broken, mut dead, mut lost) = (0.0_f64, 0.0_f64, 0.0);
    // Each round has new hosts, because a path that fails again and again is left to rest.
    for round in 0..run.count(10, 1) {
        let hosts = Sites::behind(&[None; 4]);
        let sites = Sites::standby(&format!("rmove{round}"), run.binaries.clone(), &hosts, |_| Ok(()))?.gather()?;
        let (lab, _logs) = (sites.lab(), sites.lab().logs_on_failure());
        sites.await_traffic()?;
        // Hosts probe more often in their first five seconds.
        std::thread::sleep(Duration::from_millis(run.count(5000 + round * 100, 0)));
        let cut = || if round % 2 == 0 { cut_one_way(lab) } else { lab.cut_between("h2", "h3") };
        broken = broken.max(outage(&sites, cut)?);
        dead = dead.max(outage(&sites, || kill_relay(&sites).map(drop))?);
        lost += lost_during(run, &sites, || {
            nft(lab.switch().namespace(), "table inet one_way {}\ndelete table inet one_way\n")?;
            lab.heal("h2")?;
            sites.await_direct(MAX_WAIT).map(drop)
        })?;
        ensure!(sites.way()? == Way::Direct, "bytes still pass a relay");
    }
    Ok(vec![
        Figure::time("a direct path breaks, until traffic flows, at most", broken, "s", Bound::AtMost(3.0)),
        Figure::time("a relay dies, until traffic flows, at most", dead, "s", Bound::AtMost(3.0)),
        Figure::new("pings lost on returning to the direct path", lost, "", Bound::AtMost(0.0)),
    ])
}

/// h2 reaches the relay h1 by UDP and h3 by TCP, and each of the three is taken over.
pub(super) fn take_over(run: &Run) -> Result<Vec<Figure>> {
    let hosts = Sites::behind(&[None, Some(Symmetric), Some(OnlyHttps)]);
    let sites = Sites::standby("rtake", run.binaries.clone(), &hosts, |lab| configure(lab, "h1", LISTEN))?.gather()?;
    let (lab, _logs, mut figures) = (sites.lab(), sites.lab().logs_on_failure(), Vec::new());
    sites.await_traffic()?;
    for (host, role) in [("h2", "a relayed host"), ("h3", "a caller"), ("h1", "the relay and listener")] {
        let take_over = |_| {
            let why = lab.take_over(host)?.restarted_because;
            ensure!(why.is_none(), "{host} was restarted: {why:?}");
            // The predecessor has ended, so the stream that is in use now is a new one.
            let has_stream = || sites.cluster.peer("h1", "h3")?.endpoint.and(sites.cluster.peer("h3", "h1")?.endpoint);
            Ok(wait_for("a stream between the new daemons", MAX_WAIT, has_stream).map(drop)?)
        };
        let lost = lost_during(run, &sites, || (0..run.count(5, 1)).try_for_each(take_over))?;
        figures.push(Figure::new(format!("take-overs of {role}: lost pings"), lost, "", Bound::AtMost(0.0)));
    }
    Ok(figures)
}

pub(super) fn punching(run: &Run) -> Result<Vec<Figure>> {
    let hosts = Sites::behind(&[None, Some(Unfiltered), Some(Unfiltered)]);
    let sites = Sites::standby("rpunch", run.binaries.clone(), &hosts, |_| Ok(()))?.gather()?;
    sites.await_traffic()?;
    ensure!(sites.way()? == Way::Relayed, "the routers were open at once, so nothing is shown");
    let mut took = Duration::ZERO;
    let lost = lost_during(run, &sites, || sites.await_direct(Duration::from_secs(100)).map(|it| took = it))?;
    ensure!(sites.way()? == Way::Direct, "bytes still pass the relay");
    Ok(vec![
        Figure::time("until the path is direct", took.as_secs_f64(), "s", Bound::AtMost(90.0)),
        Figure::new("pings lost meanwhile", lost, "", Bound::AtMost(0.0)),
    ])
}
