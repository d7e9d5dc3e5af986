//! Resolves endpoints that are given as names: at the start, and again while nothing answers at the last address.
//! This host's own names are resolved at a fixed interval.
//!
//! The resolver can take half a minute and cannot be cancelled, so each lookup has its own thread, a few at a
//! time. A result triggers a scan of the underlay, which picks it up.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_config::{Config, EndpointOwner, HostName};
use overlay_director::PeerTable;
use overlay_forwarder::peers::TunnelPeerKind;
use overlay_routing::gossip::{Gossip, is_reachable_from_elsewhere};
use tokio::sync::{Notify, mpsc};

use crate::driver::{DriverParts, static_members};
use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;

/// The most concurrent lookups.
const MAX_CONCURRENT_LOOKUPS: usize = 8;
/// The initial and maximum delay between lookups of one name.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(60));
/// The longest delay for this host's own names: half of the usual lifetime of a dynamic DNS record.
const MAX_OWN_BACKOFF: Duration = Duration::from_secs(30);
/// The most addresses of each family that count for a name in `node.endpoints`.
const MAX_PER_FAMILY: usize = 2;
/// The most addresses tried per name.
const MAX_ADDRESSES: usize = 8;
/// Silence after which a foreign peer may have moved. WireGuard sessions last three minutes.
const FOREIGN_SILENCE: Duration = Duration::from_secs(180);

/// The result of a lookup.
type LookupResult = (HostName, Result<Vec<SocketAddr>, String>);

/// The state of the peers behind a name, which decides when it is looked up. If several apply, the last variant wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PeerActivity {
    /// They answer: nothing is looked up.
    Responsive,
    /// They are quiet, perhaps for lack of traffic: the address is kept if the name still resolves to it.
    Idle,
    /// The name is this host's own, so no peer is behind it: it is looked up regularly.
    Own,
    /// They do not answer: another address that the name has is tried.
    Silent,
}

#[derive(Debug, Default)]
pub(super) struct EndpointLookups {
    names: BTreeMap<HostName, NameResolution>,
    answers: Option<(mpsc::Sender<LookupResult>, mpsc::Receiver<LookupResult>)>,
}

#[derive(Debug)]
struct NameResolution {
    activity: PeerActivity,
    address: Option<SocketAddr>,
    /// The last addresses that other hosts could use, as [`select`] chooses them.
    selected: Vec<SocketAddr>,
    /// The reason why the last lookup gave no such address.
    failure: Option<String>,
    is_in_flight: bool,
    next: Instant,
    backoff: Duration,
}

impl EndpointLookups {
    /// The current address of a name.
    fn address(&self, name: &HostName) -> Option<SocketAddr> {
        self.names.get(name)?.address
    }

    /// The last usable addresses of a name in `node.endpoints`.
    pub(super) fn selected(&self, name: &HostName) -> &[SocketAddr] {
        self.names.get(name).map_or(&[], |known| &known.selected)
    }

    /// The reason why the last lookup of a name gave no usable address.
    pub(super) fn failure(&self, name: &HostName) -> Option<&str> {
        self.names.get(name)?.failure.as_deref()
    }

    /// The names to look up now. Names not in `needed` are forgotten.
    fn due(&mut self, needed: &BTreeMap<HostName, PeerActivity>, now: Instant) -> Vec<HostName> {
        self.names.retain(|name, known| needed.contains_key(name) || known.is_in_flight);
        for (name, activity) in needed {
            let known = self.names.entry(name.clone()).or_insert(NameResolution {
                activity: *activity,
                address: None,
                is_in_flight: false,
                next: now,
                backoff: BACKOFF.0,
                selected: Vec::new(),
                failure: None,
            });
            known.activity = *activity;
            if *activity == PeerActivity::Responsive && known.address.is_some() {
                known.backoff = BACKOFF.0;
            }
        }
        let in_flight = self.names.values().filter(|known| known.is_in_flight).count();
        let is_due = |known: &NameResolution| {
            !known.is_in_flight
                && known.next <= now
                && (known.activity != PeerActivity::Responsive || known.address.is_none())
        };
        let mut due: Vec<_> = self.names.iter_mut().filter(|(_, known)| is_due(known)).collect();
        // Members choose their names, and slow ones must not keep the others waiting for ever.
        due.sort_by_key(|(_, known)| known.next);
        due.truncate(MAX_CONCURRENT_LOOKUPS.saturating_sub(in_flight));
        due.into_iter()
            .map(|(name, known)| {
                known.is_in_flight = true;
                name.clone()
            })
            .collect()
    }

