//! Forwards queries for other names, trying one server after another. The source port, the id and the letter case are
//! random, and a response is accepted only if it comes from the queried server and matches the query. Identical queries
//! are not sent concurrently.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use overlay_resolver::client::{self, NEXT_SERVER_AFTER, SERVER_TIMEOUT};
use overlay_services::{
    DnsQuestion, NAME_BITS_BYTES, as_asked, is_answer, is_spelled_alike, query_key, question, with_case, with_id,
};
use overlay_wire::codec::put_ip;
use rand_core::{OsRng, RngCore as _};
use tokio::time::timeout;

use super::NameParts;
use super::in_flight::{InFlightQueries, QueryWaiter};
use super::limit::ForwardLimiter;
use super::own_lookups::engine_servers;
use crate::net::quota::ClientQuota;

/// Timeout per query, including the wait for earlier queries with the same question.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for finding out whether the outside has a container's name too. The Docker plugin waits a second.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(700);
/// Time for which case randomisation stays off for a server that folds case.
const FOLDING_MEMORY: Duration = Duration::from_secs(24 * 3600);
/// Consecutive queries answered only in the wrong case, after which a server counts as folding.
const FOLDING_THRESHOLD: u32 = 3;
/// The most case-folding servers that are remembered.
const MAX_FOLDING: usize = 64;
/// Concurrent forwarded queries.
pub(super) const MAX_FORWARDED: usize = 1000;
/// DNS response code: the server refuses (RFC 1035).
pub(super) const REFUSED: u8 = 5;
/// DNS response code: there is no such name (RFC 1035).
pub(super) const NXDOMAIN: u8 = 3;
/// DNS response code: the server failed (RFC 1035).
pub(super) const SERVFAIL: u8 = 2;

/// The state that all forwarded queries share.
pub(super) struct DnsForwarder {
    parts: NameParts,
    limiter: RefCell<ForwardLimiter>,
    /// Slots for queries that are forwarded or wait for an identical one.
    slots: ClientQuota<IpAddr>,
    in_flight: InFlightQueries,
    folding: CaseFoldingServers,
}

/// The transport of the client's query.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientTransport {
    /// UDP: a truncated response is passed on, and the client retries.
    Datagram,
    /// TCP: the client needs the whole response.
    Connection,
}

/// Servers whose only timely responses had the wrong letter case.
type CaseFoldingServers = RefCell<HashMap<IpAddr, FoldingEvidence>>;

/// Evidence that a server changes the case of names.
#[derive(Debug, Clone, Copy, Default)]
struct FoldingEvidence {
    /// Consecutive queries answered in the wrong case.
    times: u32,
    /// The time at which `times` reached [`FOLDING_THRESHOLD`].
    since: Option<Instant>,
}

/// The reason why a query has no response.
pub(super) enum ForwardError {
    /// Its client is over its quota or rate.
    OverLimit,
    /// No server has responded in time.
    Timeout,
}

/// Forwards a query for `asked`, or waits for an identical one in flight, and returns the response.
pub(super) async fn ask(
    state: &DnsForwarder,
    asked: &DnsQuestion,
    query: &[u8],
    client: IpAddr,
    transport: ClientTransport,
) -> Result<Vec<u8>, ForwardError> {
    let counters = &state.parts.counters;
    let servers =
        state.parts.upstreams.servers_for(asked, &engine_servers(&state.parts.internal_clients.plumbing, client));
    // Clients with different servers must not get each other's responses.
    let mut cache_key = [&query_key(query)[..], &[u8::from(transport == ClientTransport::Connection)]].concat();
    servers.iter().for_each(|server| put_ip(&mut cache_key, server.ip()));
    let slot = state.slots.take(client);
    let waiter = slot.as_ref().and_then(|_| state.in_flight.join(asked.clone(), cache_key, client));
    let may_ask =
        |waiter: &QueryWaiter<'_>| !waiter.is_first || state.limiter.borrow_mut().take(client, Instant::now());
    let Some(waiter) = waiter.filter(may_ask) else {
        counters.refused.fetch_add(1, Ordering::Relaxed);
        return Err(ForwardError::OverLimit);
    };
    counters.forwarded.fetch_add(1, Ordering::Relaxed);
    let work = waiter.answer.get_or_init(|| async {
        let _guard = waiter.upstream_lock.lock().await;
        client::ask_in_order(&servers, SERVER_TIMEOUT, |server| ask_one(state, server, asked, query, transport))
            .await
            .ok()
    });
    let answer = timeout(QUERY_TIMEOUT, work).await.ok().and_then(|answer| Some(as_asked(answer.as_deref()?, query)));
    answer.ok_or_else(|| {
        counters.failed.fetch_add(1, Ordering::Relaxed);
        ForwardError::Timeout
    })
}

