//! Forwards queries for names outside the zone to the upstream servers, trying one server after another, and caches the responses.
//!
//! These rules make a response hard to forge (RFC 5452):
//!
//! - The source port, the id and the letter case of the name are random.
//! - A response is accepted only if it comes from the queried server and matches the query.
//! - One query per question is forwarded at a time. Identical queries share its response, and others wait for it to end.
//!
//! Some servers *fold* case: they do not echo the name as it was sent. Once a server has shown that, the letter case is
//! neither randomised nor checked for it.
//!
//! Everything here runs on the `names` thread. No `RefCell` stays borrowed across an `await`.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use getrandom::SysRng;
use overlay_resolver::client::{self, RESEND_AFTER, SERVER_TIMEOUT};
use overlay_services::{
    DnsQuestion, DnsResponseCache, NAME_BITS_BYTES, as_asked, is_answer, is_spelled_alike, query_key, question,
    with_case, with_id,
};
use overlay_wire::codec::put_ip;
use rand_core::{Rng as _, UnwrapErr};
use tokio::time::timeout;

use super::NameParts;
use super::in_flight::{InFlightQueries, QueryWaiter};
use super::limit::ForwardLimiter;
use super::own_lookups::engine_servers;
use crate::net::quota::ClientQuota;

/// Timeout per query, including the wait for earlier queries with the same question: the time of three servers.
const QUERY_TIMEOUT: Duration = SERVER_TIMEOUT.saturating_mul(3);
/// Timeout for finding out whether a container's name also exists upstream. The Docker plugin waits one second.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(700);
/// Time for which case randomisation stays off for a server that folds case.
const FOLDING_MEMORY: Duration = Duration::from_secs(24 * 3600);
/// Consecutive queries answered only in the wrong case, after which a server counts as folding.
const FOLDING_THRESHOLD: u32 = 3;
/// The most case-folding servers that are remembered.
const MAX_FOLDING_SERVERS: usize = 64;
/// Concurrent forwarded queries.
pub(super) const MAX_FORWARDED: usize = 1000;
/// DNS response code: the server refuses (RFC 1035).
pub(super) const REFUSED: u8 = 5;
/// DNS response code: there is no such name (RFC 1035).
pub(super) const NXDOMAIN: u8 = 3;
/// DNS response code: the server failed (RFC 1035).
pub(super) const SERVFAIL: u8 = 2;
/// DNS response code: success (RFC 1035).
const NOERROR: u8 = 0;

/// The state that all forwarded queries share.
pub(super) struct DnsForwarder {
    parts: NameParts,
    /// The rate limit of each client.
    limiter: RefCell<ForwardLimiter>,
    /// Slots for queries that are forwarded or wait for an identical one.
    slots: ClientQuota<IpAddr>,
    in_flight: InFlightQueries,
    /// The responses of each server.
    cache: RefCell<DnsResponseCache>,
    /// Servers whose only timely responses had the wrong letter case.
    case_folding_servers: RefCell<HashMap<IpAddr, FoldingEvidence>>,
}

/// The transport of the client's query.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientTransport {
    /// UDP: a truncated response is passed on, and the client retries.
    Datagram,
    /// TCP: the client needs the whole response.
    Connection,
}

/// Evidence that a server changes the case of names.
#[derive(Debug, Clone, Copy, Default)]
struct FoldingEvidence {
    /// Consecutive queries answered in the wrong case.
    wrong_in_a_row: u32,
    /// The time at which `wrong_in_a_row` last reached [`FOLDING_THRESHOLD`].
    folding_since: Option<Instant>,
}

/// The reason why a query has no response.
pub(super) enum ForwardError {
    /// Its client is over its quota or rate.
    OverLimit,
    /// No server could be reached, or none responded in time.
    Timeout,
}