    /// Stores a lookup result. `is_fit` says whether an address is usable as an endpoint.
    fn store_result(&mut self, found: LookupResult, is_fit: impl Fn(SocketAddr) -> bool, now: Instant) {
        let (name, found) = found;
        let Some(known) = self.names.get_mut(&name) else { return };
        known.is_in_flight = false;
        known.next = now + known.backoff;
        let longest = if known.activity == PeerActivity::Own { MAX_OWN_BACKOFF } else { BACKOFF.1 };
        known.backoff = (known.backoff * 2).min(longest);
        let mut addresses = match found {
            Ok(addresses) => addresses,
            // A failed lookup keeps the last address.
            Err(why) => {
                known.failure = Some(why);
                return;
            }
        };
        addresses.retain(|address| is_fit(*address));

        let selected = select(addresses.iter().copied());
        if selected.is_empty() {
            known.failure = Some("it has no address outside the overlay that another host could reach".to_owned());
        } else {
            known.selected = selected;
            known.failure = None;
        }

        addresses.truncate(MAX_ADDRESSES);
        let at = addresses.iter().position(|address| Some(*address) == known.address);
        let next = match (at, known.activity) {
            (Some(at), PeerActivity::Silent) => addresses.get((at + 1) % addresses.len()),
            (Some(at), _) => addresses.get(at),
            (None, _) => addresses.first(),
        };
        known.address = next.copied().or(known.address);
    }

    /// Applies lookup results, and resolves the names of silent peers again. `advertised_names` are the needed names of
    /// `node.endpoints`, here and on members.
    pub(super) fn resolve_names(
        &mut self,
        parts: &DriverParts,
        gossip: &mut Gossip,
        advertised_names: BTreeMap<HostName, PeerActivity>,
        now: Instant,
    ) {
        let config = parts.settings.config.load_full();
        while let Some(found) = self.answers.as_mut().and_then(|(_, answers)| answers.try_recv().ok()) {
            self.store_result(found, |address| config.is_underlay(address.ip()), now);
        }
        let mut needed = activities(&parts.gossip_view, &parts.packet_path, &parts.peer_table, &config, now);
        for (name, activity) in advertised_names {
            let worst = needed.entry(name).or_insert(activity);
            *worst = activity.max(*worst);
        }
        if needed.is_empty() && self.names.is_empty() {
            return;
        }
        let due = self.due(&needed, now);
        let (answer, _) = self.answers.get_or_insert_with(|| mpsc::channel(2 * MAX_CONCURRENT_LOOKUPS));
        for name in due {
            spawn_lookup(name, answer.clone(), Arc::clone(&parts.director.underlay_changed));
        }
        let mut resolved = (*config).clone();
        if resolved.apply_resolved_names(|name| self.address(name)) {
            if let Err(error) = gossip.set_members(static_members(&resolved), now) {
                tracing::warn!(cause = %error, "members keep the addresses they had");
            }
            parts.settings.config.store(Arc::new(resolved));
        }
    }

    /// Passes gossip the endpoints that the command line set for certified members.
    pub(super) fn set_member_endpoints(&self, parts: &DriverParts, gossip: &mut Gossip, now: Instant) {
        let config = parts.settings.config.load();
        let given = |name: &String| match config.given.get(name)? {
            overlay_config::ConfiguredEndpoint::Address(address) => Some(*address),
            overlay_config::ConfiguredEndpoint::Name(name) => self.address(name),
        };
        let view = parts.gossip_view.view.load();
        let given = view.members.iter().filter_map(|member| Some((member.host, given(&member.name)?))).collect();
        gossip.set_endpoints(&given, now);
    }
}

