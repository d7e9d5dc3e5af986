//! Networks on this host: taking part, leaving, and giving addresses out of their blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use overlay_control::api::{AddressHold, EndpointRequest};
use overlay_wire::Prefix;
use overlay_wire::gossip::NetworkOptions;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;

use super::{OwnNetworks, Plumber, PlumbingError};
use crate::ipam::{Grant, Holder, Space};

impl Plumber {
    /// The networks this host takes part in; the same place for as long as the plumber lives.
    #[must_use]
    pub fn own_networks(&self) -> OwnNetworks {
        Arc::clone(&self.own_networks)
    }

    /// Takes part in a network; whether that is new.
    ///
    /// # Errors
    /// When it cannot be written down, or there are too many.
    pub fn join_network(&mut self, name: &str, options: NetworkOptions) -> Result<bool, PlumbingError> {
        let joined = self.ledger.join(name, options);
        self.publish_ledger();
        joined
    }

    /// Leaves a network; whether this host was in it.
    ///
    /// # Errors
    /// When endpoints on this host use it, or it cannot be written down.
    pub fn leave_network(&mut self, name: &str) -> Result<bool, PlumbingError> {
        let users = self.journal.lives().filter(|lease| lease.network_name() == name);
        let endpoints: Vec<String> = users.map(|lease| lease.name.clone()).collect();
        if !endpoints.is_empty() {
            return Err(PlumbingError::NetworkUsed { name: name.to_owned(), endpoints });
        }
        let left = self.ledger.leave(name);
        self.publish_ledger();
        left
    }

    /// Addresses for an endpoint. Blocks that its network needs for them are set apart, durably, before this returns.
    pub(super) fn give_addresses(&mut self, request: &EndpointRequest) -> Result<Vec<IpAddr>, PlumbingError> {
        let network = request.network.as_deref().unwrap_or(DEFAULT_NETWORK);
        let options = self.network_options(network)?;
        self.check_gateways(request)?;
        let mut space = self.space();
        self.lend_held(request, &mut space);
        let owner = request.owner.as_deref();
        for address in &request.addresses {
            if self.journal.may_return(*address, &request.name, owner) {
                space.taken.remove(address);
            }
        }
        let mut grant = space.claim(network, &options.pool, &request.addresses)?;
        if request.addresses.is_empty() || request.every_family {
            if !self.gives_ipv6() && space.own.iter().any(Prefix::is_ipv4) {
                space.own.retain(Prefix::is_ipv4);
            }
            grant = space.fill(grant, network, &options.pool, &self.held.told_networks())?;
        }
        self.set_apart(network, options, &grant)?;
        self.end_rest(&grant.addresses)?;
        Ok(grant.addresses)
    }

    /// An address for a plugin that has no endpoint yet; durable as for [`Self::give_addresses`].
    pub(super) fn give_held(&mut self, wanted: &AddressHold, mut space: Space) -> Result<IpAddr, PlumbingError> {
        let network = wanted.network.as_deref().unwrap_or(DEFAULT_NETWORK);
        let mut options = self.network_options(network)?;
        if network != DEFAULT_NETWORK {
            options.pool = confined(&options.pool, wanted.part.as_ref());
            // Nobody has what rests, and whoever gets the block does not get that.
            let is_aside = |holder: &Holder| match holder {
                Holder::Held(owner) => *owner == wanted.owner,
                Holder::Resting(..) => true,
                Holder::Endpoint(_) | Holder::Reserved => false,
            };
            space.aside = space.taken.iter().filter(|(_, holder)| is_aside(holder)).map(|(one, _)| *one).collect();
        }
        let grant = match wanted.address {
            Some(address) => space.claim(network, &options.pool, &[address])?,
            None => space.give(&self.held.told_networks(), |space| match network {
                DEFAULT_NETWORK => space.allocate_within(&wanted.within),
                _ => space.allocate_part(network, &options.pool, &wanted.within),
            })?,
        };
        let options = self.network_options(network)?;
        self.set_apart(network, options, &grant)?;
        self.end_rest(&grant.addresses)?;
        grant.addresses.first().copied().ok_or(PlumbingError::NotOwnPrefix(wanted.within))
    }

