//! The longest pause of a stream while a daemon is killed with SIGKILL and started again.
//!
//! A pause is the time between two reads at the receiver. It includes any time that either end waits for a processor, so the
//! longest pause before the kill is reported beside it.

use anyhow::{Context as _, Result, anyhow};
use overlay_netns_harness::figure::Bound;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::carried::Carried;
use super::connections::connected;
use super::report::Line;
use crate::contenders::Rig;
use crate::placement::{FAR, NEAR, pin};

/// The longest pause allowed.
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// How long the kernel's share is counted, before the kill and at the end.
const COUNTED: Duration = Duration::from_secs(1);
/// How long the daemon stays dead.
const DEAD: Duration = Duration::from_secs(3);
/// How long after its start the stream must be back in the kernel. The programs of the last run stay for two of these seconds.
const RECOVERY_TIME: Duration = Duration::from_secs(4);
/// Shorter pauses are not kept.
const NOTED: Duration = Duration::from_millis(1);
/// Bytes of a write and of a read.
const CHUNK: usize = 128 * 1024;

/// A time in which nothing arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Pause {
    from: Instant,
    until: Instant,
}

impl Pause {
    fn length(&self) -> Duration {
        self.until - self.from
    }
}

/// The time of the first kill, and the kernel's share before and after the restarts.
struct Course {
    killed_at: Instant,
    before: Carried,
    after: Carried,
}

/// Runs a stream from h1 to h2 while the daemon of `host` is killed and started again, several times.
pub(super) fn measure(rig: &Rig, host: &str, case: &str, restarts: u32) -> Result<Vec<Line>> {
    rig.lab.wait_ready(Duration::from_secs(20))?;
    let [near, far] = connected(rig)?;
    let is_over = AtomicBool::new(false);
    let (course, pauses) = std::thread::scope(|scope| {
        scope.spawn(|| send(&near, &is_over));
        let receiver = scope.spawn(|| receive(&far));
        let course = kill_and_start(rig, host, restarts);
        is_over.store(true, Relaxed);
        (course, receiver.join())
    });
    let (course, pauses) = (course?, pauses.map_err(|_| anyhow!("the load generator panicked"))?);
    let (after, before): (Vec<Pause>, Vec<Pause>) = pauses.into_iter().partition(|it| it.until > course.killed_at);
    let long: Vec<&Pause> = after.iter().filter(|pause| pause.length() > MAX_PAUSE).collect();
    for pause in &long {
        let at = (pause.until - course.killed_at).as_secs_f64() - pause.length().as_secs_f64();
        println!(
            "{case}: a pause of {} ms began at {at:.2} s, counted from the first kill",
            pause.length().as_millis()
        );
    }
    if !long.is_empty() {
        print_logs(rig)?;
    }
    Ok(vec![
        Line::new(&format!("{case}: longest pause, ms"), longest_ms(&after), Bound::AtMost(millis(MAX_PAUSE))),
        Line::new(&format!("{case}: the same before the kill"), longest_ms(&before), Bound::None),
        Line::share(&format!("{case}, before"), &course.before),
        Line::share(&format!("{case}, after"), &course.after),
    ])
}

fn kill_and_start(rig: &Rig, host: &str, restarts: u32) -> Result<Course> {
    let counted = || {
        let mut carried = Carried::default();
        let wait = || {
            sleep(COUNTED);
            Ok(())
        };
        carried.add(rig, wait).map(|()| carried)
    };
    let before = counted()?;
    let killed_at = Instant::now();
    for _ in 0..restarts {
        let began = Instant::now();
        rig.lab.kill_daemon(host)?;
        sleep(DEAD.saturating_sub(began.elapsed()));
        rig.lab.start_daemon(host).context("starting it again")?;
        sleep(RECOVERY_TIME);
    }
    Ok(Course { killed_at, before, after: counted()? })
}

fn send(mut stream: &TcpStream, is_over: &AtomicBool) {
    pin(NEAR);
    let chunk = vec![0; CHUNK];
    while !is_over.load(Relaxed) && stream.write_all(&chunk).is_ok() {}
    // If the stream has broken, the receiver notes a pause.
    let _ = stream.shutdown(Shutdown::Write);
}

/// The pauses until the stream ends. A stream that breaks or stalls for good counts as a pause of a minute.
fn receive(mut stream: &TcpStream) -> Vec<Pause> {
    pin(FAR);
    let (mut chunk, mut pauses, mut from) = (vec![0; CHUNK], Vec::new(), Instant::now());
    loop {
        let read = stream.read(&mut chunk);
        let until = if read.is_ok() { Instant::now() } else { from + Duration::from_secs(60) };
        if until - from >= NOTED {
            pauses.push(Pause { from, until });
        }
        match read {
            Ok(0) => return pauses,
            Ok(_) => from = until,
            Err(error) => {
                println!("the stream broke: {error}");
                return pauses;
            }
        }
    }
}

fn longest_ms(pauses: &[Pause]) -> f64 {
    millis(pauses.iter().map(Pause::length).max().unwrap_or(NOTED))
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Prints the ends of the logs, which go when the rig does.
fn print_logs(rig: &Rig) -> Result<()> {
    for host in rig.lab.hosts() {
        let log = rig.lab.log(host.name())?;
        let lines: Vec<&str> = log.lines().collect();
        let last = lines[lines.len().saturating_sub(20)..].join("\n");
        println!("the last lines of the log of {}:\n{last}", host.name());
    }
    Ok(())
}
