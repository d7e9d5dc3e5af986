//! The share of new connections that each instance gets, by weight, health and distance.

use std::sync::Arc;

use overlay_wire::gossip::HostZone;
use overlay_wire::service::{Health, LocalityLevel, LocalityMode};

use crate::catalogue::{Catalogue, CatalogueService, HostDistance, ServiceMember};

/// The largest share.
const SCALE: f64 = 4096.0;

/// The instances eligible for a host's new connections, each with a share of at least 1.
#[must_use]
pub fn shares<'a>(service: &'a CatalogueService, catalogue: &Catalogue, own: &str) -> Vec<(&'a ServiceMember, u16)> {
    shares_among(service, catalogue, own, |_| true)
}

/// Like [`shares`], for a client that may use only some of the instances. The others count as if they did not exist.
#[must_use]
pub fn shares_among<'a>(
    service: &'a CatalogueService,
    catalogue: &Catalogue,
    own: &str,
    is_eligible: impl Fn(&ServiceMember) -> bool,
) -> Vec<(&'a ServiceMember, u16)> {
    // Weights are doubled so that they stay whole numbers when a warning halves them.
    let weight = |member: &ServiceMember| {
        let weight = u32::from(member.instance.weight.max(1));
        if member.health() == Health::Warning { weight } else { weight * 2 }
    };
    let usable: Vec<&ServiceMember> = service.usable().filter(|member| is_eligible(member)).collect();
    let even = |members: &[&'a ServiceMember]| members.iter().map(|member| (*member, weight(member) as u16)).collect();
    let locality = &service.definition.locality;
    if locality.mode == LocalityMode::Off || usable.is_empty() {
        return even(&usable);
    }
    let place = |node: &Arc<str>| catalogue.nodes.get(node).map(|node| node.place.clone()).unwrap_or_default();
    let here = catalogue.nodes.get(own).map(|node| node.place.clone()).unwrap_or_default();
    let furthest = locality.prefer.len();
    let level_at = |distance: Option<LocalityLevel>| {
        locality.prefer.iter().position(|near| distance.is_some_and(|distance| distance <= *near)).unwrap_or(furthest)
    };
    let declared = |member: &ServiceMember| level_at(distance(own, &here, &member.node, &place(&member.node)));
    // Round trips replace zones only on a host that has none.
    let level =
        |member: &ServiceMember| match catalogue.distances.get(&member.node).filter(|_| here == HostZone::default()) {
            Some(HostDistance::Zone) => level_at(Some(LocalityLevel::Zone)),
            Some(HostDistance::Region) => level_at(Some(LocalityLevel::Region)),
            Some(HostDistance::Relayed) => furthest + 1,
            Some(HostDistance::Far) | None => declared(member),
        };
    if locality.mode == LocalityMode::Strict {
        let within = |level: &dyn Fn(&ServiceMember) -> usize| -> Vec<&'a ServiceMember> {
            usable.iter().copied().filter(|member| level(member) < furthest).collect()
        };
        return even(&Some(within(&declared)).filter(|near| !near.is_empty()).unwrap_or_else(|| within(&level)));
    }
    // The fraction of the total load that each level can take.
    let mut loads = [0.0; 5];
    let mut rest = 1.0;
    for (at, load) in loads.iter_mut().enumerate() {
        let total = service.members.iter().filter(|member| is_eligible(member) && level(member) == at).count();
        let healthy = usable.iter().filter(|member| level(member) == at).count();
        if healthy > 0 {
            *load = f64::min(rest, healthy as f64 / total as f64 * f64::from(locality.overprovision.0) / 100.0);
            rest -= *load;
        }
    }
    let sum: f64 = loads.iter().sum();
    let weights =
        |at: usize| usable.iter().filter(|member| level(member) == at).map(|member| weight(member)).sum::<u32>();
    let all: [u32; 5] = std::array::from_fn(weights);
    if loads.iter().filter(|load| **load > 0.0).count() == 1 {
        let near: Vec<&ServiceMember> = usable.into_iter().filter(|member| loads[level(member)] > 0.0).collect();
        return even(&near);
    }
    let share = |member: &ServiceMember| {
        let at = level(member);
        loads[at] / sum * f64::from(weight(member)) / f64::from(all[at].max(1))
    };
    let with = usable.into_iter().map(|member| (member, share(member))).filter(|(_, share)| *share > 0.0);
    with.map(|(member, share)| (member, (share * SCALE).round().clamp(1.0, SCALE) as u16)).collect()
}

