//! Requests to a Service from several pods, over new and kept connections, while something else happens.

use anyhow::Result;
use overlay_netns_harness::kubernetes::Pod;
use overlay_netns_harness::netns;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::client::Connection;
use super::objects::SERVICE_PORT;

/// How long a client waits for a connection or an answer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two requests of one client.
const PAUSE: Duration = Duration::from_millis(25);

/// What the clients met.
#[derive(Debug, Default)]
pub struct Outcome {
    /// How many requests were answered.
    pub answered: u64,
    /// Why each of the others failed.
    pub failures: Vec<String>,
    /// The longest time that a request took.
    pub slowest: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Connections {
    OnePerRequest,
    /// Until the server announces that it closes.
    Kept,
}

/// Does some work while each pod asks each address all the time, both over new connections and over a kept one.
pub fn under_load(clients: &[&Pod], addresses: &[IpAddr], work: impl FnOnce() -> Result<()>) -> Result<Outcome> {
    /// Ends the clients also when the work panics.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (is_over, outcome) = (AtomicBool::new(false), Mutex::default());
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (client, address) in clients.iter().flat_map(|client| addresses.iter().map(move |to| (client, *to))) {
            for connections in [Connections::OnePerRequest, Connections::Kept] {
                let (is_over, outcome) = (&is_over, &outcome);
                let to = SocketAddr::new(address, SERVICE_PORT);
                let ask = move || {
                    keep_asking(to, connections, is_over, outcome);
                    Ok(())
                };
                threads.push(scope.spawn(move || netns::within(&client.network, ask)));
            }
        }
        let stop = Stop(&is_over);
        work()?;
        drop(stop);
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    Ok(outcome.into_inner().unwrap_or_else(PoisonError::into_inner))
}

fn keep_asking(to: SocketAddr, connections: Connections, is_over: &AtomicBool, outcome: &Mutex<Outcome>) {
    let (mut kept, began) = (None, Instant::now());
    while !is_over.load(Ordering::Relaxed) {
        let start = Instant::now();
        let connection = kept.take().map_or_else(|| Connection::open_here(to, TIMEOUT), Ok);
        let answered = connection.and_then(|mut connection| connection.ask().map(|_| connection));
        let mut outcome = outcome.lock().unwrap_or_else(PoisonError::into_inner);
        outcome.slowest = outcome.slowest.max(start.elapsed());
        match answered {
            Ok(connection) => {
                outcome.answered += 1;
                kept = (connections == Connections::Kept && !connection.is_closing()).then_some(connection);
            }
            Err(error) => outcome.failures.push(format!("{:.1?} in, {connections:?}, {to}: {error:#}", start - began)),
        }
        drop(outcome);
        std::thread::sleep(PAUSE);
    }
}
