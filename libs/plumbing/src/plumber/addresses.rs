//! The addresses of this host: the networks it takes part in, their blocks, reservations, and allocation to endpoints and plugins.
//!
//! A block is saved before any address in it is given out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwap;
use overlay_control::api::{
    AddressHold, AddressInventory, AddressState, EndpointRequest, HeldAddress, IpamAddress, IpamUsage, PROXY_NAME,
    RememberedAddress,
};
use overlay_wire::Prefix;
use overlay_wire::ShellWord;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;
use overlay_wire::gossip::{NetworkEntry, NetworkMode, NetworkOptions};

use super::endpoints::{EndpointManager, EndpointPlacement};
use super::outcome::ReconcileOutcome;
use super::settings::KernelSettings;
use crate::ipam::{AddressGrant, AddressSpace, BlockSupply, IpamOwner};
use crate::lease::{LeaseStore, unix};
use crate::network_store::NetworkStore;
use crate::remembered::{
    AddressAssignee, ReleasedAddress, add_former_addresses, allocate_avoiding_remembered, claim, evicted,
    former_addresses,
};
use crate::reservations::{DEVICE_OWNER, PluginReservations};
use crate::{PlumbingConfig, PlumbingError, endpoint};

/// The networks this host takes part in, with its blocks of them, as last saved.
pub(crate) type OwnNetworks = Arc<ArcSwap<BTreeMap<String, NetworkEntry>>>;

/// The networks, blocks and reservations of this host.
#[derive(Debug)]
pub(super) struct AddressManager {
    config: Arc<PlumbingConfig>,
    network_store: NetworkStore,
    plugin_reservations: PluginReservations,
    /// The networks in the network store, for other threads to read.
    own_networks: OwnNetworks,
    /// The networks that the cluster has agreed on.
    cluster_networks: BTreeMap<String, NetworkOptions>,
}

impl AddressManager {
    /// Loads the network store and the reservations of plugins.
    pub(super) fn open(config: Arc<PlumbingConfig>) -> Result<Self, PlumbingError> {
        let mut network_store = NetworkStore::open(&config.state_dir)?;
        network_store.drop_foreign_blocks(&config.own_prefixes);
        Ok(Self {
            plugin_reservations: PluginReservations::open(&config.state_dir)?,
            own_networks: Arc::new(ArcSwap::from_pointee(network_store.networks())),
            cluster_networks: BTreeMap::new(),
            network_store,
            config,
        })
    }

    pub(super) fn plugin_reservations(&self) -> &PluginReservations {
        &self.plugin_reservations
    }

    /// Returns the addresses that were reserved by hand.
    pub(super) fn reserved(&self) -> &BTreeSet<IpAddr> {
        self.network_store.reserved()
    }

    pub(super) fn set_cluster_networks(&mut self, networks: BTreeMap<String, NetworkOptions>) {
        self.cluster_networks = networks;
    }

    /// Returns a view of the networks this host takes part in. It follows later changes.
    pub(super) fn own_networks(&self) -> OwnNetworks {
        Arc::clone(&self.own_networks)
    }

    /// Takes part in a network. Returns whether that is new.
    pub(super) fn join_network(&mut self, name: &str, options: NetworkOptions) -> Result<bool, PlumbingError> {
        let joined = self.network_store.join(name, options);
        self.publish_networks();
        joined
    }

    /// Gives a network other options. With another pool it gives up its blocks, unless it is in use.
    pub(super) fn set_network_options(
        &mut self,
        name: &str,
        options: NetworkOptions,
        leases: &LeaseStore,
    ) -> Result<(), PlumbingError> {
        let before = self.network_store.network(name).ok_or_else(|| PlumbingError::NetworkUnknown(name.to_owned()))?;
        let keeps_blocks = before.options.pool == options.pool || self.uses_network(name, leases);
        let blocks = if keeps_blocks { before.blocks.clone() } else { Vec::new() };

        self.network_store.replace(name, NetworkEntry { options, blocks })?;
        self.publish_networks();
        Ok(())
    }

    /// Whether an endpoint or an engine has addresses in a network.
    pub(super) fn uses_network(&self, name: &str, leases: &LeaseStore) -> bool {
        leases.all_live().any(|lease| lease.network_name() == name)
            || self.plugin_reservations.assigned_networks().contains(name)
    }