/// Whether the upstream servers know a single label, in one of the host's search domains or by itself.
pub(super) async fn exists_outside(state: &DnsForwarder, asked: &DnsQuestion, client: IpAddr) -> bool {
    let search = async {
        let domains = state.parts.upstreams.search_domains();
        for query in domains.iter().map(String::as_str).chain([""]).filter_map(|domain| asked.searched_in(domain)) {
            let Some((_, searched)) = question(&query) else { continue };
            if ask(state, &searched, &query, client, ClientTransport::Datagram)
                .await
                .is_ok_and(|response| has_records(&response))
            {
                return true;
            }
        }
        false
    };
    timeout(SEARCH_TIMEOUT, search).await.unwrap_or(false)
}

/// Whether the response code is NOERROR.
pub(super) fn is_success(response: &[u8]) -> bool {
    response.get(3).is_some_and(|flags| flags & 15 == 0)
}

/// Whether a response has any record in its answer.
pub(super) fn has_records(response: &[u8]) -> bool {
    is_success(response) && response.get(6..8) != Some(&[0, 0])
}

/// Queries one server.
async fn ask_one(
    state: &DnsForwarder,
    to: SocketAddr,
    asked: &DnsQuestion,
    query: &[u8],
    transport: ClientTransport,
) -> io::Result<Vec<u8>> {
    let server = to.ip();
    let id = (OsRng.next_u32() >> 16) as u16;
    let folds = state.folds(server);
    let mut dice = [0; NAME_BITS_BYTES];
    if !folds {
        OsRng.fill_bytes(&mut dice);
    }
    let own = with_case(&with_id(query, id), &dice);
    let spelling = WrongCaseGuard { state, server, is_wrong: Cell::new(false) };
    let is_match = |bytes: &[u8]| {
        let is_right = folds || is_spelled_alike(bytes, &own);
        let is_answer = is_answer(bytes, id, asked);
        spelling.is_wrong.set(spelling.is_wrong.get() || (is_answer && !is_right));
        is_answer && is_right
    };

    let exchange = async {
        match transport {
            ClientTransport::Datagram => client::over_udp(to, &own, is_match).await,
            ClientTransport::Connection => client::exchange(to, &own, is_match).await,
        }
    };
    // A server that has answered in the wrong case is not slow, so it does not get the whole time.
    let given_up = async {
        tokio::time::sleep(NEXT_SERVER_AFTER).await;
        if spelling.is_wrong.get() { Err(io::ErrorKind::TimedOut.into()) } else { std::future::pending().await }
    };
    let response = tokio::select! { response = exchange => response, response = given_up => response }?;
    spelling.is_wrong.set(false);
    state.note_right_case(server);
    Ok(response)
}

/// Notes a server that has answered only in the wrong case, however the wait for it ends.
struct WrongCaseGuard<'a> {
    state: &'a DnsForwarder,
    server: IpAddr,
    is_wrong: Cell<bool>,
}

impl Drop for WrongCaseGuard<'_> {
    fn drop(&mut self) {
        if self.is_wrong.get() {
            self.state.note_wrong_case(self.server);
        }
    }
}

impl DnsForwarder {
    pub(super) fn new(parts: NameParts) -> Self {
        Self {
            parts,
            limiter: RefCell::default(),
            slots: ClientQuota::fair(MAX_FORWARDED),
            in_flight: InFlightQueries::default(),
            folding: CaseFoldingServers::default(),
        }
    }

    fn folds(&self, server: IpAddr) -> bool {
        let since = self.folding.borrow().get(&server).and_then(|folds| folds.since);
        since.is_some_and(|since| since.elapsed() < FOLDING_MEMORY)
    }

    /// One response in the right case, even among forged ones, proves that the server preserves case.
    fn note_right_case(&self, server: IpAddr) {
        if !self.folds(server) {
            self.folding.borrow_mut().remove(&server);
        }
    }

    fn note_wrong_case(&self, server: IpAddr) {
        let mut folding = self.folding.borrow_mut();
        // Servers come and go with the host's configuration.
        if folding.len() >= MAX_FOLDING {
            folding.clear();
        }
        let folds = folding.entry(server).or_default();
        folds.times += 1;
        if folds.times >= FOLDING_THRESHOLD {
            *folds = FoldingEvidence { times: 0, since: Some(Instant::now()) };
        }
    }
}
