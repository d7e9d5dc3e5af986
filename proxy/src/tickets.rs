//! The tickets that the mesh's proxy holds: whom each stands for, and the connections and counters that belong to it.
//! A *ticket* is an address from which a connection reaches the proxy. It stands for the real client and what that has called.
//!
//! The daemon is asked when a ticket first connects, and on the server's side again whenever the policy's filter has changed.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use overlay_control::api::{TicketInfo, caller_key};
use overlay_wire::mesh::MeshSide;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::observe::{MetricSeries, RequestObservers};
use crate::upstream::{ClientPool, InstancePool, LocalPools};

/// How long a ticket without connections is kept, for a client that opens one for each request. It is far less
/// than the time after which the daemon could give the address another meaning.
const IDLE_MS: u64 = 3000;
/// The new tickets after which the unused ones are dropped at once. Each may have idle connections to instances.
const MAX_NEW_BEFORE_SWEEP: usize = 128;

/// A request for the meaning of the ticket at an address.
#[derive(Debug)]
pub(crate) struct TicketLookup {
    pub(crate) address: IpAddr,
    pub(crate) reply: oneshot::Sender<Option<TicketInfo>>,
}

#[derive(Debug, Default)]
pub(crate) struct TicketStore {
    table: Mutex<TicketMap>,
    pub(crate) local_pools: LocalPools,
    /// Counts the changes of the filter that the daemon has announced.
    filter_generation: AtomicU64,
    /// The queue of the thread that asks the daemon. It is bounded, because a ticket has one lookup at a time.
    pub(crate) lookups: OnceLock<mpsc::UnboundedSender<TicketLookup>>,
}

#[derive(Debug, Default)]
struct TicketMap {
    by_address: HashMap<IpAddr, Arc<Ticket>>,
    new_since_sweep: usize,
}

/// The daemon's answer about a ticket.
#[derive(Debug)]
struct TicketResolution {
    info: TicketInfo,
    /// The filter's generation from before the daemon was asked.
    filter_generation: u64,
}

#[derive(Debug)]
pub(crate) struct Ticket {
    address: IpAddr,
    pub(crate) side: MeshSide,
    resolution: ArcSwapOption<TicketResolution>,
    /// Held during a lookup, so that a burst of requests causes only one.
    lookup_lock: tokio::sync::Mutex<()>,
    used_ms: AtomicU64,
    pub(crate) client_pool: ClientPool,
    /// On the server's side, the instance.
    pool: OnceLock<Arc<InstancePool>>,
    /// Its counters, by service.
    series: Mutex<Vec<(Box<str>, Arc<MetricSeries>)>>,
}

/// A ticket with its meaning at one moment.
#[derive(Debug, Clone)]
pub(crate) struct ResolvedTicket {
    pub(crate) ticket: Arc<Ticket>,
    resolution: Arc<TicketResolution>,
    /// Whether the meaning is outdated, so that the connection has to end.
    pub(crate) is_outdated: bool,
}

impl TicketStore {
    /// The ticket at an address; `None` for any other address.
    pub(crate) fn get(&self, address: IpAddr, now_ms: u64) -> Option<Arc<Ticket>> {
        let side = MeshSide::of(address)?;
        let table = &mut *self.table.lock();

        if table.new_since_sweep >= MAX_NEW_BEFORE_SWEEP {
            table.by_address.retain(|_, ticket| ticket.is_in_use());
            table.new_since_sweep = 0;
        }

        let ticket = table.by_address.entry(address).or_insert_with(|| {
            table.new_since_sweep += 1;
            Arc::new(Ticket::new(address, side))
        });
        ticket.used_ms.store(now_ms, Relaxed);
        Some(Arc::clone(ticket))
    }

    /// Notes that the checks of the server's side have to be asked for again.
    pub(crate) fn note_new_filter(&self) {
        self.filter_generation.fetch_add(1, Relaxed);
    }

    /// A ticket's meaning, if it is known and current.
    pub(crate) fn cached(&self, ticket: &Arc<Ticket>) -> Option<ResolvedTicket> {
        let resolution = ticket.resolution.load_full()?;
        if ticket.side == MeshSide::Server && resolution.filter_generation != self.filter_generation.load(Relaxed) {
            return None;
        }

        Some(ResolvedTicket { ticket: Arc::clone(ticket), resolution, is_outdated: false })
    }

    /// The same, from the daemon if necessary. `None` if the ticket is not valid, or the daemon does not answer.
    pub(crate) async fn resolve(&self, ticket: &Arc<Ticket>) -> Option<ResolvedTicket> {
        let _guard = ticket.lookup_lock.lock().await;
        if let Some(resolved) = self.cached(ticket) {
            return Some(resolved);
        }

        let filter_generation = self.filter_generation.load(Relaxed);
        let (reply, response) = oneshot::channel();
        self.lookups.get()?.send(TicketLookup { address: ticket.address, reply }).ok()?;
        let info = response.await.ok()??;

        // The connections and counters belong to the first meaning. A restarted daemon no longer knows a client that
        // the service address hides, and that connection ends after this request.
        if let Some(first) = ticket.resolution.load_full()
            && (first.info.client != info.client || first.info.called != info.called)
        {
            return Some(ResolvedTicket { ticket: Arc::clone(ticket), resolution: first, is_outdated: true });
        }

        if ticket.side == MeshSide::Server {
            ticket.pool.get_or_init(|| self.local_pools.for_ticket(&info.called_name, info.called));
        }

        let resolution = Arc::new(TicketResolution { info, filter_generation });
        ticket.resolution.store(Some(Arc::clone(&resolution)));
        Some(ResolvedTicket { ticket: Arc::clone(ticket), resolution, is_outdated: false })
    }

