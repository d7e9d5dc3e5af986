//! Allocates addresses to endpoints, and blocks to networks, from the host's own prefixes.
//!
//! Pure: leases, blocks and reservations are the arguments. A network other than the default one has blocks, carved from
//! the upper end of a prefix; what is in no block is the default network's, from the lower end. A released address is not
//! given again before its cooldown has passed, so that packets for the old owner do not reach the new one.
//!
//! Blocks have the usual size while the prefix has room for one. After that, a network gets the largest unused chunk,
//! which may be cut out of another network's block: see the `chunks` module. A *chunk* is an aligned IPv4 range
//! with no taken address; [`BlockSupply::Pieces`] allows their use. An address in its cooldown is
//! [`IpamOwner::Cooling`], and usage reports count it as `resting`.

mod chunks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_control::api::IpamUsage;
use overlay_wire::Prefix;
use overlay_wire::gossip::networks::{DEFAULT_NETWORK, MAX_NETWORK_BLOCKS};

use crate::PlumbingError;
pub use crate::ipam_owner::{AddressCounts, ExhaustionCause, IpamOwner};

/// Addresses at the start of every prefix that containers never get: network, host, service, spare.
pub const RESERVED: u128 = 4;

/// The inputs of an allocation.
#[derive(Debug, Clone, Default)]
pub struct AddressSpace {
    /// The host's own prefixes.
    pub own: Vec<Prefix>,
    /// The owner of each taken address.
    pub taken: BTreeMap<IpAddr, IpamOwner>,
    /// The blocks of every network.
    pub blocks: Vec<(String, Prefix)>,
    /// Taken addresses that are ignored when a new block is carved around them, such as the requester's own.
    pub aside: BTreeSet<IpAddr>,
    /// Networks whose blocks must not be split to make a chunk for another network.
    pub uncut: BTreeSet<String>,
    /// Where space for a new address may come from. [`Self::give`] widens this when it has to.
    pub supply: BlockSupply,
}

/// Where space for a new address may come from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BlockSupply {
    /// Free blocks of the usual size.
    #[default]
    WholeBlocks,
    /// Also chunks: smaller IPv4 blocks, free or cut out of another network's block.
    Pieces,
}

/// The result of an allocation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressGrant {
    /// The addresses, at most one of each family.
    pub addresses: Vec<IpAddr>,
    /// Blocks that the network gets for them.
    pub carved: Vec<Prefix>,
    /// Blocks that are taken back for them: empty ones, and those that a chunk is cut from.
    pub freed: Vec<Prefix>,
    /// The remainders of cut blocks, with the networks that keep them.
    pub remainders: Vec<(String, Prefix)>,
}

impl AddressGrant {
    fn of(address: IpAddr) -> Self {
        Self { addresses: vec![address], ..Self::default() }
    }

    fn extend(&mut self, more: Self) {
        self.addresses.extend(more.addresses);
        self.carved.extend(more.carved);
        self.freed.extend(more.freed);
        self.remainders.extend(more.remainders);
    }
}

impl AddressSpace {
    /// Allocates with `find`, and reclaims space if necessary.
    ///
    /// If a prefix is exhausted, it retries with empty blocks freed, except those of networks in
    /// `protected_networks`, and then with the oldest cooldowns ended. If both fail, it repeats them with [`BlockSupply::Pieces`], which
    /// also leaves the blocks of `protected_networks` whole.
    ///
    /// # Errors
    /// Those of `find`.
    pub fn give(
        &self,
        protected_networks: &BTreeSet<String>,
        find: impl Fn(&Self) -> Result<AddressGrant, PlumbingError>,
    ) -> Result<AddressGrant, PlumbingError> {
        let found = find(self);
        let Err(PlumbingError::PrefixExhausted { prefix, .. }) = found else { return found };
        let whole = self.with_empty_blocks(&prefix, protected_networks, &find);
        if let Some(grant) = whole.or_else(|| self.with_cooldowns_ended(&prefix, |space| find(space).ok())) {
            return Ok(grant);
        }
        let with_chunks = Self { supply: BlockSupply::Pieces, uncut: &self.uncut | protected_networks, ..self.clone() };
        let chunk = |space: &Self| space.with_empty_blocks(&prefix, protected_networks, &find);
        chunk(&with_chunks).or_else(|| with_chunks.with_cooldowns_ended(&prefix, chunk)).map_or(found, Ok)
    }