/// Chooses a few addresses that other hosts could use, IPv4 and IPv6 in turn. The result does not depend on the order of
/// the answer, which many servers rotate.
pub(super) fn select(addresses: impl IntoIterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let usable = addresses.into_iter().filter(|address| is_reachable_from_elsewhere(address.ip().to_canonical()));
    let (v4, v6): (BTreeSet<SocketAddr>, BTreeSet<SocketAddr>) = usable.partition(SocketAddr::is_ipv4);
    (0..MAX_PER_FAMILY).flat_map(|rank| [v4.iter().nth(rank), v6.iter().nth(rank)]).flatten().copied().collect()
}

/// The state of the peers whose endpoints are names.
fn activities(
    gossip_view: &GossipView,
    packet_path: &PacketPath,
    peer_table: &PeerTable,
    config: &Config,
    now: Instant,
) -> BTreeMap<HostName, PeerActivity> {
    let view = gossip_view.view.load();
    let mut needed = BTreeMap::new();
    for (whose, name) in config.names() {
        let activity = match whose {
            EndpointOwner::Member(member) => {
                let is_reached = view.members.iter().any(|view| view.name == member && view.state.is_reachable());
                if is_reached { PeerActivity::Responsive } else { PeerActivity::Silent }
            }
            EndpointOwner::Peer(peer) => {
                let kind = config
                    .peers
                    .iter()
                    .find(|other| other.name == peer)
                    .map(|peer| TunnelPeerKind::foreign(&peer.kind));
                let peer = kind.and_then(|kind| peer_table.find_peer(&kind));
                let heard = peer.map_or(0, |peer| peer.counters.last_rx_ms.load(std::sync::atomic::Ordering::Relaxed));
                let is_heard = packet_path.age_of(heard, now).is_some_and(|age| age < FOREIGN_SILENCE);
                if is_heard { PeerActivity::Responsive } else { PeerActivity::Idle }
            }
        };
        let worst = needed.entry(name.clone()).or_insert(activity);
        *worst = activity.max(*worst);
    }
    needed
}

