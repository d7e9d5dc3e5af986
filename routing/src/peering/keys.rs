//! Chooses the owner of a WireGuard key that several peers claim.
//!
//! A member's record does not prove that the member owns the key in it. If every claim counted, members could cut each other off
//! by publishing each other's keys. So one peer holds each key, and the others get no tunnel. Members prove their keys in gossip.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;

use overlay_wire::HostId;

use crate::gossip::{DownReason, MemberView};

/// A public WireGuard key.
pub type WireguardKey = [u8; 32];

/// The peer that holds each key.
#[derive(Debug, Default)]
pub struct KeyOwners<'a>(BTreeMap<WireguardKey, KeyClaim<'a>>);

impl<'a> KeyOwners<'a> {
    /// Decides between all claims. `foreign` has the name and key of each foreign peer; `members` has each member with the key of
    /// this host's current tunnel to it, if there is one.
    #[must_use]
    pub fn new(
        foreign: impl IntoIterator<Item = (&'a str, WireguardKey)>,
        members: impl IntoIterator<Item = (&'a MemberView, Option<WireguardKey>)>,
    ) -> Self {
        Self::with_proofs(foreign, members, |_| false)
    }

    /// Like [`Self::new`], but a member that has proven its key beats those that have not.
    #[must_use]
    pub fn with_proofs(
        foreign: impl IntoIterator<Item = (&'a str, WireguardKey)>,
        members: impl IntoIterator<Item = (&'a MemberView, Option<WireguardKey>)>,
        is_proven: impl Fn(HostId) -> bool,
    ) -> Self {
        let mut owners = Self::default();
        for (name, key) in foreign {
            owners.insert(key, KeyClaim::foreign(name));
        }
        for (view, tunnel_key) in members {
            let Some(key) = view.host_record.as_ref().map(|record| record.wireguard_key) else { continue };
            let has_tunnel = tunnel_key == Some(key);
            owners.insert(key, KeyClaim { is_proven: is_proven(view.host), has_tunnel, ..KeyClaim::member(view) });
        }
        owners
    }

    /// The name of the peer that holds a key, unless it is this member.
    #[must_use]
    pub fn other_owner(&self, key: &WireguardKey, member: HostId) -> Option<&'a str> {
        self.0.get(key).filter(|owner| owner.host != Some(member)).map(|owner| owner.name)
    }

    fn insert(&mut self, key: WireguardKey, claim: KeyClaim<'a>) {
        match self.0.entry(key) {
            Entry::Vacant(entry) => _ = entry.insert(claim),
            Entry::Occupied(mut entry) if claim.wins_over(entry.get()) => _ = entry.insert(claim),
            Entry::Occupied(_) => {}
        }
    }
}

/// A peer that claims a key.
#[derive(Debug, Clone, Copy)]
struct KeyClaim<'a> {
    name: &'a str,
    /// `None` for a foreign peer, whose key comes from this host's configuration.
    host: Option<HostId>,
    /// It has proven that it holds the key.
    is_proven: bool,
    /// This host's tunnel to it already uses the key.
    has_tunnel: bool,
    /// It announced that it is stopping.
    has_left: bool,
    /// Where it answers, or where it was when it left.
    address: Option<IpAddr>,
}

impl<'a> KeyClaim<'a> {
    fn foreign(name: &'a str) -> Self {
        Self { name, host: None, is_proven: false, has_tunnel: true, has_left: false, address: None }
    }

    fn member(view: &'a MemberView) -> Self {
        let has_left = view.down_reason == Some(DownReason::Left);
        // An address is only a claim until the member has answered there.
        let address = if has_left { view.endpoint } else { view.validated_source };
        let address = address.map(|address| address.ip());
        Self { name: &view.name, host: Some(view.host), is_proven: false, has_tunnel: false, has_left, address }
    }

    /// Foreign peers come first, then a member with a proof, then the member whose tunnel has the key, then the lower host id. Unless a
    /// proof decides, a member that left loses its key to a member at its address: that is the same host, which has joined again.
    fn wins_over(&self, other: &Self) -> bool {
        let replaces = |next: &Self, last: &Self| {
            last.has_left && !next.has_left && next.address.is_some() && next.address == last.address
        };
        if self.host.is_none() || other.host.is_none() {
            return self.host.is_none();
        }
        if self.is_proven != other.is_proven {
            return self.is_proven;
        }
        match (replaces(self, other), replaces(other, self)) {
            (false, false) => (self.has_tunnel, Reverse(self.host)) > (other.has_tunnel, Reverse(other.host)),
            (replaces, _) => replaces,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: WireguardKey = [7; 32];

    fn member(name: &str, id: u8) -> KeyClaim<'_> {
        let address = Some(IpAddr::from([192, 0, 2, id]));
        KeyClaim { name, host: Some(HostId([id; 16])), is_proven: false, has_tunnel: false, has_left: false, address }
    }

    /// The key's owner, which must not depend on the order of the claims.
    fn owner<'a>(one: KeyClaim<'a>, other: KeyClaim<'a>) -> &'a str {
        let names = [[one, other], [other, one]].map(|order| {
            let mut owners = KeyOwners::default();
            order.into_iter().for_each(|claim| owners.insert(KEY, claim));
            let name = owners.0[&KEY].name;
            for claim in order {
                let refused = claim.host.and_then(|host| owners.other_owner(&KEY, host));
                assert_eq!(refused, (claim.name != name && claim.host.is_some()).then_some(name));
            }
            name
        });
        assert_eq!(names[0], names[1]);
        names[0]
    }

    #[test]
    fn key_stays_with_the_member_whose_tunnel_has_it() {
        let victim = KeyClaim { has_tunnel: true, ..member("victim", 2) };
        assert_eq!(owner(victim, member("thief", 1)), "victim");
        assert_eq!(owner(KeyClaim { has_left: true, ..victim }, member("thief", 1)), "victim", "while it restarts");
    }

    #[test]
    fn without_a_tunnel_the_lower_host_has_the_key_and_foreign_peers_come_first() {
        assert_eq!(owner(member("high", 2), member("low", 1)), "low");
        assert_eq!(owner(KeyClaim { has_tunnel: true, ..member("low", 1) }, KeyClaim::foreign("router")), "router");
    }

    #[test]
    fn proof_beats_a_tunnel_a_lower_id_and_a_shared_address() {
        let victim = KeyClaim { is_proven: true, has_left: true, ..member("victim", 2) };
        let thief = KeyClaim { has_tunnel: true, address: victim.address, ..member("thief", 1) };
        assert_eq!(owner(victim, thief), "victim");
        assert_eq!(owner(victim, KeyClaim { is_proven: true, name: "again", ..thief }), "again");
        assert_eq!(owner(victim, KeyClaim::foreign("router")), "router");
    }

    #[test]
    fn host_that_joins_again_keeps_its_key() {
        let before = KeyClaim { has_tunnel: true, has_left: true, ..member("before", 1) };
        let again = KeyClaim { address: before.address, ..member("again", 2) };
        assert_eq!(owner(before, again), "again");
        assert_eq!(
            owner(KeyClaim { has_left: false, ..before }, again),
            "before",
            "a member that has not left keeps it"
        );
    }
}
