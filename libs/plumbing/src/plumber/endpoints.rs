//! The endpoints of this host: their leases, labels and names, and the making and removal of their veths.
//!
//! A lease is saved before its veth is made and ends only after the veth is gone, so the leases name everything that may exist.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use overlay_control::api::{EndpointRequest, LabelChange, link_alias};
use overlay_wire::Prefix;
use overlay_wire::gossip::identities::check_labels;
use overlay_wire::gossip::names::{ContainerNames, is_domain_name};
use overlay_wire::gossip::networks::DEFAULT_NETWORK;

use super::outcome::ReconcileOutcome;
use super::settings::KernelSettings;
use crate::attachment::{LocalAttachment, LocalAttachments, shared_namespaces};
use crate::desired::VethAttachment;
use crate::lease::{COOLDOWN, Lease, LeaseState, LeaseStore, PREPARE_TIMEOUT, VERSION, unix};
use crate::map_changes::MapChanges;
use crate::names::GivenNames;
use crate::netlink::{HostLink, RouteNetlink};
use crate::remembered::AddressAssignee;
use crate::reservations::PluginReservations;
use crate::{PlumbingConfig, PlumbingError, endpoint};

/// The minimum MTU of IPv6, in bytes.
const MIN_MTU: u32 = 1280;

#[derive(Debug)]
pub(super) struct EndpointManager {
    config: Arc<PlumbingConfig>,
    kernel: RouteNetlink,
    leases: LeaseStore,
    names: GivenNames,
    boot_id: String,
}

/// Where a new endpoint goes in its network.
#[derive(Debug)]
pub(super) struct EndpointPlacement {
    pub(super) addresses: Vec<IpAddr>,
    pub(super) tenant: Option<AddressAssignee>,
    /// Whether the assignee had the addresses before.
    pub(super) is_return: bool,
    /// Its bridge, in a network of that mode.
    pub(super) bridge: Option<String>,
    /// The prefixes that it reaches on that bridge without the gateway.
    pub(super) on_link: Vec<Prefix>,
}

impl EndpointManager {
    /// Loads the leases and the names.
    pub(super) fn open(config: Arc<PlumbingConfig>, kernel: RouteNetlink) -> Result<Self, PlumbingError> {
        Ok(Self {
            names: GivenNames::open(&config.state_dir)?,
            leases: LeaseStore::open(&config.state_dir)?,
            boot_id: std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned(),
            config,
            kernel,
        })
    }

    pub(super) fn leases(&self) -> &LeaseStore {
        &self.leases
    }

    pub(super) fn names(&self) -> &GivenNames {
        &self.names
    }

    /// Returns the prepared lease that a repeated request refers to, with its labels updated; `None` if the name is free.
    pub(super) fn resume(&mut self, request: &EndpointRequest) -> Result<Option<Lease>, PlumbingError> {
        let Some(known) = self.leases.live(&request.name) else { return Ok(None) };
        let is_same = known.interface == request.interface
            && known.netns == request.netns
            && known.network_name() == request.network.as_deref().unwrap_or(DEFAULT_NETWORK);
        if known.state != LeaseState::Prepared || !is_same {
            return Err(PlumbingError::EndpointExists(request.name.clone()));
        }
        let lease = Lease {
            labels: request.labels.clone(),
            weak_labels: request.weak_labels.clone(),
            labels_awaited: request.labels_awaited,
            pod_uid: request.pod_uid.clone(),
            ..known.clone()
        };
        if *known != lease {
            self.leases.save(lease.clone())?;
        }
        Ok(Some(lease))
    }

