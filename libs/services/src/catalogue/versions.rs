//! The version of each service's definition that is active, and the hosts that have another.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_wire::service::ServiceDefinition;

use super::{HostPublication, ServiceAuthor};

/// A service as the cluster's store has it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredService {
    /// The definition in effect; `None` for a removal.
    pub definition: Option<ServiceDefinition>,
    /// Its author.
    pub author: ServiceAuthor,
    /// The authors of versions that it has overwritten, newest first.
    pub rivals: Vec<ServiceAuthor>,
}

/// Adds a host as a rival if its configuration has another definition. That stands in for a service that is not stored yet.
pub(super) fn with_reported(
    mut services: BTreeMap<String, StoredService>,
    reports: &[HostPublication],
) -> BTreeMap<String, StoredService> {
    let mut versions = Vec::new();
    for report in reports {
        versions.extend(report.definitions.iter().map(|(name, version)| (name, version, report)));
    }
    versions.sort_by_key(|&(name, version, report)| (name, Reverse(version), Reverse(&report.id)));

    for (name, version, report) in versions {
        let author = ServiceAuthor { node: Arc::clone(&report.name), at_ms: version.at_ms };
        let Some(service) = services.get_mut(name) else {
            services.insert(
                name.clone(),
                StoredService { definition: version.definition.clone(), author, rivals: Vec::new() },
            );
            continue;
        };

        if version.definition.is_some() && version.definition != service.definition {
            service.rivals.push(author);
            service.rivals.sort_by_key(|rival| Reverse(rival.at_ms));
        }
    }
    services
}
