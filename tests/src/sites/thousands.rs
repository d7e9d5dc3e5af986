//! Changes and crashes of daemons in a cluster with thousands of sites.
//!
//! The instance runs on the host without a proxy, in a network of its own. So both ends need a rule for each proxy.

use anyhow::{Result, ensure};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_for;
use std::time::{Duration, Instant};

use super::backend::Backend;
use super::edge::{Edge, HOSTS, connect};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

const PROXIES: [&str; 2] = [HOSTS[0], HOSTS[1]];
const SITE: &str = "site0.test";
/// The wait for one response while a daemon starts. A longer one would measure TCP's retransmission timer.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
/// The pause between two requests.
const PAUSE: Duration = Duration::from_millis(20);

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let edge = Edge::start(&lab_name("sz"), run.binaries.clone(), PROXIES.len())?;
    let _logs = edge.lab().logs_on_failure();
    let _backend = start_backend(&edge)?;

    let sites = run.count(5000, 50);
    let keys = "to = 'web'\nhosts = ['h3']\ncompress = true\ntimeout = '30s'";
    let tables: Vec<String> = (0..sites).map(|number| format!("[site.'site{number}.test']\n{keys}")).collect();
    edge.apply(&tables.join("\n"))?;
    await_site(&edge.outside, SITE)?;

    let mut slowest = Duration::ZERO;
    for number in 0..run.count(20, 1) {
        slowest = slowest.max(add_site(&edge, &format!("new{number}.test"))?);
    }
    let what = format!("with {sites} sites, a change reaches both proxies after, at worst");
    let mut figures = vec![Figure::time(what, slowest.as_secs_f64(), "s", Bound::AtMost(1.0))];

    // A restarted daemon stops waiting for the members after five seconds.
    let watched = Duration::from_secs(run.count(30, 7));
    for (host, role) in [("h1", "a proxy's host"), ("h3", "the instance's host")] {
        let killed = Instant::now();
        edge.lab().kill_daemon(host)?;
        edge.lab().start_daemon(host)?;
        await_site(&edge.outside, SITE)?;

        let what = format!("after kill -9 on {role}, sites answer within");
        figures.push(Figure::time(what, killed.elapsed().as_secs_f64(), "s", Bound::AtMost(2.0)));

        let what = format!("requests that fail in the next {} s", watched.as_secs());
        figures.push(Figure::new(what, count_failures(&edge.outside, watched).into(), "", Bound::AtMost(0.0)));
    }
    Ok(figures)
}

fn start_backend(edge: &Edge) -> Result<Backend> {
    let lab = edge.lab();
    let view = lab.add_namespace("web")?;
    lab.ctl_ok("h3", &["network", "create", "back"])?;
    lab.ctl_ok("h3", &["endpoint", "add", "web", "--netns", view.namespace(), "--network", "back"])?;

    let backend = Backend::start(view.namespace(), (lab.container("web")?.v4, 80).into(), "web".to_owned())?;
    edge.register(2, "web", &backend.id, backend.address)?;
    Ok(backend)
}

/// Adds a site on h1, and returns the time from the start of the command until both proxies serve it.
fn add_site(edge: &Edge, name: &str) -> Result<Duration> {
    let began = Instant::now();
    edge.ctl(&format!("site add {name} --to web --hosts h3"))?;
    await_site(&edge.outside, name)?;
    Ok(began.elapsed())
}

fn await_site(outside: &View, name: &str) -> Result<()> {
    for proxy in PROXIES {
        let answers = || get(outside, proxy, name, ATTEMPT_TIMEOUT).ok();
        wait_for(&format!("{name} at {proxy}"), MAX_WAIT, answers)?;
    }
    Ok(())
}

fn count_failures(outside: &View, length: Duration) -> u32 {
    let began = Instant::now();
    let mut failures = 0;

    while began.elapsed() < length {
        for proxy in PROXIES {
            if let Err(error) = get(outside, proxy, SITE, MAX_WAIT) {
                eprintln!("a request to {proxy} failed after {:.1?}: {error:#}", began.elapsed());
                failures += 1;
            }
        }
        std::thread::sleep(PAUSE);
    }
    failures
}

fn get(outside: &View, proxy: &str, name: &str, timeout: Duration) -> Result<()> {
    let mut wire = connect(outside, proxy, 80)?;
    wire.0.get_ref().set_read_timeout(Some(timeout))?;

    let response = wire.ask(&format!("GET {name}"), &[])?;
    ensure!(response.status() == 200, "{}", response.head);
    Ok(())
}
