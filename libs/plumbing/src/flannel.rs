//! Rules for a Kubernetes node whose cluster is migrating from flannel.
//!
//! flanneld keeps running on a node that has moved, and its routes in the main table still lead to the nodes that have not. Packets
//! between our pods and theirs cross the TUN like all others, and then flannel's link with their addresses unchanged.

use overlay_wire::Prefix;

/// How the names of flannel's tunnels begin, as in `flannel.1` and `flannel-v6.1`. Its bridge `cni0` is not among them.
pub(crate) const LINK_STEM: &str = "flannel";

/// The port of flannel's VXLAN, unless it is configured otherwise.
const VXLAN_PORT: u16 = 8472;

/// The rules that go into the guard's chains. They use its sets `own` and `unmoved`.
#[derive(Debug, Default)]
pub(crate) struct FlannelRules {
    /// Admits packets from flannel's pods, for this node only. The link's name stands for a reverse-path check, because the IPv6 lookup
    /// of nft's `fib` can end at our `throw` route.
    pub(crate) raw: Vec<String>,
    /// A pod that could send VXLAN to its node could pose as one of flannel's pods.
    pub(crate) from_container: Option<String>,
    /// Without flannel's route, packets for its pods would leave by the default route.
    pub(crate) forward: Vec<String>,
    /// Our pods keep their addresses.
    pub(crate) nat: Vec<String>,
}

impl FlannelRules {
    /// The rules for the podCIDRs of the nodes that are still on flannel. There are none without such nodes.
    pub(crate) fn new(unmoved: &[Prefix]) -> Self {
        let no_vxlan = || format!("  udp dport {VXLAN_PORT} counter drop comment \"encapsulation by a container\"");
        let mut rules = Self { from_container: (!unmoved.is_empty()).then(no_vxlan), ..Self::default() };
        for (is_ipv4, ip, version) in [(true, "ip", 4), (false, "ip6", 6)] {
            if !unmoved.iter().any(|prefix| prefix.is_ipv4() == is_ipv4) {
                continue;
            }
            let (links, set) = (format!("\"{LINK_STEM}*\""), format!("@unmoved{version}"));
            rules.raw.push(format!("  iifname {links} {ip} saddr {set} {ip} daddr @own{version} accept"));
            rules
                .forward
                .push(format!("  {ip} daddr {set} oifname != {links} counter drop comment \"no route of flannel\""));
            rules.nat.push(format!("  {ip} daddr {set} accept"));
        }
        rules
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use crate::LearnedRoutes;
    use crate::desired::{self, IpRouteTarget};
    use crate::tables::guard;
    use crate::tests::config;

    fn moving(unmoved: &[&str]) -> LearnedRoutes {
        let unmoved = unmoved.iter().map(|text| text.parse().unwrap()).collect();
        LearnedRoutes { unmoved: Some(unmoved), ..LearnedRoutes::default() }
    }

    #[test]
    fn unmoved_node_is_left_to_the_main_table_and_the_rest_of_the_pool_is_not() {
        let config = config(Path::new("/nowhere"));
        let routes = desired::routes(&config, &moving(&["10.42.2.0/24"]), &[], 7);
        let of_overlay = routes.into_iter().filter(|(key, _)| key.table == config.tables.overlay);
        let found: Vec<_> = of_overlay.map(|(key, spec)| (key.destination.to_string(), spec.target)).collect();
        let expected = [
            ("10.42.0.0/16", IpRouteTarget::Interface(7)),
            ("10.42.2.0/24", IpRouteTarget::Elsewhere),
            ("fd42::/48", IpRouteTarget::Interface(7)),
        ];
        assert_eq!(found, expected.map(|(destination, target)| (destination.to_owned(), target)));
    }

    #[test]
    fn guard_is_open_to_flannel_only_while_a_node_remains() {
        let script = |learned| guard::script(&config(Path::new("/nowhere")), &learned, &[], &[], &BTreeSet::new());
        assert_eq!(script(moving(&[])), script(LearnedRoutes::default()));
        let open = script(moving(&["10.42.2.0/24"]));
        let place = |text| open.find(text).unwrap_or_else(|| panic!("no {text:?} in {open}"));
        assert!(place("iifname \"flannel*\" ip saddr @unmoved4") < place("overlay address from outside"));
        assert!(place("ip daddr @unmoved4 accept") < place("masquerade"));
        assert!(place("udp dport 8472") < place("  fib daddr type local accept"));
        assert!(!open.contains("@unmoved6"));
    }
}
