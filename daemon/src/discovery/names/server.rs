//! How the DNS server handles datagrams and connections, and the limits on connections.

use std::cell::Cell;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use overlay_dataplane::policy::Lookup;
use overlay_services::{
    Answered, Asker, Transport, answer, answer_from_other_networks, failure, question, relayed_for,
};
use overlay_wire::dns_relay::{PlainQuery, parse_report};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::timeout;

use super::forward::{Forwarding, NXDOMAIN, REFUSED, SERVFAIL, Way, is_success};
use super::sockets::Sockets;
use super::warm_up::{WarmUp, is_warmed_up};
use super::{NameParts, NotedLookup, forward};
use crate::net::quota::Quota;
use crate::process::halt::{Halt, halted};

/// The largest query taken, in bytes: a name and an OPT record need far less.
const MAX_QUERY_BYTES: usize = 4096;
/// The largest answer in a datagram: to this host, and to containers (RFC 9715).
const CEILING_OWN: u16 = 4096;
const CEILING: u16 = 1232;
/// Datagrams read from one socket before yielding.
const TURN: usize = 64;
/// Concurrent connections, in total and per client.
const MAX_CONNECTIONS: usize = 1024;
const MAX_OF_ONE: usize = 64;
/// How long a connection may be silent, and how long a message may take.
const IDLE: Duration = Duration::from_secs(5);
const PARTIAL: Duration = Duration::from_secs(10);
/// Pause after a socket error, so that the loop never spins.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The types of records that say nothing beyond a flow to an address: A, PTR, AAAA, SVCB and HTTPS.
const ADDRESS_TYPES: [u16; 5] = [1, 12, 28, 64, 65];

/// State shared by the tasks of the DNS thread.
struct State {
    parts: NameParts,
    forwarding: Forwarding,
    connections: Quota<IpAddr>,
    beginnings: Beginnings,
    warm_up: WarmUp,
}

/// Picks the first address of each response at random. With round robin, clients that send A and AAAA queries in pairs would only see
/// every second address first.
#[derive(Debug, Default)]
struct Beginnings {
    drawn: Cell<u64>,
    key: RandomState,
}

impl Beginnings {
    fn draw(&self) -> usize {
        self.drawn.set(self.drawn.get().wrapping_add(1));
        self.key.hash_one(self.drawn.get()) as usize
    }
}

