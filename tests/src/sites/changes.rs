//! New sites, changes of routes and upgrades of the proxy, while clients call.

use anyhow::{Result, ensure};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_for;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use super::edge::{Edge, HOSTS, connect};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

const NONE: Bound = Bound::AtMost(0.0);
/// The pause between two requests of one client.
const PAUSE: Duration = Duration::from_millis(2);

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let edge = Edge::start(&lab_name("sc"), run.binaries.clone(), 2)?;
    let _logs = edge.lab().logs_on_failure();
    let backends = [edge.backend(1, "blue")?, edge.backend(2, "green")?];
    let (mut slowest, mut others) = (Duration::ZERO, 0);
    for number in 0..run.count(50, 3) {
        let (took, wrong) = new_site(&edge, &format!("new{number}.test"))?;
        (slowest, others) = (slowest.max(took), others + wrong);
    }
    edge.site("shop.test", "to = \"blue\"\nhttp = \"serve\"")?;
    edge.certify("shop.test")?;
    let mut socket = edge.connect()?;
    ensure!(socket.open_websocket("shop.test")?.status() == 101);
    let changes = run.count(1000, 20);
    let (asked, failed) = beside_clients(&edge, || {
        (0..changes).try_for_each(|number| {
            edge.ctl(&format!("site set shop.test --to {}", ["green", "blue"][number as usize % 2])).map(drop)
        })?;
        edge.ctl("site set shop.test --to green").and_then(|_| edge.apply(""))
    })?;
    ensure!(edge.ask("GET shop.test", &[])?.header("x-instance") == backends[1].id, "the last change is not active");
    let is_open = socket.echoes();
    drop(socket);
    let upgrades = run.count(20, 2);
    let (asked_too, failed_too) =
        beside_clients(&edge, || (0..upgrades).try_for_each(|_| edge.proxies[0].replace_or_end(libc::SIGHUP)))?;
    Ok(vec![
        Figure::time(
            "a new site works on all proxies after, at worst",
            slowest.as_secs_f64() * 1e3,
            "ms",
            Bound::AtMost(500.0),
        ),
        Figure::new("answers other than 404 and then 200", others as f64, "", NONE),
        Figure::new(format!("requests beside {changes} route changes"), asked as f64, "", Bound::AtLeast(1.0)),
        Figure::new("of those, failed", failed as f64, "", NONE),
        Figure::new("WebSockets that the changes closed", f64::from(!is_open), "", NONE),
        Figure::new(
            format!("requests beside {upgrades} upgrades of the proxy"),
            asked_too as f64,
            "",
            Bound::AtLeast(1.0),
        ),
        Figure::new("of those, failed", failed_too as f64, "", NONE),
    ])
}

/// Adds a site on the host without a proxy. Returns the time until both proxies serve it, and the number of wrong answers.
fn new_site(edge: &Edge, name: &str) -> Result<(Duration, usize)> {
    let mut wires = [connect(&edge.outside, HOSTS[0], 80)?, connect(&edge.outside, HOSTS[1], 80)?];
    let (lab, start, mut statuses) = (edge.lab(), Instant::now(), [vec![404], vec![404]]);
    std::thread::scope(|scope| {
        let adding = scope.spawn(|| lab.ctl_ok("h3", &["site", "add", name, "--to", "blue"]));
        while statuses.iter().any(|seen| seen.last() != Some(&200)) && start.elapsed() < MAX_WAIT {
            for (wire, seen) in wires.iter_mut().zip(&mut statuses) {
                seen.push(wire.ask(&format!("GET {name}"), &[])?.status());
            }
            std::thread::sleep(PAUSE);
        }
        let took = start.elapsed();
        adding.join().expect("the command does not panic")?;
        statuses.iter_mut().for_each(Vec::dedup);
        Ok((took, statuses.iter().filter(|seen| seen[..] != [404, 200]).count()))
    })
}

/// Does something while clients send POSTs, which nobody may repeat. Returns the number of requests, and of those that failed.
fn beside_clients(edge: &Edge, work: impl FnOnce() -> Result<()>) -> Result<(u64, u64)> {
    let (is_over, asked, failed) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    let client = |ask: &mut dyn FnMut() -> Result<u64>| {
        while !is_over.load(Relaxed) {
            match ask() {
                Ok(count) => asked.fetch_add(count, Relaxed),
                Err(error) => {
                    eprintln!("a request failed: {error:#}");
                    failed.fetch_add(1, Relaxed)
                }
            };
            std::thread::sleep(PAUSE);
        }
    };
    let (outside, client) = (&edge.outside, &client);
    std::thread::scope(|scope| {
        for keeps_alive in [true, true, false] {
            scope.spawn(move || {
                let mut kept = None;
                client(&mut || {
                    let mut wire = kept.take().map_or_else(|| connect(outside, HOSTS[0], 80), Ok)?;
                    let answer = wire.send("POST / HTTP/1.1\r\nHost: shop.test\r\nContent-Length: 1\r\n\r\nx")?;
                    ensure!(answer.status() == 200, "{}", answer.head);
                    kept = (keeps_alive && answer.header("connection") != "close").then_some(wire);
                    Ok(1)
                });
            });
        }
        scope.spawn(|| client(&mut || over_http2(outside)));
        let done = wait_for("the clients to begin", MAX_WAIT, || (asked.load(Relaxed) > 0).then_some(()))
            .map_err(Into::into)
            .and_then(|_| work());
        is_over.store(true, Relaxed);
        done
    })?;
    Ok((asked.into_inner(), failed.into_inner()))
}

/// Sends several requests on one connection of HTTP/2 with TLS, and returns their number.
fn over_http2(outside: &View) -> Result<u64> {
    let to = format!("::{}:", HOSTS[0]);
    let argv = [
        "curl",
        "-sSk",
        "--http2",
        "--noproxy",
        "*",
        "--connect-to",
        &to,
        "-d",
        "x",
        "-o",
        "/dev/null",
        "-w",
        "%{http_code}\n",
    ];
    let statuses = overlay_netns_harness::run_in(outside, &[&argv[..], &["https://shop.test/[1-50]"]].concat())?;
    ensure!(statuses.lines().filter(|it| *it == "200").count() == 50, "{statuses}");
    Ok(50)
}