    /// Leaves a network that no endpoint uses. Returns whether this host was in it.
    pub(super) fn leave_network(&mut self, name: &str, leases: &LeaseStore) -> Result<bool, PlumbingError> {
        let users = leases.all_live().filter(|lease| lease.network_name() == name);
        let endpoints: Vec<String> = users.map(|lease| lease.name.clone()).collect();
        if !endpoints.is_empty() {
            return Err(PlumbingError::NetworkUsed { name: name.to_owned(), endpoints });
        }
        let left = self.network_store.leave(name);
        self.publish_networks();
        left
    }

    /// Chooses the addresses of a new endpoint and, in a network of mode `bridge`, its bridge. `identity` names the container, if its
    /// plugin knows more than the request says.
    pub(super) fn place_endpoint(
        &mut self,
        request: &EndpointRequest,
        identity: Option<&str>,
        endpoints: &mut EndpointManager,
        settings: &KernelSettings,
    ) -> Result<EndpointPlacement, PlumbingError> {
        let network = request.network.as_deref().unwrap_or(DEFAULT_NETWORK);
        let options = self.network_options(network)?;
        self.check_gateways(request)?;
        let mut space = self.space_for(request, endpoints.leases());
        let remembered = self.remembered(endpoints.leases());
        let mut grant = claim(&space, network, &options.pool, &request.addresses, &remembered)?;

        let implied = endpoint::identity(&self.config, &request.name, &request.interface, request.pod_uid.as_deref());
        let assignee_of = |identity: &str| AddressAssignee::new(network, identity, unix(SystemTime::now()));
        let assignees: Vec<AddressAssignee> =
            identity.into_iter().chain(implied.as_deref()).map(assignee_of).collect::<Result<_, _>>()?;
        let mut former = former_addresses(&remembered, &assignees);
        if let Some(lease) = endpoints.leases().of_absent_proxy().filter(|_| request.name == PROXY_NAME) {
            former.splice(0..0, lease.addresses.iter().map(|address| (*address, lease.changed_unix)));
        }

        if request.addresses.is_empty() || request.every_family {
            if !settings.gives_ipv6() && space.own.iter().any(Prefix::is_ipv4) {
                space.own.retain(Prefix::is_ipv4);
            }
            grant = add_former_addresses(&space, grant, network, &options.pool, &former, &remembered);
            let keep = self.plugin_reservations.assigned_networks();
            let fill = |space: &AddressSpace| space.clone().fill(grant.clone(), network, &options.pool, &keep);
            grant = allocate_avoiding_remembered(&space, network, &remembered, fill)?;
        }
        let since = former.iter().find(|(address, _)| grant.addresses.contains(address)).map(|(_, since)| *since);
        let tenant =
            assignees.into_iter().next().map(|it| AddressAssignee { since_unix: since.unwrap_or(it.since_unix), ..it });
        let is_return = since.is_some();

        let is_bridged = options.mode == NetworkMode::Bridge;
        self.save_blocks(network, options, &grant)?;
        let addresses = grant.addresses;
        self.end_cooldown(&[&addresses[..], &evicted(&remembered)].concat(), endpoints)?;
        if !is_bridged {
            return Ok(EndpointPlacement { addresses, tenant, is_return, bridge: None, on_link: Vec::new() });
        }
        // Neighbours in another block of the network are reached through the gateway, in both directions.
        let around = |block: &Prefix| addresses.iter().any(|address| block.contains(*address));
        let on_link = self.network_store.blocks().filter(|(name, block)| *name == network && around(block));
        let on_link = on_link.map(|(_, block)| block).collect();
        let bridge = Some(endpoint::bridge_name(&self.config.interface, network));
        Ok(EndpointPlacement { addresses, tenant, is_return, bridge, on_link })
    }

