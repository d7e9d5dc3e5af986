//! Lists the containers of all hosts from what gossip has already brought, so no host is asked and no right is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_control::ApiError;
use overlay_control::api::{
    ContainerHealth, ContainerHost, ContainerInfo, ContainerList, EndpointInfo, EndpointState, SiteDetail,
};
use overlay_director::HostKind;
use overlay_plumbing::PlumbingHandle;
use overlay_routing::gossip::{MemberState, MemberView};
use overlay_services::{Catalogue, DnsZone};
use overlay_wire::service::claim::SiteClaim;
use overlay_wire::service::{Health, Instance};

use crate::discovery::names::{NameState, is_warmed_up};
use crate::discovery::services::ServiceState;
use crate::process::errors::ended;
use crate::requests::lookup::containers::endpoints;
use crate::sites::SiteState;
use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;

/// The smallest cluster in which Kubernetes nodes may keep the names of their pods to themselves.
const LARGE_CLUSTER: usize = 24;

#[derive(Debug)]
pub(crate) struct ContainerLister {
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) name_state: Arc<NameState>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) sites: Arc<SiteState>,
}

impl ContainerLister {
    pub(crate) async fn list(self: &Arc<Self>) -> Result<ContainerList, ApiError> {
        let local = endpoints(&self.plumbing).await?;
        let this = Arc::clone(self);
        tokio::task::spawn_blocking(move || this.assemble(&local)).await.map_err(|_| ended("list of containers"))
    }

    fn assemble(&self, local: &[EndpointInfo]) -> ContainerList {
        let zone = self.name_state.zone.load_full();
        let view = self.gossip_view.view.load_full();
        let watched = self.service_state.catalogue.load();
        let plan = self.sites.plan.load_full();
        let sites: Vec<SiteDetail> = plan.list.sites.iter().filter_map(|site| plan.site(&site.name)).collect();
        let roles = ContainerRoles::new(&watched.catalogue, &sites);

        let own = self.settings.config.load().node.name.clone();
        let mut list = ContainerList::default();
        list.containers.extend(local_containers(local).map(|found| roles.describe(&own, found, &zone)));
        list.hosts.push(ContainerHost { name: own, incomplete: None });

        for member in &view.members {
            let published = zone.containers_on(&member.name);
            let may_withhold = published.is_empty() && view.members.len() + 1 >= LARGE_CLUSTER;
            let incomplete = self.incompleteness_note(member, may_withhold && is_node(member));
            list.hosts.push(ContainerHost { name: member.name.clone(), incomplete });

            for container in published {
                let names = container.names.into_iter().map(str::to_owned).collect();
                let found = ListedContainer { name: container.name.to_owned(), names, addresses: container.addresses };
                let mut info = roles.describe(&member.name, found, &zone);
                if !member.state.is_reachable() {
                    info.health = ContainerHealth::Unknown;
                }
                list.containers.push(info);
            }
        }

        list.hosts.sort_by(|one, other| one.name.cmp(&other.name));
        list.containers.sort_by(|one, other| (&one.host, &one.name).cmp(&(&other.host, &other.name)));
        list
    }

    /// Says why a member's containers may be missing or out of date.
    fn incompleteness_note(&self, member: &MemberView, withholds_names: bool) -> Option<String> {
        let why = if member.state == MemberState::New || member.host_record.is_none() {
            "nothing has been heard from it since this daemon started"
        } else if !member.state.is_reachable() {
            "it is down, so only the containers that it last reported are known"
        } else if member.state == MemberState::Suspect {
            "it has stopped answering, so its containers may have changed"
        } else if !is_warmed_up(&self.packet_path.shared) {
            "this daemon has just started, and is still hearing from it"
        } else if self.gossip_view.lacks_containers_of.load().contains(&member.host) {
            "some of its names or instances have not arrived yet"
        } else if withholds_names {
            "Kubernetes nodes do not publish their pods in a large cluster; use kubectl"
        } else {
            return None;
        };
        Some(why.to_owned())
    }
}

fn is_node(member: &MemberView) -> bool {
    HostKind::of(member.authority.certificate().map(|signed| &signed.certificate)) == HostKind::Node
}

/// A container before its services and sites are looked up.
struct ListedContainer {
    name: String,
    names: BTreeSet<String>,
    addresses: Vec<IpAddr>,
}

/// Joins the attached links of each namespace. This host knows them exactly, even those without a name.
fn local_containers(endpoints: &[EndpointInfo]) -> impl Iterator<Item = ListedContainer> {
    let mut by_namespace: BTreeMap<&str, ListedContainer> = BTreeMap::new();
    for link in endpoints.iter().filter(|link| link.state == EndpointState::Attached) {
        let namespace = if link.netns.is_empty() { &link.name } else { &link.netns };
        let found = by_namespace.entry(namespace).or_insert_with(|| ListedContainer {
            name: link.container().unwrap_or(&link.name).to_owned(),
            names: BTreeSet::new(),
            addresses: Vec::new(),
        });

        found.names.extend(link.names.iter().cloned());
        found.names.extend(link.owner.is_none().then(|| link.name.to_ascii_lowercase()));
        found.addresses.extend(&link.addresses);
        found.addresses.sort_unstable();
    }
    by_namespace.into_values()
}

