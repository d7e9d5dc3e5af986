//! Tells a DNS server that has stopped answering from one that is slow for a name.
//!
//! Silence on one query proves nothing, because a resolver may work on a name for seconds. So the server is then *suspected*, and is
//! probed in the background until it responds to anything. One that stays silent is skipped. A slow one keeps its whole timeout, so the
//! names that only it knows do not go to the next server.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use getrandom::SysRng;
use parking_lot::Mutex;
use rand_core::{Rng as _, UnwrapErr};
use tokio::time::{Instant, interval, sleep, sleep_until, timeout};

use crate::client::{self, RESEND_AFTER, SERVER_TIMEOUT};

/// Time after which a server that answers neither a query nor the probes is given up. Docker's resolver waits as long. It leaves the
/// next server a second, because musl ends a whole lookup after five.
const SILENCE: Duration = Duration::from_secs(4);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a server that no query has needed is forgotten, and no longer probed.
const MEMORY: Duration = Duration::from_secs(600);
/// A query for the root's name servers, which every resolver has in its cache.
const ROOT_QUERY: [u8; 17] = [0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];

/// Sends a query, and completes with `true` at any response.
type Probe = fn(SocketAddr, Vec<u8>) -> BoxFuture<'static, bool>;

/// The state of the servers that a long-running program asks. Clones share it.
#[derive(Debug, Clone)]
pub struct ServerLiveness {
    /// Each entry has one task that probes its server.
    suspects: Arc<Mutex<HashMap<SocketAddr, Suspicion>>>,
    probe: Probe,
}

#[derive(Debug)]
struct Suspicion {
    /// When the server counts as dead. It also tells this suspicion from a later one.
    dead_at: Instant,
    needed_at: Instant,
    /// The last query that skipped the server. It is the next probe, because some firewalls drop queries for the root.
    skipped_query: Option<Vec<u8>>,
}

impl Default for ServerLiveness {
    fn default() -> Self {
        Self { suspects: Arc::default(), probe: |server, query| probe(server, query).boxed() }
    }
}

impl ServerLiveness {
    /// Returns the servers to ask for `query`, in their order: those that are not dead, or all if all are.
    #[must_use]
    pub fn servers_to_ask(&self, servers: &[SocketAddr], query: &[u8]) -> Vec<SocketAddr> {
        let now = Instant::now();
        let mut suspects = self.suspects.lock();
        let mut alive = Vec::with_capacity(servers.len());
        for server in servers {
            match suspects.get_mut(server).filter(|suspicion| suspicion.dead_at <= now) {
                None => alive.push(*server),
                Some(suspicion) => {
                    suspicion.needed_at = now;
                    // The query is not meant for the servers behind one that answers.
                    if alive.is_empty() {
                        suspicion.skipped_query = Some(query.to_vec());
                    }
                }
            }
        }
        if alive.is_empty() { servers.to_vec() } else { alive }
    }

    /// Asks as [`client::ask_in_order`] does, but gives up earlier on a server that answers no probe either.
    ///
    /// # Errors
    /// When no server has responded.
    pub async fn ask_in_order<Asking>(
        &self,
        servers: &[SocketAddr],
        ask: impl Fn(SocketAddr) -> Asking,
    ) -> io::Result<(SocketAddr, Vec<u8>)>
    where
        Asking: Future<Output = io::Result<Vec<u8>>>,
    {
        client::ask_in_order(servers, SERVER_TIMEOUT, |server| self.while_alive(server, ask(server))).await
    }

    async fn while_alive(
        &self,
        server: SocketAddr,
        asking: impl Future<Output = io::Result<Vec<u8>>>,
    ) -> io::Result<Vec<u8>> {
        let response = tokio::select! {
            biased;
            response = asking => response?,
            () = self.until_dead(server) => return Err(io::ErrorKind::TimedOut.into()),
        };
        self.suspects.lock().remove(&server);
        Ok(response)
    }

    /// Completes after [`SILENCE`] if the server has stayed silent, and otherwise never.
    async fn until_dead(&self, server: SocketAddr) {
        let deadline = Instant::now() + SILENCE;
        sleep(RESEND_AFTER).await;
        self.suspect(server, deadline);

        sleep_until(deadline).await;
        let is_dead = self.suspects.lock().get(&server).is_some_and(|suspicion| suspicion.dead_at <= deadline);
        if !is_dead {
            std::future::pending::<()>().await;
        }
    }

    fn suspect(&self, server: SocketAddr, dead_at: Instant) {
        self.suspects.lock().entry(server).or_insert_with(|| {
            tokio::spawn(self.clone().probe_until_heard(server, dead_at));
            Suspicion { dead_at, needed_at: Instant::now(), skipped_query: None }
        });
    }