    /// Saves a prepared lease and makes its veth. The next reconcile binds the veth and sets it up.
    pub(super) async fn create(
        &mut self,
        request: &EndpointRequest,
        placement: EndpointPlacement,
    ) -> Result<Lease, PlumbingError> {
        let EndpointPlacement { addresses, tenant, is_return, bridge, on_link } = placement;
        let engine = request.engine.clone().unwrap_or_default();
        let gateways = if engine.gateways.is_empty() {
            endpoint::gateways(&addresses, &self.config.host_addresses)
        } else {
            engine.gateways.clone()
        };
        let (host_ifname, peer_ifname) = endpoint::interface_names(&self.config.interface, &request.name);
        let lease = Lease {
            version: VERSION,
            id: self.leases.next_id(SystemTime::now()),
            name: request.name.clone(),
            interface: request.interface.clone(),
            netns: request.netns.clone(),
            owner: request.owner.clone(),
            host_ifname,
            peer_ifname,
            gateways,
            link_gateways: engine.gateways,
            internal: engine.internal,
            network: request.network.clone().filter(|network| network != DEFAULT_NETWORK),
            labels: request.labels.clone(),
            weak_labels: request.weak_labels.clone(),
            labels_awaited: request.labels_awaited,
            pod_uid: request.pod_uid.clone(),
            tenant,
            is_return,
            bridge,
            on_link,
            addresses,
            mtu: engine.mtu.map_or(self.config.mtu, |mtu| u32::from(mtu).max(MIN_MTU).min(self.config.mtu)),
            state: LeaseState::Prepared,
            boot_id: self.boot_id.clone(),
            changed_unix: unix(SystemTime::now()),
        };
        self.leases.save(lease.clone())?;
        if let Err(error) = self.make_veth(&lease).await {
            let _ = self.undo_prepared(&lease).await;
            return Err(error);
        }
        Ok(lease)
    }

    /// Marks an endpoint as in use.
    pub(super) fn commit(&mut self, id: u64) -> Result<Lease, PlumbingError> {
        let lease = self.by_id(id)?;
        let lease = Lease { state: LeaseState::Committed, changed_unix: unix(SystemTime::now()), ..lease };
        self.leases.save(lease.clone())?;
        Ok(lease)
    }

    /// Undoes an endpoint, unless it is committed.
    pub(super) async fn abort(&mut self, id: u64) -> Result<(), PlumbingError> {
        let lease = self.by_id(id)?;
        if lease.state == LeaseState::Committed {
            return Err(PlumbingError::LeaseCommitted(id));
        }
        self.undo_prepared(&lease).await
    }

    /// Removes a veth and its lease. The addresses were never used, so they get no cooldown, unless their assignee had them before.
    pub(super) async fn undo_prepared(&mut self, lease: &Lease) -> Result<(), PlumbingError> {
        self.kernel.delete_link(&lease.host_ifname).await?;
        if lease.is_return { self.start_cooldown(lease) } else { self.leases.remove(lease) }
    }

    /// Removes a veth and starts the cooldown of its addresses.
    pub(super) async fn end(
        &mut self,
        lease: &Lease,
        plugin_reservations: &PluginReservations,
    ) -> Result<(), PlumbingError> {
        self.kernel.delete_link(&lease.host_ifname).await?;
        // The cooldown of a plugin's addresses starts when the plugin releases them.
        if lease.addresses.iter().all(|address| plugin_reservations.contains(*address)) {
            return self.leases.remove(lease);
        }
        self.start_cooldown(lease)
    }

    fn start_cooldown(&mut self, lease: &Lease) -> Result<(), PlumbingError> {
        let of_older_release = || {
            let identity = endpoint::identity(&self.config, &lease.name, &lease.interface, lease.pod_uid.as_deref())?;
            AddressAssignee::new(lease.network_name(), &identity, lease.changed_unix).ok()
        };
        let tenant = lease.tenant.clone().or_else(of_older_release);
        let changed_unix = unix(SystemTime::now());
        self.leases.save(Lease { state: LeaseState::Cooling, tenant, changed_unix, ..lease.clone() })
    }

    /// Ends leases whose veth is gone or whose caller never came back, and removes those whose cooldown is over.
    pub(super) async fn expire(
        &mut self,
        links: &[HostLink],
        plugin_reservations: &PluginReservations,
        outcome: &mut ReconcileOutcome,
    ) {
        let now = SystemTime::now();
        if let Err(error) = self.leases.save_ends().and_then(|()| self.leases.clamp_timestamps(now)) {
            outcome.report(&error);
        }
        let of_proxy = self.leases.of_absent_proxy().map(|lease| lease.id);
        let is_kept = |lease: &Lease| {
            let is_awaited = lease.tenant.is_some() || Some(lease.id) == of_proxy;
            lease.state == LeaseState::Cooling && is_awaited && lease.older_than(COOLDOWN, now)
        };
        let leases: Vec<Lease> = self.leases.iter().filter(|lease| !is_kept(lease)).cloned().collect();
        for lease in leases {
            let exists = links.iter().any(|link| link.name == lease.host_ifname);
            let over = match lease.state {
                LeaseState::Cooling if lease.older_than(COOLDOWN, now) => {
                    outcome.note(self.leases.remove(&lease), || format!("freed the addresses of {}", lease.name));
                    continue;
                }
                // If the name was attached again, the link belongs to the new lease.
                LeaseState::Cooling => exists && self.leases.live(&lease.name).is_none(),
                LeaseState::Committed => !exists,
                LeaseState::Prepared => !exists || lease.older_than(PREPARE_TIMEOUT, now),
            };
            if over {
                let result = self.end(&lease, plugin_reservations).await;
                outcome.note(result, || format!("ended the endpoint of {} ({})", lease.name, lease.host_ifname));
            }
        }
    }

