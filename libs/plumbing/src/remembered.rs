//! Released addresses, kept for their former containers ([ADR 43](../../../docs/adr/0043-containers-keep-their-addresses.md)).
//!
//! A lease or reservation that names its container stays on disk after its cooldown. The container gets the address back at any
//! time. For everybody else it counts as free, but comes last: other networks get smaller blocks around it, and its own network gets it
//! only instead of growing beyond one usual block.

use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::gossip::networks::{DEFAULT_NETWORK, MAX_NETWORK_BLOCKS};
use serde::{Deserialize, Serialize};

use crate::PlumbingError;
use crate::ipam::{AddressGrant, AddressSpace, BlockSupply, IpamOwner};

/// The most addresses that a host remembers. IPv6 blocks never fill up, so nothing else would limit them.
pub(crate) const MAX_REMEMBERED: usize = 2048;
/// The longest name of a container's identity, in bytes.
const MAX_IDENTITY_BYTES: usize = 1024;
/// The number of blocks up to which a network takes small ones to spare remembered addresses. The rest is left for growth.
const MAX_SPARING_BLOCKS: usize = MAX_NETWORK_BLOCKS / 2;

/// The container that an address belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressAssignee {
    /// Its network.
    pub network: String,
    /// A text that stays the same when it is started or created again.
    pub identity: String,
    /// When it first got the address, in seconds since 1970.
    pub since_unix: u64,
}

impl AddressAssignee {
    /// Checks an identity that a plugin has sent.
    pub(crate) fn new(network: &str, identity: &str, since_unix: u64) -> Result<Self, PlumbingError> {
        if identity.is_empty() || identity.len() > MAX_IDENTITY_BYTES {
            let name = identity.chars().take(64).collect();
            return Err(PlumbingError::BadName { name, why: "a container's identity has 1 to 1,024 bytes" });
        }
        Ok(Self { network: network.to_owned(), identity: identity.to_owned(), since_unix })
    }

    /// Whether both are the same container in the same network.
    pub(crate) fn is_same_container(&self, other: &Self) -> bool {
        self.network == other.network && self.identity == other.identity
    }
}

/// A released address with its assignee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReleasedAddress {
    pub(crate) address: IpAddr,
    pub(crate) assignee: AddressAssignee,
    pub(crate) released_unix: u64,
}

impl ReleasedAddress {
    /// The order in which addresses give way. Each counts as in use for as long again as its container had it, so a stream of
    /// short jobs displaces its own addresses and not that of a stopped database.
    pub(crate) fn eviction_rank(&self) -> u64 {
        self.released_unix.saturating_add(self.released_unix.saturating_sub(self.assignee.since_unix))
    }
}

fn addresses_of(remembered: &[ReleasedAddress]) -> Vec<IpAddr> {
    remembered.iter().map(|known| known.address).collect()
}

/// The addresses that are forgotten because there are too many, from a list in the order of [`ReleasedAddress::eviction_rank`].
pub(crate) fn evicted(remembered: &[ReleasedAddress]) -> Vec<IpAddr> {
    addresses_of(&remembered[..remembered.len().saturating_sub(MAX_REMEMBERED)])
}

/// The addresses that any of `assignees` had, the latest first, each with the time since when.
pub(crate) fn former_addresses(remembered: &[ReleasedAddress], assignees: &[AddressAssignee]) -> Vec<(IpAddr, u64)> {
    let mut own: Vec<&ReleasedAddress> = remembered
        .iter()
        .filter(|known| assignees.iter().any(|assignee| assignee.is_same_container(&known.assignee)))
        .collect();
    own.sort_by_key(|known| std::cmp::Reverse((known.released_unix, known.assignee.since_unix)));
    own.into_iter().map(|known| (known.address, known.assignee.since_unix)).collect()
}