    fn with_empty_blocks(
        &self,
        prefix: &Prefix,
        protected_networks: &BTreeSet<String>,
        find: impl Fn(&Self) -> Result<AddressGrant, PlumbingError>,
    ) -> Option<AddressGrant> {
        let is_empty = |(network, block): &(String, Prefix)| {
            let of_family = block.is_ipv4() == prefix.is_ipv4();
            of_family && !protected_networks.contains(network) && self.taken_in(block).next().is_none()
        };
        let (empty, blocks): (Vec<_>, Vec<_>) = self.blocks.iter().cloned().partition(is_empty);
        let mut grant = find(&Self { blocks, ..self.clone() }).ok()?;
        let is_needed = |(network, block): &(String, Prefix)| {
            // A network that is cut was counted without its empty blocks, so they go too.
            grant.remainders.iter().any(|(owner, _)| owner == network)
                || grant.carved.iter().any(|carved| carved.overlaps(block))
                || grant.addresses.iter().any(|address| block.contains(*address))
        };
        let needed: Vec<Prefix> = empty.into_iter().filter(is_needed).map(|(_, block)| block).collect();
        grant.freed.extend(needed);
        Some(grant)
    }

    /// Ends as few cooldowns as necessary, the oldest first.
    fn with_cooldowns_ended(
        &self,
        prefix: &Prefix,
        find: impl Fn(&Self) -> Option<AddressGrant>,
    ) -> Option<AddressGrant> {
        let remaining_cooldown = |(address, taken_by): (&IpAddr, &IpamOwner)| match taken_by {
            IpamOwner::Cooling(_, seconds) if address.is_ipv4() == prefix.is_ipv4() => Some((*seconds, *address)),
            _ => None,
        };
        let mut cooling: Vec<(u64, IpAddr)> = self.taken.iter().filter_map(remaining_cooldown).collect();
        cooling.sort_unstable();
        let without = |count: usize| {
            let mut space = self.clone();
            cooling[..count].iter().for_each(|(_, address)| drop(space.taken.remove(address)));
            find(&space)
        };
        // Binary search: ending none fails, and ending more never hurts.
        let (mut too_few, mut enough) = (0, cooling.len());
        let mut grant = without(enough)?;
        while enough - too_few > 1 {
            let middle = too_few + (enough - too_few) / 2;
            match without(middle) {
                Some(found) => (enough, grant) = (middle, found),
                None => too_few = middle,
            }
        }
        Some(grant)
    }

    /// Picks one address for each family that the host and the network have. `pool` confines the blocks of a network; one
    /// of a single family confines it to that family.
    ///
    /// # Errors
    /// When there is no own prefix, or every address of a family is taken.
    pub fn allocate(&self, network: &str, pool: &[Prefix]) -> Result<AddressGrant, PlumbingError> {
        let mut grant = AddressGrant::default();
        for ipv4 in [true, false] {
            let prefixes: Vec<&Prefix> = self.own.iter().filter(|p| p.is_ipv4() == ipv4).collect();
            let Some(last) = prefixes.last() else { continue };
            if !pool.is_empty() && !prefixes.iter().any(|own| pool.iter().any(|part| part.overlaps(own))) {
                continue;
            }
            let found = if network == DEFAULT_NETWORK {
                prefixes.iter().find_map(|prefix| self.lowest_free(prefix, &self.all_blocks())).map(AddressGrant::of)
            } else {
                let mut in_block = self.blocks_of(network).filter(|block| block.is_ipv4() == ipv4);
                in_block.find_map(|block| self.lowest_free(&block, &[])).map(AddressGrant::of).or_else(|| {
                    let block = self.carve(network, pool, ipv4)?;
                    Some(AddressGrant { carved: vec![block], ..AddressGrant::of(self.lowest_free(&block, &[])?) })
                })
            };
            let found = found.or_else(|| chunks::allocate_from_largest(self, network, pool, &prefixes));
            grant.extend(found.ok_or_else(|| self.exhausted(network, **last))?);
        }
        match grant.addresses.is_empty() {
            false => Ok(grant),
            true if self.own.is_empty() => Err(PlumbingError::NoOwnPrefix),
            true => Err(PlumbingError::OutsidePool { network: network.to_owned(), pool: pool.to_vec() }),
        }
    }

