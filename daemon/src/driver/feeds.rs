//! The watch channels from which the director gets its inputs: the local containers, published ports, registered instances,
//! Kubernetes network policies, the proxies' requirements, and the results of the elections for edge addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_director::elections::ElectionOutcomes;
use overlay_director::mesh::MeshRequirements;
use overlay_director::{DirectorInput, NodePolicies, ProxyRequirements};
use overlay_plumbing::HostBoundary;
use overlay_plumbing::attachment::{LocalAttachments, linked};
use overlay_plumbing::lease::OwnLabels;
use overlay_plumbing::tables::edge::EdgeRules;
use tokio::sync::watch;

use super::DriverParts;
use crate::kubernetes::local_pods;

pub(super) struct DirectorFeeds {
    /// The threads of the elections write to it.
    pub(super) outcome_sender: watch::Sender<ElectionOutcomes>,
    election_outcomes: InputFeed<ElectionOutcomes>,
    host_boundary: InputFeed<HostBoundary>,
    container_names: InputFeed<BTreeMap<String, Vec<IpAddr>>>,
    labels: InputFeed<Arc<OwnLabels>>,
    attachments: InputFeed<LocalAttachments>,
    edge_rules: InputFeed<Arc<EdgeRules>>,
    policies: InputFeed<NodePolicies>,
    registry: InputFeed<u64>,
    proxies: InputFeed<Arc<ProxyRequirements>>,
    mesh: InputFeed<Arc<MeshRequirements>>,
}

impl DirectorFeeds {
    pub(super) fn new(parts: &DriverParts) -> Self {
        let (outcome_sender, election_outcomes) = watch::channel(ElectionOutcomes::new());
        Self {
            outcome_sender,
            election_outcomes: InputFeed::new(election_outcomes),
            host_boundary: InputFeed::new(parts.plumbing.host_boundary()),
            container_names: InputFeed::new(parts.plumbing.names()),
            labels: InputFeed::new(parts.plumbing.labels()),
            attachments: InputFeed::new(parts.plumbing.local_attachments()),
            edge_rules: InputFeed::new(parts.plumbing.edge_rules()),
            policies: InputFeed::new(parts.kubernetes.policies.subscribe()),
            registry: InputFeed::new(parts.service_state.registry.subscribe()),
            proxies: InputFeed::new(parts.sites.requirements.subscribe()),
            mesh: InputFeed::new(parts.mesh.requirements.subscribe()),
        }
    }

    /// Waits until there is something to deliver.
    pub(super) async fn changed(&mut self) {
        tokio::select! {
            () = self.election_outcomes.changed() => {}
            () = self.host_boundary.changed() => {}
            () = self.container_names.changed() => {}
            () = self.labels.changed() => {}
            () = self.attachments.changed() => {}
            () = self.edge_rules.changed() => {}
            () = self.policies.changed() => {}
            () = self.registry.changed() => {}
            () = self.proxies.changed() => {}
            () = self.mesh.changed() => {}
        }
    }

    /// Delivers every value that has changed, so that a request sees whatever happened before it was sent.
    pub(super) fn deliver(&mut self, parts: &DriverParts, feed: impl FnMut(DirectorInput)) {
        let (registry, dns_learned) = (&parts.service_state.registry, &parts.packet_path.shared.learned);
        let attachments = self.attachments.take().inspect(|attachments| _ = registry.retain_attached(attachments));
        let registered = self.registry.take().map(|_| {
            // A new instance may be at a container's address, and a change that was taken back may have revived one.
            let attachments = self.attachments.0.borrow().clone();
            registry.retain_attached(&attachments);
            registry.update_host_addresses(&parts.host_info.addresses, &parts.settings.config.load().node.prefixes);
            DirectorInput::Registry
        });
        let inputs = [
            attachments.as_ref().map(|attachments| {
                DirectorInput::Containers(
                    attachments.values().map(|it| it.addresses.clone()).chain(linked(attachments)).collect(),
                )
            }),
            attachments.map(|attachments| DirectorInput::Linked(linked(&attachments).collect())),
            registered,
            self.proxies.take().map(DirectorInput::Proxies),
            self.mesh.take().map(DirectorInput::Mesh),
            self.election_outcomes.take().map(DirectorInput::Elections),
            self.host_boundary.take().map(Box::new).map(DirectorInput::Openings),
            self.container_names.take().map(DirectorInput::Names),
            self.labels.take().inspect(|labels| dns_learned.set_pods(local_pods(labels))).map(DirectorInput::Labels),
            self.edge_rules.take().map(DirectorInput::EdgeRules),
            self.policies
                .take()
                .inspect(|policies| dns_learned.set_policies(&policies.compiled))
                .map(DirectorInput::NodePolicies),
        ];
        inputs.into_iter().flatten().for_each(feed);
    }
}

/// A watch channel whose first value counts as a change.
struct InputFeed<T>(watch::Receiver<T>);

impl<T: Clone> InputFeed<T> {
    fn new(mut receiver: watch::Receiver<T>) -> Self {
        receiver.mark_changed();
        Self(receiver)
    }

    /// Waits for a change, and leaves it for [`Self::take`].
    async fn changed(&mut self) {
        match self.0.changed().await {
            Ok(()) => self.0.mark_changed(),
            Err(_) => std::future::pending().await,
        }
    }

    fn take(&mut self) -> Option<T> {
        // Borrowing would wait for a sender that is at work. A closed channel may still hold an unseen value.
        let value = self.0.has_changed().unwrap_or(true).then(|| self.0.borrow_and_update())?;
        value.has_changed().then(|| value.clone())
    }
}
