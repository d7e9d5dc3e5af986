//! The effect on clients when an instance, or a whole host, is gone.

use anyhow::{Result, ensure};
use overlay_netns_harness::{Lab, run_in, wait_for};
use std::time::{Duration, Instant};

use super::balance::SYN_REPEATED_MS;
use super::site::LIMIT;
use super::{Bound, Crowd, Figure, Late, Run, address, ensure_answered, errors, service, site, usable};

/// An instance whose connects failed is left out for 10 s the first time, and 10 s longer each time.
const LEFT_OUT: Duration = Duration::from_secs(60);

/// The instances that fail in turn, with their indexes among the servers, the other host's first. A single one would fail so often
/// within a minute that it counted as flapping.
const VICTIMS: [(usize, &str); 3] = [(3, "h2c2"), (2, "h2c1"), (1, "h1c2")];

/// How long until every host sees this many usable instances, in seconds.
fn all_see(lab: &Lab, hosts: &[&str], healthy: usize, since: Instant, limit: Duration) -> Result<f64> {
    for host in hosts {
        wait_for(&format!("{host} to see {healthy} instances"), limit, || {
            (usable(&service(lab, host, "web").ok()?) == healthy).then_some(())
        })?;
    }
    Ok(since.elapsed().as_secs_f64())
}

/// Whether the owner's check of an instance says critical, as every host hears it.
fn is_critical(lab: &Lab, host: &str, id: &str) -> Option<()> {
    let service = service(lab, host, "web").ok()?;
    let instances = service["instances"].as_array()?;
    instances.iter().any(|it| it["id"] == id && it["health"] == "critical").then_some(())
}

pub(super) fn killed(run: &Run) -> Result<Vec<Figure>> {
    let mut site = site("svckill", run, 2, 2, &["--lb", "rr"])?;
    let lab = &site.overlay.lab;
    let to = address(lab, "h1", "web", 4)?;
    let client = site.overlay.container("h1c1").view.namespace().to_owned();
    let crowd = Crowd::start(&client, to, 4, 125);
    crowd.wait_for_more(200)?;
    let mut critical = 0.0_f64;
    for round in 0..run.count(5, 1) as usize {
        let (place, id) = VICTIMS[round % VICTIMS.len()];
        // A connection that the server has not accepted yet would be reset, which no balancer can prevent.
        crowd.between_questions(|| drop(site.servers.remove(place)));
        let since = Instant::now();
        for host in ["h1", "h2"] {
            wait_for("the instance to be critical", LIMIT, || is_critical(lab, host, id))?;
        }
        critical = critical.max(since.elapsed().as_secs_f64());
        crowd.wait_for_more(500)?;
        if run.is_repeated() {
            break;
        }
        site.servers.insert(place, super::Named::start(site.overlay.container(id))?);
        all_see(lab, &["h1", "h2"], 4, Instant::now(), LEFT_OUT)?;
        crowd.wait_for_more(200)?;
    }
    let met = crowd.finish()?;
    let count = met.connects.len();
    Ok(vec![
        errors(&format!("{count} connects while an instance is killed"), &met),
        Figure::time("critical on every host after", critical, "s", Bound::AtMost(3.0)),
        Figure::new("slowest connect", met.slowest(), "ms", Bound::None),
    ])
}

pub(super) fn silent(run: &Run) -> Result<Vec<Figure>> {
    let site = site("svcmute", run, 2, 2, &["--lb", "rr"])?;
    let lab = &site.overlay.lab;
    let to = address(lab, "h1", "web", 4)?;
    let client = site.overlay.container("h1c1").view.namespace().to_owned();
    let (mut slowest, mut slow, mut critical) = (0.0_f64, 0, 0.0_f64);
    for round in 0..run.count(5, 1) as usize {
        let (_, id) = VICTIMS[round % VICTIMS.len()];
        let mute = site.overlay.container(id).view.clone();
        let crowd = Crowd::start(&client, to, 4, 50);
        crowd.wait_for_more(100)?;
        run_in(&mute, &["nft", "add", "table", "inet", "mute"])?;
        // A connection whose handshake is cut in half would be reset, which no balancer can prevent.
        let drop_all = "add chain inet mute in { type filter hook input priority 0; policy drop; }";
        crowd.between_questions(|| run_in(&mute, &["nft", drop_all]))?;
        let since = Instant::now();
        for host in ["h1", "h2"] {
            wait_for("the instance to be critical", LIMIT, || is_critical(lab, host, id))?;
        }
        critical = critical.max(since.elapsed().as_secs_f64());
        crowd.wait_for_more(100)?;
        let met = crowd.finish()?;
        ensure_answered("connects failed", &met)?;
        slowest = slowest.max(met.slowest());
        slow = slow.max(met.connects.iter().filter(|took| **took > 500.0).count());
        if run.is_repeated() {
            break;
        }
        run_in(&mute, &["nft", "delete", "table", "inet", "mute"])?;
        // Its ejection expires.
        all_see(lab, &["h1", "h2"], 4, Instant::now(), LEFT_OUT)?;
        wait_for("the instance to be chosen again", LIMIT, || {
            let met = super::ask(&client, to, 8).ok()?;
            met.answers.contains_key(id).then_some(())
        })?;
    }
    Ok(vec![
        Figure::time("instance cut off: slowest connect", slowest / 1e3, "s", Bound::AtMost(1.3)),
        Figure::new("connects that were slow, most of one round", slow as f64, "", Bound::None),
        Figure::time("critical on every host after", critical, "s", Bound::AtMost(3.0)),
    ])
}

pub(super) fn host(run: &Run) -> Result<Vec<Figure>> {
    let site = site("svchost", run, 3, 1, &["--lb", "rr"])?;
    let lab = &site.overlay.lab;
    let to = address(lab, "h1", "web", 3)?;
    let client = site.overlay.container("h1c1").view.namespace().to_owned();
    let (mut gone, mut back, mut slowest) = (0.0_f64, 0.0_f64, 0.0_f64);
    // In its first seconds a daemon probes others more often than later on.
    let began = Instant::now();
    wait_for("the first seconds to be over", LIMIT, || (began.elapsed() > Duration::from_secs(6)).then_some(()))?;
    for _ in 0..run.count(5, 1) {
        let since = Instant::now();
        lab.cut("h3")?;
        gone = gone.max(all_see(lab, &["h1", "h2"], 2, since, LIMIT)?);
        let met = super::ask(&client, to, 30)?;
        ensure_answered("a connect went to the lost host", &met)?;
        slowest = slowest.max(met.slowest());
        let since = Instant::now();
        lab.heal("h3")?;
        back = back.max(all_see(lab, &["h1", "h2"], 3, since, LIMIT)?);
        let met = super::ask(&client, to, 30)?;
        let is_used = met.answers.contains_key("h3c1");
        // A client that repeats its SYN is given another instance.
        ensure!(is_used || met.slowest() < SYN_REPEATED_MS, Late(format!("the host that is back is slow: {met:?}")));
        ensure!(is_used, "the host that is back gets nothing: {met:?}");
    }
    Ok(vec![
        Figure::time("host gone: no new connection to it after", gone, "s", Bound::AtMost(4.0)),
        // One that went to it would be sent again after a second.
        Figure::time("slowest connect from then on", slowest, "ms", Bound::AtMost(500.0)),
        Figure::time("host back: its instances are used after", back, "s", Bound::AtMost(3.0)),
    ])
}
