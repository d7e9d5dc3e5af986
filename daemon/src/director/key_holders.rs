//! Whose a WireGuard key is when several peers say that they have it.
//!
//! A member's record proves nothing of the key in it: taken at their word, members could cut each other off by publishing the
//! other's key. So one peer has the key, and the others get no tunnel.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;

use overlay_config::{Config, ForeignKind};
use overlay_forwarder::peers::PeerKind;
use overlay_forwarder::wireguard::PublicKeyBytes;
use overlay_routing::gossip::{DownReason, MemberView};
use overlay_wire::HostId;

use crate::director::DirectorParts;
use crate::director::rebuild::MemberInput;

/// One that says it has a key.
#[derive(Debug, Clone, Copy)]
struct Claim<'a> {
    name: &'a str,
    /// `None`: a peer of the file, whose key the host's owner has written down.
    host: Option<HostId>,
    /// Its tunnel here has the key.
    has_tunnel: bool,
    /// It said that it leaves.
    has_left: bool,
    /// Where it answers, or was until it left.
    address: Option<IpAddr>,
}

impl<'a> Claim<'a> {
    fn of_file(name: &'a str) -> Self {
        Self { name, host: None, has_tunnel: true, has_left: false, address: None }
    }

    fn of_member(parts: &DirectorParts, view: &'a MemberView, key: &PublicKeyBytes) -> Self {
        let peer = parts.peer_table.find_peer(&PeerKind::Member(view.host));
        let has_left = view.down_reason == Some(DownReason::Left);
        // Whoever has not answered there only says that it is at an address.
        let address = if has_left { view.endpoint } else { view.validated_source };
        Self {
            name: &view.name,
            host: Some(view.host),
            has_tunnel: peer.is_some_and(|peer| peer.state.lock().public_key.as_ref() == Some(key)),
            has_left,
            address: address.map(|address| address.ip()),
        }
    }

    /// Peers of the file come first, then the member whose tunnel has the key, then the lower host id. A member that left gives its
    /// key to one at its address: the same host, which has joined again.
    fn is_before(&self, other: &Self) -> bool {
        let follows = |next: &Self, last: &Self| {
            last.has_left && !next.has_left && next.address.is_some() && next.address == last.address
        };
        if self.host.is_none() || other.host.is_none() {
            return self.host.is_none();
        }
        match (follows(self, other), follows(other, self)) {
            (false, false) => (self.has_tunnel, Reverse(self.host)) > (other.has_tunnel, Reverse(other.host)),
            (follows, _) => follows,
        }
    }
}

/// For each key the peer that has it.
#[derive(Debug, Default)]
pub(crate) struct KeyHolders<'a>(HashMap<PublicKeyBytes, Claim<'a>>);

impl<'a> KeyHolders<'a> {
    pub(crate) fn new(parts: &DirectorParts, config: &'a Config, members: &[MemberInput<'a>]) -> Self {
        let mut holders = Self::default();
        for peer in &config.peers {
            if let ForeignKind::Wireguard { public_key, .. } = &peer.kind {
                holders.claim(public_key.0, Claim::of_file(&peer.name));
            }
        }
        for MemberInput { view, .. } in members {
            if let Some(record) = &view.host_record {
                holders.claim(record.wireguard_key, Claim::of_member(parts, view, &record.wireguard_key));
            }
        }
        holders
    }

    fn claim(&mut self, key: PublicKeyBytes, claim: Claim<'a>) {
        match self.0.entry(key) {
            Entry::Vacant(entry) => _ = entry.insert(claim),
            Entry::Occupied(mut entry) if claim.is_before(entry.get()) => _ = entry.insert(claim),
            Entry::Occupied(_) => {}
        }
    }

    /// The peer that has the key, where it is another than this member.
    pub(crate) fn other(&self, key: &PublicKeyBytes, host: HostId) -> Option<&'a str> {
        self.0.get(key).filter(|holder| holder.host != Some(host)).map(|holder| holder.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: PublicKeyBytes = [7; 32];

    fn member(name: &str, id: u8) -> Claim<'_> {
        let address = Some(IpAddr::from([192, 0, 2, id]));
        Claim { name, host: Some(HostId([id; 16])), has_tunnel: false, has_left: false, address }
    }

    /// Who has the key, whoever is heard of first.
    fn holder<'a>(one: Claim<'a>, other: Claim<'a>) -> &'a str {
        let names = [[one, other], [other, one]].map(|order| {
            let mut holders = KeyHolders::default();
            order.into_iter().for_each(|claim| holders.claim(KEY, claim));
            let name = holders.0[&KEY].name;
            for claim in order {
                let refused = claim.host.and_then(|host| holders.other(&KEY, host));
                assert_eq!(refused, (claim.name != name && claim.host.is_some()).then_some(name));
            }
            name
        });
        assert_eq!(names[0], names[1]);
        names[0]
    }

    #[test]
    fn key_stays_with_the_member_whose_tunnel_has_it() {
        let victim = Claim { has_tunnel: true, ..member("victim", 2) };
        assert_eq!(holder(victim, member("thief", 1)), "victim");
        assert_eq!(holder(Claim { has_left: true, ..victim }, member("thief", 1)), "victim", "while it restarts");
    }

    #[test]
    fn without_a_tunnel_the_lower_host_has_the_key_and_peers_of_the_file_before_all() {
        assert_eq!(holder(member("high", 2), member("low", 1)), "low");
        assert_eq!(holder(Claim { has_tunnel: true, ..member("low", 1) }, Claim::of_file("router")), "router");
    }

    #[test]
    fn host_that_joins_again_keeps_its_key() {
        let before = Claim { has_tunnel: true, has_left: true, ..member("before", 1) };
        let again = Claim { address: before.address, ..member("again", 2) };
        assert_eq!(holder(before, again), "again");
        assert_eq!(holder(Claim { has_left: false, ..before }, again), "before", "who has not left keeps it");
    }
}