/// Answers `query`, whose question is `asked`, from the cache. Otherwise forwards it, or waits for an identical query in flight.
///
/// The response has the id and the letter case of `query`.
pub(super) async fn ask(
    forwarder: &DnsForwarder,
    asked: &DnsQuestion,
    query: &[u8],
    client: IpAddr,
    transport: ClientTransport,
) -> Result<Vec<u8>, ForwardError> {
    let NameParts { counters, upstreams, internal_clients, .. } = &forwarder.parts;
    let servers = upstreams.servers_for(asked, &engine_servers(&internal_clients.plumbing, client));
    let servers = upstreams.liveness.servers_to_ask(&servers, query);

    // Only the responses of the server that would be asked count, so a spare's denials end when the first server is back.
    if let Some(first) = servers.first()
        && let Some(response) =
            forwarder.cache.borrow_mut().get(&sharing_key(query, transport, &[*first]), Instant::now())
    {
        counters.answered.fetch_add(1, Ordering::Relaxed);
        return Ok(as_asked(&response, query));
    }

    let key = sharing_key(query, transport, &servers);
    let Some(_permit) = forwarder.slots.take(client) else {
        counters.refused.fetch_add(1, Ordering::Relaxed);
        return Err(ForwardError::OverLimit);
    };
    let Some((waiter, delay)) = forwarder.join_in_flight(asked, key, client) else {
        counters.refused.fetch_add(1, Ordering::Relaxed);
        return Err(ForwardError::OverLimit);
    };
    counters.forwarded.fetch_add(1, Ordering::Relaxed);

    // Only one of the identical queries runs this block. If it is cancelled, another one takes its place.
    let shared_response = waiter.answer.get_or_init(|| async {
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let _guard = waiter.upstream_lock.lock().await;
        let ask = |server| ask_server(forwarder, server, asked, query, transport);
        let (server, response) = upstreams.liveness.ask_in_order(&servers, ask).await.ok()?;

        // A Kubernetes cluster's names change with its pods, and its DNS has a cache of its own.
        if upstreams.cluster_server(asked).is_none() {
            forwarder.cache.borrow_mut().insert(sharing_key(query, transport, &[server]), &response, Instant::now());
        }
        Some(response)
    });
    let Ok(Some(response)) = timeout(QUERY_TIMEOUT, shared_response).await else {
        counters.failed.fetch_add(1, Ordering::Relaxed);
        return Err(ForwardError::Timeout);
    };
    Ok(as_asked(response, query))
}

/// Returns a key that is equal for queries that may share a response.
///
/// The transport is part of it, because a TCP client cannot use a truncated response. So are the servers, because
/// clients with different servers must not get each other's responses.
fn sharing_key(query: &[u8], transport: ClientTransport, servers: &[SocketAddr]) -> Vec<u8> {
    let mut key = [&query_key(query)[..], &[u8::from(transport == ClientTransport::Connection)]].concat();
    for server in servers {
        put_ip(&mut key, server.ip());
    }
    key
}

/// Whether the upstream servers know a single label, in one of the host's search domains or by itself.
pub(super) async fn exists_outside(forwarder: &DnsForwarder, asked: &DnsQuestion, client: IpAddr) -> bool {
    timeout(SEARCH_TIMEOUT, search_upstream(forwarder, asked, client)).await.unwrap_or(false)
}

async fn search_upstream(forwarder: &DnsForwarder, asked: &DnsQuestion, client: IpAddr) -> bool {
    let domains = forwarder.parts.upstreams.search_domains();

    // The empty domain stands for the label by itself.
    for domain in domains.iter().map(String::as_str).chain([""]) {
        let Some(query) = asked.searched_in(domain) else { continue };
        let Some((_, searched)) = question(&query) else { continue };
        if let Ok(response) = ask(forwarder, &searched, &query, client, ClientTransport::Datagram).await
            && has_records(&response)
        {
            return true;
        }
    }
    false
}

/// Reads the RCODE, the low four bits of the header's fourth byte.
pub(super) fn response_code(response: &[u8]) -> Option<u8> {
    response.get(3).map(|flags| flags & 0x0f)
}

/// Whether the response code is NOERROR.
pub(super) fn is_success(response: &[u8]) -> bool {
    response_code(response) == Some(NOERROR)
}

/// Whether a response is a success with at least one answer record. Bytes 6 and 7 of the header count those.
pub(super) fn has_records(response: &[u8]) -> bool {
    is_success(response) && response.get(6..8) != Some(&[0, 0])
}

/// Queries one server. The caller sets the timeout.
async fn ask_server(
    forwarder: &DnsForwarder,
    server: SocketAddr,
    asked: &DnsQuestion,
    query: &[u8],
    transport: ClientTransport,
) -> io::Result<Vec<u8>> {
    // A server that folds case is asked until it counts as one. The next server might not know the name.
    loop {
        let attempt = UpstreamAttempt::new(forwarder, server, asked, query);
        let response = tokio::select! {
            response = attempt.exchange(transport) => response?,
            () = attempt.give_up_on_wrong_case() => continue,
        };

        // The real response has arrived, so any in the wrong case before it do not count against the server.
        attempt.saw_wrong_case.set(false);
        forwarder.note_right_case(server.ip());
        return Ok(response);
    }
}