    /// Closes idle connections, and forgets the tickets that are not in use.
    pub(crate) fn sweep(&self, now_ms: u64) {
        let mut table = self.table.lock();
        table.new_since_sweep = 0;
        table.by_address.retain(|_, ticket| ticket.is_in_use() || now_ms < ticket.used_ms.load(Relaxed) + IDLE_MS);
        let remaining: Vec<Arc<Ticket>> = table.by_address.values().cloned().collect();
        drop(table);

        for ticket in remaining {
            ticket.client_pool.sweep(now_ms);
        }
    }
}

impl Ticket {
    fn new(address: IpAddr, side: MeshSide) -> Self {
        Self {
            address,
            side,
            resolution: ArcSwapOption::empty(),
            lookup_lock: tokio::sync::Mutex::default(),
            used_ms: AtomicU64::new(0),
            client_pool: ClientPool::new(address),
            pool: OnceLock::new(),
            series: Mutex::default(),
        }
    }

    /// Whether anything besides the table holds it.
    fn is_in_use(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1
    }
}

impl ResolvedTicket {
    pub(crate) fn info(&self) -> &TicketInfo {
        &self.resolution.info
    }

    /// On the server's side, a pool with the instance that was called.
    pub(crate) fn own_pool(&self) -> Option<&Arc<InstancePool>> {
        self.ticket.pool.get()
    }

    /// The name under which requests that a rule sends to a service are counted.
    pub(crate) fn service<'a>(&'a self, routed_to: &'a str) -> &'a str {
        if self.ticket.side == MeshSide::Server { &self.info().called_name } else { routed_to }
    }

    /// The counters of this client's requests to that service.
    pub(crate) fn series(&self, routed_to: &str, observers: &RequestObservers) -> Arc<MetricSeries> {
        let service = self.service(routed_to);
        let mut all = self.ticket.series.lock();
        if let Some((_, series)) = all.iter().find(|(name, _)| **name == *service) {
            return Arc::clone(series);
        }

        let series = observers.metrics.series(&caller_key(self.ticket.side, &self.info().client_name), service);
        all.push((service.into(), Arc::clone(&series)));
        series
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// Answers one lookup with each of these clients. Further lookups fail.
    pub(crate) fn answer_lookups(tickets: &TicketStore, clients: &'static [&str]) {
        let (sender, mut lookups) = mpsc::unbounded_channel();
        tickets.lookups.set(sender).unwrap();

        tokio::spawn(async move {
            for client in clients {
                let Some(TicketLookup { reply, .. }) = lookups.recv().await else { return };
                let info = TicketInfo {
                    client: client.parse().unwrap(),
                    client_name: (*client).to_owned(),
                    namespace: None,
                    called: "10.0.1.1:80".parse().unwrap(),
                    called_name: "shop".to_owned(),
                    checks: Vec::new(),
                    filter: 0,
                };
                reply.send(Some(info)).unwrap();
            }
        });
    }

    fn ticket(tickets: &TicketStore, side: MeshSide, number: u64) -> Arc<Ticket> {
        tickets.get(side.ticket(Ipv4Addr::UNSPECIFIED.into(), number), 0).unwrap()
    }

    #[test]
    fn unused_ticket_is_forgotten_after_three_seconds() {
        let tickets = TicketStore::default();
        let used = ticket(&tickets, MeshSide::Client, 1);
        let unused = Arc::downgrade(&ticket(&tickets, MeshSide::Client, 2));

        tickets.sweep(2999);
        assert!(unused.upgrade().is_some());

        tickets.sweep(3000);
        assert!(unused.upgrade().is_none());
        assert!(Arc::ptr_eq(&used, &ticket(&tickets, MeshSide::Client, 1)));
    }

    #[tokio::test]
    async fn ticket_of_a_client_is_looked_up_once() {
        let tickets = TicketStore::default();
        answer_lookups(&tickets, &["10.0.0.1"]);
        let ticket = ticket(&tickets, MeshSide::Client, 1);

        let (first, second) = tokio::join!(tickets.resolve(&ticket), tickets.resolve(&ticket));
        assert!(first.is_some() && second.is_some());

        tickets.note_new_filter();
        assert!(tickets.cached(&ticket).is_some());
    }

    #[tokio::test]
    async fn ticket_that_changes_its_client_ends_the_connection() {
        let tickets = TicketStore::default();
        answer_lookups(&tickets, &["10.0.0.1", "10.0.0.2"]);
        let ticket = ticket(&tickets, MeshSide::Server, 1);
        assert!(!tickets.resolve(&ticket).await.unwrap().is_outdated);

        tickets.note_new_filter();
        let resolved = tickets.resolve(&ticket).await.unwrap();
        assert!(resolved.is_outdated);
        assert_eq!(resolved.info().client_name, "10.0.0.1");
    }
}
