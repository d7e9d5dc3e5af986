//! The services of the cluster's file.
//!
//! If two services want one virtual address, the older gets it. A file has no ages, so it names the addresses that depend on them.

use std::collections::BTreeMap;

use overlay_routing::definitions::Definitions;
use overlay_services::catalogue::virtual_addresses;
use overlay_wire::Prefix;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::service::ServiceDefinition;

use overlay_definitions::stored::{StoredText as _, is_configured};

struct ExportedService<'a> {
    key: &'a DefinitionId,
    definition: ServiceDefinition,
    at_ms: u64,
    is_exported: bool,
}

/// Returns the services that come from a host's configuration, and so do not belong in the cluster's file.
pub fn configured_services(store: &Definitions, now_ms: u64) -> impl Iterator<Item = &DefinitionId> {
    let entries = store.of_kind(DefinitionKind::SERVICE);
    entries.filter(move |entry| entry.text_at(now_ms).is_some_and(is_configured)).map(|entry| entry.key())
}

/// Returns the other readable services, such that an empty cluster gives them the same addresses in `ranges`.
#[must_use]
pub fn exported_services(
    store: &Definitions,
    ranges: &[Prefix],
    now_ms: u64,
) -> BTreeMap<DefinitionId, ServiceDefinition> {
    let mut services = Vec::new();
    for entry in store.of_kind(DefinitionKind::SERVICE) {
        let Some(text) = entry.text_at(now_ms) else { continue };
        let Ok(definition) = ServiceDefinition::parse(entry.key(), text) else { continue };
        services.push(ExportedService {
            key: entry.key(),
            definition,
            at_ms: entry.plain_timestamp(now_ms),
            is_exported: !is_configured(text),
        });
    }

    pin_addresses(&mut services, ranges);
    services.retain(|service| service.is_exported);
    services.into_iter().map(|service| (service.key.clone(), service.definition)).collect()
}

fn pin_addresses(services: &mut [ExportedService<'_>], ranges: &[Prefix]) {
    let addresses = |services: &[ExportedService<'_>]| {
        virtual_addresses(
            services.iter().map(|service| (service.key.name.as_str(), &service.definition, service.at_ms)),
            ranges,
        )
    };
    let present = addresses(services);

    for service in services.iter_mut().filter(|service| service.is_exported) {
        // A request that has no effect would be refused in a file.
        service.definition.vip.retain(|address| present[service.key.name.as_str()].contains(address));
        service.at_ms = u64::MAX;
    }

    // A pinned address can displace another service, which is pinned in the next round.
    let mut has_pinned = true;
    while std::mem::take(&mut has_pinned) {
        let rebuilt = addresses(services);
        for service in services.iter_mut().filter(|service| service.is_exported) {
            let name = service.key.name.as_str();
            let pinned = ServiceDefinition { vip: present[name].clone(), ..service.definition.clone() };
            if rebuilt[name] != present[name] && pinned != service.definition && pinned.check().is_ok() {
                service.definition = pinned;
                has_pinned = true;
            }
        }
    }
}
