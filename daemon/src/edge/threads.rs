//! Elects the host that announces each edge (public) address on its link. One thread finds each address's interface; the other
//! runs the elections and answers ARP and neighbour discovery. They exist only while this host is a
//! candidate for an address. A busy director does not delay them.
//!
//! The director's *orders* list the addresses that this host may announce. For each, `turn` is the host's rank among the candidates,
//! and `is_surplus` asks it to hand the address over once it is idle. `reach` is the number of other members that it reaches.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use overlay_director::elections::{ElectionOrders, ElectionOutcome, ElectionOutcomes};
use overlay_forwarder::neighbours::{NeighbourSocket, wait};
use overlay_services::edge::{AddressCandidacy, AnnouncerStatus, EdgeAnnouncer};
use overlay_wire::HostId;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::links::{self, AddressBalancer, AnnounceLink};

/// The interval between scans of routes and interfaces.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The addresses that a host announces: since when, and how many conflicts it has met.
pub(crate) type AnnouncedAddresses = BTreeMap<IpAddr, (Instant, u32)>;

/// The state shared by the driver and both threads.
#[derive(Debug)]
struct ElectionShared {
    input: Mutex<ElectionInput>,
    /// A datagram on it wakes the thread of the elections.
    wake: UnixDatagram,
    /// Since when each address is announced.
    announced: Mutex<BTreeMap<IpAddr, Instant>>,
}

#[derive(Debug, Clone, Default)]
struct ElectionInput {
    orders: ElectionOrders,
    announce_links: BTreeMap<IpAddr, AnnounceLink>,
    hand_over: Option<IpAddr>,
    is_stopping: bool,
    /// Whether another daemon on this host goes on announcing the addresses.
    has_successor: bool,
}

impl ElectionShared {
    fn change(&self, change: impl FnOnce(&mut ElectionInput)) {
        change(&mut self.input.lock());
        // A full socket wakes it too.
        let _ = self.wake.send(&[0]);
    }
}

/// The handle to the threads. Dropping it releases all addresses, unless they are left to a successor.
#[derive(Debug)]
pub(crate) struct ElectionThreads {
    shared: Arc<ElectionShared>,
    elections: Option<JoinHandle<()>>,
    scanner: JoinHandle<()>,
}

impl ElectionThreads {
    /// Starts the threads. `mark` is that of the daemon's sockets, and `inherited` are the addresses that a predecessor announced.
    ///
    /// # Errors
    /// When no descriptor or thread is left.
    pub(crate) fn start(
        host: HostId,
        mark: u32,
        outcomes: watch::Sender<ElectionOutcomes>,
        inherited: AnnouncedAddresses,
    ) -> io::Result<Self> {
        let (wake, wake_receiver) = UnixDatagram::pair()?;
        wake.set_nonblocking(true)?;
        wake_receiver.set_nonblocking(true)?;
        let shared = Arc::new(ElectionShared { input: Mutex::default(), wake, announced: Mutex::default() });
        let (first, second) = (Arc::clone(&shared), Arc::clone(&shared));
        let scanner = std::thread::Builder::new().name("edge-links".into()).spawn(move || scan_links(&first, mark))?;
        let mut threads = Self { shared, elections: None, scanner };
        let announcer = EdgeAnnouncer::new(host, Instant::now());
        let elections = ElectionLoop {
            announcer,
            sockets: BTreeMap::new(),
            base_outcomes: BTreeMap::new(),
            inherited: Some(inherited),
        };
        let run = move || elections.run(&second, &wake_receiver, &outcomes);
        threads.elections = Some(std::thread::Builder::new().name("edge".into()).spawn(run)?);
        Ok(threads)
    }

