//! Virtual addresses. Each service has one in each range, which every host derives from the service's name without
//! coordination.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::Prefix;
use overlay_wire::service::ServiceDefinition;
use siphasher::sip::SipHasher13;

use super::{Catalogue, CatalogueService, ServiceAuthor};

/// Addresses at the start of a range that no service gets: the network's own, and some for later.
const RESERVED: u128 = 4;
/// The cooldown of a removed service's address. Clients cache a name for 30 s, and a service's only container may take
/// minutes to come back.
const COOLDOWN: Duration = Duration::from_secs(600);
/// The most services whose addresses can be in cooldown.
const MAX_IN_COOLDOWN: usize = 4096;

/// The addresses of removed services during their cooldown. No other service gets them, so the others keep their
/// addresses and a client that still uses an old address does not reach the wrong service.
///
/// Each host tracks them on its own. A host that started after a service was removed does not know about it, and until
/// the cooldown ends it may have a different address for a service whose name hashes to the same one. That service then
/// moves; otherwise the hosts would disagree for good.
#[derive(Debug, Default)]
pub(crate) struct VipCooldown(BTreeMap<Arc<str>, (Vec<IpAddr>, Instant)>);

impl VipCooldown {
    /// Each service with its addresses and the time that is left.
    pub(crate) fn save(&self, now: Instant) -> Vec<(String, Vec<IpAddr>, Duration)> {
        self.0.iter().map(|(name, it)| (name.to_string(), it.0.clone(), it.1.saturating_duration_since(now))).collect()
    }

    pub(crate) fn load(saved: Vec<(String, Vec<IpAddr>, Duration)>, now: Instant) -> Self {
        Self(saved.into_iter().map(|(name, vips, left)| (name.into(), (vips, now + left.min(COOLDOWN)))).collect())
    }

    /// Compares the previous services with the current ones, and returns the addresses now in cooldown.
    pub(crate) fn handle_services(
        &mut self,
        before: &BTreeMap<Arc<str>, Arc<CatalogueService>>,
        services: &BTreeMap<Arc<str>, CatalogueService>,
        now: Instant,
    ) -> BTreeSet<IpAddr> {
        let has_ended = |name: &Arc<str>| services.get(name).is_none_or(|service| !service.has_vip());
        self.0.retain(|name, (_, until)| *until > now && has_ended(name));
        let ended = before.iter().filter(|(name, service)| !service.vips.is_empty() && has_ended(name));
        for (name, service) in ended.take(MAX_IN_COOLDOWN.saturating_sub(self.0.len())) {
            self.0.entry(Arc::clone(name)).or_insert_with(|| (service.vips.clone(), now + COOLDOWN));
        }
        self.0.values().flat_map(|(addresses, _)| addresses.iter().copied()).collect()
    }

    /// When the next cooldown ends.
    #[must_use]
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.0.values().map(|(_, until)| *until).min()
    }
}

/// Assigns addresses to services: first those that definitions request, then by name. If two services want one address,
/// the one defined earlier gets it, and services without a definition come last. A requested address outside the ranges
/// leads nowhere; it dates from before the ranges changed. An address in cooldown is assigned only on request, or when
/// no other is left.
pub(crate) fn assign(
    services: &mut BTreeMap<Arc<str>, CatalogueService>,
    ranges: &[Prefix],
    cooldown: &BTreeSet<IpAddr>,
) {
    let is_inside = |ip: &IpAddr| ranges.iter().any(|range| range.contains(*ip));
    let mut order: Vec<(bool, u64, Arc<str>)> = services
        .values()
        .filter(|service| service.has_vip())
        .map(|service| {
            let at = service.author.as_ref().map_or(u64::MAX, |author| author.at_ms);
            (!service.definition.vip.iter().any(is_inside), at, Arc::clone(&service.name))
        })
        .collect();
    order.sort();
    let mut taken: BTreeSet<IpAddr> = BTreeSet::new();
    for (_, _, name) in order {
        let Some(service) = services.get_mut(&name) else { continue };
        let asked = service.definition.vip.iter().copied().filter(is_inside);
        let asked: Vec<IpAddr> = asked.filter(|ip| taken.insert(*ip)).collect();
        let missing = ranges.iter().filter(|range| !asked.iter().any(|ip| ip.is_ipv4() == range.is_ipv4()));
        let found: Vec<IpAddr> = missing.filter_map(|range| free(&name, range, &mut taken, cooldown)).collect();
        service.vips = asked.into_iter().chain(found).collect();
        service.vips.sort_unstable();
    }
}

