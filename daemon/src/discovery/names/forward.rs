//! Forwards queries for other names, trying one server after another. The source port, the id and the letter case are
//! random, and a response is accepted only if it comes from the queried server and matches the query. Identical queries
//! are not sent concurrently.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use overlay_services::{
    NAME_BITS_BYTES, Question, as_asked, essence, failure, is_answer, is_spelled_alike, question, with_case, with_id,
};
use overlay_wire::codec::put_ip;
use rand_core::{OsRng, RngCore as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::NameParts;
use super::flight::{Flights, Seat};
use super::limit::Limiter;
use crate::net::quota::Quota;

/// Timeout per server. Three of them stay below the four seconds after which clients give up.
const SERVER_TIMEOUT: Duration = Duration::from_millis(1200);
/// Timeout per query, including the wait for its turn.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for finding out whether the outside has a container's name too. The Docker plugin waits a second.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(700);
/// Time for which case randomisation stays off for a server that folds case.
const FOLDING: Duration = Duration::from_secs(24 * 3600);
/// Consecutive queries answered only in the wrong case, after which a server counts as folding.
const CERTAIN: u32 = 3;
/// The most case-folding servers that are remembered.
const MAX_FOLDING: usize = 64;
/// The largest answer in a datagram, in bytes.
const MAX_DATAGRAM: usize = 65_535;
/// Concurrent forwarded queries.
pub(super) const MAX_FORWARDED: usize = 1000;
/// DNS response code: the server refuses (RFC 1035).
pub(super) const REFUSED: u8 = 5;
/// DNS response code: there is no such name (RFC 1035).
pub(super) const NXDOMAIN: u8 = 3;
/// DNS response code: the server failed (RFC 1035).
pub(super) const SERVFAIL: u8 = 2;
/// The truncation bit, in the third byte of a message.
const TRUNCATED: u8 = 2;

/// The state that all forwarded queries share.
pub(super) struct Forwarding {
    parts: NameParts,
    limiter: RefCell<Limiter>,
    /// Slots for queries that are forwarded or wait for an identical one.
    slots: Quota<IpAddr>,
    flights: Flights,
    folding: Folding,
}

/// The transport of the client's query.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// UDP: a truncated response is passed on, and the client retries.
    Datagram,
    /// TCP: the client needs the whole response.
    Connection,
}

/// Servers whose only timely responses had the wrong letter case.
type Folding = RefCell<HashMap<IpAddr, Folds>>;

/// Evidence that a server changes the case of names.
#[derive(Debug, Clone, Copy, Default)]
struct Folds {
    /// Consecutive queries answered in the wrong case.
    times: u32,
    /// The time at which `times` reached [`CERTAIN`].
    since: Option<Instant>,
}

/// Forwards a query, or waits for an identical one in flight, and returns the response. A client over its quota or rate gets SERVFAIL,
/// because resolvers retry soon after that, but late or never after REFUSED.
pub(super) async fn ask(state: &Forwarding, query: &[u8], client: IpAddr, way: Way) -> Option<Vec<u8>> {
    let counters = &state.parts.counters;
    let (_, asked) = question(query)?;
    let servers = state.parts.upstreams.servers_for(&asked, &state.parts.internal_clients.own_servers(client));
    // Clients with different servers must not get each other's responses.
    let mut essence = [&essence(query)[..], &[u8::from(way == Way::Connection)]].concat();
    servers.iter().for_each(|server| put_ip(&mut essence, server.ip()));
    let slot = state.slots.take(client);
    let seat = slot.as_ref().and_then(|_| state.flights.board(asked.clone(), essence, client));
    let may_ask = |seat: &Seat<'_>| !seat.is_first || state.limiter.borrow_mut().take(client, Instant::now());
    let Some(seat) = seat.filter(may_ask) else {
        counters.refused.fetch_add(1, Ordering::Relaxed);
        return failure(query, SERVFAIL);
    };
    counters.forwarded.fetch_add(1, Ordering::Relaxed);
    let work = seat.answer.get_or_init(|| async {
        let _turn = seat.turn.lock().await;
        ask_all(state, &servers, &asked, query, way).await
    });
    let answer = timeout(QUERY_TIMEOUT, work).await.ok().and_then(|answer| Some(as_asked(answer.as_deref()?, query)));
    answer.or_else(|| {
        counters.failed.fetch_add(1, Ordering::Relaxed);
        failure(query, SERVFAIL)
    })
}