    /// Writes down what a grant changes of the blocks. Whoever asked for it then has the cluster told.
    fn set_apart(&mut self, network: &str, options: NetworkOptions, grant: &Grant) -> Result<(), PlumbingError> {
        if !grant.freed.is_empty() {
            self.ledger.take_back(&grant.freed)?;
            self.publish_ledger();
        }
        if !grant.carved.is_empty() {
            self.ledger.join(network, options)?;
            self.ledger.add_blocks(network, &grant.carved)?;
            self.publish_ledger();
        }
        Ok(())
    }

    /// What a network is: as all hosts together say, or as this one was told.
    pub(super) fn network_options(&self, network: &str) -> Result<NetworkOptions, PlumbingError> {
        if network == DEFAULT_NETWORK {
            return Ok(NetworkOptions::default());
        }
        let own = self.ledger.network(network).map(|own| &own.options);
        let known = self.learned.networks.get(network).or(own).cloned();
        known.ok_or_else(|| PlumbingError::NetworkUnknown(network.to_owned()))
    }

    /// Where containers of this host are that have no way to the outside: in internal networks, or by the wish of their engine.
    pub(super) fn closed(&self) -> Vec<Prefix> {
        let is_internal = |name: &str| self.network_options(name).is_ok_and(|options| options.internal);
        let blocks = self.ledger.blocks().filter(|(name, _)| is_internal(name)).map(|(_, block)| block);
        let mut closed: Vec<Prefix> = blocks.collect();
        let mut others = self.enclosed();
        others.retain(|address| !closed.iter().any(|block| block.contains(*address)));
        closed.extend(others.into_iter().map(Prefix::host));
        closed
    }

    /// Everything that addresses follow from.
    pub(super) fn space(&self) -> Space {
        let now = SystemTime::now();
        let reserved = self.ledger.reserved().iter().map(|address| (*address, Holder::Reserved));
        let taken = taken(self.journal.taken(now).into_iter().chain(reserved).chain(self.held.taken(now)));
        Space {
            own: self.config.own_prefixes.clone(),
            taken,
            blocks: self.ledger.blocks().map(|(name, block)| (name.to_owned(), block)).collect(),
            aside: BTreeSet::new(),
        }
    }

    fn publish_ledger(&self) {
        let networks = self.ledger.networks();
        if **self.own_networks.load() != networks {
            self.own_networks.store(Arc::new(networks));
        }
    }
}

/// The first holder of each address. A rest that is over holds nothing, though its file stays until the next full look.
fn taken(holders: impl Iterator<Item = (IpAddr, Holder)>) -> BTreeMap<IpAddr, Holder> {
    let mut taken = BTreeMap::new();
    for (address, holder) in holders.filter(|(_, holder)| !matches!(holder, Holder::Resting(_, 0))) {
        taken.entry(address).or_insert(holder);
    }
    taken
}

/// A pool confined to a part of the host's prefix; without a pool it is that part.
fn confined(pool: &[Prefix], part: Option<&Prefix>) -> Vec<Prefix> {
    let Some(part) = part else { return pool.to_vec() };
    if pool.is_empty() {
        return vec![*part];
    }
    let both = pool.iter().filter(|one| one.overlaps(part)).map(|one| if one.covers(part) { *part } else { *one });
    let both: Vec<Prefix> = both.collect();
    // Where nothing is left the pool stands, so that the error names it.
    if both.is_empty() { pool.to_vec() } else { both }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_free_the_moment_its_rest_is_over() {
        let ip = |last: u8| IpAddr::from([10, 42, 1, last]);
        let resting = |seconds| Holder::Resting("a".into(), seconds);
        let holders = [(ip(4), resting(1)), (ip(5), resting(0)), (ip(6), resting(0)), (ip(6), Holder::Reserved)];
        assert_eq!(taken(holders.into_iter()), BTreeMap::from([(ip(4), resting(1)), (ip(6), Holder::Reserved)]));
    }
}
