//! Short TCP connections between two containers, offered at a fixed rate.
//!
//! The client asks questions of 64 bytes, one after the other, and the server echoes them. The first byte of a question says how
//! many follow. After the last answer the server closes, as a web server does.

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_netns_harness::{load, netns};
use socket2::SockRef;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::contenders::Rig;
use crate::idle::machine_cpu_seconds;
use crate::placement::{FAR, NEAR, pin};

/// Connections offered in a second.
const RATE: u32 = 10_000;
/// How long they are offered in a turn.
const TURN: Duration = Duration::from_secs(1);
/// Threads at each end, and so the most connections that are open at once.
const THREADS: usize = 16;
/// Bytes of a question, and of its answer.
const MESSAGE: usize = 64;
/// How long a connection may stall before it fails the row. It allows for two lost SYNs.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Questions on a lasting connection: several times what a flow needs to be handed to the kernel.
const LASTING_QUESTIONS: usize = 50;

/// The result of one turn.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reached {
    /// Connections completed in a second; less than the offer if the machine cannot keep up.
    pub(super) per_s: f64,
    /// Processor time of the whole machine for each, with both ends of the load.
    pub(super) cpu_us: f64,
}

/// Offers connections with this many questions each for one turn.
pub(super) fn offer(rig: &Rig, questions: u8) -> Result<Reached> {
    let listener = listen(rig)?;
    let before = machine_cpu_seconds()?;
    // Threads are in the namespace of the one that started them.
    let completed = netns::within(rig.near().0, || run_turn(&listener, questions, TURN))?;
    ensure!(completed > 0, "no connection was completed");
    let (spent, completed) = (machine_cpu_seconds()? - before, f64::from(completed));
    Ok(Reached { per_s: completed / TURN.as_secs_f64(), cpu_us: spent * 1e6 / completed })
}

/// Both ends of a connection that has had enough packets to be handed to the kernel.
pub(super) fn lasting(rig: &Rig) -> Result<[TcpStream; 2]> {
    let mut ends = connected(rig)?;
    let mut message = [0; MESSAGE];
    for _ in 0..LASTING_QUESTIONS {
        for (from, to) in [(0, 1), (1, 0)] {
            ends[from].write_all(&message)?;
            ends[to].read_exact(&mut message)?;
        }
    }
    Ok(ends)
}

/// Both ends of a new connection, the client's first. Reading and writing fail after a stall of 5 s.
pub(super) fn connected(rig: &Rig) -> Result<[TcpStream; 2]> {
    let listener = listen(rig)?;
    let address = listener.local_addr()?;
    let client = netns::within(rig.near().0, || load::connect(address, STALL_TIMEOUT))?;
    SockRef::from(&listener).set_read_timeout(Some(STALL_TIMEOUT))?;
    let ends = [client, listener.accept()?.0];
    for end in &ends {
        end.set_read_timeout(Some(STALL_TIMEOUT))?;
        end.set_write_timeout(Some(STALL_TIMEOUT))?;
    }
    Ok(ends)
}

/// Listens on a new port, so that no turn meets the closed connections of an earlier one.
fn listen(rig: &Rig) -> Result<TcpListener> {
    let (namespace, address) = rig.far();
    let listener = netns::within(namespace, || load::listen(SocketAddr::new(address, 0)))?;
    // A full queue would drop a SYN, and stall one client for a second.
    SockRef::from(&listener).listen(1024)?;
    Ok(listener)
}

/// Runs both ends, and returns how many connections were begun in time and completed.
fn run_turn(listener: &TcpListener, questions: u8, time: Duration) -> Result<u32> {
    let schedule = Schedule { address: listener.local_addr()?, start: Instant::now(), time, next: AtomicU32::new(0) };
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| serve(listener));
        }
        let clients: [_; THREADS] = std::array::from_fn(|_| scope.spawn(|| schedule.follow(questions)));
        let counts = clients.map(|client| client.join().map_err(|_| anyhow!("the load generator panicked"))?);
        // This wakes the threads that wait in `accept`.
        SockRef::from(listener).shutdown(Shutdown::Both)?;
        counts.into_iter().sum()
    })
}

/// When each connection is due. The clients share it.
struct Schedule {
    address: SocketAddr,
    start: Instant,
    time: Duration,
    next: AtomicU32,
}

impl Schedule {
    /// Makes the next connection that is due until the time is over, and returns how many it made.
    fn follow(&self, questions: u8) -> Result<u32> {
        pin(NEAR);
        let mut completed = 0;
        loop {
            let (due, now) = (Duration::from_secs(1) / RATE * self.next.fetch_add(1, Relaxed), self.start.elapsed());
            if due.max(now) >= self.time {
                return Ok(completed);
            }
            std::thread::sleep(due.saturating_sub(now));
            ask(self.address, questions).context("a short connection failed")?;
            completed += 1;
        }
    }
}

fn ask(address: SocketAddr, questions: u8) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, STALL_TIMEOUT).context("connecting")?;
    stream.set_read_timeout(Some(STALL_TIMEOUT))?;
    for left in (0..questions).rev() {
        let mut message = [left; MESSAGE];
        stream.write_all(&message)?;
        stream.read_exact(&mut message).context("waiting for an answer")?;
    }
    ensure!(stream.read(&mut [0]).context("waiting for the server to close")? == 0, "the server said too much");
    Ok(())
}

fn serve(listener: &TcpListener) {
    pin(FAR);
    while let Ok((stream, _)) = listener.accept() {
        // The client notices a failure, and reports it.
        let _ = answer(stream);
    }
}

fn answer(mut stream: TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(STALL_TIMEOUT))?;
    let mut message = [1; MESSAGE];
    while message[0] > 0 {
        stream.read_exact(&mut message)?;
        stream.write_all(&message)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_over_loopback_complete_and_stay_within_the_offer() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let completed = run_turn(&listener, 3, Duration::from_millis(250)).unwrap();
        assert!(completed <= RATE / 4, "{completed}");
        if completed == 0 {
            overlay_netns_harness::timing::late("no connection was begun during the turn");
        }
    }
}
