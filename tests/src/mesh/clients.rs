//! Clients of services, alone and as a steady load.

use anyhow::{Result, ensure};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_for;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::sites::{Wire, connect};

/// The pause between two requests of one client.
const PAUSE: Duration = Duration::from_millis(10);
/// The requests by which each client shows that it goes on.
const ROUND: u64 = 10;

/// Connects from a namespace.
pub fn call(view: &View, to: SocketAddr) -> Result<Wire> {
    connect(view, &to.ip().to_string(), to.port())
}

/// Whether a connection to a backend passes a proxy. That adds no header, but it removes those of the connection.
pub fn is_proxied(wire: &mut Wire) -> Result<bool> {
    let answer = wire.ask("GET any/items/a", &["Connection: x-hop", "X-Hop: 1"])?;
    ensure!(answer.status() == 200, "{}", answer.head);
    Ok(answer.echoed().header("x-hop").is_empty())
}

/// Clients that send POSTs, which nobody may repeat, until they are finished.
#[derive(Debug)]
pub struct Clients {
    is_over: Arc<AtomicBool>,
    failures: Arc<Mutex<Vec<String>>>,
    /// Each with the number of its requests.
    threads: Vec<(JoinHandle<()>, Arc<AtomicU64>)>,
}

impl Clients {
    /// Starts two for each address: one keeps its connection, and one makes a new one each time.
    pub fn start(view: &View, addresses: &[SocketAddr]) -> Result<Clients> {
        let mut clients = Clients { is_over: Arc::default(), failures: Arc::default(), threads: Vec::new() };
        for (to, keeps_alive) in addresses.iter().flat_map(|to| [(*to, true), (*to, false)]) {
            let (view, is_over, failures) = (view.clone(), clients.is_over.clone(), clients.failures.clone());
            let (asked, mut kept) = (Arc::new(AtomicU64::new(0)), None);
            let mut post = move || {
                let mut wire = kept.take().map_or_else(|| call(&view, to), Ok)?;
                let answer = wire.send("POST /items HTTP/1.1\r\nHost: any\r\nContent-Length: 1\r\n\r\nx")?;
                ensure!(answer.status() == 200, "{}", answer.head);
                kept = (keeps_alive && answer.header("connection") != "close").then_some(wire);
                Ok(())
            };
            let count = asked.clone();
            let thread = std::thread::spawn(move || {
                while !is_over.load(Relaxed) {
                    if let Err(error) = post() {
                        failures.lock().push(format!("to {to}, keeping alive: {keeps_alive}: {error:#}"));
                    }
                    count.fetch_add(1, Relaxed);
                    std::thread::park_timeout(PAUSE);
                }
            });
            clients.threads.push((thread, asked));
        }
        clients.check("the start").map(|()| clients)
    }

    /// Waits until each has sent some more requests, and fails if any request has failed.
    pub fn check(&self, after: &str) -> Result<()> {
        let goals: Vec<_> = self.threads.iter().map(|(_, asked)| (asked, asked.load(Relaxed) + ROUND)).collect();
        let have_asked = || goals.iter().all(|(asked, goal)| asked.load(Relaxed) >= *goal).then_some(());
        let (waited, failures) = (wait_for("the clients to go on", MAX_WAIT, have_asked), self.failures.lock());
        ensure!(failures.is_empty(), "after {after}, {} requests have failed: {:#?}", failures.len(), failures.first());
        Ok(waited.map(drop)?)
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.is_over.store(true, Relaxed);
        self.threads.drain(..).for_each(|(thread, _)| drop(thread.join()));
    }
}
