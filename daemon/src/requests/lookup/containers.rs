//! The names of containers in requests and their answers.
//!
//! Containers of this host are known from the plumbing, and those of other hosts from the DNS zone.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_control::api::{ContainerEnds, ContainerMatch, EndpointInfo, KubernetesNames, short_id};
use overlay_dataplane::FlowTuple;
use overlay_plumbing::lease::Lease;
use overlay_plumbing::{PlumbingError, PlumbingHandle};
use overlay_services::DnsZone;

use crate::discovery::names::NameState;
use crate::state::settings::DaemonSettings;

/// Looks up containers by name, and their names by address.
#[derive(Debug)]
pub(crate) struct ContainerLookup {
    pub(crate) name_state: Arc<NameState>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) settings: Arc<DaemonSettings>,
}

/// The name to show for each address of a container.
#[derive(Debug)]
pub(crate) struct ContainerIndex {
    zone: Arc<DnsZone>,
    /// The containers of this host, whose own names are known.
    names: HashMap<IpAddr, String>,
}

/// Lists the endpoints of this host with their names.
pub(crate) async fn endpoints(plumbing: &PlumbingHandle) -> Result<Vec<EndpointInfo>, PlumbingError> {
    let (leases, attachments) = plumbing.read(|plumber| (plumber.endpoints(), plumber.local_attachments())).await?;
    let info = |lease: &Lease| {
        let names =
            attachments.get(&lease.name).map(|attachment| attachment.given_names().to_vec()).unwrap_or_default();
        EndpointInfo { names, ..lease.to_info() }
    };
    Ok(leases.iter().map(info).collect())
}

impl ContainerLookup {
    /// Finds the containers of this host that a word names.
    pub(crate) async fn local(&self, word: &str) -> ContainerMatch {
        let endpoints = endpoints(&self.plumbing).await.unwrap_or_default();
        ContainerMatch::find(&endpoints, word, &self.settings.config.load().dns.domain)
    }

    /// Returns the addresses of the containers of this host that a word names.
    pub(crate) async fn local_addresses(&self, word: &str) -> Vec<IpAddr> {
        self.local(word).await.all().into_iter().flat_map(|link| link.addresses).collect()
    }

    /// Returns the addresses that the cluster has for a container's name or id, or for a DNS name.
    pub(crate) fn cluster_addresses(&self, word: &str) -> Vec<IpAddr> {
        let zone = self.name_state.zone.load();
        let found = zone.addresses_of(word);
        match short_id(word) {
            Some(id) if found.is_empty() => zone.addresses_of(id),
            _ => found,
        }
    }

    /// Returns the first pair whose addresses are in one network, or else the first pair.
    pub(crate) fn best_pair(&self, pairs: impl Iterator<Item = (IpAddr, IpAddr)>) -> Option<(IpAddr, IpAddr)> {
        let zone = self.name_state.zone.load();
        pairs.min_by_key(|(from, to)| zone.network_of(*from) != zone.network_of(*to))
    }

    /// Indexes the names by address.
    pub(crate) async fn index(&self) -> ContainerIndex {
        let zone = self.name_state.zone.load_full();
        let local = endpoints(&self.plumbing).await.unwrap_or_default();
        let mut names = HashMap::new();
        for link in &local {
            if let Some(name) = link.container().or(link.owner.is_none().then_some(link.name.as_str())) {
                names.extend(link.addresses.iter().map(|address| (*address, name.to_owned())));
            }
        }
        ContainerIndex { zone, names }
    }

    /// Indexes again if the zone has changed.
    pub(crate) async fn refresh(&self, index: &mut ContainerIndex) {
        let serial = self.name_state.zone.load().serial();
        if serial != index.zone.serial() {
            *index = self.index().await;
        }
    }
}

impl ContainerIndex {
    /// Names the ends of a packet or a flow, except for those that are pods.
    pub(crate) fn ends(&self, tuple: &FlowTuple, pods: &KubernetesNames) -> ContainerEnds {
        let name = |address: IpAddr, is_pod: bool| {
            let own = self.names.get(&address).map(String::as_str);
            own.or_else(|| self.zone.container_at(address)).filter(|_| !is_pod).map(str::to_owned)
        };
        ContainerEnds {
            source_container: name(tuple.src, pods.source_pod.is_some()),
            destination_container: name(tuple.dst, pods.destination_pod.is_some()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_of_another_host_is_shown_by_its_name_and_not_its_alias_or_id() {
        let (one, two) = (IpAddr::from([10, 42, 2, 2]), IpAddr::from([10, 42, 2, 3]));
        let mut zone = DnsZone::new("overlay.internal", &[], &[], 1).unwrap();
        zone.add_container("0123456789ab", &[one]);
        zone.add_container("shop-db-1", &[one]);
        zone.add_container("db", &[one, two]);
        assert_eq!([one, two].map(|address| zone.container_at(address)), [Some("shop-db-1"), Some("db")]);
    }
}