    /// Adds to a grant an address of each family that it lacks and the network has; `protected_networks` is as for [`Self::give`].
    ///
    /// # Errors
    /// When every address of such a family is taken, or there would be no address at all.
    pub fn fill(
        mut self,
        mut grant: AddressGrant,
        network: &str,
        pool: &[Prefix],
        protected_networks: &BTreeSet<String>,
    ) -> Result<AddressGrant, PlumbingError> {
        self.own.retain(|own| grant.addresses.iter().all(|address| address.is_ipv4() != own.is_ipv4()));
        self.blocks.extend(grant.carved.iter().map(|block| (network.to_owned(), *block)));
        match self.give(protected_networks, |space| space.allocate(network, pool)) {
            Ok(more) => grant.extend(more),
            Err(PlumbingError::NoOwnPrefix | PlumbingError::OutsidePool { .. }) if !grant.addresses.is_empty() => {}
            Err(error) => return Err(error),
        }
        grant.addresses.sort_unstable();
        Ok(grant)
    }

    /// Checks requested addresses. If the block around one is free, the network gets it.
    ///
    /// # Errors
    /// When one is outside the own prefixes, reserved, taken or another network's, or two are of one family.
    pub fn claim(&self, network: &str, pool: &[Prefix], requested: &[IpAddr]) -> Result<AddressGrant, PlumbingError> {
        let mut grant = AddressGrant::default();
        for (position, address) in requested.iter().enumerate() {
            let refuse = |why: String| PlumbingError::AddressRefused { address: *address, why };
            let prefix = self
                .own
                .iter()
                .find(|p| p.contains(*address))
                .ok_or(PlumbingError::AddressElsewhere { address: *address, owner: None })?;
            let reserved = (0..RESERVED).any(|index| prefix.nth(index) == Some(*address));
            if reserved || Some(*address) == broadcast(prefix) {
                return Err(refuse(format!("the first {RESERVED} addresses and the last are for the host itself")));
            }
            if let Some(taken_by) = self.taken.get(address) {
                return Err(refuse(taken_by.to_string()));
            }
            if requested[..position].iter().any(|other| other.is_ipv4() == address.is_ipv4()) {
                return Err(refuse("only one address per family is given".to_owned()));
            }
            match self.blocks.iter().find(|(_, block)| block.contains(*address)) {
                Some((owner, _)) if owner == network => {}
                Some((owner, block)) => return Err(refuse(format!("{block} belongs to network {owner} on this host"))),
                None if network == DEFAULT_NETWORK => {}
                None => {
                    let around = self.candidate_blocks(prefix, pool).find(|block| block.contains(*address));
                    let block = around.and_then(|usual| chunks::block_around(self, prefix, usual, *address));
                    let block = block.ok_or_else(|| {
                        refuse(format!("it is in the part of network {DEFAULT_NETWORK}, or outside the network's pool"))
                    })?;
                    grant.carved.push(block);
                }
            }
        }
        self.check_block_count(network, grant.carved.len())?;
        grant.addresses = requested.to_vec();
        Ok(grant)
    }