/// One query to one server.
///
/// If the server has responded only in the wrong case, dropping this notes that. A timeout or another attempt's response
/// can cancel the wait, so there is no other place for it.
struct UpstreamAttempt<'a> {
    forwarder: &'a DnsForwarder,
    server: SocketAddr,
    asked: &'a DnsQuestion,
    id: u16,
    /// The client's query, with our own id and letter case.
    query: Vec<u8>,
    server_folds_case: bool,
    /// Whether a response has matched in everything but its letter case.
    saw_wrong_case: Cell<bool>,
}

impl<'a> UpstreamAttempt<'a> {
    fn new(forwarder: &'a DnsForwarder, server: SocketAddr, asked: &'a DnsQuestion, query: &[u8]) -> Self {
        let id = (UnwrapErr(SysRng).next_u32() >> 16) as u16;
        let server_folds_case = forwarder.folds_case(server.ip());

        // Each bit that is set flips the case of one letter.
        let mut case_bits = [0; NAME_BITS_BYTES];
        if !server_folds_case {
            UnwrapErr(SysRng).fill_bytes(&mut case_bits);
        }

        let query = with_case(&with_id(query, id), &case_bits);
        Self { forwarder, server, asked, id, query, server_folds_case, saw_wrong_case: Cell::new(false) }
    }

    /// Sends the query over UDP and waits for its response. For a TCP client, a truncated one is fetched again over TCP.
    async fn exchange(&self, transport: ClientTransport) -> io::Result<Vec<u8>> {
        match transport {
            ClientTransport::Datagram => {
                client::over_udp(self.server, &self.query, |response| self.accepts(response)).await
            }
            ClientTransport::Connection => {
                client::exchange(self.server, &self.query, |response| self.accepts(response)).await
            }
        }
    }

    /// Whether a message is the response to this query. Remembers one that differs only in its letter case.
    fn accepts(&self, response: &[u8]) -> bool {
        let has_right_case = self.server_folds_case || is_spelled_alike(response, &self.query);
        let matches_query = is_answer(response, self.id, self.asked);
        if matches_query && !has_right_case {
            self.saw_wrong_case.set(true);
        }
        matches_query && has_right_case
    }

    /// Completes after [`RESEND_AFTER`] if a response in the wrong case has arrived by then, and otherwise never.
    /// Such a server is not slow, so waiting for its whole timeout would not help.
    async fn give_up_on_wrong_case(&self) {
        tokio::time::sleep(RESEND_AFTER).await;
        if !self.saw_wrong_case.get() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for UpstreamAttempt<'_> {
    fn drop(&mut self) {
        if self.saw_wrong_case.get() {
            self.forwarder.note_wrong_case(self.server.ip());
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
            cache: RefCell::default(),
            case_folding_servers: RefCell::default(),
        }
    }

    /// Joins an identical query in flight, or registers a new one, and says how long that must wait for the client's turn.
    /// Returns `None` if the client is over a limit.
    fn join_in_flight(&self, asked: &DnsQuestion, key: Vec<u8>, client: IpAddr) -> Option<(QueryWaiter<'_>, Duration)> {
        let waiter = self.in_flight.join(asked.clone(), key, client)?;

        // Sharing a response costs the upstream servers nothing, so only a new query counts towards the rate.
        let delay =
            if waiter.is_first { self.limiter.borrow_mut().reserve(client, Instant::now())? } else { Duration::ZERO };
        Some((waiter, delay))
    }

    fn folds_case(&self, server: IpAddr) -> bool {
        let since = self.case_folding_servers.borrow().get(&server).and_then(|evidence| evidence.folding_since);
        since.is_some_and(|since| since.elapsed() < FOLDING_MEMORY)
    }

    /// Forgets the evidence against a server. One response in the right case, even among forged ones, proves that it
    /// preserves case.
    fn note_right_case(&self, server: IpAddr) {
        // The case is not checked for a server that counts as folding, so its responses prove nothing.
        if !self.folds_case(server) {
            self.case_folding_servers.borrow_mut().remove(&server);
        }
    }

    fn note_wrong_case(&self, server: IpAddr) {
        let mut case_folding_servers = self.case_folding_servers.borrow_mut();
        // Servers come and go with the host's configuration, so a full table starts afresh.
        if case_folding_servers.len() >= MAX_FOLDING_SERVERS {
            case_folding_servers.clear();
        }

        let evidence = case_folding_servers.entry(server).or_default();
        evidence.wrong_in_a_row += 1;
        if evidence.wrong_in_a_row >= FOLDING_THRESHOLD {
            *evidence = FoldingEvidence { wrong_in_a_row: 0, folding_since: Some(Instant::now()) };
        }
    }
}
