//! This host's address as seen from outside: what members report, which reports are trusted, and whether there is a
//! NAT.
//!
//! Every reply to a probe includes the address that the probe came from. An address that is not local is published
//! along with the local ones if two members report it, or if it comes from the only member that reports a non-local
//! address. It stays published for as long as that is true. At worst, a lying member can make others send first
//! contacts to an address that does not answer, because an address is used only after the host has replied from it with
//! its own keys.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_wire::HostId;

use super::outbox::Outbox;
use super::peers::GossipPeers;
use super::saved::{SavedReflexive, before};
use super::view::{GossipEvent, MemberState};
use crate::rib::Rib;

/// How many reports are kept, one per member. The oldest report of a local address is evicted first, then the oldest
/// overall.
const MAX_REPORTS: usize = 16;
/// The most addresses in a request to punch. A symmetric NAT has one for each member, and none of them helps.
const MAX_HINTS: usize = 4;
/// Reports older than this are ignored.
const REPORT_LIFE: Duration = Duration::from_secs(300);
/// The minimum interval between two changes to the published addresses.
const CHANGE_GAP: Duration = Duration::from_secs(10);

/// Whether addresses seen from outside are published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReflexiveUse {
    /// They are ignored, because this host's addresses are configured explicitly.
    #[default]
    Ignore,
    /// They are published once the reports are credible.
    Publish,
}

#[derive(Debug, Clone, Copy)]
struct AddressReport {
    host: HostId,
    address: SocketAddr,
    at: Instant,
}

/// The members' reports, and the conclusions drawn from them.
#[derive(Debug, Default)]
pub(super) struct ReflexiveAddresses {
    mode: ReflexiveUse,
    /// This host's own addresses.
    local: BTreeSet<IpAddr>,
    /// Newest last.
    reports: VecDeque<AddressReport>,
    outside: ExternalView,
    next_change: Option<Instant>,
}

/// The conclusions drawn from the reports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct ExternalView {
    /// At most one address per family.
    endpoints: Vec<SocketAddr>,
    behind_nat: bool,
}

impl ReflexiveAddresses {
    pub(super) fn save(&self, now: Instant) -> SavedReflexive {
        SavedReflexive {
            publishes: self.mode == ReflexiveUse::Publish,
            local: self.local.clone(),
            reports: self
                .reports
                .iter()
                .map(|it| (it.host, it.address, now.saturating_duration_since(it.at)))
                .collect(),
            endpoints: self.outside.endpoints.clone(),
            behind_nat: self.outside.behind_nat,
        }
    }

    pub(super) fn load(saved: &SavedReflexive, now: Instant) -> Self {
        let report = |&(host, address, age): &(HostId, SocketAddr, Duration)| AddressReport {
            host,
            address,
            at: before(now, age),
        };
        Self {
            mode: if saved.publishes { ReflexiveUse::Publish } else { ReflexiveUse::Ignore },
            local: saved.local.clone(),
            reports: saved.reports.iter().take(MAX_REPORTS).map(report).collect(),
            outside: ExternalView {
                endpoints: saved.endpoints.iter().take(2).copied().collect(),
                behind_nat: saved.behind_nat,
            },
            next_change: None,
        }
    }

    /// The addresses to publish in addition to the local ones.
    pub(super) fn endpoints(&self) -> &[SocketAddr] {
        &self.outside.endpoints
    }

    /// Every address that a member has reported lately, newest first. They are only hints, so one report is enough.
    pub(super) fn reported(&self, now: Instant) -> Vec<SocketAddr> {
        let mut seen = BTreeSet::new();
        let recent = self.reports.iter().rev().filter(|it| now.saturating_duration_since(it.at) < REPORT_LIFE);
        recent.map(|report| report.address).filter(|address| seen.insert(*address)).take(MAX_HINTS).collect()
    }

    pub(super) fn is_behind_nat(&self) -> bool {
        self.outside.behind_nat
    }

    /// Whether an address is this host's own; `own` are the endpoints that it publishes as such.
    pub(super) fn is_own(&self, address: SocketAddr, own: &[SocketAddr]) -> bool {
        let is_port_of_own = || own.iter().any(|own| own.port() == address.port());
        own.contains(&address) || (self.local.contains(&address.ip()) && is_port_of_own())
    }

