//! How the DNS server handles datagrams and connections, and the limits on connections.

use std::cell::Cell;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use overlay_services::{DnsTransport, QueryClient, QueryOutcome, answer, relayed_for};
use overlay_wire::dns_relay::{DnsRelayAction, parse_report};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::timeout;

use super::NameParts;
use super::external::{ExternalQuery, ExternalResolver};
use super::forward::{REFUSED, SERVFAIL, is_success};
use super::sockets::DnsSockets;
use super::warm_up::{WarmUp, is_warmed_up};
use crate::net::quota::ClientQuota;
use crate::process::shutdown::{ShutdownMode, wait_for_shutdown};

/// The largest query taken, in bytes: a name and an OPT record need far less.
const MAX_QUERY_BYTES: usize = 4096;
/// The largest answer in a datagram: to this host, and to containers (RFC 9715).
const MAX_OWN_UDP_BYTES: u16 = 4096;
const MAX_UDP_BYTES: u16 = 1232;
/// Datagrams read from one socket before yielding.
const BATCH_SIZE: usize = 64;
/// Concurrent connections, in total and per client.
const MAX_CONNECTIONS: usize = 1024;
const MAX_OF_ONE: usize = 64;
/// How long a connection may be silent, and how long a message may take.
const IDLE: Duration = Duration::from_secs(5);
const PARTIAL: Duration = Duration::from_secs(10);
/// Pause after a socket error, so that the loop never spins.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// State shared by the tasks of the DNS thread.
struct DnsServerState {
    parts: NameParts,
    external: ExternalResolver,
    connections: ClientQuota<IpAddr>,
    rotation: RandomRotation,
    warm_up: WarmUp,
}

/// Picks the first address of each response at random. With round robin, clients that send A and AAAA queries in pairs would only see
/// every second address first.
#[derive(Debug, Default)]
struct RandomRotation {
    drawn: Cell<u64>,
    key: RandomState,
}

impl RandomRotation {
    fn draw(&self) -> usize {
        self.drawn.set(self.drawn.get().wrapping_add(1));
        self.key.hash_one(self.drawn.get()) as usize
    }
}