    /// Allocates the default network's lowest free address in the range `within`.
    ///
    /// [`Self::allocate_part`] does the same for other networks.
    ///
    /// # Errors
    /// When `within` is not of this host, or every address of it is taken.
    pub(crate) fn allocate_within(&self, within: &Prefix) -> Result<AddressGrant, PlumbingError> {
        if !self.own.iter().any(|own| own.covers(within)) {
            return Err(PlumbingError::NotOwnPrefix(*within));
        }
        let free = self.lowest_free(within, &self.all_blocks()).map(AddressGrant::of);
        let found = free.or_else(|| chunks::allocate_from_largest(self, DEFAULT_NETWORK, &[], &[within]));
        found.ok_or_else(|| self.exhausted(DEFAULT_NETWORK, *within))
    }

    /// Allocates a network's lowest free address in the range `within`. If its blocks have none there, it gets another.
    ///
    /// [`Self::allocate_within`] does the same for the default network.
    ///
    /// # Errors
    /// When `within` is not of this host, or every address of it is taken or another network's.
    pub(crate) fn allocate_part(
        &self,
        network: &str,
        pool: &[Prefix],
        within: &Prefix,
    ) -> Result<AddressGrant, PlumbingError> {
        let own = self.own.iter().find(|own| own.covers(within)).ok_or(PlumbingError::NotOwnPrefix(*within))?;
        if let Some(address) = self.blocks_of(network).find_map(|block| self.lowest_free_of_both(&block, within)) {
            return Ok(AddressGrant::of(address));
        }
        let has_capacity = self.check_block_count(network, 1).is_ok();
        let usual = self.candidate_blocks(own, pool).filter(|block| has_capacity && block.overlaps(within));
        let whole = usual.filter(|block| self.is_free(own, block)).find_map(|block| {
            Some(AddressGrant { carved: vec![block], ..AddressGrant::of(self.lowest_free_of_both(&block, within)?) })
        });
        whole
            .or_else(|| chunks::allocate_from_largest(self, network, pool, &[within]))
            .ok_or_else(|| self.exhausted(network, *within))
    }

    /// A block for a network that needs one: the uppermost that is free.
    #[must_use]
    pub(crate) fn carve(&self, network: &str, pool: &[Prefix], ipv4: bool) -> Option<Prefix> {
        self.check_block_count(network, 1).ok()?;
        let own = self.own.iter().filter(|prefix| prefix.is_ipv4() == ipv4);
        own.into_iter().find_map(|prefix| self.candidate_blocks(prefix, pool).find(|block| self.is_free(prefix, block)))
    }

    /// The network whose block an address lies in.
    #[must_use]
    pub fn network_of(&self, address: IpAddr) -> &str {
        let block = self.blocks.iter().find(|(_, block)| block.contains(address));
        block.map_or(DEFAULT_NETWORK, |(network, _)| network)
    }

    /// Whether the block of the usual size around an address has a taken address, or one of `others`.
    pub(crate) fn shares_block(&self, address: IpAddr, others: &[IpAddr]) -> bool {
        let own = self.own.iter().find(|own| own.contains(address));
        let Some(block) = own.and_then(|own| Prefix::truncating(address, block_len(own)).ok()) else { return false };
        self.taken_in(&block).next().is_some() || others.iter().any(|other| block.contains(*other))
    }

    /// Whether a network's IPv4 blocks together are smaller than one of the usual size.
    pub(crate) fn is_small(&self, network: &str) -> bool {
        let Some(own) = self.own.iter().find(|own| own.is_ipv4()).filter(|_| network != DEFAULT_NETWORK) else {
            return false;
        };
        let held: u128 = self.blocks_of(network).filter(Prefix::is_ipv4).map(|block| size(&block)).sum();
        held < 1 << (32 - block_len(own))
    }

