//! Checks of values against each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_wire::gossip::body::{MAX_ENDPOINTS, MAX_HOST_PREFIXES, MAX_ROUTES_PER_RECORD};
use overlay_wire::gossip::endpoint_names::MAX_ENDPOINT_NAMES;
use overlay_wire::{Encapsulation, Prefix};

use super::{ConfigChecker, ConfigParts};
use crate::defaults;
use crate::endpoint::{ConfiguredEndpoint, EndpointOwner};
use crate::key::PublicKey;
use crate::types::{ForeignKind, HostPlumbingConfig, MembershipMode};

impl ConfigChecker {
    pub(super) fn cross_checks(&mut self, parts: &ConfigParts, plumbing: &HostPlumbingConfig) {
        self.bounds(parts);
        self.prefixes(parts);
        self.names(parts);
        self.loops(parts);
        self.plain(parts);
        self.foreign(parts);
        self.kernel_numbers(plumbing);
    }

    /// Checks that what this host announces about itself fits in its gossip records.
    fn bounds(&mut self, parts: &ConfigParts) {
        let endpoints = self.origins.written_endpoints().len();
        let names = endpoints.saturating_sub(parts.node.endpoints.len());
        if names > MAX_ENDPOINT_NAMES {
            let expected = format!("at most {MAX_ENDPOINT_NAMES} names");
            self.problem("node.endpoints", format!("{names} names do not fit a gossip record"), &expected);
        }

        for (key, count, most) in [
            ("node.prefixes", parts.node.prefixes.len(), MAX_HOST_PREFIXES),
            ("node.announce", parts.node.announce.len(), MAX_ROUTES_PER_RECORD),
            ("node.endpoints", endpoints, MAX_ENDPOINTS),
        ] {
            if count > most {
                self.problem(key, format!("{count} entries do not fit a gossip record"), &format!("at most {most}"));
            }
        }
    }

    /// Checks that the host's prefixes lie inside the pool, do not overlap, and have room for containers.
    fn prefixes(&mut self, parts: &ConfigParts) {
        let is_member = parts.role != MembershipMode::Standby;
        if is_member && parts.node.prefixes.is_empty() {
            self.problem("node.prefixes", "empty list".to_owned(), "at least one prefix for this host's containers");
        }
        if is_member && parts.overlay.pool.is_empty() {
            self.problem("overlay.pool", "empty list".to_owned(), "at least one prefix that all hosts share");
        }
        for (index, prefix) in parts.overlay.pool.iter().enumerate() {
            let key = format!("overlay.pool[{index}]");
            if prefix.len() == 0 {
                self.problem(&key, format!("{prefix} is the whole address space"), "a smaller prefix");
            }
            if let Some(other) = parts.overlay.pool[..index].iter().find(|other| other.overlaps(prefix)) {
                self.problem(&key, format!("{prefix} overlaps {other}"), "pool prefixes that do not overlap");
            }
        }
        for (index, prefix) in parts.node.prefixes.iter().enumerate() {
            let key = format!("node.prefixes[{index}]");
            if !parts.overlay.pool.iter().any(|pool| pool.covers(prefix)) {
                let pool = join(&parts.overlay.pool);
                self.problem(&key, format!("{prefix} lies outside the pool"), &format!("a prefix inside {pool}"));
            }
            if prefix.nth(u128::from(defaults::RESERVED_ADDRESSES)).is_none() {
                let longest = if prefix.is_ipv4() { 29 } else { 125 };
                let what = format!("{prefix} has no address left for containers: the first four are reserved");
                self.problem(&key, what, &format!("length {longest} or shorter"));
            }
            if let Some(other) = parts.node.prefixes[..index].iter().find(|other| other.overlaps(prefix)) {
                self.problem(&key, format!("{prefix} overlaps {other}"), "local prefixes that do not overlap");
            }
        }
        let mut announced = BTreeSet::new();
        for (index, prefix) in parts.node.announce.iter().enumerate() {
            let key = format!("node.announce[{index}]");
            if !announced.insert(*prefix) {
                self.problem(&key, format!("{prefix} is listed twice"), "each prefix once");
            }
            if parts.node.prefixes.contains(prefix) {
                let what = format!("{prefix} is already announced as this host's own prefix");
                self.problem(&key, what, "prefixes behind this host other than node.prefixes");
            }
        }
    }

