//! The dimensions that grow: what each size adds to both hosts' configuration, and which flows the datagrams use.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_netns_harness::Cluster;
use std::fmt::Write as _;

use super::traffic::Flows;
use crate::contenders::NO_FAST_PATH;

/// The number of flows when another dimension grows.
const FLOWS: u32 = 1_000;
/// Peers that many routes are spread over.
const ROUTERS: u32 = 10;
/// Room for every flow of a run: one source may hold an eighth of the table.
const LIMITS: &str = "[limits]\nconntrack_entries = 16777216\n";
/// Where both hosts keep the key that foreign peers would know them by.
pub(super) const KEY_FILE: &str = "/var/lib/overlay/wireguard.key";

/// A quantity that grows while the others stay fixed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Dimension {
    /// Peers with a tunnel and a route each; one of them is the other host.
    Peers,
    /// Prefixes behind ten peers.
    Routes,
    /// Rules that every datagram's flow is checked against and that do not match.
    Rules,
    /// Flows in the tables of both hosts, all of them in use.
    Flows,
}

impl Dimension {
    pub(super) const ALL: [Dimension; 4] = [Dimension::Peers, Dimension::Routes, Dimension::Rules, Dimension::Flows];

    pub(super) fn name(self) -> &'static str {
        match self {
            Dimension::Peers => "peers",
            Dimension::Routes => "routes",
            Dimension::Rules => "rules",
            Dimension::Flows => "flows",
        }
    }

    /// From the smallest to the largest.
    pub(super) fn sizes(self) -> &'static [u32] {
        match self {
            Dimension::Peers => &[2, 10, 100, 1_000],
            Dimension::Routes => &[10, 100, 1_000, 10_000, 100_000],
            Dimension::Rules => &[10, 100, 1_000, 10_000],
            Dimension::Flows => &[1_000, 10_000, 100_000, 1_000_000],
        }
    }

    /// The flows that the datagrams use.
    pub(super) fn flows(self, size: u32) -> Flows {
        match self {
            // Only the first packet of a flow is checked against the rules.
            Dimension::Rules => Flows::New,
            Dimension::Flows => Flows::Open(size),
            Dimension::Peers | Dimension::Routes => Flows::Open(FLOWS),
        }
    }

    /// The configuration of both hosts. The fast path is off, because the daemon's own cost is what is measured.
    pub(super) fn cluster(self, size: u32) -> Cluster {
        let mut cluster = Cluster::new(2, "wireguard");
        cluster.overlay = format!("private_key_file = \"{KEY_FILE}\"\n{NO_FAST_PATH}");
        let mut extra = LIMITS.to_owned();
        match self {
            Dimension::Peers => (1..size).for_each(|peer| add_peer(&mut extra, peer, peer..peer + 1)),
            Dimension::Routes => {
                let each = size / ROUTERS;
                (0..ROUTERS).for_each(|peer| add_peer(&mut extra, peer, peer * each..(peer + 1) * each));
            }
            Dimension::Rules => cluster.rules = (0..size).map(rule).collect(),
            Dimension::Flows => {}
        }
        for host in ["h1", "h2"] {
            cluster.extra.insert(host.to_owned(), extra.clone());
        }
        cluster
    }
}

/// A foreign WireGuard peer that never calls, with some prefixes behind it.
fn add_peer(text: &mut String, number: u32, routes: std::ops::Range<u32>) {
    // Any 32 bytes are a public key, but for a handful of small ones.
    let mut key = [7; 32];
    key[..4].copy_from_slice(&number.to_be_bytes());
    let prefixes: Vec<String> = routes.map(|route| format!("\"{}\"", prefix(route))).collect();
    let (key, prefixes) = (STANDARD.encode(key), prefixes.join(", "));
    let _ = write!(text, "\n[[peer]]\nname = \"p{number}\"\npublic_key = \"{key}\"\nallowed_ips = [{prefixes}]\n");
}

/// One of 524,288 prefixes apart from each other and from the pool.
fn prefix(number: u32) -> String {
    let [_, b, c, d] = (number * 16).to_be_bytes();
    format!("10.{}.{c}.{d}/28", 128 + b)
}

/// A rule that looks at protocol, port and both addresses of a datagram between the containers, and matches none.
fn rule(number: u32) -> String {
    let [.., high, low] = (number + 1_000).to_be_bytes();
    format!("deny udp/{} from 10.42.{}.0/24 to 10.{}.{low}.0/24", number + 1, 3 + number % 250, 128 + high % 128)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_size_has_as_many_peers_routes_and_rules() {
        for dimension in Dimension::ALL {
            for size in dimension.sizes().iter().copied().filter(|size| *size <= 10_000) {
                let cluster = dimension.cluster(size);
                let text = &cluster.extra["h1"];
                let routes: BTreeSet<&str> = text.split('"').filter(|word| word.ends_with("/28")).collect();
                let peers = text.matches("[[peer]]").count() as u32;
                let found = (peers, routes.len() as u32, cluster.rules.iter().collect::<BTreeSet<_>>().len() as u32);
                let expected = match dimension {
                    Dimension::Peers => (size - 1, size - 1, 0),
                    Dimension::Routes => (ROUTERS, size, 0),
                    Dimension::Rules => (0, 0, size),
                    Dimension::Flows => (0, 0, 0),
                };
                assert_eq!(found, expected, "{} {size}", dimension.name());
            }
        }
    }
}
