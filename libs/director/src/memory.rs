//! Updates the [`NameMemory`] (the hosts and prefixes that names in rules last resolved to) from what the members announce.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_routing::gossip::MemberView;
use overlay_routing::ownership::PrefixOwner;
use overlay_services::Catalogue;
use overlay_wire::policy::{FilterAction, PolicySet, Selector};
use overlay_wire::{HostId, Prefix};

use crate::DirectorStep;
use crate::inputs::LISTENING_TIME;
use crate::name_memory::{INTERNAL_NETWORKS, NameMemory, PrefixesByHost};
use crate::rules::{other_addresses_of, whole_container_services};
use crate::step_context::StepContext;
use crate::underlay::CarriedAddresses;

/// Keeps the memory up to date.
#[derive(Debug, Default)]
pub(crate) struct NameMemoryUpdater {
    pub(crate) current: Arc<NameMemory>,
    /// The memory of the last run. All of it counts until this host has heard from the members.
    loaded: Arc<NameMemory>,
    /// The selectors with the hosts that were reachable and had prefixes for them at the last update.
    confirmed: BTreeSet<(String, HostId)>,
}

impl NameMemoryUpdater {
    pub(crate) fn load(saved: Arc<NameMemory>) -> Self {
        Self { current: Arc::clone(&saved), loaded: saved, confirmed: BTreeSet::new() }
    }

    /// Whether rules depend on the containers of a host.
    pub(crate) fn depends_on(&self, host: HostId) -> bool {
        self.current.selectors.values().any(|hosts| hosts.contains_key(&host))
    }

    pub(crate) fn update(
        &mut self,
        context: &mut StepContext<'_>,
        members: &[MemberView],
        policy: &PolicySet,
        catalogue: &Catalogue,
        underlay: CarriedAddresses,
    ) {
        if context.has_heard_members() {
            self.loaded = Arc::default();
        }
        let by_id: HashMap<HostId, &MemberView> = members.iter().map(|member| (member.host, member)).collect();
        let is_reachable = |host: &HostId| by_id.get(host).is_some_and(|member| member.state.is_reachable());
        let confirmed_before = std::mem::take(&mut self.confirmed);

        let mut selectors = announced_prefixes(context, members, policy, catalogue);
        for (selector, hosts) in &mut selectors {
            self.confirmed.extend(hosts.keys().copied().filter(is_reachable).map(|host| (selector.clone(), host)));
            for (host, prefixes) in self.current.selectors.get(selector).into_iter().flatten() {
                let Some(member) = by_id.get(host).filter(|_| !hosts.contains_key(host)) else { continue };
                if is_reachable(host) {
                    // The records of a host that has just come back may still be on their way.
                    let heard_at = member.since + LISTENING_TIME;
                    if heard_at <= context.now || confirmed_before.contains(&(selector.clone(), *host)) {
                        continue;
                    }
                    context.scheduler.mark_at(DirectorStep::Routes, heard_at);
                }
                hosts.insert(*host, prefixes.clone());
            }
            for (host, prefixes) in self.loaded.selectors.get(selector).into_iter().flatten() {
                hosts.entry(*host).or_default().extend(prefixes);
                context.scheduler.mark_at(DirectorStep::Routes, context.host_info.listening_until);
            }
        }
        selectors.retain(|_, hosts| !hosts.is_empty());

        let names = privileged_hosts(policy).chain(privileged_hosts(&context.host_info.config.policy));
        let next = NameMemory { hosts: self.host_ids_by_name(names.collect(), members), selectors, underlay };
        if next != *self.current {
            self.current = Arc::new(next);
        }
    }