    /// Reserves an address for a plugin that has no endpoint yet. `identity` names the container, if the plugin knows it.
    pub(super) fn reserve_for_plugin(
        &mut self,
        request: &AddressHold,
        identity: Option<&str>,
        endpoints: &mut EndpointManager,
    ) -> Result<HeldAddress, PlumbingError> {
        endpoint::check_owner(&request.owner)?;
        let mut space = self.space(endpoints.leases());
        if let Some(address) = request.address {
            if !request.within.contains(address) {
                let why = format!("it is outside the range {}", request.within);
                return Err(PlumbingError::AddressRefused { address, why });
            }
            let has_no_network = request.network.is_none();
            if self.plugin_reservations.may_reuse(address, &request.owner)
                || (has_no_network && self.plugin_reservations.may_reuse_as_same_kind(address, &request.owner))
            {
                space.taken.remove(&address);
            }
        }
        if let (Some(network), Some(_)) = (&request.network, request.part) {
            self.plugin_reservations.assign_network(&request.owner, network)?;
        }

        let now = SystemTime::now();
        let network = request.network.as_deref().unwrap_or(DEFAULT_NETWORK);
        let assignee = identity.map(|identity| AddressAssignee::new(network, identity, unix(now))).transpose()?;
        let remembered = self.remembered(endpoints.leases());
        let mut former = former_addresses(&remembered, assignee.as_slice());
        former.retain(|(address, _)| request.within.contains(*address));

        let grant = self.allocate_for_plugin(request, space, &remembered, &former)?;
        let address = grant.addresses.first().copied().ok_or(PlumbingError::NotOwnPrefix(request.within))?;
        self.save_blocks(network, self.network_options(network)?, &grant)?;
        // The new reservation replaces the file of an earlier one, so a crash in between forgets nothing.
        endpoints.end_cooldown(&[address])?;
        let since = former.iter().find(|(known, _)| *known == address).map(|(_, since)| *since);
        let assignee = assignee.map(|it| AddressAssignee { since_unix: since.unwrap_or(it.since_unix), ..it });
        let held = self.plugin_reservations.reserve_for(address, &request.owner, assignee, now)?;
        self.end_cooldown(&evicted(&remembered), endpoints)?;
        Ok(held)
    }

    /// Releases a plugin's address. Returns whether that owner had it. `identity` names the container that used it.
    pub(super) fn release_for_plugin(
        &mut self,
        address: IpAddr,
        owner: &str,
        identity: Option<&str>,
    ) -> Result<bool, PlumbingError> {
        let now = SystemTime::now();
        let network =
            self.network_store.blocks().find(|(_, block)| block.contains(address)).map_or(DEFAULT_NETWORK, |it| it.0);
        let user = identity.map(|identity| AddressAssignee::new(network, identity, unix(now))).transpose()?;
        self.plugin_reservations.release_for(address, owner, user, now)
    }

    /// Reserves an address by hand. Returns whether that is new.
    pub(super) fn reserve(&mut self, address: IpAddr, leases: &LeaseStore) -> Result<bool, PlumbingError> {
        let space = self.space(leases);
        match space.taken.get(&address) {
            Some(IpamOwner::Reserved) => return Ok(false),
            Some(taken_by) => return Err(PlumbingError::AddressRefused { address, why: taken_by.to_string() }),
            None => {}
        }
        let network = space.network_of(address).to_owned();
        space.claim(&network, &[], &[address])?;
        self.network_store.reserve(address)
    }

    /// Releases an address that is cooling down, remembered or reserved by hand. Returns why it was taken.
    pub(super) fn release(
        &mut self,
        address: IpAddr,
        endpoints: &mut EndpointManager,
    ) -> Result<IpamOwner, PlumbingError> {
        let remembered = || {
            let known = self.remembered(endpoints.leases()).into_iter().find(|known| known.address == address)?;
            Some(IpamOwner::Cooling(known.assignee.identity, 0))
        };
        let taken_by = self.space(endpoints.leases()).taken.remove(&address).or_else(remembered);
        let taken_by = taken_by.ok_or(PlumbingError::AddressFree(address))?;
        match &taken_by {
            IpamOwner::Endpoint(name) => {
                let why = format!(
                    "endpoint {name} has it, and gives it back with `overlayctl endpoint rm {}`",
                    ShellWord(&name)
                );
                return Err(PlumbingError::AddressRefused { address, why });
            }
            IpamOwner::Plugin(owner) => {
                let why = match owner.split_once('/') {
                    Some((DEVICE_OWNER, name)) => {
                        format!("a device has it, until `overlayctl device rm {}`", ShellWord(&name))
                    }
                    _ => format!("{owner} has it, and the engine gives it back with its container or network"),
                };
                return Err(PlumbingError::AddressRefused { address, why });
            }
            IpamOwner::Reserved => {
                self.network_store.release(address)?;
            }
            IpamOwner::Cooling(..) | IpamOwner::Proxy => self.end_cooldown(&[address], endpoints)?,
        }
        Ok(taken_by)
    }

