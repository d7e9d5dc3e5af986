//! IPv4 blocks smaller than the usual size, for a prefix that has no room for a whole one.
//!
//! A chunk is an aligned range in which no address is taken. It lies in no block, or is cut out of another network's
//! block, and that network keeps the rest. No address in use ever changes its network. The largest chunk is given first,
//! so sizes even out as networks are added, and a growing network needs few blocks.
//!
//! Blocks start large and are cut late because a container's routes to its networks' blocks are set when it attaches:
//! they cover later neighbours only while those come from the same block.

use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::gossip::networks::{DEFAULT_NETWORK, MAX_NETWORK_BLOCKS};

use super::{AddressGrant, AddressSpace, BlockSupply, size};

/// The most blocks that cuts may split a network into. It keeps four of its allowance to grow with.
const MAX_BLOCKS_AFTER_CUT: usize = MAX_NETWORK_BLOCKS - 4;

/// Gives a network an address in one of `ranges`, from the largest chunk. The default network takes no block: the chunk
/// just ceases to be another network's.
pub(super) fn allocate_from_largest(
    space: &AddressSpace,
    network: &str,
    pool: &[Prefix],
    ranges: &[&Prefix],
) -> Option<AddressGrant> {
    if space.supply == BlockSupply::WholeBlocks || space.check_block_count(network, 1).is_err() {
        return None;
    }
    let own = space.own.iter().filter(|own| own.is_ipv4());
    let mut level: Vec<Prefix> = own.flat_map(|own| space.candidate_blocks(own, pool)).collect();
    while !level.is_empty() {
        level.retain(|chunk| {
            let is_closed = |owner: &String| owner == network || space.uncut.contains(owner);
            ranges.iter().any(|range| range.overlaps(chunk))
                && (space.taken_in(chunk).count() as u128) < size(chunk)
                && !space.blocks.iter().any(|(owner, block)| block.covers(chunk) && is_closed(owner))
        });
        let offers = level.iter().filter_map(|chunk| grant_for_chunk(space, network, *chunk, ranges));
        if let Some((_, grant)) = offers.min_by_key(|(crowding, _)| *crowding) {
            return Some(grant);
        }
        level = level.iter().filter_map(halves).flatten().collect();
    }
    None
}

/// Returns the block for a claimed address: the usual one if it is free, or the largest free chunk of it if it has been
/// divided among networks already, or if chunks are asked for.
pub(super) fn block_around(space: &AddressSpace, own: &Prefix, usual: Prefix, address: IpAddr) -> Option<Prefix> {
    let is_divided =
        space.supply == BlockSupply::Pieces || space.blocks.iter().any(|(_, block)| block.overlaps(&usual));
    let longest = if is_divided && usual.is_ipv4() { 32 } else { usual.len() };
    let mut blocks = (usual.len()..=longest).filter_map(|len| Prefix::truncating(address, len).ok());
    blocks.find(|block| space.is_free(own, block))
}

/// Returns the grant of a chunk that can be given, and the number of addresses taken in the block that it is cut from.
fn grant_for_chunk(
    space: &AddressSpace,
    network: &str,
    chunk: Prefix,
    ranges: &[&Prefix],
) -> Option<(usize, AddressGrant)> {
    if space.taken_in(&chunk).next().is_some() {
        return None;
    }
    let mut grant = AddressGrant::of(ranges.iter().find_map(|range| space.lowest_free_of_both(&chunk, range))?);
    if network != DEFAULT_NETWORK {
        grant.carved.push(chunk);
    }
    let Some((owner, block)) = space.blocks.iter().find(|(_, block)| block.covers(&chunk)) else {
        let own = space.own.iter().find(|own| own.covers(&chunk))?;
        return space.is_free(own, &chunk).then_some((0, grant));
    };
    let mut rest = *block;
    while rest != chunk {
        let [upper, lower] = halves(&rest)?;
        let (cut, kept) = if upper.covers(&chunk) { (upper, lower) } else { (lower, upper) };
        grant.remainders.push((owner.clone(), kept));
        rest = cut;
    }
    let added = grant.remainders.len().saturating_sub(1);
    if added > 0 && space.blocks_of(owner).count() + added > MAX_BLOCKS_AFTER_CUT {
        return None;
    }
    grant.freed.push(*block);
    Some((space.taken_in(block).count(), grant))
}

