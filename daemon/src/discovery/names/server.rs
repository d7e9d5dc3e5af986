//! The DNS server's loops for UDP and TCP, and the limits on connections.
//!
//! Every query first goes to [`DnsServerState::classify`], which never waits. A query that must be forwarded, or held
//! back during the [warm-up](WarmUp), continues in [`DnsServerState::finish`]. Over UDP it gets a task of its own, so it
//! does not delay the other queries on its socket.
//!
//! All tasks run on the `names` thread, so they share their state through `Rc` and `Cell`.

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
use super::forward::{REFUSED, SERVFAIL, is_success, response_code};
use super::sockets::DnsSockets;
use super::warm_up::{WarmUp, is_warmed_up};
use crate::net::quota::ClientQuota;
use crate::process::shutdown::{ShutdownMode, wait_for_shutdown};

/// The largest query that is accepted. A name and an OPT record need far less.
const MAX_QUERY_BYTES: usize = 4096;
/// The largest UDP response to this host itself.
const MAX_OWN_UDP_BYTES: u16 = 4096;
/// The largest UDP response to any other client. It avoids fragmentation (RFC 9715).
const MAX_UDP_BYTES: u16 = 1232;
/// Datagrams read from one socket before yielding.
const BATCH_SIZE: usize = 64;
/// Concurrent TCP connections of all clients together.
const MAX_CONNECTIONS: usize = 1024;
const MAX_CONNECTIONS_PER_CLIENT: usize = 64;
/// Timeout for the first byte of a connection's next query.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for reading the rest of a query, or for writing a response.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for open queries and connections in a graceful shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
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
    draws: Cell<u64>,
    key: RandomState,
}

impl RandomRotation {
    fn draw(&self) -> usize {
        self.draws.set(self.draws.get().wrapping_add(1));
        self.key.hash_one(self.draws.get()) as usize
    }
}

