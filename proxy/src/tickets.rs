//! The tickets that the mesh's proxy holds: whom each stands for, and the connections and counters that belong to it.
//!
//! The daemon is asked when a ticket first connects, and on the server's side again whenever the filter has changed.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use overlay_control::api::{PoolInstance, TicketInfo, caller_key};
use overlay_wire::mesh::Side;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::observe::{Observers, Series};
use crate::upstream::{ClientPool, Instance, Member, Pool};

/// How long a ticket without connections is kept, for a client that opens one for each request. It is far less than the time after
/// which the daemon could give the address another meaning.
const IDLE_MS: u64 = 3000;
/// The new tickets after which the unused ones are dropped at once. Each may have idle connections to instances.
const MAX_NEW: usize = 128;

/// A ticket's address, and the place for the daemon's answer.
pub(crate) type Question = (IpAddr, oneshot::Sender<Option<TicketInfo>>);

#[derive(Debug, Default)]
pub(crate) struct Tickets {
    /// With the number of those that are new since the last sweep.
    held: Mutex<(HashMap<IpAddr, Arc<Ticket>>, usize)>,
    /// Counts the changes of the filter that the daemon has told.
    filter: AtomicU64,
    /// The way to the thread that asks. A ticket has one question at a time, so they are bounded like the connections.
    pub(crate) questions: OnceLock<mpsc::UnboundedSender<Question>>,
}

#[derive(Debug)]
pub(crate) struct Ticket {
    address: IpAddr,
    pub(crate) side: Side,
    /// Its meaning, with the count of the filter's changes from before that was asked.
    told: ArcSwapOption<(TicketInfo, u64)>,
    asking: tokio::sync::Mutex<()>,
    used_ms: AtomicU64,
    pub(crate) client_pool: ClientPool,
    /// On the server's side, the instance.
    pool: OnceLock<Arc<Pool>>,
    /// Its counters, by service.
    series: Mutex<Vec<(Box<str>, Arc<Series>)>>,
}

/// A ticket with its meaning at one moment.
#[derive(Debug, Clone)]
pub(crate) struct Visit {
    pub(crate) ticket: Arc<Ticket>,
    told: Arc<(TicketInfo, u64)>,
    /// Whether the meaning is outdated, so that the connection has to end.
    pub(crate) is_last: bool,
}

impl Tickets {
    /// The ticket at an address; `None` for any other address.
    pub(crate) fn get(&self, address: IpAddr, now_ms: u64) -> Option<Arc<Ticket>> {
        let (side, (held, new)) = (Side::of(address)?, &mut *self.held.lock());
        if *new >= MAX_NEW {
            held.retain(|_, ticket| Arc::strong_count(ticket) > 1);
            *new = 0;
        }
        let ticket = held.entry(address).or_insert_with(|| {
            *new += 1;
            let (told, asking, used_ms, pool, series) = Default::default();
            Arc::new(Ticket {
                address,
                side,
                told,
                asking,
                used_ms,
                client_pool: ClientPool::new(address),
                pool,
                series,
            })
        });
        ticket.used_ms.store(now_ms, Relaxed);
        Some(Arc::clone(ticket))
    }

    /// Notes that the checks of the server's side have to be asked for again.
    pub(crate) fn note_new_filter(&self) {
        self.filter.fetch_add(1, Relaxed);
    }

    /// A ticket's meaning, if it is known and current.
    pub(crate) fn known(&self, ticket: &Arc<Ticket>) -> Option<Visit> {
        let told = ticket
            .told
            .load_full()
            .filter(|told| ticket.side == Side::Client || told.1 == self.filter.load(Relaxed))?;
        Some(Visit { ticket: Arc::clone(ticket), told, is_last: false })
    }

    /// The same, from the daemon if necessary. `None` if the ticket is not valid, or the daemon does not answer.
    pub(crate) async fn ask(&self, ticket: &Arc<Ticket>) -> Option<Visit> {
        let _turn = ticket.asking.lock().await;
        if let Some(visit) = self.known(ticket) {
            return Some(visit);
        }
        let (filter, (answer, answered)) = (self.filter.load(Relaxed), oneshot::channel());
        self.questions.get()?.send((ticket.address, answer)).ok()?;
        let info = answered.await.ok()??;
        // The connections and counters belong to the first meaning. A restarted daemon no longer knows a client that the service
        // address hides, and that connection ends after this request.
        let is_other = |old: &Arc<(TicketInfo, u64)>| (old.0.client, old.0.called) != (info.client, info.called);
        if let Some(told) = ticket.told.load_full().filter(is_other) {
            return Some(Visit { ticket: Arc::clone(ticket), told, is_last: true });
        }
        let told = Arc::new((info, filter));
        ticket.told.store(Some(Arc::clone(&told)));
        Some(Visit { ticket: Arc::clone(ticket), told, is_last: false })
    }

    /// Closes idle connections, and forgets the tickets that are not in use.
    pub(crate) fn sweep(&self, now_ms: u64) {
        let kept: Vec<Arc<Ticket>> = {
            let (held, new) = &mut *self.held.lock();
            *new = 0;
            held.retain(|_, ticket| Arc::strong_count(ticket) > 1 || now_ms < ticket.used_ms.load(Relaxed) + IDLE_MS);
            held.values().cloned().collect()
        };
        kept.iter().for_each(|ticket| ticket.client_pool.sweep(now_ms));
    }
}

impl Visit {
    pub(crate) fn info(&self) -> &TicketInfo {
        &self.told.0
    }

    /// On the server's side, a pool with the instance that was called.
    pub(crate) fn own_pool(&self) -> Option<&Arc<Pool>> {
        let make = || {
            let TicketInfo { called, called_name, .. } = self.info();
            let told =
                PoolInstance { address: *called, host: "this host".to_owned(), id: called_name.clone(), weight: 1 };
            let pool = Pool::default();
            pool.members.store(Arc::new(vec![Member { instance: Arc::new(Instance::new(&told)), weight: 1 }]));
            Arc::new(pool)
        };
        (self.ticket.side == Side::Server).then(|| self.ticket.pool.get_or_init(make))
    }

    /// The name under which requests that a rule sends to a service are counted.
    pub(crate) fn service<'a>(&'a self, routed_to: &'a str) -> &'a str {
        if self.ticket.side == Side::Server { &self.info().called_name } else { routed_to }
    }

    /// The counters of this client's requests to that service.
    pub(crate) fn series(&self, routed_to: &str, observers: &Observers) -> Arc<Series> {
        let (service, mut all) = (self.service(routed_to), self.ticket.series.lock());
        if let Some((_, series)) = all.iter().find(|(name, _)| **name == *service) {
            return Arc::clone(series);
        }
        let series = observers.metrics.series(&caller_key(self.ticket.side, &self.info().client_name), service);
        all.push((service.into(), Arc::clone(&series)));
        series
    }
}