/// Serves until it is halted.
pub(super) async fn serve(sockets: Sockets, parts: NameParts, halt: watch::Receiver<Halt>) -> io::Result<()> {
    let state = Rc::new(State {
        forwarding: Forwarding::new(parts.clone()),
        parts,
        connections: Quota::new(MAX_CONNECTIONS, MAX_OF_ONE),
        beginnings: Beginnings::default(),
        warm_up: WarmUp::default(),
    });
    let polled = Rc::clone(&state);
    let warming = tokio::task::spawn_local(async move {
        let NameParts { zone, internal_clients, .. } = &polled.parts;
        polled.warm_up.run(|| zone.load().serial(), || is_warmed_up(internal_clients.shared())).await;
    });
    let mut readers = tokio::task::JoinSet::new();
    for listeners in sockets.bound {
        for lane in listeners.lanes {
            readers.spawn_local(datagrams(Rc::clone(&state), Rc::new(UdpSocket::from_std(lane)?)));
        }
        readers.spawn_local(accept(Rc::clone(&state), TcpListener::from_std(listeners.listener)?));
    }
    if halted(&halt).await == Halt::Gently {
        readers.shutdown().await;
        // Every query and connection that is under way holds the state.
        let deadline = Instant::now() + PARTIAL;
        while Rc::strong_count(&state) > 1 + usize::from(!warming.is_finished()) && Instant::now() < deadline {
            tokio::time::sleep(ERROR_PAUSE).await;
        }
    }
    Ok(())
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// The next step for a query.
enum Disposition {
    Reply(Vec<u8>),
    /// The name is not one of the zone.
    Outside,
    /// The answer would be negative, which is not reliable yet.
    Later,
    Nothing,
}

impl State {
    fn is_own(&self, client: IpAddr) -> bool {
        client.is_loopback() || self.parts.addresses.contains(&client)
    }

    fn judge(&self, query: &[u8], client: IpAddr, transport: Transport) -> Disposition {
        let counters = &self.parts.counters;
        match answer(&self.parts.zone.load(), query, Asker { address: client, transport }, self.beginnings.draw()) {
            Answered::Denial(_) if !self.warm_up.is_over() => Disposition::Later,
            Answered::Reply(bytes) | Answered::Denial(bytes) => {
                count(&counters.answered);
                Disposition::Reply(bytes)
            }
            Answered::Nothing => {
                match parse_report(query).filter(|_| self.parts.addresses.contains(&client)) {
                    Some((response, container)) => self.handle_report(response, container),
                    None => count(&counters.malformed),
                }
                Disposition::Nothing
            }
            Answered::Elsewhere => Disposition::Outside,
        }
    }

    /// All addresses of the container that has this one; none for any other client.
    fn container_addresses(&self, client: IpAddr) -> Vec<IpAddr> {
        self.parts.internal_clients.shared().learned.addresses_of(self.parts.zone.load().links_of(&client))
    }

    /// Learns from an answer of Docker's resolver, which must open nothing.
    fn handle_report(&self, response: &[u8], container: IpAddr) {
        let (shared, addresses) = (self.parts.internal_clients.shared(), self.container_addresses(container));
        let policy = &shared.snapshot.load().tables.policy;
        let is_harmless = |name: &str| policy.judge_lookup(&addresses, name) < Lookup::Watched;
        shared.learned.handle_report(&addresses, response, is_harmless, Instant::now());
        if let Some((_, asked)) = question(response).filter(|(_, it)| !ADDRESS_TYPES.contains(&it.record_type())) {
            self.parts.lookups.note(NotedLookup { client: container, name: asked.name(), refused_by: None });
        }
    }

    fn has_domain_rules(&self) -> bool {
        self.parts.internal_clients.shared().snapshot.load().tables.policy.has_domain_rules()
    }

    /// Notes a query that the rule at this place, or else the default, refuses.
    fn note_refusal(&self, client: IpAddr, name: String, place: Option<u32>) {
        let policy = &self.parts.internal_clients.shared().snapshot.load().tables.policy;
        let rule = place.and_then(|place| Some(format!("rule {}: {}", place + 1, policy.rules().get(place as usize)?)));
        let refused_by = Some(rule.unwrap_or_else(|| "default deny: no rule allows it".to_owned()));
        count(&self.parts.counters.refused);
        self.parts.lookups.note(NotedLookup { client, name, refused_by });
    }

    /// Waits or forwards as needed, and returns the response, if any.
    async fn finish(
        &self,
        mut disposition: Disposition,
        query: &[u8],
        client: IpAddr,
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let asker = Asker { address: client, transport };
        let mut of_outside = None;
        if !self.warm_up.is_over() && matches!(disposition, Disposition::Later | Disposition::Outside) {
            let zone = self.parts.zone.load_full();
            // The Docker plugin repeats its query, and asks Docker's resolver meanwhile.
            let relayed = relayed_for(&zone, query, client);
            if relayed.is_some() && !self.has_domain_rules() {
                return failure(query, SERVFAIL);
            }
            // A container's query may be for a short name that has not arrived yet. Only a name that the outside knows does not wait.
            if let Disposition::Outside = disposition {
                if !zone.has_short_names(relayed.unwrap_or(client)) {
                    return self.outside(query, asker).await;
                }
                if !question(query)?.1.is_bare() {
                    of_outside = self.outside(query, asker).await;
                }
                if of_outside.as_deref().is_some_and(is_success) {
                    return of_outside;
                }
            }
            disposition = Disposition::Later;
        }
        if let Disposition::Later = disposition {
            let again = || match self.judge(query, client, transport) {
                Disposition::Later | Disposition::Outside if !self.warm_up.is_over() => None,
                disposition => Some(disposition),
            };
            disposition = self.warm_up.until(again).await?;
        }
        match disposition {
            Disposition::Reply(bytes) => Some(bytes),
            Disposition::Outside if of_outside.is_some() => of_outside,
            Disposition::Outside => self.outside(query, asker).await,
            Disposition::Later | Disposition::Nothing => None,
        }
    }

    /// Answers a query for a name that is neither in the domain nor in the client's networks.
    async fn outside(&self, query: &[u8], asker: Asker) -> Option<Vec<u8>> {
        let NameParts { zone, upstreams, internal_clients, counters, .. } = &self.parts;
        let (_, asked) = question(query)?;
        let relayed = relayed_for(&zone.load(), query, asker.address);
        let client = relayed.unwrap_or(asker.address);
        // Forwarding a query from one of our upstream servers would make a loop.
        let is_loop = upstreams.servers().iter().any(|server| server.ip() == client);
        let may_forward = !is_loop && !internal_clients.contains(client);
        let is_of_cluster = upstreams.cluster_server(&asked).is_some();
        let (shared, addresses, name) = (internal_clients.shared(), self.container_addresses(client), asked.name());
        let lookup = match shared.snapshot.load().tables.policy.judge_lookup(&addresses, &name) {
            // Neither leaves the cluster's or Docker's own names: no stranger's server gets a single label.
            Lookup::Refused(_) if is_of_cluster || relayed.is_some() && asked.is_bare() => Lookup::Unconcerned,
            lookup => lookup,
        };
        let is_refused = matches!(lookup, Lookup::Refused(_) | Lookup::Undecided);

        if asked.is_bare()
            && let Some(response) = self.in_other_networks(query, asker, client)
            && !(may_forward && !is_refused && forward::exists_outside(&self.forwarding, &asked, client).await)
        {
            count(&counters.answered);
            return Some(response);
        }
        match lookup {
            Lookup::Undecided => return failure(query, SERVFAIL),
            // After REFUSED, some resolvers give up on the rest of their search list, and others try the next server.
            Lookup::Refused(place) => {
                self.note_refusal(client, name, place);
                return failure(query, NXDOMAIN);
            }
            Lookup::Unconcerned | Lookup::Open | Lookup::Watched => {}
        }

        // Docker's resolver has the container's own servers for these. The plugin would wait for the end of the warm-up to ask it.
        if relayed.is_some() && !is_of_cluster && lookup != Lookup::Watched && self.warm_up.is_over() {
            return failure(query, REFUSED);
        }
        if !may_forward {
            count(&counters.refused);
            return failure(query, REFUSED);
        }
        let way = if asker.transport == Transport::Tcp { Way::Connection } else { Way::Datagram };
        let own = relayed.and_then(|_| PlainQuery::parse(query)).map(|plain| plain.with_options(&[]));
        let response = forward::ask(&self.forwarding, own.as_deref().unwrap_or(query), client, way).await?;

        shared.learned.handle_answer(&addresses, &response, Instant::now());
        let has_records = is_success(&response) && response.get(6..8) != Some(&[0, 0]);
        if has_records && !addresses.is_empty() && !ADDRESS_TYPES.contains(&asked.record_type()) {
            self.parts.lookups.note(NotedLookup { client, name, refused_by: None });
        }
        Some(response)
    }

    /// The response with the containers of other networks that a rule lets the client reach.
    fn in_other_networks(&self, query: &[u8], asker: Asker, client: IpAddr) -> Option<Vec<u8>> {
        let zone = Some(self.parts.zone.load()).filter(|zone| zone.has_short_names(client))?;
        let snapshot = self.parts.internal_clients.shared().snapshot.load();
        let may_reach = |from, to| snapshot.tables.policy.has_rule_allowing(from, to);
        match answer_from_other_networks(&zone, query, asker, self.beginnings.draw(), &may_reach) {
            Answered::Reply(response) => Some(response),
            Answered::Denial(_) | Answered::Elsewhere | Answered::Nothing => None,
        }
    }
}

async fn datagrams(state: Rc<State>, socket: Rc<UdpSocket>) {
    let mut buffer = vec![0; MAX_QUERY_BYTES];
    loop {
        if socket.readable().await.is_err() {
            tokio::time::sleep(ERROR_PAUSE).await;
            continue;
        }
        for _ in 0..TURN {
            // Nothing more to read for now.
            let Ok((length, client)) = socket.try_recv_from(&mut buffer) else { break };
            let ceiling = if state.is_own(client.ip()) { CEILING_OWN } else { CEILING };
            let transport = Transport::Udp { ceiling };
            match state.judge(&buffer[..length], client.ip(), transport) {
                // A client whose buffer is full asks again.
                Disposition::Reply(bytes) => drop(socket.try_send_to(&bytes, client)),
                Disposition::Nothing => {}
                disposition @ (Disposition::Outside | Disposition::Later) => {
                    let (state, socket, query) = (Rc::clone(&state), Rc::clone(&socket), buffer[..length].to_vec());
                    tokio::task::spawn_local(async move {
                        if let Some(bytes) = state.finish(disposition, &query, client.ip(), transport).await {
                            let _ = socket.send_to(&bytes, client).await;
                        }
                    });
                }
            }
        }
        tokio::task::yield_now().await;
    }
}

async fn accept(state: Rc<State>, listener: TcpListener) {
    loop {
        let Ok((stream, client)) = listener.accept().await else {
            tokio::time::sleep(ERROR_PAUSE).await;
            continue;
        };
        let client = client.ip();
        let Some(slot) = state.connections.take(client) else {
            count(&state.parts.counters.refused);
            continue;
        };
        let state = Rc::clone(&state);
        tokio::task::spawn_local(async move {
            // An error only means that the client is gone or timed out.
            let _ = converse(&state, stream, client).await;
            drop(slot);
        });
    }
}

/// One query after another, each with its length before it (RFC 1035, 4.2.2).
async fn converse(state: &State, mut stream: TcpStream, client: IpAddr) -> io::Result<()> {
    let mut query = Vec::new();
    loop {
        let Ok(first) = timeout(IDLE, stream.read_u8()).await else { return Ok(()) };
        let first = first?;
        let Ok(read) = timeout(PARTIAL, read_query(&mut stream, first, &mut query)).await else { return Ok(()) };
        if !read? {
            return Ok(());
        }
        let disposition = state.judge(&query, client, Transport::Tcp);
        let Some(reply) = state.finish(disposition, &query, client, Transport::Tcp).await else { return Ok(()) };
        let Ok(length) = u16::try_from(reply.len()) else { return Ok(()) };
        let message = [&length.to_be_bytes()[..], &reply].concat();
        match timeout(PARTIAL, stream.write_all(&message)).await {
            Ok(written) => written?,
            Err(_) => return Ok(()),
        }
    }
}

/// Reads the rest of a query; false if it is empty or too large.
async fn read_query(stream: &mut TcpStream, first: u8, query: &mut Vec<u8>) -> io::Result<bool> {
    let length = usize::from(u16::from_be_bytes([first, stream.read_u8().await?]));
    if length == 0 || length > MAX_QUERY_BYTES {
        return Ok(false);
    }
    query.resize(length, 0);
    stream.read_exact(query).await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_second_answer_begins_with_any_address() {
        let beginnings = Beginnings::default();
        let drawn: BTreeSet<usize> = (0..128).map(|_| beginnings.draw() % 2).step_by(2).collect();
        assert_eq!(drawn, [0, 1].into());
    }

    #[test]
    fn client_has_64_connections_and_all_together_1024() {
        let quota = Quota::new(MAX_CONNECTIONS, MAX_OF_ONE);
        let admitted = |client: u8| -> Vec<_> { (0..65).filter_map(|_| quota.take(client)).collect() };
        let mut open: Vec<_> = (1..=16).map(admitted).collect();
        assert!(open.iter().all(|slots| slots.len() == 64));
        assert_eq!(admitted(17).len(), 0);
        open[0].pop();
        assert_eq!(admitted(17).len(), 1);
    }

    #[test]
    fn forwarded_query_after_the_thousandth_has_no_place() {
        let slots = Quota::fair(forward::MAX_FORWARDED);
        let pending: Vec<_> = (0..1001).filter_map(|client| slots.take(client)).collect();
        assert_eq!(pending.len(), 1000);
    }
}