    /// Removes the reservations of plugins whose cooldown is over.
    pub(super) fn expire(&mut self, outcome: &mut ReconcileOutcome) {
        match self.plugin_reservations.expire(SystemTime::now()) {
            Ok(freed) if freed.is_empty() => {}
            Ok(freed) => outcome.changes.push(format!("freed {} held addresses", freed.len())),
            Err(error) => outcome.report(&error),
        }
    }

    /// Returns where addresses come from, and which ones plugins have reserved.
    pub(super) fn address_book(&self) -> AddressInventory {
        AddressInventory {
            own: self.config.own_prefixes.clone(),
            pool: self.config.pool.clone(),
            services: Vec::new(),
            held: self.plugin_reservations.list(SystemTime::now()),
            interface: self.config.interface.clone(),
        }
    }

    /// Returns how full each prefix and block is.
    pub(super) fn usage(&self, leases: &LeaseStore) -> Vec<IpamUsage> {
        self.space(leases).usage()
    }

    /// Lists every address that is not free.
    pub(super) fn list(&self, leases: &LeaseStore) -> Vec<IpamAddress> {
        let space = self.space(leases);
        let mut owners: BTreeMap<IpAddr, Option<String>> = BTreeMap::new();
        for lease in leases.all_live() {
            owners.extend(lease.addresses.iter().map(|address| (*address, lease.owner.clone())));
        }
        let shown = space.taken.iter().map(|(address, taken_by)| {
            let (state, endpoint, seconds) = match taken_by {
                IpamOwner::Endpoint(name) => (AddressState::Used, Some(name.clone()), None),
                IpamOwner::Cooling(name, seconds) => (AddressState::Resting, Some(name.clone()), Some(*seconds)),
                IpamOwner::Reserved => (AddressState::Reserved, None, None),
                IpamOwner::Proxy => (AddressState::Reserved, Some(PROXY_NAME.to_owned()), None),
                IpamOwner::Plugin(_) => (AddressState::Used, None, None),
            };
            IpamAddress {
                address: *address,
                network: space.network_of(*address).to_owned(),
                state,
                endpoint,
                owner: match taken_by {
                    IpamOwner::Plugin(owner) => Some(owner.clone()),
                    _ => owners.get(address).cloned().flatten(),
                },
                seconds,
            }
        });
        shown.collect()
    }

    /// Lists the addresses that wait for a container, including those that are still cooling down.
    pub(super) fn list_remembered(&self, leases: &LeaseStore) -> Vec<RememberedAddress> {
        let taken = self.space(leases).taken;
        let mut remembered = self.remembered(leases);
        remembered.retain(|known| matches!(taken.get(&known.address), None | Some(IpamOwner::Cooling(..))));
        remembered.sort_by_key(|known| known.address);

        let now = unix(SystemTime::now());
        let shown = |ReleasedAddress { address, assignee, released_unix }| RememberedAddress {
            address,
            network: assignee.network,
            identity: assignee.identity,
            age_s: now.saturating_sub(released_unix),
        };
        remembered.into_iter().map(shown).collect()
    }

    /// Returns the released addresses that have an assignee, in the order in which they give way.
    fn remembered(&self, leases: &LeaseStore) -> Vec<ReleasedAddress> {
        let mut remembered: Vec<ReleasedAddress> =
            leases.remembered().chain(self.plugin_reservations.remembered()).collect();
        if let Some(proxy) = leases.of_absent_proxy() {
            remembered.retain(|known| !proxy.addresses.contains(&known.address));
        }
        remembered.sort_by_key(ReleasedAddress::eviction_rank);
        remembered
    }