    /// The usage of each block, and of each own prefix without its blocks.
    #[must_use]
    pub fn usage(&self) -> Vec<IpamUsage> {
        let mut usage = Vec::new();
        for own in &self.own {
            let inside: Vec<&(String, Prefix)> = self.blocks.iter().filter(|(_, block)| own.covers(block)).collect();
            let in_blocks = inside.iter().fold(0u128, |sum, (_, block)| sum.saturating_add(size(block)));
            let unallocatable = RESERVED + u128::from(own.is_ipv4());
            // The last address is never allocated, whichever block contains it.
            let last = broadcast(own).filter(|last| inside.iter().any(|(_, block)| block.contains(*last)));
            let unallocatable_here = unallocatable - u128::from(last.is_some());
            usage.push(self.usage_of(DEFAULT_NETWORK, *own, size(own).saturating_sub(in_blocks), unallocatable_here));
            for (network, block) in inside {
                let unallocatable = u128::from(last.is_some_and(|last| block.contains(last)));
                usage.push(self.usage_of(network, *block, size(block), unallocatable));
            }
        }
        usage
    }

    fn usage_of(&self, network: &str, prefix: Prefix, size: u128, unallocatable: u128) -> IpamUsage {
        let mut counts = AddressCounts::default();
        let taken = self.taken.iter().filter(|(address, _)| prefix.contains(**address));
        taken
            .filter(|(address, _)| self.network_of(**address) == network)
            .for_each(|(_, taken_by)| counts.add(taken_by));
        let AddressCounts { used, resting, reserved } = counts;
        let free = size.saturating_sub(unallocatable).saturating_sub(u128::from(used + resting + reserved));
        let free = u64::try_from(free).unwrap_or(u64::MAX);
        IpamUsage { network: network.to_owned(), prefix, used, resting, reserved, free }
    }

    fn check_block_count(&self, network: &str, more: usize) -> Result<(), PlumbingError> {
        if self.blocks_of(network).count() + more <= MAX_NETWORK_BLOCKS {
            return Ok(());
        }
        Err(PlumbingError::TooManyNetworks(format!("network {network} has {MAX_NETWORK_BLOCKS} blocks here already")))
    }

    pub(crate) fn blocks_of<'a>(&'a self, network: &'a str) -> impl Iterator<Item = Prefix> + 'a {
        self.blocks.iter().filter(move |(name, _)| name == network).map(|(_, block)| *block)
    }

    fn all_blocks(&self) -> Vec<Prefix> {
        self.blocks.iter().map(|(_, block)| *block).collect()
    }

