//! Collects the edge addresses from Kubernetes' tables and from definitions, and decides whether this host may announce each.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_services::kubernetes::KubernetesTables;
use overlay_wire::Prefix;
use overlay_wire::edge::{EdgeDefinition, EdgePurpose, MAX_ADDRESSES, TrafficPolicy, is_announceable};
use overlay_wire::kubernetes::EndpointState;

use crate::{PublicProxy, address_user};

/// The most unusable addresses that `status` names.
const MAX_SHOWN: usize = 8;
const NOT_NAMED: &str = "this host is not among those named for it";

/// One edge address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DesiredAddress {
    /// The services and the rule that have it, the oldest first.
    pub(crate) users: Vec<(EdgePurpose, String)>,
    /// Whether further services or a rule may use it. Those of Kubernetes are shared only among its Services.
    is_shareable: bool,
    /// The hosts that may announce it; all if empty.
    pub(crate) hosts: Vec<String>,
    /// Why this host may not.
    pub(crate) blocker: Option<&'static str>,
    /// Whether its service has nothing to send clients to, on any host.
    pub(crate) is_unserved: bool,
}

impl DesiredAddress {
    fn new(purpose: EdgePurpose, name: &str, hosts: &[String], this_host: &str) -> Self {
        let is_named = hosts.is_empty() || hosts.iter().any(|host| host == this_host);
        let (users, blocker) = (vec![(purpose, name.to_owned())], (!is_named).then_some(NOT_NAMED));
        Self { users, is_shareable: false, hosts: hosts.to_vec(), blocker, is_unserved: false }
    }

    /// Whether it has a user of this kind.
    pub(crate) fn has_purpose(&self, purpose: EdgePurpose) -> bool {
        self.users.iter().any(|(of, _)| *of == purpose)
    }

    /// A description of its users, as in "the public address of web and the egress address of mail".
    pub(crate) fn describe(&self) -> String {
        let users = self.users.iter().map(|(purpose, name)| format!("the {purpose} address of {name}"));
        users.collect::<Vec<_>>().join(" and ")
    }

    /// Lets only these hosts announce it, as far as they may already. Returns false, and changes nothing, if none would be left.
    fn restrict_hosts(&mut self, hosts: &[String], this_host: &str) -> bool {
        let Some(common) = common_hosts(&self.hosts, hosts) else { return false };
        self.hosts = common;
        if !self.hosts.is_empty() && !self.hosts.iter().any(|host| host == this_host) {
            self.blocker.get_or_insert(NOT_NAMED);
        }
        true
    }
}

/// The hosts that two lists both allow; `None` if there is none. An empty list allows all.
#[must_use]
pub(crate) fn common_hosts(one: &[String], other: &[String]) -> Option<Vec<String>> {
    if one.is_empty() || other.is_empty() {
        return Some([one, other].concat());
    }
    Some(one.iter().filter(|host| other.contains(host)).cloned().collect::<Vec<_>>()).filter(|both| !both.is_empty())
}

/// The state that can make an address unusable, or this host no candidate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EdgeContext<'a> {
    /// This host's name.
    pub(crate) name: &'a str,
    /// The ranges of containers and of virtual addresses.
    pub(crate) overlay: &'a [Prefix],
}

/// All edge addresses. Services and one egress rule share an address if some host may announce it for all of them.
/// Otherwise the first has it.
#[derive(Debug, Default)]
pub(crate) struct DesiredAddresses {
    pub(crate) usable: BTreeMap<IpAddr, DesiredAddress>,
    pub(crate) problems: Vec<Problem>,
    /// The addresses that machines outside the cluster use.
    pub(crate) blocked: BTreeSet<IpAddr>,
}

impl DesiredAddresses {
    /// Those of Kubernetes come first, and then the definitions in their order.
    pub(crate) fn new(
        tables: &KubernetesTables,
        definitions: &[(String, EdgeDefinition)],
        here: EdgeContext<'_>,
    ) -> Self {
        let mut all = Self::default();
        for (name, egress) in tables.cluster().egress.iter().filter(|(_, it)| it.exit.check().is_ok()) {
            for address in &egress.exit.addresses {
                all.insert(
                    *address,
                    DesiredAddress::new(EdgePurpose::Egress, name, &egress.exit.gateways, here.name),
                    here,
                );
            }
        }
        all.insert_balancers(tables, here);
        definitions.iter().for_each(|definition| all.insert_definition(definition, here));
        all
    }

    fn insert_definition(&mut self, (name, definition): &(String, EdgeDefinition), here: EdgeContext<'_>) {
        for address in definition.addresses() {
            let desired = DesiredAddress::new(definition.purpose(), name, definition.hosts(), here.name);
            self.insert(*address, DesiredAddress { is_shareable: true, ..desired }, here);
        }
    }

    /// Adds the addresses of a proxy. They are shared with nothing.
    pub(crate) fn insert_proxy(&mut self, proxy: &PublicProxy, here: EdgeContext<'_>) {
        let name = address_user(&proxy.name);
        for address in &proxy.public.addresses {
            let desired = DesiredAddress::new(EdgePurpose::Public, &name, &proxy.public.hosts, here.name);
            self.insert(*address, DesiredAddress { is_unserved: !proxy.is_served, ..desired }, here);
        }
    }

    /// Whether an address is usable and belongs to this service or rule.
    pub(crate) fn belongs_to(&self, address: IpAddr, purpose: EdgePurpose, name: &str) -> bool {
        self.usable.get(&address).is_some_and(|desired| desired.users.iter().any(|it| it.0 == purpose && it.1 == name))
    }