    /// Checks that names and keys are unique.
    fn names(&mut self, parts: &ConfigParts) {
        let mut names: BTreeMap<&str, &str> = BTreeMap::new();
        let mut identities: BTreeMap<PublicKey, &str> = BTreeMap::new();
        for member in &parts.members {
            let key = format!("member[{}]", member.name);
            if names.insert(&member.name, "member").is_some() {
                self.problem(&key, format!("two members are named {}", member.name), "a name used once");
            }
            if let Some(other) = identities.insert(member.identity, &member.name).filter(|other| *other != member.name)
            {
                let what = format!("{} and {other} have the same identity", member.name);
                let expected =
                    "one identity per host; a cloned machine needs a key of its own (`overlayctl key generate`)";
                self.problem(&format!("{key}.identity"), what, expected);
            }
        }
        let mut keys: BTreeMap<PublicKey, &str> = BTreeMap::new();
        for peer in &parts.peers {
            let path = format!("peer[{}]", peer.name);
            if peer.name == parts.node.name {
                self.problem(&path, format!("{} is this host's own name", peer.name), "a name used once");
            }
            if let Some(other) = names.insert(&peer.name, "peer") {
                self.problem(&path, format!("a {other} is named {} too", peer.name), "a name used once");
            }
            if let ForeignKind::Wireguard { public_key, .. } = &peer.kind
                && let Some(other) = keys.insert(*public_key, &peer.name).filter(|other| *other != peer.name)
            {
                let what = format!("{} and {other} have the same public key", peer.name);
                self.problem(&format!("{path}.public_key"), what, "one key per peer");
            }
        }
    }

    /// Checks that no underlay address lies inside the overlay, where packets to it would loop forever.
    fn loops(&mut self, parts: &ConfigParts) {
        // Each prefix has its position, because a problem names the first prefix that holds the address.
        let mut overlay: BTreeMap<Prefix, (usize, String)> = BTreeMap::new();
        let mut add = |prefix: &Prefix, what: String| {
            // A default route through a peer is common, and marked sockets bypass it.
            if prefix.len() > 0 {
                let position = overlay.len();
                overlay.entry(*prefix).or_insert((position, what));
            }
        };
        parts.overlay.pool.iter().for_each(|prefix| add(prefix, "overlay.pool".to_owned()));
        parts.node.announce.iter().for_each(|prefix| add(prefix, "node.announce".to_owned()));
        for member in &parts.members {
            member.allow.iter().for_each(|grant| add(&grant.prefix(), format!("member[{}].allow", member.name)));
        }
        for peer in &parts.peers {
            peer.allowed_ips.iter().for_each(|prefix| add(prefix, format!("peer[{}].allowed_ips", peer.name)));
        }
        let lengths: BTreeSet<u8> = overlay.keys().map(|prefix| prefix.len()).collect();
        let mut check = |key: &str, ip: IpAddr| {
            let around = lengths.iter().filter_map(|len| overlay.get_key_value(&Prefix::truncating(ip, *len).ok()?));
            if let Some((prefix, (_, whose))) = around.min_by_key(|(_, (position, _))| *position) {
                let what = format!("{ip} lies inside the overlay prefix {prefix} ({whose})");
                self.problem(key, what, "an underlay address outside every overlay prefix, else packets would loop");
            }
        };
        for (index, endpoint) in parts.node.endpoints.iter().enumerate() {
            check(&format!("node.endpoints[{index}]"), endpoint.ip());
        }
        for member in &parts.members {
            if let Some(endpoint) = member.endpoint {
                check(&format!("member[{}].endpoint", member.name), endpoint.ip());
            }
        }
        for (member, endpoint) in &parts.given {
            if let ConfiguredEndpoint::Address(endpoint) = endpoint {
                check(&format!("member[{member}].endpoint"), endpoint.ip());
            }
        }
        for peer in &parts.peers {
            if let Some(ip) = peer.kind.endpoint_ip() {
                check(&format!("peer[{}].endpoint", peer.name), ip);
            }
        }
    }