/// Adds a `former` address of each family that a grant lacks. A new block for it leaves out the `remembered` addresses of other
/// networks. One that has since become another network's is passed over.
pub(crate) fn add_former_addresses(
    space: &AddressSpace,
    mut grant: AddressGrant,
    network: &str,
    pool: &[Prefix],
    former: &[(IpAddr, u64)],
    remembered: &[ReleasedAddress],
) -> AddressGrant {
    let is_released = |owner: &IpamOwner| matches!(owner, IpamOwner::Cooling(..) | IpamOwner::Proxy);
    for (address, _) in former {
        let has_family = grant.addresses.iter().any(|given| given.is_ipv4() == address.is_ipv4());
        if has_family || space.taken.get(address).is_some_and(|owner| !is_released(owner)) {
            continue;
        }

        let mut view = AddressSpace { supply: BlockSupply::Pieces, ..space.clone() };
        view.taken.remove(address);
        // The network may have lost its block, in which its other containers' addresses are still cooling down.
        let cooling = view.taken.iter().filter(|(_, owner)| matches!(owner, IpamOwner::Cooling(..)));
        view.aside.extend(cooling.map(|(cooling, _)| *cooling));
        if let Ok(claimed) = claim(&view, network, pool, &[*address], remembered) {
            grant.addresses.push(*address);
            grant.carved.extend(claimed.carved);
        }
    }
    grant
}

/// Checks requested addresses. A new block for them leaves out the `remembered` addresses of other networks, if it can.
///
/// # Errors
/// Those of [`AddressSpace::claim`].
pub(crate) fn claim(
    space: &AddressSpace,
    network: &str,
    pool: &[Prefix],
    requested: &[IpAddr],
    remembered: &[ReleasedAddress],
) -> Result<AddressGrant, PlumbingError> {
    let plain = space.claim(network, pool, requested)?;
    let is_others = |known: &&ReleasedAddress| known.assignee.network != network && !requested.contains(&known.address);
    let careful = AddressSpace {
        supply: BlockSupply::Pieces,
        ..space_without(space, network, remembered.iter().filter(is_others))
    };
    Ok(careful.claim(network, pool, requested).unwrap_or(plain))
}

/// A space in which a network cannot get these addresses. A new block of its own may lie around those of its containers.
fn space_without<'a>(
    space: &AddressSpace,
    network: &str,
    remembered: impl Iterator<Item = &'a ReleasedAddress>,
) -> AddressSpace {
    let mut narrowed = space.clone();
    for known in remembered {
        if !matches!(space.taken.get(&known.address), None | Some(IpamOwner::Cooling(..))) {
            continue;
        }
        narrowed.taken.insert(known.address, IpamOwner::Reserved);
        if known.assignee.network == network {
            narrowed.aside.insert(known.address);
        } else {
            narrowed.aside.remove(&known.address);
        }
    }
    narrowed
}

/// Allocates for a network with `allocate`, and takes as few of the `remembered` addresses as it can, the first ones first.
///
/// # Errors
/// Those of `allocate` on a host that remembers nothing.
pub(crate) fn allocate_avoiding_remembered(
    space: &AddressSpace,
    network: &str,
    remembered: &[ReleasedAddress],
    allocate: impl Fn(&AddressSpace) -> Result<AddressGrant, PlumbingError>,
) -> Result<AddressGrant, PlumbingError> {
    let plain = allocate(space)?;
    let is_touched = |known: &&ReleasedAddress| {
        plain.addresses.contains(&known.address) || plain.carved.iter().any(|block| block.contains(known.address))
    };
    let touched: Vec<&ReleasedAddress> = remembered.iter().filter(is_touched).collect();
    if touched.is_empty() {
        return Ok(plain);
    }

    // A stream of short jobs must not spread its network over the whole prefix.
    let is_worth_a_block = space.is_small(network) || touched.iter().any(|known| known.assignee.network != network);
    let may_split = is_worth_a_block && space.blocks_of(network).count() < MAX_SPARING_BLOCKS;
    let without = |count: usize| {
        let grant = allocate(&space_without(space, network, remembered[count..].iter())).ok()?;
        (may_split || costs_no_more(space, &grant, &plain)).then_some(grant)
    };
    if let Some(grant) = without(0) {
        return Ok(grant);
    }
    // Binary search: giving up none fails, and giving up all of them is the plain grant.
    let mut few = 0;
    let mut enough = remembered.len();
    let mut best = None;
    while enough - few > 1 {
        let middle = few + (enough - few) / 2;
        match without(middle) {
            Some(grant) => (enough, best) = (middle, Some(grant)),
            None => few = middle,
        }
    }
    Ok(best.unwrap_or(plain))
}

