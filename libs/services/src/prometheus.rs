//! Targets for Prometheus, in the form of its discovery by HTTP: a list of groups, here one for each instance and port.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::Serialize;

use crate::catalogue::{Catalogue, CatalogueService, ServiceMember};

/// One instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct TargetGroup {
    targets: [String; 1],
    labels: BTreeMap<String, String>,
}

/// A query's filter on instances.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TargetFilter {
    /// The services to include; empty means all.
    pub services: Vec<String>,
    /// With all of these tags.
    pub tags: Vec<String>,
    /// Only those that get connections.
    pub passing: bool,
}

/// Every instance asked for, at each of its ports.
#[must_use]
pub fn targets(catalogue: &Catalogue, filter: &TargetFilter) -> Vec<TargetGroup> {
    let services = catalogue
        .services
        .values()
        .filter(|service| filter.services.is_empty() || filter.services.iter().any(|name| **name == *service.name));
    let has_tags = |member: &&ServiceMember| filter.tags.iter().all(|tag| member.instance.tags.contains(tag));
    let fits = |member: &&ServiceMember| has_tags(member) && (!filter.passing || member.is_usable());
    services
        .flat_map(|service| service.members.iter().filter(fits).flat_map(move |member| groups(service, member)))
        .collect()
}

fn groups(service: &CatalogueService, member: &ServiceMember) -> Vec<TargetGroup> {
    let instance = &member.instance;
    let mut ports: Vec<(String, u16)> = if instance.port == 0 {
        service.ports.iter().map(|port| (port.name.clone(), port.target())).collect()
    } else {
        let named = service.ports.iter().find(|port| service.target(port, instance) == Some(instance.port));
        vec![(named.map(|port| port.name.clone()).unwrap_or_default(), instance.port)]
    };
    ports.dedup_by_key(|(_, port)| *port);
    let group = |(name, port): &(String, u16)| {
        let mut labels = BTreeMap::new();
        let mut put = |key: &str, value: &str| {
            labels.insert(format!("__meta_overlay_{key}"), value.to_owned());
        };
        put("service", &service.name);
        put("instance", &instance.id);
        put("node", &member.node);
        put("health", member.health().name());
        put("port", name);
        // Surrounded by commas, so that a regular expression can match a whole tag.
        put("tags", &format!(",{},", instance.tags.join(",")));
        for (key, value) in &instance.meta {
            let key: String = key.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
            put(&format!("meta_{key}"), value);
        }
        TargetGroup { targets: [SocketAddr::new(instance.address, *port).to_string()], labels }
    };
    ports.iter().map(group).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::tests::{instance, report};
    use overlay_wire::service::Health;

    #[test]
    fn instances_are_targets_with_labels() {
        let mut a = report("a", vec![instance("web", "10.42.1.4", 8080, Health::Passing)]);
        a.instances[0].tags = vec!["v1".into()];
        a.instances[0].meta.insert("metrics-path".into(), "/m".into());
        a.instances.push(instance("db", "fd42::4", 0, Health::Critical));
        a.instances.push(instance("db", "10.42.1.6", 5432, Health::Critical));
        let catalogue = Catalogue::new(&[a], &[], &Catalogue::default());
        let asked = |filter: TargetFilter| {
            let groups = targets(&catalogue, &filter);
            groups.iter().map(|group| group.targets[0].clone()).collect::<Vec<_>>()
        };
        assert_eq!(asked(TargetFilter::default()), ["10.42.1.6:5432", "[fd42::4]:5432", "10.42.1.4:8080"]);
        assert_eq!(asked(TargetFilter { passing: true, ..TargetFilter::default() }), ["10.42.1.4:8080"]);
        assert_eq!(
            asked(TargetFilter { services: vec!["db".into()], tags: vec!["v1".into()], passing: false }),
            [""; 0]
        );
        let web = targets(&catalogue, &TargetFilter { services: vec!["web".into()], ..TargetFilter::default() });
        let labels = &web[0].labels;
        assert_eq!((labels["__meta_overlay_tags"].as_str(), labels["__meta_overlay_node"].as_str()), (",v1,", "a"));
        assert_eq!(labels["__meta_overlay_meta_metrics_path"], "/m");
    }
}