/// Whether the upstream servers know a single label, in one of the host's search domains or by itself.
pub(super) async fn exists_outside(state: &Forwarding, asked: &Question, client: IpAddr) -> bool {
    let search = async {
        let domains = state.parts.upstreams.search_domains();
        for query in domains.iter().map(String::as_str).chain([""]).filter_map(|domain| asked.searched_in(domain)) {
            let response = ask(state, &query, client, Way::Datagram).await.unwrap_or_default();
            if is_success(&response) && response.get(6..8) != Some(&[0, 0]) {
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

async fn ask_all(
    state: &Forwarding,
    servers: &[SocketAddr],
    asked: &Question,
    query: &[u8],
    way: Way,
) -> Option<Vec<u8>> {
    let mut refusal = None;
    for &server in servers {
        // Like the C library, skip a server that is unreachable, times out or refuses.
        let Some(answer) = ask_one(state, server, asked, query, way).await else { continue };
        if !refuses(&answer) {
            return Some(answer);
        }
        refusal.get_or_insert(answer);
    }
    refusal
}

/// Whether the response code is a reason to try the next server.
fn refuses(answer: &[u8]) -> bool {
    const NOTIMP: u8 = 4;
    answer.get(3).is_some_and(|flags| [SERVFAIL, NOTIMP, REFUSED].contains(&(flags & 15)))
}

/// Queries one server; `None` without a valid response in time.
async fn ask_one(state: &Forwarding, to: SocketAddr, asked: &Question, query: &[u8], way: Way) -> Option<Vec<u8>> {
    let server = to.ip();
    let id = (OsRng.next_u32() >> 16) as u16;
    let folds = state.folds(server);
    let mut dice = [0; NAME_BITS_BYTES];
    if !folds {
        OsRng.fill_bytes(&mut dice);
    }
    let own = with_case(&with_id(query, id), &dice);
    let misspelled = Cell::new(false);
    let is_wanted = |bytes: &[u8]| {
        let is_right = folds || is_spelled_alike(bytes, &own);
        let is_answer = is_answer(bytes, id, asked);
        misspelled.set(misspelled.get() || (is_answer && !is_right));
        is_answer && is_right
    };
    let answer = timeout(SERVER_TIMEOUT, by_datagram(to, &own, is_wanted)).await.ok().and_then(Result::ok);
    match &answer {
        Some(_) => state.note_spelled(server),
        None if misspelled.get() => state.note_misspelled(server),
        None => {}
    }
    let answer = answer?;
    let is_truncated = answer.get(2).is_some_and(|flags| flags & TRUNCATED != 0);
    if is_truncated && way == Way::Connection {
        let whole = timeout(SERVER_TIMEOUT, by_connection(to, &own)).await.ok()?.ok()?;
        return is_wanted(&whole).then_some(whole);
    }
    Some(answer)
}

impl Forwarding {
    pub(super) fn new(parts: NameParts) -> Self {
        Self {
            parts,
            limiter: RefCell::default(),
            slots: Quota::fair(MAX_FORWARDED),
            flights: Flights::default(),
            folding: Folding::default(),
        }
    }

    fn folds(&self, server: IpAddr) -> bool {
        let since = self.folding.borrow().get(&server).and_then(|folds| folds.since);
        since.is_some_and(|since| since.elapsed() < FOLDING)
    }

    /// One response in the right case, even among forged ones, proves that the server preserves case.
    fn note_spelled(&self, server: IpAddr) {
        if !self.folds(server) {
            self.folding.borrow_mut().remove(&server);
        }
    }

    fn note_misspelled(&self, server: IpAddr) {
        let mut folding = self.folding.borrow_mut();
        // Servers come and go with the host's configuration.
        if folding.len() >= MAX_FOLDING {
            folding.clear();
        }
        let folds = folding.entry(server).or_default();
        folds.times += 1;
        if folds.times >= CERTAIN {
            *folds = Folds { times: 0, since: Some(Instant::now()) };
        }
    }
}

async fn by_datagram(to: SocketAddr, query: &[u8], is_wanted: impl Fn(&[u8]) -> bool) -> io::Result<Vec<u8>> {
    let any = if to.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    // The kernel chooses the port at random, and takes datagrams of the connected server only.
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(to).await?;
    socket.send(query).await?;
    let mut buffer = vec![0; MAX_DATAGRAM];
    loop {
        let length = socket.recv(&mut buffer).await?;
        // Ignore a wrong response: the right one may still come.
        if is_wanted(&buffer[..length]) {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

async fn by_connection(to: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(to).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], query].concat()).await?;
    let length = stream.read_u16().await?;
    let mut answer = vec![0; length.into()];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}
