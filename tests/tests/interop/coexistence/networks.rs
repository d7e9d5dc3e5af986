//! Prefixes of peers and the networks that a host has itself.

use super::*;

fn grant(cluster: &mut Cluster) {
    cluster.allow.extend(["192.168.0.0/16", "fd07::/16"].map(str::to_owned));
}

fn is_led(host: &View, to: &str) -> bool {
    sh(host, &format!("ip route get {to}")).contains("dev overlay0")
}

/// The reports of h2 about prefixes of peers that give way to its own networks.
fn overlaps(overlay: &Overlay) -> Vec<Problem> {
    overlay.status("h2").unwrap().fallbacks.into_iter().filter(|it| it.code == "HOST_NETWORK_KEPT").collect()
}

#[track_caller]
fn wait_overlap(overlay: &Overlay, prefix: &str) {
    overlay.lab.expect_problems(&["HOST_NETWORK_KEPT"]);
    let is_named = || overlaps(overlay).iter().any(|it| it.what.contains(&format!("prefix {prefix} ")));
    until(&format!("status to name {prefix}"), is_named);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn connected_network_wins_over_the_same_prefix_a_part_and_a_range_around_it() {
    let Some(overlay) = start("cxlan", grant) else { return };
    plug(&overlay, "h2");
    let (h2, container) = (overlay.lab.view("h2").unwrap(), overlay.container("h2c1"));
    let prefixes = [["192.168.7.0/24", "192.168.7.8/29", "192.168.0.0/16"], ["fd07::/64", "fd07::/120", "fd07::/32"]];
    for (machine, prefixes) in MACHINE.into_iter().zip(prefixes) {
        for prefix in prefixes {
            ctl(&overlay, "h1", &format!("route add {prefix}"));
            wait_overlap(&overlay, prefix);
            wait_reaches(&h2, machine);
            wait_reaches(&container.view, machine);
        }
    }
    assert!(is_led(&h2, "192.168.8.9") && is_led(&h2, "fd07:0:0:1::9"), "the rest of a range stays the peer's");
    assert!(doctor(&overlay, "h2").contains("192.168.0.0/16 of a peer overlaps 192.168.7.0/24 on lan0"));
    let trace = ctl(&overlay, "h2", &format!("trace {} {}", container.v4, MACHINE[0]));
    assert!(trace.contains("gives way to this host's own route"), "{trace}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn route_of_the_host_wins_from_when_it_comes_until_it_goes() {
    let Some(overlay) = start("cxlate", grant) else { return };
    plug(&overlay, "h1");
    let (h2, container) = (overlay.lab.view("h2").unwrap(), overlay.container("h2c1"));
    sh(&h2, "ip rule add pref 5270 lookup 52");
    for prefix in ["192.168.7.0/24", "fd07::/64"] {
        ctl(&overlay, "h1", &format!("route add {prefix}"));
    }
    for (machine, route) in [
        (MACHINE[0], "192.168.0.0/16 via 192.0.2.254 dev eth0 onlink"),
        (MACHINE[0], "192.168.7.9 dev eth0 table 52"),
        (MACHINE[1], "fd07::/64 via fe80::1 dev eth0"),
    ] {
        wait_reaches(&container.view, machine);
        sh(&h2, &format!("ip route add {route}"));
        until(route, || !is_led(&h2, machine) && misses(&overlay, "h2c1", machine.parse().unwrap()));
        sh(&h2, &format!("ip route del {route}"));
        wait_reaches(&h2, machine);
    }
    until("the note to go", || overlaps(&overlay).is_empty());
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn allowed_ips_of_a_foreign_peer_give_way_too() {
    let peer = "[[peer]]\nname = \"office\"\nencapsulation = \"ipip\"\nendpoint = \"192.0.2.99\"\n\
                allowed_ips = [\"192.168.0.0/16\", \"fd07::/64\"]\n";
    let Some(overlay) = start("cxpeer", |cluster| drop(cluster.extra.insert("h2".into(), peer.into()))) else { return };
    plug(&overlay, "h2");
    wait_overlap(&overlay, "192.168.0.0/16");
    for machine in MACHINE {
        wait_reaches(&overlay.lab.view("h2").unwrap(), machine);
        wait_reaches(&overlay.container("h2c1").view, machine);
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn gateway_and_peers_stay_reachable_when_the_underlay_is_announced() {
    let Some(mut overlay) = start("cxunder", |it| it.finds_addresses = true) else { return };
    // A file may not have an endpoint inside a grant, so h2 learns where h1 is from its calls.
    overlay
        .cluster
        .grants
        .insert("h1".into(), [&overlay.cluster.allow[..], &["192.0.2.0/31".into(), "192.0.2.128/25".into()]].concat());
    for host in overlay.lab.hosts() {
        let text = overlay.cluster.text(&overlay.lab, host).replace("endpoint = \"192.0.2.1:51821\"\n", "");
        std::fs::write(host.path("/run/overlay/overlayd.toml"), text).unwrap();
        ctl(&overlay, host.name(), "config reload");
    }
    let h2 = overlay.lab.view("h2").unwrap();
    sh(&h2, "echo 1 >/proc/sys/net/ipv4/conf/eth0/rp_filter");
    for (prefix, kept, other) in
        [("192.0.2.128/25", "192.0.2.254", "192.0.2.200"), ("192.0.2.0/31", "192.0.2.1", "192.0.2.0")]
    {
        ctl(&overlay, "h1", &format!("route add {prefix}"));
        wait_overlap(&overlay, prefix);
        assert!(!is_led(&h2, kept) && is_led(&h2, other), "{prefix}");
        wait_reaches(&h2, kept);
        assert!(overlay.passes("h2c1", overlay.container("h1c1").v4.into()));
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn machine_behind_a_host_needs_a_route_back_when_translation_is_off() {
    let edit = |cluster: &mut Cluster| {
        grant(cluster);
        cluster.extra.insert("h1".into(), "[plumbing]\nmasquerade_remote = false\n".into());
    };
    let Some(overlay) = start("cxnonat", edit) else { return };
    let machine = plug(&overlay, "h1");
    let ways = [("192.168.7.0/24", "10.42.0.0/16 via 192.168.7.1"), ("fd07::/64", "fd42::/48 via fd07::1")];
    for (address, (prefix, back)) in MACHINE.into_iter().zip(ways) {
        ctl(&overlay, "h1", &format!("route add {prefix}"));
        sh(&machine, &format!("ip route add {back}"));
        wait_reaches(&overlay.container("h2c1").view, address);
        sh(&machine, &format!("ip route del {back}"));
        wait_reaches(&overlay.container("h1c1").view, address);
        assert!(misses(&overlay, "h2c1", address.parse().unwrap()), "{address}");
    }
}
