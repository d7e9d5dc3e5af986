//! Blocking queries: how soon they return after a change, how many wake up in vain, and their memory.

use anyhow::{Result, ensure};
use overlay_netns_harness::{HostSpec, Lab, wait_for};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Instant;

use super::site::LIMIT;
use super::{Bound, Figure, Run};
use crate::containers::percentile;
use crate::http::{Answer, SERVER, connect_many, request, waiting};
use crate::{Overlay, lab_name, resident_kib};

/// Concurrent watchers, half of them of a service that does not change.
const WATCHERS: usize = 2000;

fn put(lab: &Lab, path: &str, body: &str) -> Result<()> {
    let answer = request(lab, "h1", "PUT", path, body)?;
    ensure!(answer.status == 200, "{path}: {}", answer.body);
    Ok(())
}

fn index(lab: &Lab, name: &str) -> Result<u64> {
    Ok(request(lab, "h1", "GET", &format!("/v1/health/service/{name}"), "")?.index)
}

/// One more change of a service.
fn weigh(lab: &Lab, id: &str, weight: usize) -> Result<()> {
    put(lab, &format!("/v1/overlay/instances/{id}/weight"), &format!("{{\"weight\":{}}}", weight % 200 + 1))
}

/// Waits for the next change of a service.
fn watch(stream: &mut TcpStream, name: &str, index: u64) -> Result<()> {
    Ok(write!(stream, "GET /v1/health/service/{name}?index={index}&wait=5m HTTP/1.1\r\nHost: {SERVER}\r\n\r\n")?)
}

/// The answer, if one has arrived.
fn arrived(stream: &mut TcpStream) -> Result<Option<Answer>> {
    let mut buffer = vec![0; 16 * 1024];
    match stream.read(&mut buffer) {
        Ok(length) => Ok(Answer::parse(&String::from_utf8_lossy(&buffer[..length]))),
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Milliseconds from a change until a watcher hears of it.
fn notification_ms(lab: &Lab, round: usize) -> Result<f64> {
    let index = index(lab, "seen")?;
    let mut stream = connect_many(lab, "h1", 1)?.remove(0);
    stream.set_read_timeout(Some(LIMIT))?;
    watch(&mut stream, "seen", index)?;
    wait_for("the watcher to wait", LIMIT, || (waiting(lab, "h1").ok()? == 1).then_some(()))?;
    std::thread::scope(|scope| {
        let since = Instant::now();
        let change = scope.spawn(move || weigh(lab, "seen", round + 1));
        let answer = arrived(&mut stream)?;
        let took = since.elapsed().as_secs_f64() * 1e3;
        ensure!(answer.is_some_and(|answer| answer.index > index), "told of no change");
        change.join().map_err(|_| anyhow::anyhow!("the change panicked"))??;
        Ok(took)
    })
}

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let overlay =
        Overlay::start(&lab_name("svcwatch"), run.binaries.clone(), &HostSpec::numbered(1), 0, "wireguard", |_| {})?;
    let lab = &overlay.lab;
    for name in ["seen", "other"] {
        put(lab, "/v1/agent/service/register", &format!(r#"{{"Name":"{name}","Port":80}}"#))?;
    }
    let mut times =
        (0..run.count(500, 40) as usize).map(|round| notification_ms(lab, round)).collect::<Result<Vec<_>>>()?;

    let pid = lab.daemon_pid("h1")?;
    let memory = || resident_kib(pid).ok_or_else(|| anyhow::anyhow!("the daemon is gone"));
    let before = memory()?;
    let known = [index(lab, "seen")?, index(lab, "other")?];
    let mut watchers: [Vec<TcpStream>; 2] = Default::default();
    for (number, mut stream) in connect_many(lab, "h1", WATCHERS)?.into_iter().enumerate() {
        let half = number % 2;
        watch(&mut stream, ["seen", "other"][half], known[half])?;
        // Only the first half is waited for.
        stream.set_read_timeout(Some(LIMIT))?;
        stream.set_nonblocking(half == 1)?;
        watchers[half].push(stream);
    }
    wait_for("all to wait", LIMIT, || (waiting(lab, "h1").ok()? == WATCHERS).then_some(()))?;
    let grown = memory()?.saturating_sub(before);
    let [concerned, others] = &mut watchers;
    let since = Instant::now();
    weigh(lab, "seen", 6)?;
    for stream in concerned.iter_mut() {
        ensure!(arrived(stream)?.is_some(), "a watcher was not told");
    }
    let last = since.elapsed();
    // The other half sleeps on, whatever happens to the first.
    (0..run.count(500, 50) as usize).try_for_each(|change| weigh(lab, "seen", change + 7))?;
    let mut woken = 0;
    for stream in others.iter_mut() {
        woken += u32::from(arrived(stream)?.is_some());
    }
    ensure!(waiting(lab, "h1")? == others.len(), "some gave up");
    Ok(vec![
        Figure::new(
            format!("{} changes: told after, median", times.len()),
            percentile(&mut times, 0.5),
            "ms",
            Bound::None,
        ),
        Figure::time("told after, 99th percentile", percentile(&mut times, 0.99), "ms", Bound::AtMost(100.0)),
        Figure::new(format!("{WATCHERS} who wait: memory"), grown as f64 / 1024.0, "MiB", Bound::AtMost(64.0)),
        Figure::new("half of them told of one change, the last after", last.as_secs_f64() * 1e3, "ms", Bound::None),
        Figure::new("told of a change that does not concern them", woken.into(), "", Bound::AtMost(0.0)),
    ])
}
