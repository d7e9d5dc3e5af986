//! Devices as a kind of definition: their review, and their plain form.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_config::{ForeignKind, MembershipMode};
use overlay_control::api::{AddressState, DeviceDefinition};
use overlay_control::{ApiError, Code};
use overlay_director::definitions::{Proposal, ProposalReview};
use overlay_director::devices::{self, DeviceHosts, DeviceReviewContext};
use overlay_director::{ClusterView, HostKind, StoredText as _};
use overlay_forwarder::wireguard::PublicKeyBytes;
use overlay_plumbing::PlumbingHandle;
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_wire::HostId;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::device::DeviceSpec;

use super::UNCHANGED;
use crate::devices::{DeviceTask, device_of};
use crate::membership::MembershipState;
use crate::requests::writing::{AreaFuture, DefinitionArea};
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::settings::DaemonSettings;

#[derive(Debug)]
pub(crate) struct DeviceArea {
    pub(crate) device_task: Arc<DeviceTask>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) member_state: Arc<MembershipState>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) settings: Arc<DaemonSettings>,
}

impl DeviceArea {
    pub(super) fn plain(&self, device: &DeviceSpec) -> DeviceDefinition {
        self.hosts(&self.settings.config.load().node.name, &self.gossip_view.view.load()).plain(device)
    }

    pub(super) fn text_of(&self, device: &DeviceSpec) -> String {
        serde_json::json!(self.plain(device)).to_string()
    }

    pub(super) fn check_authority(&self) -> Result<(), ApiError> {
        if self.settings.config.load().role == MembershipMode::Certified {
            return Ok(());
        }
        let why = "devices need a cluster with an authority, and this host's members come from its configuration file";
        let next = "connect the machine as a foreign peer instead, with `overlayctl peer add`";
        Err(ApiError::new(Code::Unsupported, UNCHANGED, why, next))
    }

    fn hosts<'a>(&self, own_name: &'a str, view: &'a ClusterView) -> DeviceHosts<'a> {
        DeviceHosts { own: self.host_info.id, own_name, members: &view.members }
    }

    fn nodes(&self, view: &ClusterView) -> Vec<HostId> {
        let is_node = |host: &HostId| {
            let signed = self.member_state.certificate_of(*host, &self.gossip_view);
            HostKind::of(signed.as_ref().map(|signed| &signed.certificate)) == HostKind::Node
        };
        view.members.iter().map(|member| member.host).chain([self.host_info.id]).filter(is_node).collect()
    }

    async fn used_addresses(&self) -> Result<Vec<IpAddr>, ApiError> {
        let mut taken = self.plumbing.read(|plumber| plumber.addresses()).await?;
        taken.retain(|entry| {
            entry.state != AddressState::Resting && entry.owner.as_deref().and_then(device_of).is_none()
        });
        Ok(taken.iter().map(|entry| entry.address).collect())
    }

    fn used_keys(&self) -> Vec<PublicKeyBytes> {
        let mut keys = vec![self.host_info.keys.public(), self.host_info.device_keys.public()];
        for peer in &self.settings.config.load().peers {
            if let ForeignKind::Wireguard { public_key, .. } = &peer.kind {
                keys.push(public_key.0);
            }
        }
        keys
    }
}

impl DefinitionArea for DeviceArea {
    fn kinds(&self) -> &'static [DefinitionKind] {
        DeviceSpec::KINDS
    }

    fn review<'a>(&'a self, proposal: &'a Proposal) -> AreaFuture<'a, ProposalReview> {
        Box::pin(async move {
            self.check_authority()?;
            let used_addresses = self.used_addresses().await?;

            let config = self.settings.config.load();
            let view = self.gossip_view.view.load();
            let context = DeviceReviewContext {
                hosts: self.hosts(&config.node.name, &view),
                nodes: self.nodes(&view),
                rib: &view.rib,
                networks: &view.networks,
                used_addresses,
                used_keys: self.used_keys(),
            };
            Ok(devices::review(proposal, &context))
        })
    }

    fn settle<'a>(&'a self, changed: &'a [DefinitionId]) -> AreaFuture<'a, Vec<String>> {
        Box::pin(async move {
            let faults = self.device_task.follow_store().await;
            let note = |key: &DefinitionId| Some(format!("{key} cannot connect yet: {}", faults.get(&key.name)?.why));
            Ok(changed.iter().filter_map(note).collect())
        })
    }

    fn plain_text(&self, entry: &DefinitionEntry, now_ms: u64) -> Option<String> {
        DeviceSpec::parse(entry.key(), entry.text_at(now_ms)?).ok().map(|device| self.text_of(&device))
    }

    fn export_notes(&self, current: &Definitions, now_ms: u64) -> Vec<String> {
        let mut notes = Vec::from_iter(DeviceSpec::unreadable_note(current, now_ms));
        let bans = current.of_kind(DefinitionKind::DEVICE_BAN).count();
        if bans > 0 {
            notes.push(format!(
                "the keys that `device rm` has banned are left out: {bans}; a rebuilt cluster lacks them"
            ));
        }
        notes
    }
}
