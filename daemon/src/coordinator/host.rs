//! Reads the state of the host for the coordinator, and waits for changes to it.

use std::sync::Arc;
use std::time::SystemTime;

use overlay_director::coordinator::{CoordinatorInput, HostState};
use overlay_plumbing::PlumbingHandle;
use overlay_plumbing::attachment::LocalAttachments;
use tokio::sync::watch;

use crate::discovery::services::ServiceState;
use crate::kubernetes::KubernetesState;
use crate::mesh::{FilterState, MeshState};
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;

#[derive(Debug)]
pub(crate) struct HostReader {
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) kubernetes: Arc<KubernetesState>,
    pub(crate) mesh: Arc<MeshState>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<DaemonSettings>,
}

pub(crate) struct HostChanges {
    catalogue: watch::Receiver<u64>,
    attachments: watch::Receiver<LocalAttachments>,
    kubernetes: watch::Receiver<Option<SystemTime>>,
    filter: watch::Receiver<FilterState>,
}

impl HostReader {
    pub(crate) fn read(&self) -> HostState {
        let residents = self.plumbing.local_attachments().borrow().clone();
        let own_addresses = self.plumbing.host_boundary().borrow().addresses.clone();

        HostState {
            id: self.host_info.id,
            config: self.settings.config.load_full(),
            view: self.gossip_view.view.load_full(),
            catalogue: Arc::clone(&self.service_state.catalogue.load().catalogue),
            residents,
            own_addresses,
            snapshot: self.packet_path.shared.snapshot.load_full(),
            has_request_rules: self.mesh.filter.borrow().has_request_rules,
        }
    }

    pub(crate) fn subscribe(&self) -> HostChanges {
        HostChanges {
            catalogue: self.service_state.catalogue.subscribe(),
            attachments: self.plumbing.local_attachments(),
            kubernetes: self.kubernetes.changed.subscribe(),
            filter: self.mesh.filter.subscribe(),
        }
    }
}

impl HostChanges {
    /// Waits for the next change.
    pub(crate) async fn next(&mut self) -> CoordinatorInput {
        tokio::select! {
            Ok(()) = self.catalogue.changed() => CoordinatorInput::Catalogue,
            Ok(()) = self.attachments.changed() => CoordinatorInput::Residents,
            Ok(()) = self.kubernetes.changed() => CoordinatorInput::Kubernetes,
            Ok(()) = self.filter.changed() => CoordinatorInput::Filter,
            else => std::future::pending().await,
        }
    }
}
