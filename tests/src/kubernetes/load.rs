//! Requests to a Service from several clients, over new and kept connections, while something else happens.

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
/// The shortest pause between two requests of one client.
const PAUSE: Duration = Duration::from_millis(25);
/// Many clients pause longer, so that all together make at most one request in this time.
const INTERVAL: Duration = Duration::from_millis(2);

/// A client and its destination.
#[derive(Debug, Clone)]
pub struct Way {
    /// The client's name in messages.
    pub client: String,
    /// Its network namespace.
    pub network: String,
    /// Its destination.
    pub to: SocketAddr,
}

impl std::fmt::Display for Way {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "on the way from {} to {}", self.client, self.to)
    }
}

/// The clients' results.
#[derive(Debug, Default)]
pub struct Outcome {
    /// How many requests were answered.
    pub answered: u64,
    /// Why each of the others failed.
    pub failures: Vec<String>,
    /// The longest time that a request took.
    pub slowest: Duration,
}

/// How a client uses connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Connections {
    /// It opens one for each request.
    OnePerRequest,
    /// It keeps one until the server announces that it closes.
    Kept,
}

impl Connections {
    /// A client of each kind.
    pub const BOTH: &[Connections] = &[Connections::OnePerRequest, Connections::Kept];
}

/// Does some work while each pod asks each address all the time, both over new connections and over a kept one.
pub fn under_load(clients: &[&Pod], addresses: &[IpAddr], work: impl FnOnce() -> Result<()>) -> Result<Outcome> {
    let way = |pod: &Pod, address: &IpAddr| Way {
        client: pod.name.clone(),
        network: pod.network.clone(),
        to: SocketAddr::new(*address, SERVICE_PORT),
    };
    let ways: Vec<Way> = clients.iter().flat_map(|pod| addresses.iter().map(|address| way(pod, address))).collect();
    under_load_of(&ways, Connections::BOTH, work)
}

/// Does some work while a client of each kind asks on each way all the time.
pub fn under_load_of(ways: &[Way], kinds: &[Connections], work: impl FnOnce() -> Result<()>) -> Result<Outcome> {
    /// Ends the clients also when the work panics.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (is_over, outcome) = (AtomicBool::new(false), Mutex::default());
    let pause = PAUSE.max(INTERVAL * u32::try_from(ways.len() * kinds.len())?);
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (way, connections) in ways.iter().flat_map(|way| kinds.iter().map(move |kind| (way, *kind))) {
            let (is_over, outcome) = (&is_over, &outcome);
            let ask = move || {
                keep_asking(way, connections, pause, is_over, outcome);
                Ok(())
            };
            threads.push(scope.spawn(move || netns::within(&way.network, ask)));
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

fn keep_asking(way: &Way, connections: Connections, pause: Duration, is_over: &AtomicBool, outcome: &Mutex<Outcome>) {
    let (mut kept, began) = (None, Instant::now());
    while !is_over.load(Ordering::Relaxed) {
        let start = Instant::now();
        let connection = kept.take().map_or_else(|| Connection::open_here(way.to, TIMEOUT), Ok);
        let answered = connection.and_then(|mut connection| connection.ask().map(|_| connection));
        let mut outcome = outcome.lock().unwrap_or_else(PoisonError::into_inner);
        outcome.slowest = outcome.slowest.max(start.elapsed());
        match answered {
            Ok(connection) => {
                outcome.answered += 1;
                kept = (connections == Connections::Kept && !connection.is_closing()).then_some(connection);
            }
            Err(error) => {
                let (when, took) = (start - began, start.elapsed());
                outcome.failures.push(format!("{when:.1?} in, after {took:.1?}, {connections:?} {way}: {error:#}"));
            }
        }
        drop(outcome);
        std::thread::sleep(pause);
    }
}