/// The instances and sites of the cluster, indexed for looking containers up.
#[derive(Default)]
struct ContainerRoles<'a> {
    instances: BTreeMap<IpAddr, Vec<&'a Instance>>,
    /// The sites that send requests to each address.
    served: BTreeMap<IpAddr, BTreeSet<&'a str>>,
    /// The defined sites that name each service.
    defined: BTreeMap<&'a str, BTreeSet<&'a str>>,
}

impl<'a> ContainerRoles<'a> {
    fn new(catalogue: &'a Catalogue, sites: &'a [SiteDetail]) -> Self {
        let mut roles = Self::default();
        for member in catalogue.services.values().flat_map(|service| &service.members) {
            roles.instances.entry(member.instance.address).or_default().push(&member.instance);
        }

        for site in sites {
            for instance in site.pools.values().flatten().filter(|instance| instance.weight > 0) {
                roles.served.entry(instance.address.ip()).or_default().insert(&site.info.name);
            }
            let targets = site.info.to.iter().filter(|to| site.info.claimed_under.is_none() && !to.contains("://"));
            for service in targets.filter_map(|to| to.split(':').next()) {
                roles.defined.entry(service).or_default().insert(&site.info.name);
            }
        }
        roles
    }

    fn describe(
        &self,
        host: &str,
        ListedContainer { name, names, addresses }: ListedContainer,
        zone: &DnsZone,
    ) -> ContainerInfo {
        let instances: Vec<&Instance> =
            addresses.iter().filter_map(|address| self.instances.get(address)).flatten().copied().collect();
        let services: BTreeSet<&str> = instances.iter().map(|instance| instance.service.as_str()).collect();
        let networks: BTreeSet<&str> = addresses.iter().map(|address| zone.network_of(*address)).collect();

        let served: BTreeSet<&str> =
            addresses.iter().filter_map(|address| self.served.get(address)).flatten().copied().collect();
        let claims = instances.iter().filter_map(|instance| SiteClaim::parse(&instance.meta));
        let defined = services.iter().filter_map(|service| self.defined.get(service)).flatten();
        let mut unserved: BTreeSet<String> = claims.flat_map(|claim| claim.names).collect();
        unserved.extend(defined.map(ToString::to_string));
        unserved.retain(|site| !served.contains(site.as_str()));

        let owned = |names: BTreeSet<&str>| names.into_iter().map(str::to_owned).collect();
        ContainerInfo {
            host: host.to_owned(),
            name,
            names: names.into_iter().collect(),
            networks: owned(networks),
            services: owned(services),
            sites: owned(served),
            unserved_sites: unserved.into_iter().collect(),
            health: instances.iter().copied().map(health).max().unwrap_or(ContainerHealth::Unchecked),
            addresses,
        }
    }
}

fn health(instance: &Instance) -> ContainerHealth {
    match instance.health {
        Health::Critical => ContainerHealth::Critical,
        _ if instance.draining => ContainerHealth::Draining,
        Health::Warning => ContainerHealth::Warning,
        Health::Passing if instance.checks.is_empty() => ContainerHealth::Unchecked,
        Health::Passing => ContainerHealth::Passing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attached_links_of_one_namespace_are_one_container() {
        let link = |name: &str, netns: &str, last: u8, names: &[&str]| EndpointInfo {
            name: name.to_owned(),
            state: EndpointState::Attached,
            addresses: vec![IpAddr::from([10, 42, 1, last])],
            host_interface: String::new(),
            interface: "eth0".to_owned(),
            netns: netns.to_owned(),
            owner: Some("docker/shop".to_owned()),
            network: None,
            labels: Default::default(),
            weak_labels: None,
            names: names.iter().map(ToString::to_string).collect(),
        };
        let links = [
            link("a", "/one", 2, &["shop-web-1", "web"]),
            link("b", "/one", 70, &["shop-web-1", "api"]),
            link("c", "", 3, &[]),
            link("d", "", 4, &["db"]),
            EndpointInfo { state: EndpointState::Gone, ..link("e", "/two", 5, &["ended"]) },
        ];

        let found = local_containers(&links).map(|found| (found.name, found.names.len(), found.addresses.len()));
        let expected = [("shop-web-1".to_owned(), 3, 2), ("c".to_owned(), 0, 1), ("db".to_owned(), 1, 1)];
        assert_eq!(found.collect::<Vec<_>>(), expected);
    }
}