/// How near a host is; `None`: further than the region.
pub(crate) fn distance(own: &str, here: &HostZone, node: &str, there: &HostZone) -> Option<LocalityLevel> {
    let same = |a: &str, b: &str| !a.is_empty() && a == b;
    if own == node {
        Some(LocalityLevel::Node)
    } else if same(&here.zone, &there.zone) && here.region == there.region {
        Some(LocalityLevel::Zone)
    } else {
        same(&here.region, &there.region).then_some(LocalityLevel::Region)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::HostPublication;
    use crate::catalogue::tests::{instance, report};
    use overlay_wire::gossip::services::TimedDefinition;
    use overlay_wire::service::{LocalityPolicy, ServiceDefinition};

    /// A host in a zone of region `r` with the given numbers of healthy and sick instances.
    fn host(name: &str, zone: &str, healthy: u8, sick: u8) -> HostPublication {
        let health = |n: u8| if n < healthy { Health::Passing } else { Health::Critical };
        let address = |n: u8| format!("10.42.{}.{}", name.as_bytes()[0], n + 4);
        let instances = (0..healthy + sick).map(|n| instance("web", &address(n), 80, health(n)));
        let mut report = report(name, instances.collect());
        report.place = HostZone { zone: zone.into(), region: "r".into() };
        report
    }

    fn spread(mode: LocalityMode, mut reports: Vec<HostPublication>) -> Vec<(String, f64)> {
        let prefer = vec![LocalityLevel::Node, LocalityLevel::Zone];
        let locality = LocalityPolicy { mode, prefer, ..LocalityPolicy::default() };
        let definition = Some(ServiceDefinition { locality, ..ServiceDefinition::default() });
        reports[0].definitions.insert("web".into(), TimedDefinition { at_ms: 1, definition });
        let catalogue = Catalogue::new(&reports, &[], &Catalogue::default());
        let found = shares(&catalogue.services["web"], &catalogue, "a");
        let sum: f64 = found.iter().map(|(_, share)| f64::from(*share)).sum();
        found.iter().map(|(member, share)| (member.node.to_string(), f64::from(*share) / sum)).collect()
    }

    fn of(spread: &[(String, f64)], node: &str) -> f64 {
        spread.iter().filter(|(name, _)| name == node).map(|(_, share)| share).sum()
    }

    #[test]
    fn near_ones_get_everything_until_too_few_are_healthy() {
        let all = spread(LocalityMode::Off, vec![host("a", "x", 1, 0), host("b", "x", 1, 0), host("c", "y", 1, 0)]);
        assert!((of(&all, "c") - 1.0 / 3.0).abs() < 0.001);
        let near = spread(LocalityMode::Failover, vec![host("a", "x", 1, 0), host("b", "x", 1, 0)]);
        assert_eq!(near, [("a".to_owned(), 1.0)]);
        let zone =
            spread(LocalityMode::Failover, vec![host("a", "x", 0, 0), host("b", "x", 2, 0), host("c", "y", 1, 0)]);
        assert!((of(&zone, "b") - 1.0).abs() < 0.001);
        // One of two is healthy: 1.4 x 0.5 stays, the rest goes further.
        let half =
            spread(LocalityMode::Failover, vec![host("a", "x", 0, 0), host("b", "x", 1, 1), host("c", "y", 1, 0)]);
        assert!((of(&half, "b") - 0.7).abs() < 0.01 && (of(&half, "c") - 0.3).abs() < 0.01, "{half:?}");
        let far = spread(LocalityMode::Failover, vec![host("a", "x", 0, 2), host("c", "y", 1, 0)]);
        assert_eq!(far, [("c".to_owned(), 1.0)]);
    }

    #[test]
    fn round_trips_stand_in_for_zones_only_where_there_are_none() {
        let chosen = |mode, zone: &str, own_instances| {
            let mut reports = vec![host("a", "", own_instances, 0), host("b", "", 1, 0), host("c", "", 1, 0)];
            reports.iter_mut().for_each(|report| report.place = HostZone::default());
            reports[0].place.zone = zone.to_owned();
            let definition = Some(ServiceDefinition {
                locality: LocalityPolicy { mode, ..LocalityPolicy::default() },
                ..ServiceDefinition::default()
            });
            reports[0].definitions.insert("web".to_owned(), TimedDefinition { at_ms: 1, definition });
            let mut catalogue = Catalogue::new(&reports, &[], &Catalogue::default());
            catalogue.distances = [("b".into(), HostDistance::Relayed), ("c".into(), HostDistance::Region)].into();
            let all = shares(&catalogue.services["web"], &catalogue, "a");
            all.iter().map(|(member, _)| &*member.node).collect::<String>()
        };
        assert_eq!([chosen(LocalityMode::Off, "", 0), chosen(LocalityMode::Failover, "", 0)], ["bc", "c"]);
        assert_eq!(chosen(LocalityMode::Failover, "x", 0), "bc");
        assert_eq!([chosen(LocalityMode::Strict, "", 1), chosen(LocalityMode::Strict, "", 0)], ["a", "c"]);
    }

    #[test]
    fn strict_never_leaves_the_zone() {
        assert!(spread(LocalityMode::Strict, vec![host("a", "x", 0, 1), host("c", "y", 1, 0)]).is_empty());
        let near = spread(LocalityMode::Strict, vec![host("a", "x", 0, 1), host("b", "x", 1, 0), host("c", "y", 1, 0)]);
        assert_eq!(near, [("b".to_owned(), 1.0)]);
    }

    #[test]
    fn warning_halves_a_share() {
        let mut a = host("a", "x", 2, 0);
        a.instances[0].health = Health::Warning;
        let found = spread(LocalityMode::Off, vec![a]);
        assert!((found[0].1 - 1.0 / 3.0).abs() < 0.001, "{found:?}");
    }
}