/// Looks a name up on a thread of its own.
fn spawn_lookup(name: HostName, answer: mpsc::Sender<LookupResult>, wake: Arc<Notify>) {
    let (asked, failure_sender) = (name.clone(), answer.clone());
    let resolve = move || {
        let found = overlay_resolver::lookup(&name.host, name.port).map_err(|error| error.to_string());
        // The receiver is gone when this host leaves its cluster.
        let _ = answer.try_send((name, found));
        wake.notify_one();
    };
    if let Err(error) = std::thread::Builder::new().name("lookup".to_owned()).spawn(resolve) {
        let _ = failure_sender.try_send((asked, Err(error.to_string())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(host: &str) -> HostName {
        HostName { host: host.to_owned(), port: 51821 }
    }

    fn address(last: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, last], 51821))
    }

    struct Bench {
        lookups: EndpointLookups,
        now: Instant,
    }

    impl Bench {
        fn new() -> Self {
            Self { lookups: EndpointLookups::default(), now: Instant::now() }
        }

        /// Scans at this second and lets the resolver answer. Returns whether it was asked.
        fn resolve(&mut self, after: u64, activity: PeerActivity, answer: Result<&[u8], &str>) -> bool {
            self.now += Duration::from_secs(after);
            let due = self.lookups.due(&BTreeMap::from([(name("h2"), activity)]), self.now);
            for asked in &due {
                let found = answer.map(|all| all.iter().map(|last| address(*last)).collect()).map_err(str::to_owned);
                self.lookups.store_result(
                    (asked.clone(), found),
                    |address| address.ip() != self::address(66).ip(),
                    self.now,
                );
            }
            !due.is_empty()
        }

        fn address(&self) -> Option<SocketAddr> {
            self.lookups.address(&name("h2"))
        }
    }

    #[test]
    fn name_is_looked_up_again_while_nobody_answers_and_not_otherwise() {
        let mut bench = Bench::new();
        assert!(bench.resolve(0, PeerActivity::Silent, Ok(&[1])));
        assert_eq!(bench.address(), Some(address(1)));
        assert!(!bench.resolve(3600, PeerActivity::Responsive, Ok(&[2])));
        assert!(bench.resolve(10, PeerActivity::Silent, Ok(&[2])), "it moved");
        assert_eq!(bench.address(), Some(address(2)));
        let asked = (0..3600).filter(|_| bench.resolve(1, PeerActivity::Silent, Ok(&[2]))).count();
        assert!((50..80).contains(&asked), "once a minute in the long run: {asked}");
    }

    #[test]
    fn other_addresses_of_a_silent_member_have_their_turn_and_an_idle_peer_stays() {
        let mut bench = Bench::new();
        let mut seen = |activity| {
            (0..4)
                .map(|_| {
                    assert!(bench.resolve(60, activity, Ok(&[66, 1, 2])));
                    bench.address()
                })
                .collect::<Vec<_>>()
        };
        assert_eq!(seen(PeerActivity::Silent), [1, 2, 1, 2].map(|last| Some(address(last))));
        assert_eq!(seen(PeerActivity::Idle), [2; 4].map(|last| Some(address(last))));
    }

    #[test]
    fn resolver_that_fails_takes_no_address_away_and_is_named() {
        let mut bench = Bench::new();
        assert!(bench.resolve(0, PeerActivity::Silent, Err("no such host")));
        assert_eq!(bench.lookups.failure(&name("h2")), Some("no such host"));
        assert!(bench.resolve(60, PeerActivity::Silent, Ok(&[66])));
        assert!(bench.lookups.failure(&name("h2")).unwrap().contains("outside the overlay"));
        assert!(
            bench.resolve(60, PeerActivity::Silent, Ok(&[1])) && bench.resolve(60, PeerActivity::Silent, Err("away"))
        );
        assert_eq!(bench.address(), Some(address(1)));
        assert_eq!(bench.lookups.selected(&name("h2")), [address(1)]);
    }

    #[test]
    fn own_name_is_looked_up_twice_a_minute() {
        let mut bench = Bench::new();
        let asked = (0..3600).filter(|_| bench.resolve(1, PeerActivity::Own, Ok(&[1]))).count();
        assert!((120..125).contains(&asked), "{asked}");
    }

    #[test]
    fn large_or_hostile_answer_gives_a_few_addresses_of_both_families_in_a_fixed_order() {
        let v6: SocketAddr = "[2001:db8::1]:1".parse().unwrap();
        let hostile = ["127.0.0.1:1", "169.254.0.1:1", "0.0.0.0:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "[fe80::1]:1"];
        let answer = (1..=200).map(address).chain(hostile.map(|text| text.parse().unwrap())).chain([v6]);
        assert_eq!(select(answer.clone()), [address(1), v6, address(2)]);
        assert_eq!(select(answer.clone().rev()), select(answer));
    }

    #[test]
    fn few_names_are_asked_about_at_once_and_all_have_their_turn() {
        let (mut lookups, now) = (EndpointLookups::default(), Instant::now());
        let needed: BTreeMap<HostName, PeerActivity> =
            (0..20).map(|at| (name(&format!("h{at}")), PeerActivity::Silent)).collect();
        let first = lookups.due(&needed, now);
        assert_eq!((first.len(), lookups.due(&needed, now).len()), (MAX_CONCURRENT_LOOKUPS, 0));
        lookups.store_result((first[0].clone(), Ok(vec![address(1)])), |_| true, now);
        let next = lookups.due(&needed, now);
        assert!(next.len() == 1 && !first.contains(&next[0]), "{next:?}");
        assert!(lookups.due(&BTreeMap::new(), now).is_empty());
    }
}
