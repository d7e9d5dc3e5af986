//! Decides which addresses a node leaves to flannel while its cluster moves over.
//!
//! The tables name the podCIDRs of the nodes that are still on flannel. They may be old, so a member that answers keeps its prefix and
//! its encryption. One that does not answer yields, because that is what a node looks like that has gone back to flannel.

use std::collections::BTreeSet;

use overlay_plumbing::protected::ProtectedNetworks;
use overlay_routing::gossip::MemberView;
use overlay_routing::ownership::PrefixOwner;
use overlay_routing::rib::Rib;
use overlay_wire::{HostId, Prefix};

/// The prefixes among `listed` that are left to flannel.
pub(super) fn unmoved<'a>(
    listed: &[Prefix],
    pool: &[Prefix],
    rib: &Rib,
    members: impl Iterator<Item = &'a MemberView>,
) -> Vec<Prefix> {
    let silent = members.filter(|member| !member.state.is_reachable()).map(|member| member.host).collect();
    choose(listed, pool, rib.best().map(|claim| (claim.prefix, claim.owner)), &silent)
}

fn choose(
    listed: &[Prefix],
    pool: &[Prefix],
    claims: impl Iterator<Item = (Prefix, PrefixOwner)>,
    silent: &BTreeSet<HostId>,
) -> Vec<Prefix> {
    let is_in_pool = |prefix: &Prefix| pool.iter().any(|range| range.covers(prefix));
    let yields = |owner: &PrefixOwner| matches!(owner, PrefixOwner::Member(host) if silent.contains(host));
    // A wider claim, such as a default route, says nothing about a node.
    let kept = claims.filter(|(prefix, owner)| is_in_pool(prefix) && !yields(owner));
    let kept: ProtectedNetworks = kept.map(|(prefix, _)| prefix).collect();
    listed.iter().filter(|prefix| is_in_pool(prefix) && kept.overlapping(prefix).is_empty()).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Vec<Prefix> {
        text.split_whitespace().map(|word| word.parse().unwrap()).collect()
    }

    #[test]
    fn listed_prefix_goes_to_flannel_unless_this_node_or_a_member_that_answers_has_it() {
        let [answering, silent] = [1, 2].map(|number| HostId([number; 16]));
        let owners = [
            PrefixOwner::Local,
            PrefixOwner::Member(answering),
            PrefixOwner::Member(silent),
            PrefixOwner::Member(answering),
        ];
        let claims = list("10.244.0.0/24 10.244.1.0/24 10.244.2.0/24 0.0.0.0/0");
        for (listed, is_left) in [
            ("10.244.0.0/24", false),
            ("10.244.1.0/24", false),
            ("10.244.1.128/25", false),
            ("10.244.0.0/16", false),
            ("192.0.2.0/24", false),
            ("10.244.2.0/24", true),
            ("10.244.3.0/24", true),
        ] {
            let claims = claims.iter().copied().zip(owners);
            let left = choose(&list(listed), &list("10.244.0.0/16"), claims, &[silent].into());
            assert_eq!(left == list(listed), is_left, "{listed}");
        }
    }
}
