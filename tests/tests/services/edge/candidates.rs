//! Hosts that must not announce an address, although they are named for it.

use overlay_control::api::{EdgeAddress, LocalEdgeRole};
use overlay_netns_harness::{ip, nft, wait_for};
use overlay_tests::Lan;
use std::net::IpAddr;

use crate::edge::site::{Client, LIMIT, OUTSIDE, Server, Site, number};

/// Another program's firewall, which forwards nothing.
const FIREWALL: &str = "table inet other { chain c { type filter hook forward priority 0; policy drop; }; }\n";

/// Waits until a host describes an address in a way that `is_meant` accepts.
fn wait_described(site: &Site, host: &str, address: IpAddr, is_meant: impl Fn(&EdgeAddress) -> bool) {
    let found = || site.edge(host).into_iter().find(|it| it.address == address && is_meant(it));
    wait_for(&format!("another state of {address} on {host}"), LIMIT, found)
        .unwrap_or_else(|error| panic!("{error}: {:#?}", site.edge(host)));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_that_cannot_forward_gives_its_address_to_a_standby() {
    let Some(site) = Site::start("efwd", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    let (address, _server) = (Lan::addresses(80)[0], Server::start(&site.container("h3").view));
    site.serve("h3", "web");
    site.ctl("h3", &format!("service set web --public {address} --public-hosts h1,h2"));
    let first = site.announcer(address, 2);
    let standby = if first == "h1" { "h2" } else { "h1" };

    let view = site.lab().view(first).unwrap();
    nft(view.namespace(), FIREWALL).unwrap();
    site.problem(first, "FORWARD_DROPPED", |_| true);
    site.await_move(address, standby);
    wait_described(&site, first, address, |it| it.note.contains("another firewall"));
    site.assert_unless_stalled(Client::soon(&site.outside, (address, 80)).echoes(10), "no echo");

    // Without the firewall, the host is a candidate again.
    nft(view.namespace(), "delete table inet other\n").unwrap();
    site.announcer(address, 2);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn own_address_of_a_member_is_not_taken_while_its_link_is_down() {
    let Some(site) = Site::start("eown", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    // Only an IPv6 address disappears with its link.
    let (address, _server) = (Lan::addresses(number("h2"))[1], Server::start(&site.container("h1").view));
    // A host publishes the addresses of a virtual link only if the link leads to a router.
    let (owner, router) = (site.lab().view("h2").unwrap(), Lan::addresses(OUTSIDE)[0]);
    let change = |words: &str| ip(&format!("-n {} {words}", owner.namespace())).unwrap();
    let route = format!("route replace default via {router} dev lan0 metric 1000");
    change(&route);
    site.serve("h1", "web");
    site.ctl("h1", &format!("service set web --public {address}"));
    for host in ["h1", "h3"] {
        wait_described(&site, host, address, |it| it.note.contains("another member has this address"));
    }
    site.await_move(address, "h2");

    change("link set lan0 down");
    // A host that was going to take the address over would be a standby at this point.
    for host in ["h1", "h3"] {
        wait_described(&site, host, address, |it| it.announcer.is_none() && it.here == LocalEdgeRole::NotACandidate);
    }
    change(&format!("address replace {address}/64 dev lan0 nodad"));
    change("link set lan0 up");
    change(&route);
    site.await_move(address, "h2");
    site.assert_unless_stalled(Client::soon(&site.outside, (address, 80)).echoes(10), "no echo");
}
