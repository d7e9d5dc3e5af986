//! The [`Plumber`]'s answers about networks and addresses.

use std::net::IpAddr;

use overlay_control::api::{
    AddressHold, AddressInventory, HeldAddress, IpamAddress, IpamFinding, IpamUsage, RememberedAddress,
};
use overlay_wire::gossip::NetworkOptions;

use super::addresses::OwnNetworks;
use super::audit::{self, IpamRepair};
use super::{Plumber, ReconcileScope};
use crate::PlumbingError;
use crate::ipam::IpamOwner;

impl Plumber {
    /// Returns a view of the networks this host takes part in. It follows later changes.
    #[must_use]
    pub fn own_networks(&self) -> OwnNetworks {
        self.addresses.own_networks()
    }

    /// Takes part in a network. Returns whether that is new.
    ///
    /// # Errors
    /// When there are too many networks, or the change cannot be saved.
    pub fn join_network(&mut self, name: &str, options: NetworkOptions) -> Result<bool, PlumbingError> {
        self.addresses.join_network(name, options)
    }

    /// Gives a network other options.
    ///
    /// # Errors
    /// When this host takes no part in it, or the change cannot be saved.
    pub fn set_network_options(&mut self, name: &str, options: NetworkOptions) -> Result<(), PlumbingError> {
        self.addresses.set_network_options(name, options, self.endpoints.leases())
    }

    /// Whether an endpoint or an engine on this host has addresses in a network.
    #[must_use]
    pub fn uses_network(&self, name: &str) -> bool {
        self.addresses.uses_network(name, self.endpoints.leases())
    }

    /// Leaves a network. Returns whether this host was in it.
    ///
    /// # Errors
    /// When endpoints on this host use it, or the change cannot be saved.
    pub fn leave_network(&mut self, name: &str) -> Result<bool, PlumbingError> {
        self.addresses.leave_network(name, self.endpoints.leases())
    }

    /// Reserves an address for a plugin that has no endpoint yet.
    ///
    /// # Errors
    /// When the address or range is not this host's, is taken, or is used up.
    pub fn reserve_for_plugin(&mut self, request: &AddressHold) -> Result<HeldAddress, PlumbingError> {
        self.reserve_for_container(request, None)
    }

    /// The same for a container with an identity, which gets back the address that it had.
    ///
    /// # Errors
    /// Those of [`Self::reserve_for_plugin`].
    pub fn reserve_for_container(
        &mut self,
        request: &AddressHold,
        identity: Option<&str>,
    ) -> Result<HeldAddress, PlumbingError> {
        self.addresses.reserve_for_plugin(request, identity, &mut self.endpoints)
    }

    /// Releases a plugin's address. Returns whether that owner had it.
    ///
    /// # Errors
    /// When the change cannot be saved.
    pub fn release_for_plugin(&mut self, address: IpAddr, owner: &str) -> Result<bool, PlumbingError> {
        self.release_for_container(address, owner, None)
    }

    /// The same, and remembers the address for the container with this identity.
    ///
    /// # Errors
    /// When the change cannot be saved.
    pub fn release_for_container(
        &mut self,
        address: IpAddr,
        owner: &str,
        identity: Option<&str>,
    ) -> Result<bool, PlumbingError> {
        self.addresses.release_for_plugin(address, owner, identity)
    }

    /// Reserves an address by hand. Returns whether that is new.
    ///
    /// # Errors
    /// When the address is not this host's or is taken, or the change cannot be saved.
    pub fn reserve(&mut self, address: IpAddr) -> Result<bool, PlumbingError> {
        self.addresses.reserve(address, self.endpoints.leases())
    }

    /// Releases an address that is cooling down, remembered or reserved by hand. Returns why it was taken.
    ///
    /// # Errors
    /// When an endpoint or a plugin has it, or it is free already.
    pub fn release(&mut self, address: IpAddr) -> Result<IpamOwner, PlumbingError> {
        self.addresses.release(address, &mut self.endpoints)
    }

    /// Returns where addresses come from, and which ones plugins have reserved.
    #[must_use]
    pub fn address_book(&self) -> AddressInventory {
        self.addresses.address_book()
    }

    /// Returns how full each prefix and block is.
    #[must_use]
    pub fn usage(&self) -> Vec<IpamUsage> {
        self.addresses.usage(self.endpoints.leases())
    }

    /// Lists every address that is not free.
    #[must_use]
    pub fn addresses(&self) -> Vec<IpamAddress> {
        self.addresses.list(self.endpoints.leases())
    }

    /// Lists the addresses that wait for a container, including those that are still cooling down.
    #[must_use]
    pub fn remembered_addresses(&self) -> Vec<RememberedAddress> {
        self.addresses.list_remembered(self.endpoints.leases())
    }

    /// Compares leases with links and with each other. With `fix`, it also repairs what it finds.
    ///
    /// # Errors
    /// When links cannot be listed.
    pub async fn audit(&mut self, fix: bool) -> Result<Vec<IpamFinding>, PlumbingError> {
        let links = self.kernel.links().await?;
        let mut findings = Vec::new();
        for (what, repair) in
            audit::disagreements(&self.config, self.endpoints.leases(), self.addresses.reserved(), &links)
        {
            let outcome = match repair {
                _ if !fix => None,
                IpamRepair::Detach(lease) => {
                    Some(self.endpoints.end(&lease, self.addresses.plugin_reservations()).await)
                }
                IpamRepair::RemoveLink(name) => Some(self.kernel.delete_link(&name).await),
                IpamRepair::Manual => None,
            };
            let why = outcome.as_ref().and_then(|outcome| outcome.as_ref().err()).map(ToString::to_string);
            findings.push(IpamFinding { what, fixed: outcome.is_some_and(|outcome| outcome.is_ok()), why });
        }
        if findings.iter().any(|finding| finding.fixed) {
            self.reconcile(ReconcileScope::Routing).await;
        }
        Ok(findings)
    }
}
