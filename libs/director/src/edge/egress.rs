//! Egress rules: the containers of this host that each selects, and the resulting tables for the packet path and the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_control::api::EgressInfo;
use overlay_dataplane::egress::{EgressGateway, EgressRoute, EgressTable, address_for};
use overlay_plumbing::lease::OwnLabels;
use overlay_plumbing::tables::edge::EgressSnat;
use overlay_wire::edge::{EdgeDefinition, EdgePurpose, EgressSpec};
use overlay_wire::gossip::LabelSet;
use overlay_wire::kubernetes::ClusterInfo;
use overlay_wire::kubernetes::policy::{NamespaceSelector, PodSet, PolicyTables, Workload};

use super::DesiredAddresses;
use crate::pod_policy::OwnPodAddresses;

/// Containers, each with the egress addresses that it uses.
pub(crate) type EgressByContainer = BTreeMap<IpAddr, BTreeSet<IpAddr>>;

/// One egress rule.
#[derive(Debug)]
pub(crate) struct ActiveEgressRule {
    name: Arc<str>,
    selector: EgressSelector,
    exit: Arc<EgressSpec>,
    /// Those of its addresses that no other definition has taken.
    usable: Vec<IpAddr>,
}

#[derive(Debug)]
enum EgressSelector {
    Labels(LabelSet),
    Pods(PodSet),
}

/// The rules of Kubernetes and of commands, in the order of their names.
pub(crate) fn rules(
    cluster: &ClusterInfo,
    definitions: &[(String, EdgeDefinition)],
    desired: &DesiredAddresses,
) -> Vec<ActiveEgressRule> {
    let rule = |name: &str, selector, exit: &EgressSpec| {
        let usable = exit.addresses.iter().copied().filter(|it| desired.belongs_to(*it, EdgePurpose::Egress, name));
        ActiveEgressRule { name: name.into(), selector, exit: Arc::new(exit.clone()), usable: usable.collect() }
    };
    let of_pods = cluster.egress.iter().map(|(name, it)| rule(name, EgressSelector::Pods(it.pods.clone()), &it.exit));
    let of_commands = definitions.iter().filter_map(|(name, definition)| match definition {
        EdgeDefinition::Egress(it) => Some(rule(name, EgressSelector::Labels(it.labels.clone()), &it.exit)),
        EdgeDefinition::Public(_) => None,
    });
    let mut rules: Vec<ActiveEgressRule> = of_pods.chain(of_commands).collect();
    rules.sort_by(|a, b| a.name.cmp(&b.name));
    rules
}

impl ActiveEgressRule {
    /// The hosts that may be its gateway.
    pub(crate) fn gateways(&self) -> &[String] {
        &self.exit.gateways
    }
}

/// Which rules choose each container, by their indices.
#[derive(Debug, Default)]
pub(crate) struct EgressSelection {
    /// This host's containers. Those whose labels are not known yet are left out.
    own: BTreeMap<IpAddr, Vec<usize>>,
    /// Those of other hosts that this host may be the gateway of.
    others: BTreeMap<IpAddr, Vec<usize>>,
}

impl EgressSelection {
    /// Asks the rules about this host's containers.
    pub(crate) fn new(
        rules: &[ActiveEgressRule],
        labels: &OwnLabels,
        pods: Option<(&OwnPodAddresses, &PolicyTables)>,
    ) -> Self {
        let of_pods: BTreeSet<&IpAddr> = labels.pods.values().flat_map(|(_, addresses)| addresses).collect();
        let chooses = |rule: &ActiveEgressRule, address: &IpAddr, has: &LabelSet| match &rule.selector {
            EgressSelector::Labels(desired) => Some(desired.iter().all(|(key, value)| has.get(key) == Some(value))),
            EgressSelector::Pods(_) if !of_pods.contains(address) => Some(false),
            EgressSelector::Pods(set) => {
                let (pods, tables) = pods?;
                let Workload::Pod(pod) = pods.workloads.get(address)? else { return Some(false) };
                let is_in_namespace = match &set.namespaces {
                    NamespaceSelector::Named(name) => *name == pod.namespace,
                    NamespaceSelector::Selected(selector) => selector.matches(tables.namespaces.get(&pod.namespace)?),
                };
                Some(is_in_namespace && set.pods.matches(&pod.labels))
            }
        };
        let indices = |address: &IpAddr, has: &LabelSet| {
            let mut indices = Vec::new();
            for (index, rule) in rules.iter().enumerate().filter(|(_, it)| address_for(&it.exit, *address).is_some()) {
                indices.extend(chooses(rule, address, has)?.then_some(index));
            }
            Some((*address, indices))
        };
        let known = labels.known.iter().filter(|(address, _)| !rules.is_empty() && !labels.awaited.contains(address));
        Self { own: known.filter_map(|(address, has)| indices(address, has)).collect(), others: BTreeMap::new() }
    }