    /// A name stays with its first owner until another is granted it. An issuer does not know this host's own rules.
    fn host_ids_by_name(&self, names: BTreeSet<&str>, members: &[MemberView]) -> BTreeMap<String, HostId> {
        let mut hosts = self.current.hosts.clone();
        hosts.retain(|name, _| names.contains(name.as_str()));
        for member in members.iter().filter(|member| names.contains(member.name.as_str())) {
            let is_granted = member.authority.certificate().is_none_or(|held| held.certificate.is_name_granted());
            if is_granted || !hosts.contains_key(&member.name) {
                hosts.insert(member.name.clone(), member.host);
            }
        }
        hosts
    }

    /// The names of the hosts that get no rights by them.
    pub(crate) fn withheld_names(&self, context: &StepContext<'_>, members: &[MemberView]) -> BTreeSet<String> {
        let is_withheld = |member: &&MemberView| {
            member.authority.certificate().is_some_and(|held| held.certificate.is_name_withheld())
                || self.current.hosts.get(&member.name).is_some_and(|owner| *owner != member.host)
        };
        let own = context.gossip.certificate().map(|own| &own.certificate).filter(|own| own.is_name_withheld());
        members.iter().filter(is_withheld).map(|member| &member.name).chain(own.map(|own| &own.name)).cloned().collect()
    }
}

/// The host names to which a policy allows something.
pub fn privileged_hosts(policy: &PolicySet) -> impl Iterator<Item = &str> {
    let ends =
        policy.rules.iter().filter(|rule| rule.action == FilterAction::Allow).flat_map(|rule| [&rule.from, &rule.to]);
    ends.filter_map(|end| if let Selector::Host(name) = end { Some(name.as_str()) } else { None })
}

/// The prefixes that other hosts announce now for each service and network in the rules.
fn announced_prefixes(
    context: &StepContext<'_>,
    members: &[MemberView],
    policy: &PolicySet,
    catalogue: &Catalogue,
) -> BTreeMap<String, PrefixesByHost> {
    let ids: HashMap<&str, HostId> = members.iter().map(|member| (member.name.as_str(), member.host)).collect();
    let whole = whole_container_services(policy);
    let mut containers: HashMap<HostId, Vec<Vec<IpAddr>>> = HashMap::new();
    let mut of_service = |name: &str| {
        let mut hosts = PrefixesByHost::new();
        for member in catalogue.services.get(name).iter().flat_map(|service| &service.members) {
            if let Some(host) = ids.get(&*member.node) {
                hosts.entry(*host).or_default().insert(Prefix::host(member.instance.address));
            }
        }
        for (host, instances) in hosts.iter_mut().filter(|_| whole.contains(name)) {
            let containers = containers.entry(*host).or_insert_with(|| context.gossip.address_pairs(*host));
            instances.extend(other_addresses_of(instances, containers));
        }
        hosts
    };

    let rib = context.gossip.rib();
    let networks = context.gossip.networks();
    let of_network = |name: &str| {
        let mut hosts = PrefixesByHost::new();
        for block in networks.get(name).into_iter().flat_map(|network| network.blocks()) {
            if let Some(PrefixOwner::Member(host)) = rib.owner(block.addr()) {
                hosts.entry(host).or_default().insert(block);
            }
        }
        hosts
    };

    let mut selectors = BTreeMap::new();
    for end in policy.rules.iter().flat_map(|rule| [&rule.from, &rule.to]) {
        match end {
            Selector::Service(name) => selectors.entry(end.to_string()).or_insert_with(|| of_service(name)),
            Selector::Network(name) => selectors.entry(end.to_string()).or_insert_with(|| of_network(name)),
            _ => continue,
        };
    }
    if context.inputs.proxies.listeners.iter().any(|listener| listener.host == context.host_info.config.node.name) {
        let hosts = selectors.entry(INTERNAL_NETWORKS.to_owned()).or_default();
        let internal = networks.iter().filter(|(_, network)| network.options.internal);
        for (host, blocks) in internal.flat_map(|(name, _)| of_network(name)) {
            hosts.entry(host).or_default().extend(blocks);
        }
    }
    selectors
}