/// Whether a grant needs no more blocks than the plain one, and ends no other cooldown.
fn costs_no_more(space: &AddressSpace, grant: &AddressGrant, plain: &AddressGrant) -> bool {
    let is_fine = |address: &IpAddr| {
        // The default network has no blocks, but an address in an unused part of the prefix keeps a network from getting that part.
        let is_outside_blocks = grant.carved.is_empty() && space.network_of(*address) == DEFAULT_NETWORK;
        let spoils_block = is_outside_blocks && !space.shares_block(*address, &plain.addresses);
        plain.addresses.contains(address) || !(space.taken.contains_key(address) || spoils_block)
    };
    let lengths = |grant: &AddressGrant| grant.carved.iter().map(|block| block.len()).collect::<Vec<_>>();
    lengths(grant) == lengths(plain) && grant.freed.len() <= plain.freed.len() && grant.addresses.iter().all(is_fine)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([10, 42, 1, last])
    }

    fn host() -> AddressSpace {
        AddressSpace { own: vec!["10.42.1.0/24".parse().unwrap()], ..AddressSpace::default() }
    }

    fn give(space: &AddressSpace, network: &str, remembered: impl IntoIterator<Item = u8>) -> AddressGrant {
        give_beside(space, network, network, remembered)
    }

    fn give_beside(
        space: &AddressSpace,
        network: &str,
        former: &str,
        remembered: impl IntoIterator<Item = u8>,
    ) -> AddressGrant {
        let assignee = AddressAssignee::new(former, "a", 0).unwrap();
        let known = |last| ReleasedAddress { address: ip(last), assignee: assignee.clone(), released_unix: 0 };
        let remembered: Vec<ReleasedAddress> = remembered.into_iter().map(known).collect();
        allocate_avoiding_remembered(space, network, &remembered, |space| {
            space.give(&BTreeSet::new(), |space| space.allocate(network, &[]))
        })
        .unwrap()
    }

    #[test]
    fn free_address_comes_before_a_remembered_one() {
        assert_eq!(give(&host(), DEFAULT_NETWORK, []).addresses, [ip(4)], "the control");
        assert_eq!(give(&host(), DEFAULT_NETWORK, [5, 4]).addresses, [ip(6)]);
    }

    #[test]
    fn full_block_gives_up_its_first_address_and_does_not_grow() {
        let space = AddressSpace { blocks: vec![("web".into(), "10.42.1.224/27".parse().unwrap())], ..host() };
        let elsewhere_first = [7, 240].into_iter().chain((224..255).filter(|last| *last != 240));
        assert_eq!(
            give(&space, "web", elsewhere_first),
            AddressGrant { addresses: vec![ip(240)], ..AddressGrant::default() }
        );
    }

    #[test]
    fn default_network_does_not_spread_over_unused_blocks() {
        assert_eq!(give(&host(), DEFAULT_NETWORK, (4..32).rev()).addresses, [ip(31)]);

        let mut space = host();
        space.taken.insert(ip(40), IpamOwner::Endpoint("db".into()));
        assert_eq!(give(&space, DEFAULT_NETWORK, 4..32).addresses, [ip(32)], "that block is in use anyway");
    }

    #[test]
    fn remembered_address_gives_way_before_a_cooldown_ends() {
        let mut space = host();
        space
            .taken
            .extend((4..255).filter(|last| *last != 9).map(|last| (ip(last), IpamOwner::Cooling("a".into(), 30))));
        assert_eq!(give(&space, DEFAULT_NETWORK, [9]).addresses, [ip(9)]);
    }

    #[test]
    fn new_network_avoids_the_block_of_a_project_that_is_down() {
        assert_eq!(give(&host(), "web", []).addresses, [ip(224)], "the control");
        assert_eq!(give_beside(&host(), "web", "down", [230]).addresses, [ip(192)]);

        let in_every_block = (0..8).map(|block| block * 32 + 5);
        assert_eq!(
            give_beside(&host(), "web", "down", in_every_block).carved,
            ["10.42.1.240/28".parse::<Prefix>().unwrap()]
        );
    }

    #[test]
    fn long_tenant_outlasts_later_short_ones() {
        let eviction_rank = |since_unix, released_unix| {
            let assignee = AddressAssignee::new("web", "a", since_unix).unwrap();
            ReleasedAddress { address: ip(4), assignee, released_unix }.eviction_rank()
        };
        assert!(eviction_rank(0, 86_400) > eviction_rank(90_000, 90_010));
        assert!(eviction_rank(100, 110) < eviction_rank(200, 210));
    }
}