/// Serves queries on all sockets until a shutdown is requested.
pub(super) async fn serve(
    sockets: DnsSockets,
    parts: NameParts,
    shutdown: watch::Receiver<ShutdownMode>,
) -> io::Result<()> {
    let state = Rc::new(DnsServerState {
        external: ExternalResolver::new(parts.clone()),
        parts,
        connections: ClientQuota::new(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_CLIENT),
        rotation: RandomRotation::default(),
        warm_up: WarmUp::default(),
    });
    let warm_up_task = tokio::task::spawn_local(run_warm_up(Rc::clone(&state)));

    let mut readers = tokio::task::JoinSet::new();
    for bound in sockets.bound {
        for shard in bound.shards {
            readers.spawn_local(serve_udp(Rc::clone(&state), Rc::new(UdpSocket::from_std(shard)?)));
        }
        readers.spawn_local(serve_tcp(Rc::clone(&state), TcpListener::from_std(bound.listener)?));
    }

    if wait_for_shutdown(&shutdown).await == ShutdownMode::Graceful {
        // A successor serves the same sockets, so stop reading and finish only the work that has begun.
        readers.shutdown().await;

        // Each open query or connection holds a reference to the state. So do this function and a running warm-up task.
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while Rc::strong_count(&state) > 1 + usize::from(!warm_up_task.is_finished()) && Instant::now() < deadline {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Wakes the pending queries at each change of the zone, and at the end of the warm-up.
async fn run_warm_up(state: Rc<DnsServerState>) {
    let NameParts { zone, internal_clients, .. } = &state.parts;
    state.warm_up.run(|| zone.load().serial(), || is_warmed_up(internal_clients.shared())).await;
}

fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// The next step for a query.
enum QueryAction {
    /// Send this response.
    Reply(Vec<u8>),
    /// The name is not in the zone, so ask the [`ExternalResolver`].
    External,
    /// The response would be negative, which is not reliable during the warm-up.
    Wait,
    /// Send nothing, because the message is not a query.
    Ignore,
}

impl DnsServerState {
    fn is_this_host(&self, client: IpAddr) -> bool {
        client.is_loopback() || self.parts.addresses.contains(&client)
    }

    /// Answers a query from the zone, or says why it cannot.
    fn classify(&self, query: &[u8], client: IpAddr, transport: DnsTransport) -> QueryAction {
        let requester = QueryClient { address: client, transport };
        let relayed = relayed_for(&self.parts.zone.load(), query, client);
        if let Some(container) = relayed {
            self.parts.relayed.note(container, Instant::now());
        }

        match answer(&self.parts.zone.load(), query, requester, self.rotation.draw()) {
            QueryOutcome::Denial(_) if !self.warm_up.is_over() => QueryAction::Wait,
            QueryOutcome::Reply(mut response) | QueryOutcome::Denial(mut response) => {
                increment(&self.parts.counters.answered);

                // The zone refuses some queries, such as those of another class. The Docker plugin would then ask Docker's
                // resolver, which sends the name out of the host. For a confined container, that would evade the policy.
                if response_code(&response) == Some(REFUSED)
                    && relayed.is_some_and(|container| self.external.is_confined(container))
                {
                    DnsRelayAction::PassOn.emit(&mut response);
                }
                QueryAction::Reply(response)
            }
            QueryOutcome::Nothing => {
                self.handle_non_query(query, client);
                QueryAction::Ignore
            }
            QueryOutcome::Elsewhere => QueryAction::External,
        }
    }

    /// Handles the Docker plugin's report of a response from Docker's resolver. Any other message counts as malformed.
    fn handle_non_query(&self, message: &[u8], sender: IpAddr) {
        // Only this host may report, because the policy learns addresses from reports.
        if let Some((response, container)) = parse_report(message)
            && self.parts.addresses.contains(&sender)
        {
            self.external.handle_report(response, container);
        } else {
            increment(&self.parts.counters.malformed);
        }
    }

    /// Carries out the action that [`Self::classify`] chose, and returns the response, if any.
    async fn finish(
        &self,
        mut action: QueryAction,
        query: &[u8],
        client: IpAddr,
        transport: DnsTransport,
    ) -> Option<Vec<u8>> {
        match action {
            QueryAction::Reply(response) => return Some(response),
            QueryAction::Ignore => return None,
            QueryAction::External | QueryAction::Wait => {}
        }

        let parsed = ExternalQuery::parse(&self.parts, query, QueryClient { address: client, transport });
        let mut external_response = None;

        // During the warm-up, the name may belong to a container that this host has not heard of yet.
        if let Some(parsed) = &parsed
            && !self.warm_up.is_over()
        {
            // The Docker plugin repeats its query, and asks Docker's resolver meanwhile. That is safe only if the policy
            // need not see the query.
            if parsed.is_relayed && !self.policy_judges_queries_of(parsed.client) {
                return parsed.failure(SERVFAIL, DnsRelayAction::Repeat);
            }

            if let QueryAction::External = action {
                // For a client that gets no short names, such as this host, the name is certainly external.
                if !self.parts.zone.load().has_short_names(parsed.client) {
                    return self.resolve_external(parsed).await;
                }

                // A single label always waits. A name with dots waits only if it does not resolve outside.
                if !parsed.question.is_bare() {
                    external_response = self.resolve_external(parsed).await;
                }
                if external_response.as_deref().is_some_and(is_success) {
                    return external_response;
                }
            }
            action = QueryAction::Wait;
        }

        if let QueryAction::Wait = action {
            action = self.warm_up.until(|| self.classify_pending(query, client, transport)).await?;
        }

        match action {
            QueryAction::Reply(response) => Some(response),
            // The name has not turned up in the zone, so the response from before the wait stands.
            QueryAction::External if external_response.is_some() => external_response,
            QueryAction::External => self.resolve_external(parsed.as_ref()?).await,
            QueryAction::Wait | QueryAction::Ignore => None,
        }
    }

    /// Classifies a pending query again. Returns `None` if it must go on waiting.
    fn classify_pending(&self, query: &[u8], client: IpAddr, transport: DnsTransport) -> Option<QueryAction> {
        match self.classify(query, client, transport) {
            QueryAction::Wait | QueryAction::External if !self.warm_up.is_over() => None,
            action => Some(action),
        }
    }

    async fn resolve_external(&self, query: &ExternalQuery<'_>) -> Option<Vec<u8>> {
        self.external.answer(query, self.rotation.draw(), self.warm_up.is_over()).await
    }

    fn policy_judges_queries_of(&self, container: IpAddr) -> bool {
        self.parts.internal_clients.shared().snapshot.load().tables.policy.judges_queries_of(container)
    }
}

/// Serves one UDP socket. It yields after each batch, so a flood on this socket cannot starve the others.
async fn serve_udp(state: Rc<DnsServerState>, socket: Rc<UdpSocket>) {
    let mut buffer = vec![0; MAX_QUERY_BYTES];
    loop {
        if socket.readable().await.is_err() {
            tokio::time::sleep(ERROR_PAUSE).await;
            continue;
        }

        for _ in 0..BATCH_SIZE {
            // An error usually means that there is nothing more to read.
            let Ok((length, client)) = socket.try_recv_from(&mut buffer) else { break };
            let query = &buffer[..length];
            let ceiling = if state.is_this_host(client.ip()) { MAX_OWN_UDP_BYTES } else { MAX_UDP_BYTES };
            let transport = DnsTransport::Udp { ceiling };

            match state.classify(query, client.ip(), transport) {
                QueryAction::Reply(response) => {
                    // If the send buffer is full, the response is lost and the client asks again.
                    let _ = socket.try_send_to(&response, client);
                }
                QueryAction::Ignore => {}
                action @ (QueryAction::External | QueryAction::Wait) => {
                    let state = Rc::clone(&state);
                    let socket = Rc::clone(&socket);
                    let query = query.to_vec();
                    tokio::task::spawn_local(async move {
                        if let Some(response) = state.finish(action, &query, client.ip(), transport).await {
                            let _ = socket.send_to(&response, client).await;
                        }
                    });
                }
            }
        }
        tokio::task::yield_now().await;
    }
}

/// Accepts connections, and serves each in a task of its own. A connection over the quota is closed at once.
async fn serve_tcp(state: Rc<DnsServerState>, listener: TcpListener) {
    loop {
        let Ok((stream, client)) = listener.accept().await else {
            tokio::time::sleep(ERROR_PAUSE).await;
            continue;
        };
        let client = client.ip();
        let Some(permit) = state.connections.take(client) else {
            increment(&state.parts.counters.refused);
            continue;
        };

        let state = Rc::clone(&state);
        tokio::task::spawn_local(async move {
            // An error only means that the client is gone.
            let _ = serve_connection(&state, stream, client).await;
            drop(permit);
        });
    }
}

/// Answers a connection's queries one after another. Each message follows its two-byte length (RFC 1035, section 4.2.2).
///
/// A timeout, an invalid length or a query that gets no response closes the connection.
async fn serve_connection(state: &DnsServerState, mut stream: TcpStream, client: IpAddr) -> io::Result<()> {
    let mut query = Vec::new();
    loop {
        // The first byte is read by itself, because it ends the idle timeout and starts the message's.
        let Ok(first_byte) = timeout(IDLE_TIMEOUT, stream.read_u8()).await else { return Ok(()) };
        let reading = read_query(&mut stream, first_byte?, &mut query);
        let Ok(has_query) = timeout(MESSAGE_TIMEOUT, reading).await else { return Ok(()) };
        if !has_query? {
            return Ok(());
        }

        let action = state.classify(&query, client, DnsTransport::Tcp);
        let Some(response) = state.finish(action, &query, client, DnsTransport::Tcp).await else { return Ok(()) };

        let Ok(length) = u16::try_from(response.len()) else { return Ok(()) };
        let message = [&length.to_be_bytes()[..], &response].concat();
        match timeout(MESSAGE_TIMEOUT, stream.write_all(&message)).await {
            Ok(written) => written?,
            Err(_) => return Ok(()),
        }
    }
}

/// Reads the second byte of the length, and then the query. Returns false if the query is empty or too large.
async fn read_query(stream: &mut TcpStream, first_byte: u8, query: &mut Vec<u8>) -> io::Result<bool> {
    let length = usize::from(u16::from_be_bytes([first_byte, stream.read_u8().await?]));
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
        let quota = ClientQuota::new(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_CLIENT);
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