    /// Adds a container of another host, for those of its rules that name this host.
    pub(crate) fn add_other(
        &mut self,
        rules: &[ActiveEgressRule],
        this_host: &str,
        container: IpAddr,
        uses: &BTreeSet<IpAddr>,
    ) {
        let is_meant = |rule: &ActiveEgressRule| {
            rule.usable.iter().any(|address| uses.contains(address)) && rule.gateways().iter().any(|it| it == this_host)
        };
        let indices: Vec<usize> = (0..rules.len()).filter(|index| is_meant(&rules[*index])).collect();
        if !indices.is_empty() {
            self.others.insert(container, indices);
        }
    }

    /// This host's containers with their egress addresses, for the gateways.
    pub(crate) fn sources(&self, rules: &[ActiveEgressRule]) -> EgressByContainer {
        let uses = |container: &IpAddr, indices: &[usize]| {
            let addresses = indices.iter().flat_map(|index| &rules[*index].usable).copied();
            addresses.filter(|address| address.is_ipv4() == container.is_ipv4()).collect::<BTreeSet<_>>()
        };
        self.own.iter().map(|(it, indices)| (*it, uses(it, indices))).filter(|(_, uses)| !uses.is_empty()).collect()
    }

    /// The rules as `overlayctl` shows them.
    pub(crate) fn infos(&self, rules: &[ActiveEgressRule]) -> Vec<EgressInfo> {
        let info = |(index, rule): (usize, &ActiveEgressRule)| EgressInfo {
            name: rule.name.to_string(),
            labels: if let EgressSelector::Labels(labels) = &rule.selector { Some(labels.clone()) } else { None },
            exit: EgressSpec::clone(&rule.exit),
            chosen: self.own.iter().filter(|(_, indices)| indices.contains(&index)).map(|(it, _)| *it).collect(),
        };
        rules.iter().enumerate().map(info).collect()
    }
}

/// The packet path's table, without its direct destinations. `gateway` gets a container, a usable egress address and its rule.
pub(crate) fn table(
    rules: &[ActiveEgressRule],
    choice: &EgressSelection,
    gateway: impl Fn(IpAddr, IpAddr, &EgressSpec) -> EgressGateway,
) -> EgressTable {
    let paths = |container: IpAddr, indices: &[usize]| {
        let path = |rule: &ActiveEgressRule| {
            let address = address_for(&rule.exit, container)?;
            let gateway = if rule.usable.contains(&address) {
                gateway(container, address, &rule.exit)
            } else {
                EgressGateway::Missing
            };
            Some(EgressRoute { rule: Arc::clone(&rule.name), exit: Arc::clone(&rule.exit), address, gateway })
        };
        indices.iter().filter_map(|index| path(&rules[*index])).collect::<Vec<_>>()
    };
    let own = choice.own.iter().map(|(it, indices)| (*it, paths(*it, indices)));
    let others = choice.others.iter().map(|(it, indices)| {
        (*it, paths(*it, indices).into_iter().filter(|path| path.gateway == EgressGateway::Here).collect::<Vec<_>>())
    });
    let unchosen = choice.own.iter().filter(|(_, indices)| indices.is_empty()).map(|(it, _)| *it);
    EgressTable {
        chosen: own.chain(others).filter(|(_, paths)| !paths.is_empty()).collect(),
        unchosen: (!rules.is_empty()).then(|| unchosen.collect()),
        exits: rules.iter().map(|rule| Arc::clone(&rule.exit)).collect(),
        direct: BTreeSet::new(),
    }
}

/// The kernel's translations for the rules that name this host as a gateway.
pub(crate) fn kernel_rules(rules: &[ActiveEgressRule], choice: &EgressSelection, this_host: &str) -> Vec<EgressSnat> {
    let mut translations = Vec::new();
    for (index, rule) in rules.iter().enumerate().filter(|(_, it)| it.gateways().iter().any(|it| it == this_host)) {
        for address in &rule.usable {
            let chosen = choice.own.iter().chain(&choice.others).filter(|(_, indices)| indices.contains(&index));
            let sources = chosen.map(|(it, _)| *it).filter(|it| it.is_ipv4() == address.is_ipv4()).collect();
            translations.push(EgressSnat { address: *address, exit: Arc::clone(&rule.exit), sources });
        }
    }
    translations
}