/// Returns the addresses that services would get. Each comes with its name, and with the time of its definition.
pub fn virtual_addresses<'a>(
    definitions: impl Iterator<Item = (&'a str, &'a ServiceDefinition, u64)>,
    ranges: &[Prefix],
) -> BTreeMap<Arc<str>, Vec<IpAddr>> {
    let mut services = BTreeMap::new();
    for (name, definition, at_ms) in definitions {
        let author = ServiceAuthor { node: Arc::default(), at_ms };
        services.insert(name.into(), CatalogueService::new(name, definition.clone(), Some(author), Vec::new(), None));
    }

    assign(&mut services, ranges, &BTreeSet::new());
    services.into_iter().map(|(name, service)| (name, service.vips)).collect()
}

impl Catalogue {
    /// Adjusts a service's new definition so that it keeps its addresses. It requests them explicitly if, being the
    /// newest definition, it would lose them to another service whose name hashes to the same ones.
    #[must_use]
    pub fn with_stable_vips(&self, name: &str, definition: ServiceDefinition, ranges: &[Prefix]) -> ServiceDefinition {
        let Some(known) = self.services.get(name).filter(|_| definition.vip.is_empty()) else { return definition };
        let if_said_at = |at_ms| {
            let all = self.services.iter().map(|(name, service)| (Arc::clone(name), CatalogueService::clone(service)));
            let mut all: BTreeMap<Arc<str>, CatalogueService> = all.collect();
            let author = Some(ServiceAuthor { node: Arc::clone(&known.name), at_ms });
            let service = CatalogueService { definition: definition.clone(), author, ..CatalogueService::clone(known) };
            all.insert(Arc::clone(&known.name), service);
            assign(&mut all, ranges, &BTreeSet::new());
            all.remove(name).map(|service| service.vips)
        };
        let has_them_by_name = known.definition.vip.is_empty() || if_said_at(0).as_ref() == Some(&known.vips);
        let pinned = ServiceDefinition { vip: known.vips.clone(), ..definition.clone() };
        // Only services without a definition come behind the newest one.
        let loses_them = if_said_at(u64::MAX - 1).as_ref() != Some(&known.vips);
        if has_them_by_name && loses_them && pinned.check().is_ok() { pinned } else { definition }
    }
}