/// Serves until it is halted.
pub(super) async fn serve(
    sockets: DnsSockets,
    parts: NameParts,
    shutdown: watch::Receiver<ShutdownMode>,
) -> io::Result<()> {
    let state = Rc::new(DnsServerState {
        external: ExternalResolver::new(parts.clone()),
        parts,
        connections: ClientQuota::new(MAX_CONNECTIONS, MAX_OF_ONE),
        rotation: RandomRotation::default(),
        warm_up: WarmUp::default(),
    });
    let polled = Rc::clone(&state);
    let warming = tokio::task::spawn_local(async move {
        let NameParts { zone, internal_clients, .. } = &polled.parts;
        polled.warm_up.run(|| zone.load().serial(), || is_warmed_up(internal_clients.shared())).await;
    });
    let mut readers = tokio::task::JoinSet::new();
    for listeners in sockets.bound {
        for lane in listeners.shards {
            readers.spawn_local(datagrams(Rc::clone(&state), Rc::new(UdpSocket::from_std(lane)?)));
        }
        readers.spawn_local(accept(Rc::clone(&state), TcpListener::from_std(listeners.listener)?));
    }
    if wait_for_shutdown(&shutdown).await == ShutdownMode::Graceful {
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
enum QueryAction {
    Reply(Vec<u8>),
    /// The name is not one of the zone.
    External,
    /// The answer would be negative, which is not reliable yet.
    Later,
    Nothing,
}

impl DnsServerState {
    fn is_own(&self, client: IpAddr) -> bool {
        client.is_loopback() || self.parts.addresses.contains(&client)
    }

    fn classify(&self, query: &[u8], client: IpAddr, transport: DnsTransport) -> QueryAction {
        let counters = &self.parts.counters;
        match answer(&self.parts.zone.load(), query, QueryClient { address: client, transport }, self.rotation.draw()) {
            QueryOutcome::Denial(_) if !self.warm_up.is_over() => QueryAction::Later,
            QueryOutcome::Reply(mut bytes) | QueryOutcome::Denial(mut bytes) => {
                count(&counters.answered);
                // After a refusal, as of another class, the plugin would have Docker's resolver send the name out.
                if bytes.get(3).is_some_and(|flags| flags & 15 == REFUSED)
                    && relayed_for(&self.parts.zone.load(), query, client)
                        .is_some_and(|it| self.external.is_confined(it))
                {
                    DnsRelayAction::PassOn.emit(&mut bytes);
                }
                QueryAction::Reply(bytes)
            }
            QueryOutcome::Nothing => {
                match parse_report(query).filter(|_| self.parts.addresses.contains(&client)) {
                    Some((response, container)) => self.external.handle_report(response, container),
                    None => count(&counters.malformed),
                }
                QueryAction::Nothing
            }
            QueryOutcome::Elsewhere => QueryAction::External,
        }
    }

    /// Waits or forwards as needed, and returns the response, if any.
    async fn finish(
        &self,
        mut disposition: QueryAction,
        query: &[u8],
        client: IpAddr,
        transport: DnsTransport,
    ) -> Option<Vec<u8>> {
        match disposition {
            QueryAction::Reply(bytes) => return Some(bytes),
            QueryAction::Nothing => return None,
            QueryAction::External | QueryAction::Later => {}
        }
        let parsed = ExternalQuery::parse(&self.parts, query, QueryClient { address: client, transport });
        let external =
            async || self.external.answer(parsed.as_ref()?, self.rotation.draw(), self.warm_up.is_over()).await;

        let mut of_outside = None;
        if let Some(parsed) = parsed.as_ref().filter(|_| !self.warm_up.is_over()) {
            // The Docker plugin repeats its query, and asks Docker's resolver meanwhile.
            let is_judged =
                || self.parts.internal_clients.shared().snapshot.load().tables.policy.judges_queries_of(parsed.client);
            if parsed.is_relayed && !is_judged() {
                return parsed.failure(SERVFAIL, DnsRelayAction::Repeat);
            }
            // A container's query may be for a short name that has not arrived yet. Only a name that the outside knows does not wait.
            if let QueryAction::External = disposition {
                if !self.parts.zone.load().has_short_names(parsed.client) {
                    return external().await;
                }
                if !parsed.question.is_bare() {
                    of_outside = external().await;
                }
                if of_outside.as_deref().is_some_and(is_success) {
                    return of_outside;
                }
            }
            disposition = QueryAction::Later;
        }
        if let QueryAction::Later = disposition {
            let again = || match self.classify(query, client, transport) {
                QueryAction::Later | QueryAction::External if !self.warm_up.is_over() => None,
                disposition => Some(disposition),
            };
            disposition = self.warm_up.until(again).await?;
        }
        match disposition {
            QueryAction::Reply(bytes) => Some(bytes),
            QueryAction::External if of_outside.is_some() => of_outside,
            QueryAction::External => external().await,
            QueryAction::Later | QueryAction::Nothing => None,
        }
    }
}

async fn datagrams(state: Rc<DnsServerState>, socket: Rc<UdpSocket>) {
    let mut buffer = vec![0; MAX_QUERY_BYTES];
    loop {
        if socket.readable().await.is_err() {
            tokio::time::sleep(ERROR_PAUSE).await;
            continue;
        }
        for _ in 0..BATCH_SIZE {
            // Nothing more to read for now.
            let Ok((length, client)) = socket.try_recv_from(&mut buffer) else { break };
            let ceiling = if state.is_own(client.ip()) { MAX_OWN_UDP_BYTES } else { MAX_UDP_BYTES };
            let transport = DnsTransport::Udp { ceiling };
            match state.classify(&buffer[..length], client.ip(), transport) {
                // A client whose buffer is full asks again.
                QueryAction::Reply(bytes) => drop(socket.try_send_to(&bytes, client)),
                QueryAction::Nothing => {}
                disposition @ (QueryAction::External | QueryAction::Later) => {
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

async fn accept(state: Rc<DnsServerState>, listener: TcpListener) {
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
            let _ = serve_connection(&state, stream, client).await;
            drop(slot);
        });
    }
}

/// One query after another, each with its length before it (RFC 1035, 4.2.2).
async fn serve_connection(state: &DnsServerState, mut stream: TcpStream, client: IpAddr) -> io::Result<()> {
    let mut query = Vec::new();
    loop {
        let Ok(first) = timeout(IDLE, stream.read_u8()).await else { return Ok(()) };
        let first = first?;
        let Ok(read) = timeout(PARTIAL, read_query(&mut stream, first, &mut query)).await else { return Ok(()) };
        if !read? {
            return Ok(());
        }
        let disposition = state.classify(&query, client, DnsTransport::Tcp);
        let Some(reply) = state.finish(disposition, &query, client, DnsTransport::Tcp).await else { return Ok(()) };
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
        let rotation = RandomRotation::default();
        let drawn: BTreeSet<usize> = (0..128).map(|_| rotation.draw() % 2).step_by(2).collect();
        assert_eq!(drawn, [0, 1].into());
    }

    #[test]
    fn client_has_64_connections_and_all_together_1024() {
        let quota = ClientQuota::new(MAX_CONNECTIONS, MAX_OF_ONE);
        let admitted = |client: u8| -> Vec<_> { (0..65).filter_map(|_| quota.take(client)).collect() };
        let mut open: Vec<_> = (1..=16).map(admitted).collect();
        assert!(open.iter().all(|slots| slots.len() == 64));
        assert_eq!(admitted(17).len(), 0);
        open[0].pop();
        assert_eq!(admitted(17).len(), 1);
    }

    #[test]
    fn forwarded_query_after_the_thousandth_has_no_place() {
        let slots = ClientQuota::fair(super::super::forward::MAX_FORWARDED);
        let pending: Vec<_> = (0..1001).filter_map(|client| slots.take(client)).collect();
        assert_eq!(pending.len(), 1000);
    }
}