    /// Reports that a service or a rule cannot have an address or one of its ports.
    pub(crate) fn refuse(&mut self, what: String, why: String) {
        if self.problems.len() < MAX_SHOWN {
            let next = "choose a free address in the hosts' own network; `overlayctl edge list` shows those in use";
            self.problems.push(Problem { code: ProblemCode::AddressInvalid.into(), what, why, next: next.into() });
        }
    }

    fn insert_balancers(&mut self, tables: &KubernetesTables, here: EdgeContext<'_>) {
        let cluster = tables.cluster();
        if cluster.balancer_ranges.is_empty() {
            return;
        }
        let is_ours = |address: &&IpAddr| cluster.balancer_ranges.iter().any(|range| range.contains(**address));
        for (key, external) in tables.all_services().filter_map(|(key, it)| Some((key, it.external.as_deref()?))) {
            for address in external.balancer_addresses.iter().filter(is_ours) {
                let endpoints = tables.slices(key).flat_map(|slice| &slice.endpoints);
                let ready = endpoints.filter(|it| it.state == EndpointState::Ready);
                let ready = ready.filter(|it| it.address.is_ipv4() == address.is_ipv4());
                let is_local = ready.map(|it| it.is_local).max();
                let blocker = if cluster.is_excluded {
                    Some("this node has the label node.kubernetes.io/exclude-from-external-load-balancers")
                } else {
                    let lacks_endpoint = external.traffic == TrafficPolicy::Local && is_local != Some(true);
                    lacks_endpoint.then_some("externalTrafficPolicy is Local, and this node has no ready endpoint")
                };
                let (users, is_unserved) = (vec![(EdgePurpose::Public, key.to_owned())], is_local.is_none());
                // The issuer lets Services share an address only if the same nodes can announce it for all of them.
                if let Some(first) = self.usable.get_mut(address).filter(|first| first.has_purpose(EdgePurpose::Public))
                {
                    first.users.extend(users);
                    (first.blocker, first.is_unserved) = (first.blocker.or(blocker), first.is_unserved && is_unserved);
                    continue;
                }
                self.insert(
                    *address,
                    DesiredAddress { users, is_shareable: false, hosts: Vec::new(), blocker, is_unserved },
                    here,
                );
            }
        }
    }

    fn insert(&mut self, address: IpAddr, desired: DesiredAddress, here: EdgeContext<'_>) {
        let why = if let Some(first) = self.usable.get_mut(&address) {
            let may_share = first.is_shareable
                && desired.is_shareable
                && !(first.has_purpose(EdgePurpose::Egress) && desired.has_purpose(EdgePurpose::Egress));
            if may_share && first.restrict_hosts(&desired.hosts, here.name) {
                first.users.extend(desired.users);
                return;
            }
            let hosts = if may_share { ", and no host is named for both" } else { "" };
            format!("it is {} already{hosts}", first.describe())
        } else if let Some(range) = here.overlay.iter().find(|range| range.contains(address)) {
            format!("it lies in {range}, which belongs to the overlay")
        } else if !is_announceable(address) {
            "it is reserved".to_owned()
        } else if self.usable.len() >= MAX_ADDRESSES {
            format!("a cluster has at most {MAX_ADDRESSES} edge addresses")
        } else {
            self.usable.insert(address, desired);
            return;
        };
        self.refuse(format!("{address} cannot be {}", desired.describe()), why);
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::edge::PublicAddresses;

    use super::*;

    fn desired(tables: &str, definitions: &[(&str, &str)]) -> DesiredAddresses {
        let mut all = KubernetesTables::default();
        all.apply(serde_json::from_str(tables).unwrap());
        let definition = |(name, address): &(&str, &str)| {
            let public = PublicAddresses { addresses: vec![address.parse().unwrap()], ..PublicAddresses::default() };
            ((*name).to_owned(), EdgeDefinition::Public(public))
        };
        let overlay = ["10.42.0.0/16".parse().unwrap()];
        let definitions: Vec<_> = definitions.iter().map(definition).collect();
        DesiredAddresses::new(&all, &definitions, EdgeContext { name: "h1", overlay: &overlay })
    }

    #[test]
    fn services_share_an_address_and_the_overlays_own_are_refused() {
        let found = desired("{}", &[("old", "192.0.2.80"), ("new", "192.0.2.80"), ("inner", "10.42.1.9")]);
        assert_eq!(found.usable.len(), 1);
        assert!(["old", "new"].iter().all(|name| found.belongs_to([192, 0, 2, 80].into(), EdgePurpose::Public, name)));
        let whys: Vec<_> = found.problems.iter().map(|it| it.why.as_str()).collect();
        assert_eq!(whys, ["it lies in 10.42.0.0/16, which belongs to the overlay"]);
    }

    #[test]
    fn node_stands_only_for_addresses_of_the_pools_and_with_local_only_with_an_endpoint() {
        let blockers = |is_local: bool| {
            let tables = serde_json::json!({
                "cluster": { "service_ranges": [], "balancer_ranges": ["192.0.2.80/28"] },
                "services": { "a/web": { "addresses": [], "ports": [],
                    "external": { "balancer_addresses": ["192.0.2.81", "203.0.113.1"], "traffic": "local" } } },
                "slices": { "a/web-1": { "service": "a/web", "ports": [],
                    "endpoints": [{ "address": "10.42.1.5", "state": "ready", "is_local": is_local }] } },
            });
            desired(&tables.to_string(), &[]).usable.values().map(|it| it.blocker.is_some()).collect::<Vec<_>>()
        };
        assert_eq!([blockers(true), blockers(false)], [[false], [true]]);
    }
}