    /// Checks that plain encapsulations are used only inside a trusted underlay.
    fn plain(&mut self, parts: &ConfigParts) {
        // A later membership may still supply the trusted underlay.
        if parts.role == MembershipMode::Standby {
            return;
        }
        let trusted = &parts.overlay.trusted_underlay;
        let is_trusted = |ip: IpAddr| trusted.iter().any(|prefix| prefix.contains(ip));
        let expected = if trusted.is_empty() {
            "overlay.trusted_underlay = [\"PREFIX\"] that holds both underlay addresses, or wireguard".to_owned()
        } else {
            format!("an underlay address inside overlay.trusted_underlay ({}), or wireguard", join(trusted))
        };
        let global = parts.overlay.encapsulation;
        let mut any_plain = !global.is_encrypted();
        if any_plain && trusted.is_empty() {
            let what = format!("{global} is neither encrypted nor authenticated, and no underlay is trusted");
            self.problem("overlay.encapsulation", what, &expected);
        }
        for member in &parts.members {
            let encapsulation = member.encapsulation.unwrap_or(global);
            if encapsulation.is_encrypted() {
                continue;
            }
            any_plain = true;
            let own = format!("member[{}].encapsulation", member.name);
            let key = if member.encapsulation.is_some() { own } else { format!("member[{}].endpoint", member.name) };
            match member.endpoint {
                Some(endpoint) if is_trusted(endpoint.ip()) => {}
                // Reported once, at overlay.encapsulation.
                Some(_) if trusted.is_empty() && member.encapsulation.is_none() => {}
                Some(endpoint) => {
                    let what = format!("{encapsulation} to {} would cross an untrusted underlay", endpoint.ip());
                    self.problem(&key, what, &expected);
                }
                // Its address is checked against the trusted underlay when the name is resolved.
                None if self.named.contains_key(&EndpointOwner::Member(member.name.clone())) => {}
                None => {
                    let what = format!("{encapsulation} needs a known underlay address, and endpoint is missing");
                    self.problem(&key, what, "endpoint = \"ADDRESS:PORT\", or wireguard");
                }
            }
        }
        for peer in &parts.peers {
            let encapsulation = peer.kind.encapsulation();
            if let Some(ip) = peer.kind.endpoint_ip().filter(|ip| !encapsulation.is_encrypted() && !is_trusted(*ip)) {
                let what = format!("{encapsulation} to {ip} would cross an untrusted underlay");
                self.problem(&format!("peer[{}].endpoint", peer.name), what, &expected);
            }
            any_plain |= !encapsulation.is_encrypted();
        }
        let endpoints = &parts.node.endpoints;
        // A name may resolve to a trusted address.
        let are_fixed = !endpoints.is_empty() && endpoints.len() == self.origins.written_endpoints().len();
        if any_plain && !trusted.is_empty() && are_fixed && !endpoints.iter().any(|e| is_trusted(e.ip())) {
            let what = "no endpoint of this host is inside overlay.trusted_underlay".to_owned();
            self.problem("node.endpoints", what, "a local underlay address that is trusted, or no unencrypted peer");
        }
    }

