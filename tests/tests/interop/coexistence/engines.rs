//! Internal networks of other engines, whose containers must get no answers about names.

use super::*;
use overlay_tests::can_use;

/// What keeps the containers of the bridge `$b` in, for each way in which an engine does that.
const ENCLOSURES: [&str; 6] = [
    "iptables-nft -A FORWARD -i $b ! -d 172.19.0.0/16 -j DROP",
    "ip6tables-nft -A FORWARD -i $b ! -o $b ! -d fd19::/64 -j DROP",
    "iptables-legacy -w -A FORWARD -i $b ! -d 172.19.0.0/16 -j DROP",
    "ip6tables-legacy -w -A FORWARD -i $b ! -o $b ! -d fd19::/64 -j DROP",
    "for family in ip ip6; do
        nft add table $family docker-bridges
        nft add chain $family docker-bridges filter-forward-out__$b
        nft add rule $family docker-bridges filter-forward-out__$b oifname != $b counter drop comment '\"INTERNAL NETWORK EGRESS\"'
    done",
    "echo 0 >/proc/sys/net/ipv4/conf/$b/forwarding",
];

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn internal_network_gets_no_names_whichever_firewall_keeps_it_in() {
    if !can_use("cxshut", &[("command -v dig", "bind9-dnsutils"), ("command -v iptables-legacy", "iptables")]) {
        return;
    }
    let Some(overlay) = start("cxshut", |_| {}) else { return };
    let h1 = overlay.lab.view("h1").unwrap();
    // The last is an ordinary network, as a control.
    let containers: Vec<View> = (ENCLOSURES.iter().chain(&[":"]).enumerate())
        .map(|(number, enclose)| {
            let container = overlay.lab.add_namespace(&format!("d{number}")).unwrap();
            sh(
                &h1,
                &format!(
                    "b=br{number}; ip link add $b up type bridge; ip address add 172.19.{number}.1/24 dev $b; {enclose}
                     ip link add veth{number} up master $b type veth peer name eth0 netns {}",
                    container.namespace()
                ),
            );
            let address = format!("ip address add 172.19.{number}.2/24 dev eth0");
            sh(&container, &format!("{address}; ip link set eth0 up; ip route add default via 172.19.{number}.1"));
            container
        })
        .collect();
    let (enclosed, ordinary) = (&containers[..ENCLOSURES.len()], &containers[ENCLOSURES.len()]);
    until("the ordinary network to be answered", || has_names(ordinary, "10.42.1.1"));
    assert!(!lack_names(std::slice::from_ref(ordinary), ordinary), "the control");
    let unheard = || sh(&h1, "nft list set inet overlay unheard").matches("\"br").count();
    until("the daemon to know all of them", || unheard() == ENCLOSURES.len());
    for (container, enclose) in enclosed.chunks(1).zip(ENCLOSURES) {
        assert!(lack_names(container, ordinary), "there is an answer after `{enclose}`");
    }
}
