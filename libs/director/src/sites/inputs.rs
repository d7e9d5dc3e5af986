//! The inputs of a plan as owned values, so that another thread can work with them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_config::Config;
use overlay_control::api::ProxyState;
use overlay_forwarder::snapshot::Snapshot;
use overlay_routing::definitions::Definitions;
use overlay_routing::gossip::Gossip;
use overlay_services::Catalogue;
use overlay_wire::HostId;
use overlay_wire::gossip::RecordKind;
use overlay_wire::gossip::sites::{EntryParts, SitesTable};

use super::SiteContext;
use super::lookups::NameLookups;
use crate::ClusterView;

/// The inputs that come from this host. [`SiteContext`] describes them.
#[derive(Debug, Clone)]
pub struct SiteInputs {
    pub(crate) own: HostId,
    pub(crate) config: Arc<Config>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) catalogue: Arc<Catalogue>,
    pub(crate) proxy: Box<ProxyState>,
    pub(crate) endpoint: Vec<IpAddr>,
    /// This host's addresses outside the overlay.
    pub(crate) own_addresses: Vec<IpAddr>,
    pub(crate) has_heard_members: bool,
    /// The packet path's tables, if this host has a proxy.
    pub(crate) device_filter: Option<Arc<Snapshot>>,
    /// Whether new tables need a new plan: the proxy judges devices or listed containers, or calls loopback.
    pub(crate) depends_on_filter: bool,
    /// The addresses of the names in URLs.
    pub(crate) lookups: Arc<NameLookups>,
    /// The TCP ports at which this daemon listens.
    pub(crate) daemon_ports: Vec<u16>,
}

/// The inputs that come from gossip.
#[derive(Debug)]
pub struct GossipInputs {
    pub(crate) definitions: Definitions,
    pub(crate) is_receiving_definitions: bool,
    /// The members whose instances are in a document that is still arriving.
    pub(crate) sending_instances: BTreeSet<HostId>,
    pub(crate) documents: Vec<(HostId, EntryParts)>,
    /// The hosts that may write for the whole cluster.
    pub(crate) definers: BTreeSet<HostId>,
    pub(crate) revoked: BTreeSet<HostId>,
}

impl SiteInputs {
    /// Combines the inputs from both sources into the context of a plan.
    #[must_use]
    pub fn site_context<'a>(&'a self, gossip_inputs: &'a GossipInputs, now_ms: u64) -> SiteContext<'a> {
        SiteContext {
            own: self.own,
            config: &self.config,
            view: &self.view,
            catalogue: &self.catalogue,
            definers: &gossip_inputs.definers,
            revoked: &gossip_inputs.revoked,
            proxy: &self.proxy,
            endpoint: &self.endpoint,
            has_heard_members: self.has_heard_members,
            now_ms,
        }
    }

    /// Whether nothing has changed. The large inputs are compared by identity.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.config, &other.config)
            && Arc::ptr_eq(&self.view, &other.view)
            && Arc::ptr_eq(&self.catalogue, &other.catalogue)
            && self.proxy == other.proxy
            && self.endpoint == other.endpoint
            && self.own_addresses == other.own_addresses
            && Arc::ptr_eq(&self.lookups, &other.lookups)
            && self.daemon_ports == other.daemon_ports
            && self.has_heard_members == other.has_heard_members
            && (!self.depends_on_filter && !other.depends_on_filter
                || self.device_filter.as_ref().map(Arc::as_ptr) == other.device_filter.as_ref().map(Arc::as_ptr))
    }
}

impl GossipInputs {
    /// Reads the definitions, the rights of all hosts, and the documents of the `unread` members.
    #[must_use]
    pub fn read(gossip: &Gossip, view: &ClusterView, unread: &BTreeSet<HostId>) -> Self {
        let hosts = view.members.iter().map(|member| member.host).chain([gossip.host_id()]);

        let mut downloads = gossip.shortfalls().missing;
        downloads.retain(|document| document.kind == RecordKind::SERVICES && document.has_room);

        Self {
            definitions: gossip.definitions().clone(),
            is_receiving_definitions: gossip.is_receiving_definitions(),
            sending_instances: downloads.iter().map(|document| document.owner).collect(),
            documents: unread.iter().map(|member| (*member, gossip.table_of::<SitesTable>(*member))).collect(),
            definers: hosts.filter(|host| gossip.may_define_services(*host)).collect(),
            revoked: gossip.revoked().clone(),
        }
    }
}

#[cfg(test)]
impl GossipInputs {
    /// The gossip inputs of a host that has the permission, and no members.
    pub(crate) fn alone(own: HostId, definitions: &Definitions) -> Self {
        Self {
            definitions: definitions.clone(),
            is_receiving_definitions: false,
            sending_instances: BTreeSet::new(),
            documents: Vec::new(),
            definers: [own].into(),
            revoked: BTreeSet::new(),
        }
    }
}