/// The first free address, starting at the hash of the name.
fn free(name: &str, range: &Prefix, taken: &mut BTreeSet<IpAddr>, cooldown: &BTreeSet<IpAddr>) -> Option<IpAddr> {
    let bits = u32::from(if range.is_ipv4() { 32 - range.len() } else { 128 - range.len() });
    // The last address of an IPv4 network is its broadcast address.
    let size = (1u128.checked_shl(bits).unwrap_or(u128::MAX)).checked_sub(RESERVED + 1).filter(|size| *size > 0)?;
    let mut hasher = SipHasher13::new();
    hasher.write(name.as_bytes());
    let start = u128::from(hasher.finish()) % size;
    let tries = size.min((taken.len() + cooldown.len()) as u128 + 1);
    let addresses = (0..tries).filter_map(|step| range.nth(RESERVED + (start + step) % size));
    let mut free = addresses.filter(|address| !taken.contains(address));
    let found = free.clone().find(|address| !cooldown.contains(address)).or_else(|| free.next())?;
    taken.insert(found);
    Some(found)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::VipCooldown;
    use crate::catalogue::tests::{instance, report};
    use crate::catalogue::{Catalogue, HostPublication};
    use overlay_wire::Prefix;
    use overlay_wire::gossip::services::TimedDefinition;
    use overlay_wire::service::{Health, ServiceDefinition};
    use std::collections::BTreeSet;
    use std::net::IpAddr;
    use std::time::{Duration, Instant};

    fn catalogue(reports: &[HostPublication], ranges: &[&str]) -> Catalogue {
        let ranges: Vec<Prefix> = ranges.iter().map(|range| range.parse().unwrap()).collect();
        Catalogue::new(reports, &ranges, &Catalogue::default())
    }

    #[test]
    fn addresses_are_apart_inside_and_stay_when_others_come() {
        let many = |count: u16| {
            let instances = (0..count).map(|n| instance(&format!("s{n}"), "10.42.1.4", 80, Health::Passing));
            catalogue(&[report("a", instances.collect())], &["10.96.0.0/16", "fd96::/112"])
        };
        let (few, more) = (many(100), many(500));
        let all: BTreeSet<IpAddr> = more.services.values().flat_map(|service| service.vips.clone()).collect();
        assert_eq!(all.len(), 1000);
        let moved = few.services.values().filter(|service| more.services[&service.name].vips != service.vips).count();
        assert!(moved <= 3, "{moved} of 100 moved");
    }

    #[test]
    fn the_older_one_keeps_an_address_and_a_full_range_gives_none() {
        let mut a = report("a", Vec::new());
        for (name, at_ms) in [("new", 9), ("old", 3)] {
            let definition =
                ServiceDefinition { vip: vec!["10.96.0.9".parse().unwrap()], ..ServiceDefinition::default() };
            a.definitions.insert(name.into(), TimedDefinition { at_ms, definition: Some(definition) });
        }
        let both = catalogue(&[a], &["10.96.0.0/16"]);
        assert_eq!(both.services["old"].vips, ["10.96.0.9".parse::<IpAddr>().unwrap()]);
        assert!(both.services["new"].vips.len() == 1 && both.services["new"].vips != both.services["old"].vips);
        let instances = (0..9).map(|n| instance(&format!("s{n}"), "10.42.1.4", 80, Health::Passing)).collect();
        let tight = catalogue(&[report("a", instances)], &["10.96.0.0/29"]);
        let given: Vec<IpAddr> = tight.services.values().flat_map(|service| service.vips.clone()).collect();
        assert_eq!(given.len(), 3, "{given:?}");
    }

    #[test]
    fn address_of_a_service_that_has_ended_rests_before_another_has_it() {
        let ranges: [Prefix; 1] = ["10.96.0.0/28".parse().unwrap()];
        let (mut cooldown, start) = (VipCooldown::default(), Instant::now());
        let mut last = Catalogue::default();
        let mut vips = |names: &[&str], seconds: u64| {
            let instances = names.iter().map(|name| instance(name, "10.42.1.4", 80, Health::Passing)).collect();
            let now = start + Duration::from_secs(seconds);
            last = Catalogue::from_previous(
                &[report("a", instances)],
                BTreeMap::new(),
                &ranges,
                &last,
                &mut cooldown,
                now,
            );
            last.services.values().map(|service| service.vips[0]).collect::<Vec<_>>()
        };
        let home = |name: &str| {
            let alone = report("a", vec![instance(name, "10.42.1.4", 80, Health::Passing)]);
            catalogue(&[alone], &["10.96.0.0/28"]).services[name].vips[0]
        };
        let other = (0..).map(|n| format!("s{n}")).find(|name| home(name) == home("cache")).unwrap();
        let both = ["cache", other.as_str()];
        let first = vips(&both, 0);
        assert_eq!(first[0], home("cache"));
        // The first service's only container restarts.
        assert_eq!(vips(&both[1..], 10), first[1..]);
        assert_eq!(vips(&both[1..], 500), first[1..]);
        assert_eq!(vips(&both, 501), first);
        // It is removed for good, and the other service moves to the address that a newly started host would give it.
        assert_eq!(vips(&both[1..], 1000), first[1..]);
        assert_eq!(vips(&both[1..], 1600), first[..1]);
    }

    #[test]
    fn addresses_that_rest_are_given_before_there_is_none() {
        let ranges: [Prefix; 1] = ["10.96.0.0/29".parse().unwrap()];
        let (mut cooldown, now) = (VipCooldown::default(), Instant::now());
        let mut last = Catalogue::default();
        for round in 0..3 {
            let instances = (0..3).map(|n| instance(&format!("r{round}-{n}"), "10.42.1.4", 80, Health::Passing));
            last = Catalogue::from_previous(
                &[report("a", instances.collect())],
                BTreeMap::new(),
                &ranges,
                &last,
                &mut cooldown,
                now,
            );
            assert!(last.services.values().all(|service| service.vips.len() == 1), "{round}");
        }
    }

    #[test]
    fn address_that_was_asked_for_goes_with_its_range() {
        let mut a = report("a", Vec::new());
        let definition = ServiceDefinition { vip: vec!["10.96.0.9".parse().unwrap()], ..ServiceDefinition::default() };
        a.definitions.insert("web".into(), TimedDefinition { at_ms: 3, definition: Some(definition) });
        let vips = |range: &str| catalogue(std::slice::from_ref(&a), &[range]).services["web"].vips.clone();
        assert_eq!(vips("10.96.0.0/16"), ["10.96.0.9".parse::<IpAddr>().unwrap()]);
        let (other, found) = ("10.97.0.0/16".parse::<Prefix>().unwrap(), vips("10.97.0.0/16"));
        assert!(found.len() == 1 && other.contains(found[0]), "{found:?}");
    }

    #[test]
    fn service_that_is_defined_anew_keeps_its_address() {
        const RANGE: &str = "10.96.0.0/28";
        let ranges: [Prefix; 1] = [RANGE.parse().unwrap()];
        let said = |definitions: &[(&str, u64, &ServiceDefinition)]| {
            let mut report = report("a", Vec::new());
            for (name, at_ms, definition) in definitions {
                let said = TimedDefinition { at_ms: *at_ms, definition: Some(ServiceDefinition::clone(definition)) };
                report.definitions.insert((*name).to_owned(), said);
            }
            catalogue(&[report], &[RANGE])
        };
        let vip = |catalogue: &Catalogue, name: &str| catalogue.services[name].vips[0];
        let plain = ServiceDefinition::default();
        let alone = |name: &str| vip(&said(&[(name, 1, &plain)]), name);
        let own = alone("web");
        let other = (0..).map(|n| format!("s{n}")).find(|name| alone(name) == own).unwrap();
        let other = other.as_str();
        let first = said(&[("web", 1, &plain), (other, 2, &plain)]);
        let mut changed = ServiceDefinition { connect_retries: 1, ..ServiceDefinition::default() };
        assert_eq!(vip(&first, "web"), own);
        assert_ne!(vip(&said(&[("web", 3, &changed), (other, 2, &plain)]), "web"), own, "the control");
        let mut last = first.clone();
        for at_ms in [3, 4] {
            changed.connect_retries += 1;
            let pinned = last.with_stable_vips("web", changed.clone(), &ranges);
            last = said(&[("web", at_ms, &pinned), (other, 2, &plain)]);
            assert_eq!((vip(&last, "web"), vip(&last, other)), (own, vip(&first, other)));
        }
        // No address is requested needlessly, and a chosen address is released when the choice is withdrawn.
        assert_eq!(first.with_stable_vips(other, changed.clone(), &ranges), changed);
        let chosen = (4..6).map(|n| IpAddr::from([10, 96, 0, n])).find(|ip| *ip != own).unwrap();
        let chosen = said(&[("web", 1, &ServiceDefinition { vip: vec![chosen], ..ServiceDefinition::default() })]);
        assert_eq!(chosen.with_stable_vips("web", changed.clone(), &ranges), changed);
    }
}