    /// Returns the prefixes of local containers that are confined to the overlay, by their network or by their engine.
    pub(super) fn internal_prefixes(&self, endpoints: &EndpointManager) -> Vec<Prefix> {
        let is_internal = |name: &str| self.network_options(name).is_ok_and(|options| options.internal);
        let blocks = self.network_store.blocks().filter(|(name, _)| is_internal(name)).map(|(_, block)| block);
        let mut internal: Vec<Prefix> = blocks.collect();
        let mut others = endpoints.internal_addresses();
        others.retain(|address| !internal.iter().any(|block| block.contains(*address)));
        internal.extend(others.into_iter().map(Prefix::host));
        internal
    }

    fn allocate_for_plugin(
        &self,
        request: &AddressHold,
        mut space: AddressSpace,
        remembered: &[ReleasedAddress],
        former: &[(IpAddr, u64)],
    ) -> Result<AddressGrant, PlumbingError> {
        let network = request.network.as_deref().unwrap_or(DEFAULT_NETWORK);
        let mut options = self.network_options(network)?;
        if network != DEFAULT_NETWORK {
            options.pool = restrict_pool(&options.pool, request.part.as_ref());
            // An address in its cooldown does not prevent a new block around it, and stays taken inside the block.
            let is_aside = |taken_by: &IpamOwner| match taken_by {
                IpamOwner::Plugin(owner) => *owner == request.owner,
                IpamOwner::Cooling(..) => true,
                IpamOwner::Endpoint(_) | IpamOwner::Reserved | IpamOwner::Proxy => false,
            };
            space.aside = space.taken.iter().filter(|(_, taken_by)| is_aside(taken_by)).map(|(one, _)| *one).collect();
        }
        if let Some(address) = request.address {
            return claim(&space, network, &options.pool, &[address], remembered);
        }
        let recalled =
            add_former_addresses(&space, AddressGrant::default(), network, &options.pool, former, remembered);
        if !recalled.addresses.is_empty() {
            return Ok(recalled);
        }

        let keep = self.plugin_reservations.assigned_networks();
        let find = |space: &AddressSpace| match network {
            DEFAULT_NETWORK => space.allocate_within(&request.within),
            _ => space.allocate_part(network, &options.pool, &request.within),
        };
        allocate_avoiding_remembered(&space, network, remembered, |space| space.give(&keep, find))
    }

    /// Refuses gateways that are not reserved for the owner of the request.
    fn check_gateways(&self, request: &EndpointRequest) -> Result<(), PlumbingError> {
        let owner = request.owner.as_deref();
        let gateways = request.engine.iter().flat_map(|engine| &engine.gateways);
        match gateways.into_iter().find(|address| !self.plugin_reservations.is_reserved_by(**address, owner)) {
            None => Ok(()),
            Some(address) => {
                let why = "a gateway must be an address held for the same owner".to_owned();
                Err(PlumbingError::AddressRefused { address: *address, why })
            }
        }
    }

    /// Saves the blocks that a grant adds or frees. The daemon announces them to the cluster afterwards.
    fn save_blocks(
        &mut self,
        network: &str,
        options: NetworkOptions,
        grant: &AddressGrant,
    ) -> Result<(), PlumbingError> {
        if grant.carved.is_empty() && grant.freed.is_empty() {
            return Ok(());
        }
        if !grant.carved.is_empty() {
            self.network_store.join(network, options)?;
        }
        let carved = grant.carved.iter().map(|block| (network.to_owned(), *block));
        let added: Vec<(String, Prefix)> = carved.chain(grant.remainders.iter().cloned()).collect();
        let saved = self.network_store.replace_blocks(&grant.freed, &added);
        self.publish_networks();
        saved
    }

    fn end_cooldown(&mut self, addresses: &[IpAddr], endpoints: &mut EndpointManager) -> Result<(), PlumbingError> {
        addresses.iter().try_for_each(|address| self.plugin_reservations.end_cooldown(*address))?;
        endpoints.end_cooldown(addresses)
    }

    /// Returns the options of a network: the cluster's if it knows the network, otherwise this host's.
    fn network_options(&self, network: &str) -> Result<NetworkOptions, PlumbingError> {
        if network == DEFAULT_NETWORK {
            return Ok(NetworkOptions::default());
        }
        let own = self.network_store.network(network).map(|own| &own.options);
        let known = self.cluster_networks.get(network).or(own).cloned();
        known.ok_or_else(|| PlumbingError::NetworkUnknown(network.to_owned()))
    }