    /// Checks that there is a key for talking to foreign peers, and that their addresses are unique.
    fn foreign(&mut self, parts: &ConfigParts) {
        let mut plain: BTreeMap<(IpAddr, Encapsulation), &str> = BTreeMap::new();
        let mut owners: BTreeMap<Prefix, &str> = BTreeMap::new();
        for peer in &parts.peers {
            let path = format!("peer[{}]", peer.name);
            match &peer.kind {
                ForeignKind::Wireguard { .. } => {
                    if parts.overlay.private_key_file.is_none() {
                        let what = "a WireGuard peer needs a key of this host that does not change at every start";
                        let expected = "overlay.private_key_file = \"/PATH\" (make one with `wg genkey`, mode 0600)";
                        self.problem(&path, what.to_owned(), expected);
                    }
                }
                // Inbound packets are told apart by source and kind. A gre_key is verified but does not select the
                // peer.
                ForeignKind::Gre { endpoint, .. } | ForeignKind::Ipip { endpoint } => {
                    let encapsulation = peer.kind.encapsulation();
                    if let Some(other) = plain.insert((*endpoint, encapsulation), &peer.name) {
                        let what = format!("{other} is a peer with {encapsulation} at {endpoint} too");
                        let expected = format!("one {encapsulation} peer per endpoint, with all prefixes behind it");
                        self.problem(&format!("{path}.endpoint"), what, &expected);
                    }
                }
            }
            for (index, prefix) in peer.allowed_ips.iter().enumerate() {
                let key = format!("{path}.allowed_ips[{index}]");
                if let Some(own) = parts.node.prefixes.iter().find(|own| own.covers(prefix)) {
                    self.problem(
                        &key,
                        format!("{prefix} lies inside this host's own {own}"),
                        "prefixes behind the peer",
                    );
                }
                let other = *owners.entry(*prefix).or_insert(&peer.name);
                if other != peer.name {
                    self.problem(&key, format!("{prefix} belongs to peer {other} too"), "each prefix behind one peer");
                }
            }
        }
    }

    /// Checks that our kernel numbers collide neither with each other nor with the kernel's own.
    fn kernel_numbers(&mut self, plumbing: &HostPlumbingConfig) {
        let tables = [
            ("plumbing.tables.local", plumbing.table_local),
            ("plumbing.tables.overlay", plumbing.table_overlay),
            ("plumbing.tables.egress", plumbing.table_egress),
        ];
        for (index, (key, table)) in tables.iter().enumerate() {
            if (253..=255).contains(table) {
                self.problem(key, format!("{table} is reserved by the kernel"), "an unreserved table, as in 1001");
            }
            if tables[..index].iter().any(|(_, other)| other == table) {
                self.problem(key, format!("{table} is used twice"), "three different tables");
            }
        }
        for (key, mark) in
            [("plumbing.mark_container", plumbing.mark_container), ("plumbing.mark_socket", plumbing.mark_socket)]
        {
            if !mark.is_power_of_two() {
                self.problem(key, format!("{mark:#x} is not a single bit"), "one bit, as in 0x100");
            }
        }
        if plumbing.mark_container & plumbing.mark_socket != 0 {
            let what = format!("{:#x} is plumbing.mark_container too", plumbing.mark_socket);
            self.problem("plumbing.mark_socket", what, "two different bits");
        }
    }
}

fn join(prefixes: &[Prefix]) -> String {
    prefixes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use crate::Config;

    fn peer(name: &str, endpoint: Ipv4Addr, behind: Ipv4Addr) -> String {
        format!(
            "[[peer]]\nname = \"{name}\"\nencapsulation = \"ipip\"\nendpoint = \"{endpoint}\"\n\
             allowed_ips = [\"{behind}/32\"]\n"
        )
    }

    #[test]
    fn one_loop_among_ten_thousand_peers_is_found() {
        let mut text = "[node]\nname = \"h1\"\nprefixes = [\"10.42.1.0/24\"]\n[overlay]\npool = [\"10.42.0.0/16\"]\n\
                        trusted_underlay = [\"172.16.0.0/12\"]\n"
            .to_owned();
        for number in 0..10_000u16 {
            let [high, low] = number.to_be_bytes();
            let (endpoint, behind) = (Ipv4Addr::new(172, 16, high, low), Ipv4Addr::new(172, 17, high, low));
            text.push_str(&peer(&format!("p{number}"), endpoint, behind));
        }
        text.push_str(&peer("looped", Ipv4Addr::new(172, 17, 1, 1), Ipv4Addr::new(10, 9, 0, 1)));
        let said = Config::parse(&text, "file").expect_err("one peer loops").to_string();
        assert_eq!(said.matches("lies inside the overlay prefix").count(), 1, "{said}");
        assert!(said.contains("172.17.1.1/32 (peer[p257].allowed_ips)"), "{said}");
    }
}