/// The upper and the lower half of a prefix; `None` for a single address.
fn halves(prefix: &Prefix) -> Option<[Prefix; 2]> {
    let lower = Prefix::new(prefix.addr(), prefix.len() + 1).ok()?;
    let upper = Prefix::new(prefix.nth(size(&lower))?, lower.len()).ok()?;
    Some([upper, lower])
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;
    use crate::PlumbingError;
    use crate::ipam::IpamOwner;

    /// A default host that saves grants as the network store does.
    struct Host {
        space: AddressSpace,
        given: BTreeMap<IpAddr, String>,
    }

    fn subnet() -> Prefix {
        "10.42.1.0/24".parse().unwrap()
    }

    impl Host {
        fn new() -> Self {
            let own = vec![subnet(), "fd42:0:0:1::/64".parse().unwrap()];
            Self { space: AddressSpace { own, ..AddressSpace::default() }, given: BTreeMap::new() }
        }

        fn attach(&mut self, network: &str) -> Result<(), PlumbingError> {
            let grant = self.space.give(&BTreeSet::new(), |space| space.allocate(network, &[]))?;
            self.save(network, grant);
            Ok(())
        }

        /// Starts a Docker project, whose gateway comes from the default network.
        fn compose(&mut self, network: &str, containers: usize) {
            let nobody = BTreeSet::new();
            let gateway = self.space.give(&nobody, |space| space.allocate_within(&subnet())).unwrap();
            self.save(DEFAULT_NETWORK, gateway);
            for _ in 0..containers {
                let grant = self.space.give(&nobody, |space| space.allocate_part(network, &[], &subnet())).unwrap();
                self.save(network, grant);
            }
        }

        fn save(&mut self, network: &str, grant: AddressGrant) {
            self.space.blocks.retain(|(_, block)| !grant.freed.contains(block));
            let carved = grant.carved.iter().map(|block| (network.to_owned(), *block));
            for (owner, block) in carved.chain(grant.remainders) {
                assert!(!self.space.blocks.iter().any(|(_, other)| other.overlaps(&block)), "{block} overlaps");
                assert!(self.space.blocks_of(&owner).count() < MAX_NETWORK_BLOCKS, "{owner} has too many blocks");
                self.space.blocks.push((owner, block));
            }
            for address in grant.addresses {
                assert_eq!(self.space.taken.insert(address, IpamOwner::Endpoint("c".into())), None, "{address}");
                self.given.insert(address, network.to_owned());
            }
        }

        fn assert_addresses_are_in_their_networks(&self) {
            for (address, network) in &self.given {
                assert_eq!(self.space.network_of(*address), network.as_str(), "{address}");
            }
        }
    }

    #[test]
    fn sixty_four_docker_networks_with_two_containers_each_fit() {
        let mut host = Host::new();
        (0..64).for_each(|number| host.compose(&format!("n{number}"), 1));
        (0..64).for_each(|number| host.attach(&format!("n{number}")).unwrap());
        host.assert_addresses_are_in_their_networks();
    }

    #[test]
    fn twelve_projects_have_one_block_each() {
        let mut host = Host::new();
        (0..12).for_each(|number| host.compose(&format!("p{number}"), 2 + number % 7));
        assert_eq!(host.space.blocks.len(), 12);
        (0..40).for_each(|_| host.attach(DEFAULT_NETWORK).unwrap());
        host.assert_addresses_are_in_their_networks();
    }

    #[test]
    fn one_network_fills_the_subnet_and_the_next_is_told_why() {
        let mut host = Host::new();
        host.compose("big", 250);
        host.assert_addresses_are_in_their_networks();
        let said = host.attach("late").unwrap_err().to_string();
        assert!(said.ends_with("other networks hold 252 addresses"), "{said}");
    }

    #[test]
    fn idle_network_that_lost_its_block_starts_a_container() {
        let mut host = Host::new();
        host.space.blocks.push(("idle".into(), "10.42.1.224/27".parse().unwrap()));
        (0..20).for_each(|number| host.compose(&format!("n{number}"), 3));
        assert_eq!(host.space.blocks_of("idle").count(), 0);
        host.attach("idle").unwrap();
        host.assert_addresses_are_in_their_networks();
    }

    #[test]
    fn blocks_of_uncut_networks_stay_whole() {
        let mut host = Host::new();
        host.space.uncut.insert("lan".into());
        host.compose("lan", 1);
        (0..40).for_each(|number| host.compose(&format!("n{number}"), 2));
        assert_eq!(host.space.blocks_of("lan").collect::<Vec<_>>(), ["10.42.1.224/27".parse::<Prefix>().unwrap()]);
    }

    #[test]
    fn address_claimed_in_a_divided_block_gets_the_free_piece() {
        let mut host = Host::new();
        host.space.blocks.push(("web".into(), "10.42.1.224/28".parse().unwrap()));
        let grant = host.space.claim("web", &[], &[IpAddr::from([10, 42, 1, 250])]).unwrap();
        assert_eq!(grant.carved, ["10.42.1.240/28".parse::<Prefix>().unwrap()]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(8))]

        #[test]
        fn cuts_never_move_an_address_to_another_network(
            steps in proptest::collection::vec((0usize..24, any::<usize>()), 300),
        ) {
            let mut host = Host::new();
            for (number, place) in steps {
                match number {
                    0..4 => {
                        if let Some(address) = host.given.keys().nth(place % host.given.len().max(1)).copied() {
                            host.given.remove(&address);
                            host.space.taken.insert(address, IpamOwner::Cooling("c".into(), 30));
                        }
                    }
                    _ => {
                        let network = if number == 4 { DEFAULT_NETWORK.to_owned() } else { format!("n{number}") };
                        if let Ok(grant) = host.space.give(&BTreeSet::new(), |space| space.allocate(&network, &[])) {
                            for address in &grant.addresses {
                                let before = host.space.taken.remove(address);
                                prop_assert!(!matches!(before, Some(IpamOwner::Endpoint(_))), "{} is in use", address);
                            }
                            host.save(&network, grant);
                        }
                    }
                }
            }
            host.assert_addresses_are_in_their_networks();
        }
    }
}