    /// Collects everything that allocation depends on.
    fn space(&self, leases: &LeaseStore) -> AddressSpace {
        let now = SystemTime::now();
        let reserved = self.network_store.reserved().iter().map(|address| (*address, IpamOwner::Reserved));
        let taken = taken(leases.taken(now).into_iter().chain(reserved).chain(self.plugin_reservations.taken(now)));
        AddressSpace {
            own: self.config.own_prefixes.clone(),
            taken,
            blocks: self.network_store.blocks().map(|(name, block)| (name.to_owned(), block)).collect(),
            aside: BTreeSet::new(),
            uncut: self.uncut_networks(),
            supply: BlockSupply::WholeBlocks,
        }
    }

    /// Returns the networks whose blocks must stay whole. Containers on a bridge have their block as on-link prefix, and a
    /// network whose pool is a part of the host's prefix has nowhere else to grow.
    fn uncut_networks(&self) -> BTreeSet<String> {
        let is_narrow = |part: &Prefix| {
            part.is_ipv4() && self.config.own_prefixes.iter().any(|own| own != part && own.covers(part))
        };
        let is_uncut =
            |options: NetworkOptions| options.mode == NetworkMode::Bridge || options.pool.iter().any(is_narrow);
        let names: BTreeSet<&str> = self.network_store.blocks().map(|(name, _)| name).collect();
        names.into_iter().filter(|name| self.network_options(name).is_ok_and(is_uncut)).map(str::to_owned).collect()
    }

    /// Like [`Self::space`], but a requested address counts as free if the caller reserved it and no endpoint uses it, or if the
    /// caller had it last.
    fn space_for(&self, request: &EndpointRequest, leases: &LeaseStore) -> AddressSpace {
        let mut space = self.space(leases);
        let owner = request.owner.as_deref();
        for address in &request.addresses {
            let is_unused = || !leases.all_live().any(|lease| lease.addresses.contains(address));
            if (self.plugin_reservations.is_reserved_by(*address, owner) && is_unused())
                || leases.may_reuse(*address, &request.name, owner)
            {
                space.taken.remove(address);
            }
        }
        space
    }

    fn publish_networks(&self) {
        let networks = self.network_store.networks();
        if **self.own_networks.load() != networks {
            self.own_networks.store(Arc::new(networks));
        }
    }
}

/// Returns the first owner of each address. A cooldown that is over does not count, even if its file still exists.
fn taken(owners: impl Iterator<Item = (IpAddr, IpamOwner)>) -> BTreeMap<IpAddr, IpamOwner> {
    let mut taken = BTreeMap::new();
    for (address, taken_by) in owners.filter(|(_, taken_by)| !matches!(taken_by, IpamOwner::Cooling(_, 0))) {
        taken.entry(address).or_insert(taken_by);
    }
    taken
}

/// Confines a pool to a part of the host's prefix. An empty pool becomes that part.
fn restrict_pool(pool: &[Prefix], part: Option<&Prefix>) -> Vec<Prefix> {
    let Some(part) = part else { return pool.to_vec() };
    if pool.is_empty() {
        return vec![*part];
    }
    let both = pool.iter().filter(|one| one.overlaps(part)).map(|one| if one.covers(part) { *part } else { *one });
    let both: Vec<Prefix> = both.collect();
    // If nothing is left, return the whole pool so that the error names it.
    if both.is_empty() { pool.to_vec() } else { both }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_free_the_moment_its_cooldown_is_over() {
        let ip = |last: u8| IpAddr::from([10, 42, 1, last]);
        let cooling = |seconds| IpamOwner::Cooling("a".into(), seconds);
        let owners = [(ip(4), cooling(1)), (ip(5), cooling(0)), (ip(6), cooling(0)), (ip(6), IpamOwner::Reserved)];
        assert_eq!(taken(owners.into_iter()), BTreeMap::from([(ip(4), cooling(1)), (ip(6), IpamOwner::Reserved)]));
    }
}
