//! Chooses the pool of a new cluster. It can never be changed, so it also avoids the ranges that later hosts are likely to use.

use overlay_wire::Prefix;

/// The ranges that a pool is taken from. The second is for benchmarks (RFC 2544), and serves hosts that route all of the first.
const SPACES: [&str; 2] = ["10.0.0.0/8", "198.18.0.0/15"];
/// The lengths that are tried: capacity for 1,024 hosts, which is a cluster's limit, down to 256.
const LENGTHS: [u8; 3] = [14, 15, 16];
/// The length of a host's subnet.
const SUBNET_LENGTH: u8 = 24;
/// A shorter prefix is not a network, but a part of a default route, such as a VPN's 0.0.0.0/1.
const MIN_NETWORK_LENGTH: u8 = 8;

/// Other software's defaults inside [`SPACES`]. Those of Docker, Tailscale, Calico and most homes lie outside.
const COMMON_RANGES: [&str; 7] = [
    // Cloud networks, home routers, Docker Swarm, nerdctl, MicroK8s, Cilium and OpenVPN.
    "10.0.0.0/11",
    // Weave Net, k3s and RKE2.
    "10.32.0.0/12",
    // Round numbers, which people choose by hand.
    "10.50.0.0/16",
    // CRI-O.
    "10.85.0.0/16",
    // podman.
    "10.88.0.0/13",
    // Services of kubeadm and EKS, DigitalOcean, and more of podman.
    "10.96.0.0/11",
    // Google Cloud, AKS, OpenShift, flannel and Kubespray.
    "10.128.0.0/9",
];

/// Returns the largest free pool, and among those the lowest.
pub(super) fn choose(used: &[Prefix]) -> Option<Prefix> {
    let customary = COMMON_RANGES.map(constant);
    let is_free = |pool: &Prefix| !customary.iter().chain(used).any(|range| range.overlaps(pool));

    LENGTHS.into_iter().find_map(|length| spaces().into_iter().flat_map(|space| parts(space, length)).find(is_free))
}

/// The ranges that [`choose`] looks at.
pub(super) fn spaces() -> [Prefix; 2] {
    SPACES.map(constant)
}

/// The number of hosts that a pool of IPv4 has subnets for.
pub(super) fn host_capacity(pool: &Prefix) -> u32 {
    SUBNET_LENGTH.checked_sub(pool.len()).map_or(0, |bits| 1 << bits)
}

/// Finds the IPv4 addresses and networks in a text of any format.
pub(super) fn ranges_in(text: &str) -> impl Iterator<Item = Prefix> {
    let words = text.split(|letter: char| !letter.is_ascii_digit() && !matches!(letter, '.' | '/'));
    let ranges = words.filter_map(|word| {
        let (address, length) = word.split_once('/').unwrap_or((word, "32"));
        Prefix::truncating(address.parse().ok()?, length.parse().ok()?).ok()
    });
    ranges.filter(|range| range.len() >= MIN_NETWORK_LENGTH)
}

fn parts(space: Prefix, length: u8) -> impl Iterator<Item = Prefix> {
    let count = length.checked_sub(space.len()).map_or(0, |bits| 1_u128 << bits);
    (0..count).filter_map(move |index| Prefix::new(space.nth(index << (32 - length))?, length).ok())
}

fn constant(text: &str) -> Prefix {
    text.parse().expect("the constants are prefixes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_moves_and_shrinks_around_what_the_host_uses() {
        for (host, expected) in [
            ("default via 192.168.1.1 dev eth0", Some("10.52.0.0/14")),
            ("0.0.0.0/1 dev tun0\n128.0.0.0/1 dev tun0", Some("10.52.0.0/14")),
            ("10.55.255.0/24 dev wg0 table 52", Some("10.56.0.0/14")),
            ("inet 10.49.0.7/12 scope global", Some("10.64.0.0/14")),
            ("nameserver 10.53.0.53\r\n", Some("10.56.0.0/14")),
            (r#"[{"base":"10.48.0.0/12","size":24}]"#, Some("10.64.0.0/14")),
            ("10.0.0.0/8 via 10.0.0.1", Some("198.18.0.0/15")),
            ("10.0.0.0/8 198.18.0.1", Some("198.19.0.0/16")),
            ("10.0.0.0/8 198.18.0.0/15", None),
        ] {
            let used: Vec<Prefix> = ranges_in(host).collect();
            assert_eq!(choose(&used), expected.map(constant), "{host}");
        }
    }

    #[test]
    fn no_pool_that_can_be_chosen_meets_a_well_known_default() {
        let defaults = "172.16.0.0/12 192.168.0.0/16 100.64.0.0/10 10.0.0.0/16 10.1.0.0/16 10.4.0.0/24 10.8.0.0/24 \
                        10.42.0.0/15 10.85.0.0/16 10.88.0.0/15 10.96.0.0/12 10.128.0.0/14 10.224.0.0/12 10.244.0.0/16";
        let mut used = Vec::new();
        while let Some(pool) = choose(&used) {
            assert!(ranges_in(defaults).all(|range| !range.overlaps(&pool)), "{pool}");
            assert!(host_capacity(&pool) >= 256 && !pool.is_reserved(), "{pool}");
            used.push(pool);
        }
        assert!(used.len() > 8, "{used:?}");
    }
}