    /// Probes a server while the suspicion with this `dead_at` lasts, and ends it at the first response.
    async fn probe_until_heard(self, server: SocketAddr, dead_at: Instant) {
        let mut ticks = interval(PROBE_INTERVAL);
        // Probes overlap, because a response may take longer than the interval.
        let mut probes = FuturesUnordered::new();
        loop {
            let is_heard = tokio::select! {
                _ = ticks.tick() => false,
                Some(outcome) = probes.next() => match outcome {
                    Ok(true) => true,
                    Ok(false) | Err(_) => continue,
                },
            };

            let mut suspects = self.suspects.lock();
            let Some(suspicion) = suspects.get_mut(&server).filter(|it| it.dead_at == dead_at) else { return };
            if is_heard || suspicion.needed_at.elapsed() >= MEMORY {
                suspects.remove(&server);
                return;
            }
            let query = suspicion.skipped_query.take().unwrap_or_else(|| ROOT_QUERY.to_vec());
            probes.push(timeout(SERVER_TIMEOUT, (self.probe)(server, query)));
        }
    }
}

/// The response is thrown away, so its id is all that is checked.
async fn probe(server: SocketAddr, mut query: Vec<u8>) -> bool {
    let id = (UnwrapErr(SysRng).next_u32() as u16).to_be_bytes();
    if let Some(place) = query.first_chunk_mut() {
        *place = id;
    }
    client::over_udp(server, &query, |response| response.starts_with(&id)).await.is_ok()
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;

    const FIRST: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 53);
    const SPARE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2)), 53);
    const QUERY: &[u8] = b"a query";
    const NEVER_MS: u64 = 60_000;

    thread_local! {
        static ANSWERS_PROBE: Cell<fn(&[u8]) -> bool> = Cell::new(|_| false);
        static PROBES: RefCell<Vec<Vec<u8>>> = RefCell::default();
    }

    fn liveness(answers_probe: fn(&[u8]) -> bool) -> ServerLiveness {
        ANSWERS_PROBE.set(answers_probe);
        let probe: Probe = |_, query| {
            let is_answered = ANSWERS_PROBE.get()(&query);
            PROBES.with_borrow_mut(|probes| probes.push(query));
            if is_answered { async { true }.boxed() } else { std::future::pending().boxed() }
        };
        ServerLiveness { suspects: Arc::default(), probe }
    }

    /// Asks a first server with this delay, and a spare with none. Returns the one that answered, and the milliseconds.
    async fn ask(liveness: &ServerLiveness, delay_ms: u64) -> (SocketAddr, u128) {
        let start = Instant::now();
        let servers = liveness.servers_to_ask(&[FIRST, SPARE], QUERY);
        let asking = liveness.ask_in_order(&servers, |server| async move {
            if server == FIRST {
                sleep(Duration::from_millis(delay_ms)).await;
            }
            Ok(vec![0; 4])
        });
        (asking.await.unwrap().0, start.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn server_that_is_slow_for_one_name_keeps_its_time_and_its_place() {
        let liveness = liveness(|_| true);
        assert_eq!(ask(&liveness, 4900).await, (FIRST, 4900));
        assert_eq!(ask(&liveness, NEVER_MS).await, (SPARE, 5000));
        assert_eq!(ask(&liveness, 10).await, (FIRST, 10));
    }

    #[tokio::test(start_paused = true)]
    async fn server_that_answers_queries_needs_to_answer_no_probe() {
        let liveness = liveness(|_| false);
        for _ in 0..3 {
            assert_eq!(ask(&liveness, 3900).await, (FIRST, 3900));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn dead_server_costs_one_query_four_seconds_and_returns_without_a_query() {
        let liveness = liveness(|_| false);
        assert_eq!(ask(&liveness, NEVER_MS).await, (SPARE, 4000));
        assert_eq!(ask(&liveness, NEVER_MS).await, (SPARE, 0));
        assert_eq!(liveness.servers_to_ask(&[FIRST], QUERY), [FIRST], "the only server is still asked");

        ANSWERS_PROBE.set(|_| true);
        sleep(PROBE_INTERVAL).await;
        assert_eq!(ask(&liveness, 10).await, (FIRST, 10));
    }

    #[tokio::test(start_paused = true)]
    async fn server_that_drops_queries_for_the_root_returns_by_a_skipped_query() {
        let liveness = liveness(|query| query == QUERY);
        assert_eq!(ask(&liveness, NEVER_MS).await, (SPARE, 4000));
        assert_eq!(ask(&liveness, 10).await, (SPARE, 0));
        sleep(PROBE_INTERVAL).await;
        assert_eq!(ask(&liveness, 10).await, (FIRST, 10));
    }

    #[tokio::test(start_paused = true)]
    async fn dead_spare_sees_no_name_and_is_forgotten() {
        let liveness = liveness(|_| false);
        ask(&liveness, NEVER_MS).await;
        assert_eq!(liveness.servers_to_ask(&[SPARE, FIRST], QUERY), [SPARE]);

        sleep(2 * MEMORY).await;
        assert!(liveness.suspects.lock().is_empty());
        let probes = PROBES.take();
        assert!(probes.iter().all(|probe| *probe == ROOT_QUERY));
        assert!((600..610).contains(&probes.len()), "{}", probes.len());
    }
}