    /// The blocks that a prefix can be cut into inside a pool, the uppermost first.
    fn candidate_blocks<'a>(&'a self, prefix: &'a Prefix, pool: &'a [Prefix]) -> impl Iterator<Item = Prefix> + 'a {
        let whole = std::slice::from_ref(prefix);
        let parts = if pool.is_empty() { whole } else { pool };
        let len = block_len(prefix);
        parts.iter().filter(|part| part.overlaps(prefix)).flat_map(move |part| {
            // The part of the pool that is this host's, in blocks of the usual size or one smaller block.
            let inside = if part.len() > prefix.len() { part } else { prefix };
            let len = len.max(inside.len());
            let count = 1u128 << (len - inside.len()).min(16);
            let step = u32::from(bits(prefix) - len);
            (0..count).rev().filter_map(move |index| Prefix::new(inside.nth(index << step)?, len).ok())
        })
    }

    /// Whether a block is unused: it overlaps no other block, and has no reserved or taken address.
    fn is_free(&self, prefix: &Prefix, block: &Prefix) -> bool {
        !self.blocks.iter().any(|(_, other)| other.overlaps(block))
            && !(0..RESERVED).any(|index| prefix.nth(index).is_some_and(|address| block.contains(address)))
            && self.taken_in(block).all(|address| self.aside.contains(address))
    }

    /// The addresses of a block that have an owner.
    fn taken_in(&self, block: &Prefix) -> impl Iterator<Item = &IpAddr> {
        let last = block.nth((1u128 << (bits(block) - block.len()).min(127)) - 1).unwrap_or(block.addr());
        self.taken.range(block.addr()..=last).map(|(address, _)| address)
    }

    /// The lowest free address that lies in both prefixes.
    fn lowest_free_of_both(&self, block: &Prefix, within: &Prefix) -> Option<IpAddr> {
        let part = if block.covers(within) { within } else { block };
        if block.overlaps(within) { self.lowest_free(part, &[]) } else { None }
    }

    fn lowest_free(&self, prefix: &Prefix, holes: &[Prefix]) -> Option<IpAddr> {
        let around = self.own.iter().find(|own| own.covers(prefix))?;
        let last = broadcast(around);
        let is_reserved = |address: &IpAddr| (0..RESERVED).any(|index| around.nth(index) == Some(*address));
        let mut index = 0u128;
        loop {
            let address = prefix.nth(index)?;
            if let Some(hole) = holes.iter().find(|hole| hole.contains(address)) {
                // Skip the whole block, because an IPv6 block is too large to walk.
                index = (index | hole_mask(hole)).checked_add(1)?;
                continue;
            }
            if !is_reserved(&address) && Some(address) != last && !self.taken.contains_key(&address) {
                return Some(address);
            }
            index = index.checked_add(1)?;
        }
    }

    fn exhausted(&self, network: &str, prefix: Prefix) -> PlumbingError {
        // A part of an own prefix is counted by itself; otherwise all own prefixes of the family were tried.
        let is_part = !self.own.contains(&prefix);
        let was_tried =
            |other: &Prefix| if is_part { prefix.overlaps(other) } else { other.is_ipv4() == prefix.is_ipv4() };
        let (mut counts, mut of_others) = (AddressCounts::default(), 0u128);
        for (address, taken_by) in self.taken.iter().filter(|(address, _)| was_tried(&Prefix::host(**address))) {
            match self.network_of(*address) {
                owner if owner == network => counts.add(taken_by),
                DEFAULT_NETWORK => of_others += 1,
                _ => {}
            }
        }
        for (_, block) in self.blocks.iter().filter(|(owner, block)| owner != network && was_tried(block)) {
            of_others = of_others.saturating_add(size(block).min(size(&prefix)));
        }
        let shortage = match of_others {
            _ if self.check_block_count(network, 1).is_err() => ExhaustionCause::BlockLimit,
            0 => ExhaustionCause::Full,
            held => ExhaustionCause::OtherNetworks(u64::try_from(held).unwrap_or(u64::MAX)),
        };
        PlumbingError::PrefixExhausted { network: network.to_owned(), prefix, counts, shortage }
    }
}

/// The usual length of the blocks of a prefix: an eighth of an IPv4 prefix, of 256 addresses at most; a /80 of a /64.
fn block_len(prefix: &Prefix) -> u8 {
    let (more, least) = if prefix.is_ipv4() { (3, 24) } else { (16, 0) };
    (prefix.len() + more).max(least).min(bits(prefix)).min(prefix.len() + 16)
}

fn bits(prefix: &Prefix) -> u8 {
    if prefix.is_ipv4() { 32 } else { 128 }
}

fn size(prefix: &Prefix) -> u128 {
    1u128.checked_shl(u32::from(bits(prefix) - prefix.len())).unwrap_or(u128::MAX)
}

/// The host bits of a prefix.
fn hole_mask(hole: &Prefix) -> u128 {
    u128::MAX.checked_shr(128 - u32::from(bits(hole) - hole.len())).unwrap_or(0)
}

fn broadcast(prefix: &Prefix) -> Option<IpAddr> {
    let host_bits = 32u8.checked_sub(prefix.len()).filter(|_| prefix.is_ipv4())?;
    prefix.nth((1u128 << host_bits) - 1)
}

#[cfg(test)]
mod tests;