    fn report(&mut self, host: HostId, address: SocketAddr, own: &[SocketAddr], now: Instant) {
        // A member that sees a new address is the first to know that the NAT has changed. Others repeat the old one if it still holds.
        let former = self.reports.iter().find(|it| it.host == host && it.address.is_ipv4() == address.is_ipv4());
        if let Some(former) = former.map(|it| it.address).filter(|it| *it != address && !self.is_own(address, own)) {
            self.reports.retain(|report| report.address != former);
        }
        self.reports.retain(|report| report.host != host && now.saturating_duration_since(report.at) < REPORT_LIFE);
        if self.reports.len() >= MAX_REPORTS {
            // In a large cluster, reports from our own network would otherwise crowd out the few from outside.
            let least = self.reports.iter().position(|report| self.is_own(report.address, own)).unwrap_or(0);
            self.reports.remove(least);
        }
        self.reports.push_back(AddressReport { host, address, at: now });
    }

    pub(super) fn forget(&mut self, host: HostId) {
        self.reports.retain(|report| report.host != host);
    }

    /// Draws conclusions from the reports of members that are present. If none of them has reported, nothing changes.
    fn evaluate_reports(&self, own: &[SocketAddr], is_present: impl Fn(HostId) -> bool) -> ExternalView {
        if !self.reports.iter().any(|report| is_present(report.host)) {
            return self.outside.clone();
        }
        let mut outside = ExternalView::default();
        for ipv4 in [true, false] {
            let is_foreign =
                |report: &&AddressReport| report.address.is_ipv4() == ipv4 && !self.is_own(report.address, own);
            let (there, gone): (Vec<&AddressReport>, Vec<&AddressReport>) =
                self.reports.iter().filter(is_foreign).partition(|report| is_present(report.host));
            // Members in our own network cannot overrule the only outside member, which may be back soon.
            let foreign = if there.is_empty() { gone } else { there };
            let mut votes: BTreeMap<SocketAddr, u32> = BTreeMap::new();
            foreign.into_iter().for_each(|report| *votes.entry(report.address).or_default() += 1);
            let reporters: u32 = votes.values().sum();
            outside.behind_nat |= reporters > 0;
            let is_believed =
                |address: &SocketAddr| votes.get(address).is_some_and(|count| *count >= 2 || reporters == 1);
            // If members see several outside addresses, the majority among the latest reports changes constantly.
            let published = self.outside.endpoints.iter().find(|address| is_believed(address));
            let most = votes.iter().max_by_key(|(address, count)| (**count, Reverse(**address))).map(|(most, _)| most);
            outside.endpoints.extend(published.or(most.filter(|most| is_believed(most))));
        }
        outside
    }

    /// Replaces this host's own addresses and forgets all reports. Returns whether the HOST record changes.
    pub(super) fn set_local(&mut self, local: BTreeSet<IpAddr>, mode: ReflexiveUse) -> bool {
        if self.local == local && self.mode == mode {
            return false;
        }
        let before = std::mem::replace(self, Self { local, mode, ..Self::default() });
        before.outside != ExternalView::default()
    }

    /// Accepts a member's report, unless the address is useless to others or inside the overlay.
    pub(super) fn observe(&mut self, host: HostId, address: SocketAddr, own: &[SocketAddr], rib: &Rib, now: Instant) {
        let ip = address.ip();
        if self.mode == ReflexiveUse::Publish
            && address.port() != 0
            && is_reachable_from_elsewhere(ip)
            && !rib.is_in_subnet(ip)
        {
            self.report(host, address, own, now);
        }
    }

    /// Re-evaluates the reports. Returns whether the HOST record changes.
    pub(super) fn update(
        &mut self,
        peers: &GossipPeers,
        outbox: &mut Outbox,
        own: &[SocketAddr],
        now: Instant,
    ) -> bool {
        if self.mode == ReflexiveUse::Ignore || self.next_change.is_some_and(|at| now < at) {
            return false;
        }
        // A member without a direct path cannot correct its report.
        let answers = |state| matches!(state, MemberState::Up | MemberState::Suspect);
        let is_present =
            |host: HostId| peers.get(&host).is_some_and(|peer| answers(peer.state) && peer.indirect.in_use.is_none());
        let outside = self.evaluate_reports(own, is_present);
        if outside == self.outside {
            return false;
        }
        let new: Vec<SocketAddr> =
            outside.endpoints.iter().filter(|address| !self.outside.endpoints.contains(address)).copied().collect();
        self.outside = outside;
        self.next_change = Some(now + CHANGE_GAP);
        new.into_iter().for_each(|address| outbox.emit(GossipEvent::ReflexiveAddress { address }));
        true
    }
}

/// Whether other hosts could reach an address at all: it is not loopback, link-local, multicast or unspecified.
#[must_use]
pub fn is_reachable_from_elsewhere(ip: IpAddr) -> bool {
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || link_local)
}