    /// Whether both threads run.
    pub(crate) fn is_running(&self) -> bool {
        !self.scanner.is_finished() && self.elections.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Since when this host has announced an address.
    pub(crate) fn announced_since(&self, address: IpAddr) -> Option<Instant> {
        self.shared.announced.lock().get(&address).copied()
    }

    /// Keeps the addresses from being released at the end, because another daemon on this host announces them.
    pub(crate) fn leave_to_successor(&self) {
        self.shared.input.lock().has_successor = true;
    }

    /// Replaces the set of addresses for which this host is a candidate.
    pub(crate) fn order(&self, orders: ElectionOrders) {
        let (is_same, has_same_addresses) = {
            let known = &self.shared.input.lock().orders;
            (*known == orders, known.addresses.keys().eq(orders.addresses.keys()))
        };
        if !is_same {
            self.shared.change(|input| input.orders = orders);
        }
        if !has_same_addresses {
            self.scanner.thread().unpark();
        }
    }
}

impl Drop for ElectionThreads {
    fn drop(&mut self) {
        self.shared.change(|input| input.is_stopping = true);
        self.scanner.thread().unpark();
        let _ = self.elections.take().map(JoinHandle::join);
    }
}

fn scan_links(shared: &ElectionShared, mark: u32) {
    let mut balancer = AddressBalancer::default();
    loop {
        let ElectionInput { orders, announce_links: before, is_stopping, .. } = shared.input.lock().clone();
        if is_stopping {
            return;
        }
        let announce_links = links::announce_links(&orders.addresses.keys().copied().collect::<Vec<_>>(), mark);
        if announce_links != before {
            shared.change(|input| input.announce_links = announce_links);
        }
        let surplus: Vec<IpAddr> = orders.addresses.iter().filter(|(_, it)| it.is_surplus).map(|(at, _)| *at).collect();
        if let Some(address) = balancer.choose(&surplus, Instant::now()) {
            shared.change(|input| input.hand_over = Some(address));
        }
        std::thread::park_timeout(SCAN_INTERVAL);
    }
}

struct ElectionLoop {
    announcer: EdgeAnnouncer,
    /// Sockets by interface index and whether they are IPv4.
    sockets: BTreeMap<(u32, bool), NeighbourSocket>,
    /// Each address's outcome, before the announcer's current role is filled in.
    base_outcomes: ElectionOutcomes,
    /// The addresses that a predecessor announced, until the first scan. Its outcomes stay active until then.
    inherited: Option<AnnouncedAddresses>,
}

impl ElectionLoop {
    fn run(
        mut self,
        shared: &ElectionShared,
        wake_receiver: &UnixDatagram,
        outcomes: &watch::Sender<ElectionOutcomes>,
    ) {
        let mut roles = Vec::new();
        loop {
            let is_woken = std::iter::from_fn(|| wake_receiver.recv(&mut [0]).ok()).count() > 0;
            if is_woken {
                let input = {
                    let mut input = shared.input.lock();
                    ElectionInput { hand_over: input.hand_over.take(), ..input.clone() }
                };
                if input.is_stopping {
                    if !input.has_successor {
                        self.announcer.set_candidacies(&BTreeMap::new(), 0, Instant::now());
                    }
                    return self.transmit();
                }
                self.apply(&input);
            }
            for ((link, _), socket) in &self.sockets {
                socket.receive().iter().for_each(|frame| self.announcer.handle_frame(*link, frame, Instant::now()));
            }
            self.announcer.handle_timeout(Instant::now());
            self.transmit();
            if self.inherited.is_none() && (is_woken || !self.announcer.statuses().eq(roles.iter().copied())) {
                *shared.announced.lock() = self.announcer.tenures().collect();
                roles = self.announcer.statuses().collect();
                let next = self.outcomes();
                outcomes.send_if_modified(|known| std::mem::replace(known, next) != *known);
            }
            let left = self.announcer.poll_timeout().map(|due| due.saturating_duration_since(Instant::now()));
            wait(self.sockets.values(), wake_receiver.as_raw_fd(), left.unwrap_or(Duration::MAX));
        }
    }

    fn apply(&mut self, input: &ElectionInput) {
        let (mut candidacies, mut listening) = (BTreeMap::new(), BTreeMap::<_, Vec<IpAddr>>::new());
        self.base_outcomes.clear();
        for (address, order) in &input.orders.addresses {
            let outcome = match input.announce_links.get(address) {
                None => continue,
                Some(AnnounceLink::AlreadyConfigured) => ElectionOutcome::Own,
                Some(AnnounceLink::Unavailable(why)) => ElectionOutcome::Unfit(why.clone()),
                Some(AnnounceLink::Link(interface)) => {
                    let key = (interface.index, address.is_ipv4());
                    let opened = match self.sockets.entry(key) {
                        Entry::Occupied(_) => Ok(()),
                        Entry::Vacant(entry) => NeighbourSocket::open(key.0, *address).map(|it| _ = entry.insert(it)),
                    };
                    match opened {
                        Ok(()) => {
                            candidacies.insert(
                                *address,
                                AddressCandidacy { link: key.0, mac: interface.mac, turn: order.turn },
                            );
                            listening.entry(key).or_default().push(*address);
                            ElectionOutcome::OnLink(interface.name.clone(), AnnouncerStatus::Standby)
                        }
                        Err(error) => {
                            ElectionOutcome::Unfit(format!("no packet socket opens on {}: {error}", interface.name))
                        }
                    }
                }
            };
            self.base_outcomes.insert(*address, outcome);
        }
        let now = Instant::now();
        self.announcer.set_candidacies(&candidacies, input.orders.reach, now);
        for (address, (since, conflicts)) in
            self.inherited.take_if(|_| !input.announce_links.is_empty()).unwrap_or_default()
        {
            self.announcer.resume(address, since, conflicts, now);
        }
        input.hand_over.into_iter().for_each(|address| self.announcer.release(address, now));
        // Send the release frames now, because their sockets may be closed next.
        self.transmit();
        self.sockets.retain(|key, socket| {
            let Some(addresses) = listening.get(key) else { return false };
            if let Err(error) = socket.listen_for(addresses) {
                tracing::warn!(cause = %error, "requests for an IPv6 edge address may not arrive");
            }
            true
        });
    }

    fn transmit(&mut self) {
        while let Some((link, frame)) = self.announcer.poll_transmit() {
            // The election copes with lost frames.
            let _ = self.sockets.get(&(link, frame.address.is_ipv4())).map(|socket| socket.send(&frame));
        }
    }

    fn outcomes(&self) -> ElectionOutcomes {
        let mut outcomes = self.base_outcomes.clone();
        for (address, role) in self.announcer.statuses() {
            if let Some(ElectionOutcome::OnLink(_, known)) = outcomes.get_mut(&address) {
                *known = role;
            }
        }
        outcomes
    }
}