    /// Takes addresses out of the leases in which they are cooling down.
    pub(super) fn end_cooldown(&mut self, addresses: &[IpAddr]) -> Result<(), PlumbingError> {
        let is_one = |address: &IpAddr| addresses.contains(address);
        let is_cooling = |lease: &&Lease| lease.state == LeaseState::Cooling && lease.addresses.iter().any(is_one);
        let leases: Vec<Lease> = self.leases.iter().filter(is_cooling).cloned().collect();
        for lease in leases {
            let rest: Vec<IpAddr> = lease.addresses.iter().copied().filter(|address| !is_one(address)).collect();
            if rest.is_empty() {
                self.leases.remove(&lease)?;
            } else {
                self.leases.save(Lease { addresses: rest, ..lease })?;
            }
        }
        Ok(())
    }

    /// Changes and saves the labels of an endpoint. Returns whether anything changed.
    pub(super) fn change_labels(&mut self, change: &LabelChange) -> Result<bool, PlumbingError> {
        let unknown = || PlumbingError::EndpointUnknown(change.endpoint.clone());
        let lease = self.leases.live(&change.endpoint).ok_or_else(unknown)?;
        let mut labels = lease.labels.clone();
        labels.retain(|key, _| !change.remove.contains(key));
        labels.extend(change.set.clone());
        check_labels(&labels)?;

        let mut kept = lease.weak_labels.clone();
        if let Some(kept) = &mut kept {
            kept.retain(|key, _| !change.set.contains_key(key) && !change.remove.iter().any(|removed| removed == key));
        }
        let weak_labels = change.weak_labels.clone().or(kept);

        if labels == lease.labels && weak_labels == lease.weak_labels && !lease.labels_awaited {
            return Ok(false);
        }
        let lease = Lease { labels, weak_labels, labels_awaited: false, ..lease.clone() };
        self.leases.save(lease)?;
        Ok(true)
    }

    /// Sets and saves the names of an endpoint. Returns whether anything changed.
    pub(super) fn set_names(&mut self, endpoint: &str, names: &[String]) -> Result<bool, PlumbingError> {
        self.names.set(self.id_of(endpoint)?, names)
    }

    /// Sets and saves the upstream DNS servers of an endpoint. Returns whether anything changed.
    pub(super) fn set_dns_servers(&mut self, endpoint: &str, servers: &[IpAddr]) -> Result<bool, PlumbingError> {
        self.names.set_servers(self.id_of(endpoint)?, servers)
    }

    fn id_of(&self, endpoint: &str) -> Result<u64, PlumbingError> {
        self.leases
            .live(endpoint)
            .map(|lease| lease.id)
            .ok_or_else(|| PlumbingError::EndpointUnknown(endpoint.to_owned()))
    }

    /// Removes the names of endpoints that have ended.
    pub(super) fn prune_names(&mut self, outcome: &mut ReconcileOutcome) {
        let live: BTreeSet<u64> = self.leases.all_live().map(|lease| lease.id).collect();
        if let Err(error) = self.names.retain(|lease| live.contains(&lease)) {
            outcome.report(&error);
        }
    }