/// Whether an address is meaningful only within its own network: RFC 1918, RFC 6598 (carrier-grade NAT) and RFC 4193.
#[must_use]
pub fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..=127, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "10.0.0.2:51821";

    fn own() -> [SocketAddr; 1] {
        [OWN.parse().expect("an address")]
    }

    fn judged(reports: &[(u8, &str)]) -> ExternalView {
        let mut reflexive = ReflexiveAddresses::default();
        let (own, now) = (own(), Instant::now());
        for (host, address) in reports {
            reflexive.report(HostId([*host; 16]), address.parse().expect("an address"), &own, now);
        }
        reflexive.evaluate_reports(&own, |_| true)
    }

    fn endpoints(reports: &[(u8, &str)]) -> Vec<String> {
        judged(reports).endpoints.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn private_addresses_are_told_from_others() {
        let is_private = |ip: &str| super::is_private(ip.parse().expect("an address"));
        for ip in ["10.0.0.5", "172.31.255.1", "192.168.1.1", "100.64.0.1", "100.127.0.1", "fd42::1"] {
            assert!(is_private(ip), "{ip}");
        }
        for ip in ["172.32.0.1", "100.63.0.1", "100.128.0.1", "203.0.113.5", "2001:db8::1", "fe80::1"] {
            assert!(!is_private(ip), "{ip}");
        }
    }

    #[test]
    fn own_address_is_no_nat() {
        assert_eq!(judged(&[(1, OWN), (2, OWN)]), ExternalView::default());
    }

    #[test]
    fn two_that_agree_or_the_only_one_are_believed() {
        let outside = "203.0.113.5:51821";
        assert_eq!(endpoints(&[(1, outside), (2, outside)]), [outside]);
        assert_eq!(endpoints(&[(1, outside)]), [outside]);
        // Members in the same network see the local address, which says nothing about the outside.
        assert_eq!(endpoints(&[(1, outside), (2, OWN), (3, OWN)]), [outside]);
    }

    #[test]
    fn one_that_says_otherwise_than_two_is_not_believed() {
        let (outside, lie) = ("203.0.113.5:51821", "198.51.100.66:53");
        assert_eq!(endpoints(&[(1, outside), (2, outside), (3, lie)]), [outside]);
        assert_eq!(endpoints(&[(3, lie), (1, outside)]), [] as [&str; 0]);
        // A member gets one vote, however often it reports.
        assert_eq!(endpoints(&[(1, outside), (3, lie), (3, lie), (3, lie)]), [] as [&str; 0]);
    }

    #[test]
    fn member_that_sees_a_new_address_outranks_those_that_saw_the_old_one() {
        let (old, new) = ("203.0.113.5:51821", "203.0.113.77:51821");
        assert_eq!(endpoints(&[(1, old), (2, old), (3, old), (1, new)]), [new]);
        assert_eq!(endpoints(&[(1, old), (2, old), (3, old), (1, new), (2, old), (3, old)]), [old]);
    }

    #[test]
    fn only_member_outside_is_believed_while_it_is_gone_too() {
        let mut reflexive = ReflexiveAddresses::default();
        let (own, now, outside) = (own(), Instant::now(), "203.0.113.5:51821".parse().expect("an address"));
        for (host, address) in [(1, outside), (2, own[0])] {
            reflexive.report(HostId([host; 16]), address, &own, now);
        }
        let judged = reflexive.evaluate_reports(&own, |host| host == HostId([2; 16]));
        assert_eq!(judged, ExternalView { endpoints: vec![outside], behind_nat: true });
        // A report from a member that is present takes precedence.
        let other = "198.51.100.5:51821".parse().expect("an address");
        reflexive.report(HostId([3; 16]), other, &own, now);
        assert_eq!(reflexive.evaluate_reports(&own, |host| host != HostId([1; 16])).endpoints, [other]);
    }

    #[test]
    fn another_port_for_each_member_is_a_nat_without_an_address() {
        let found = judged(&[(1, "203.0.113.5:1025"), (2, "203.0.113.5:1026"), (3, "203.0.113.5:1027")]);
        assert_eq!(found, ExternalView { endpoints: Vec::new(), behind_nat: true });
    }

    #[test]
    fn families_are_judged_apart() {
        let (v4, v6) = ("203.0.113.5:51821", "[2001:db8::5]:51821");
        assert_eq!(endpoints(&[(1, v4), (2, v6)]), [v4, v6]);
    }

    #[test]
    fn reports_are_bounded_and_the_oldest_go_first() {
        let mut reflexive = ReflexiveAddresses::default();
        let (own, now) = (own(), Instant::now());
        for host in 0..=255 {
            reflexive.report(HostId([host; 16]), own[0], &own, now);
        }
        assert_eq!(reflexive.reports.len(), MAX_REPORTS);
        reflexive.report(HostId([1; 16]), own[0], &own, now + REPORT_LIFE);
        assert_eq!(reflexive.reports.len(), 1);
    }
}
