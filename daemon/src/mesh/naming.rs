//! The names under which the mesh counts requests. They are those of services where possible, so that their number stays small.

use std::net::{IpAddr, SocketAddr};

use overlay_dataplane::PacketTables;
use overlay_plumbing::attachment::LocalAttachments;
use overlay_routing::address_labels::AddressLabels;
use overlay_services::Catalogue;
use overlay_wire::kubernetes::{POD_NAME_LABEL, POD_NAMESPACE_LABEL, pod_name_label};

/// The characters of the random parts and hashes that Kubernetes puts into names.
const RANDOM: &str = "bcdfghjklmnpqrstvwxz2456789";
/// The longest name that Kubernetes generates, and the length of its random end.
const GENERATED_BYTES: (usize, usize) = (63, 5);

/// The sources of names.
pub(super) struct MeshNamer<'a> {
    pub(super) host: &'a str,
    pub(super) tables: &'a PacketTables,
    pub(super) catalogue: &'a Catalogue,
    pub(super) attachments: &'a LocalAttachments,
    pub(super) identities: &'a AddressLabels,
}

impl MeshNamer<'_> {
    /// A pod's namespace and workload, or a device's name. For another client it is its service, or else its container, or else its host.
    pub(super) fn client(&self, address: IpAddr) -> String {
        if let Some((namespace, pod)) = self.pod(address) {
            return format!("{namespace}/{}", workload(&pod));
        }
        if let Some(device) = self.tables.policy.device_name(address) {
            return format!("device:{device}");
        }
        if let Some(peer) = self.tables.spoke(address) {
            return format!("host:{}", self.tables.peer_name(overlay_dataplane::OwnerLocation::Peer(peer)));
        }

        let is_host = self.tables.local.host.contains(&address);
        let service = self.catalogue.members_at(address).first().map(|(service, _)| service.name.to_string());
        let container = || {
            let attachment = self.attachments.values().find(|it| it.addresses.contains(&address))?;
            attachment.given_names().first().or(attachment.names.first()).cloned()
        };
        service.filter(|_| !is_host).or_else(container).unwrap_or_else(|| match self.tables.owner(address) {
            Some(overlay_dataplane::OwnerLocation::Local) => format!("host:{}", self.host),
            Some(peer) => format!("host:{}", self.tables.peer_name(peer)),
            None => "outside".to_owned(),
        })
    }

    /// The service that an instance of this host belongs to at a port, or else its name as a client.
    pub(super) fn instance(&self, at: SocketAddr) -> String {
        let members = self.catalogue.members_at(at.ip());
        let at_port = members.iter().find(|(_, member)| member.instance.port == at.port());
        at_port.map_or_else(|| self.client(at.ip()), |(service, _)| service.name.to_string())
    }

    /// The namespace of a pod of this node.
    pub(super) fn namespace(&self, address: IpAddr) -> Option<String> {
        self.pod(address).filter(|_| self.tables.is_own_container(address)).map(|(namespace, _)| namespace)
    }

    /// A pod's namespace and name, from the API server or else from its container engine. A pod can set neither.
    fn pod(&self, address: IpAddr) -> Option<(String, String)> {
        let known = self.tables.policy.pod_policy().and_then(|pod_policy| pod_policy.pod(address));
        known.map(|pod| (pod.namespace.clone(), pod_name_label(&pod.name))).or_else(|| {
            let labels = self.identities.labels(address)?;
            Some((labels.get(POD_NAMESPACE_LABEL)?.clone(), labels.get(POD_NAME_LABEL)?.clone()))
        })
    }
}

/// A pod's name without the parts that its controllers have added. Only the name counts, because other nodes know no more.
fn workload(pod: &str) -> &str {
    let is_random = |part: &str| part.chars().all(|it| RANDOM.contains(it));
    let is_number = |part: &str| part.bytes().all(|it| it.is_ascii_digit());
    let (longest, random) = GENERATED_BYTES;
    // A long name is cut off, and its random end follows without a dash.
    let cut = pod.split_at_checked(longest - random).filter(|_| pod.len() == longest);
    let parts = cut.or_else(|| pod.rsplit_once('-')).filter(|(_, end)| end.len() == random && is_random(end));
    let (rest, least) =
        parts.map_or((pod, usize::MAX), |(rest, _)| (rest.trim_end_matches('-'), if cut.is_some() { 1 } else { 6 }));
    // The hash of a Deployment's template, the minute of a CronJob's run, or a StatefulSet's ordinal.
    let added = rest.rsplit_once('-').filter(|(_, end)| is_number(end) || end.len() >= least && is_random(end));
    added.map_or(rest, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_of_one_workload_have_one_name() {
        for pod in ["web-7d9f8b6c54-x2k4p", "web-x2k4p", "web-12", "web-29384710-x2k4p", "web"] {
            assert_eq!(workload(pod), "web");
        }
        let long = "a".repeat(52);
        assert_eq!(workload(&format!("{long}-7d9f8x2k4p")), long);
        assert_eq!(
            ["web-nginx", "api-v2-7d9f8b6c54-x2k4p", "api-v2-x2k4p"].map(workload),
            ["web-nginx", "api-v2", "api-v2"]
        );
    }
}