    /// Updates the names of this host's containers, each with its working addresses. Returns whether they have changed.
    pub(super) fn update_names(&self, names: &mut ContainerNames, settings: &KernelSettings) -> bool {
        let mut pairs: Vec<(Cow<'_, str>, IpAddr)> = Vec::new();
        for lease in self.leases.all_live().filter(|lease| lease.state == LeaseState::Committed) {
            for name in self.names.of(lease.id).iter().map(Cow::from).chain(own_name(lease)) {
                pairs.extend(settings.working_addresses(lease).map(|address| (name.clone(), address)));
            }
        }
        pairs.sort_unstable();
        pairs.dedup();
        let desired = pairs.chunk_by(|one, other| one.0 == other.0).map(|all| (&*all[0].0, all.iter().map(|it| it.1)));
        let changes = MapChanges::find(names, desired, |known, addresses| addresses.clone().eq(known.iter().copied()));
        changes.map(|changes| changes.apply(names, Iterator::collect)).is_some()
    }

    /// Updates the descriptions of the endpoints. Returns whether they have changed.
    pub(super) fn update_attachments(&self, attachments: &mut LocalAttachments) -> bool {
        let describes = |known: &LocalAttachment, lease: &&Lease| {
            (known.lease, &known.addresses, &known.netns) == (lease.id, &lease.addresses, &lease.netns)
                && known.network == lease.network_name()
                && known.given_names() == self.names.of(lease.id)
                && known.dns_servers == self.names.servers_of(lease.id)
        };
        let attachment = |lease: &Lease| LocalAttachment {
            lease: lease.id,
            addresses: lease.addresses.clone(),
            network: lease.network_name().to_owned(),
            netns: lease.netns.clone(),
            names: std::iter::once(&lease.name).chain(self.names.of(lease.id)).cloned().collect(),
            dns_servers: self.names.servers_of(lease.id).to_vec(),
        };
        let desired = self.leases.all_live().map(|lease| (lease.name.as_str(), lease));
        let changes = MapChanges::find(attachments, desired, describes);
        changes.map(|changes| changes.apply(Arc::make_mut(attachments), attachment)).is_some()
    }

    /// Returns the addresses of containers that their engine confines to the overlay.
    pub(super) fn internal_addresses(&self) -> BTreeSet<IpAddr> {
        self.leases
            .all_live()
            .filter(|lease| lease.internal)
            .flat_map(|lease| lease.addresses.iter().copied())
            .collect()
    }

    /// Describes every endpoint as routes and nft tables need it.
    pub(super) fn veth_attachments(&self, links: &[HostLink], settings: &KernelSettings) -> Arc<[VethAttachment]> {
        let indices: BTreeMap<&str, u32> = links.iter().map(|link| (link.name.as_str(), link.index)).collect();
        let by_namespace = shared_namespaces(self.leases.all_live().map(|lease| (lease.netns.as_str(), lease)));
        // A container with several links may answer on any of them, whichever one the packet arrived on.
        let siblings = |lease: &Lease| -> Vec<IpAddr> {
            let same = by_namespace.get(lease.netns.as_str()).into_iter().flatten();
            same.filter(|other| other.name != lease.name).flat_map(|other| other.addresses.iter().copied()).collect()
        };
        let attachment = |lease: &Lease| VethAttachment {
            host_ifname: lease.host_ifname.clone(),
            bridge: lease.bridge.clone(),
            index: indices.get(lease.interface_on_host()).copied(),
            addresses: settings.working_addresses(lease).collect(),
            siblings: siblings(lease),
            internal: lease.internal,
        };
        self.leases.all_live().map(attachment).collect()
    }

    fn by_id(&self, id: u64) -> Result<Lease, PlumbingError> {
        self.leases.all_live().find(|lease| lease.id == id).cloned().ok_or(PlumbingError::LeaseUnknown(id))
    }

    async fn make_veth(&self, lease: &Lease) -> Result<(), PlumbingError> {
        // A veth of that name can only be a leftover of ours: names are derived from the endpoint.
        self.kernel.delete_link(&lease.host_ifname).await?;
        let alias = link_alias(&lease.name, &lease.interface);
        self.kernel.add_veth(&lease.host_ifname, &lease.peer_ifname, lease.mtu, self.config.group, &alias).await
    }
}

/// Returns the endpoint's name as a DNS name if a person chose it. Engines generate theirs.
fn own_name(lease: &Lease) -> Option<Cow<'_, str>> {
    let name = lease.owner.is_none().then_some(&lease.name)?;
    if is_domain_name(name) {
        return Some(name.into());
    }
    Some(name.to_ascii_lowercase()).filter(|name| is_domain_name(name)).map(Cow::from)
}
