//! Public addresses as seen from containers that may not reach the service's network.

use overlay_tests::Lan;
use overlay_tests::refusal::{Denial, POLICY_DROPS};
use std::net::IpAddr;

use crate::edge::site::{Client, PORT, Server, Site};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_of_another_network_reaches_a_public_address_like_a_client_from_outside() {
    let Some(site) = Site::start("enet", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    let [v4, v6] = Lan::addresses(80);
    site.ctl("h2", "network create front");
    let view = site.lab().add_namespace("web").unwrap();
    site.ctl("h2", &format!("endpoint add web --netns {} --network front", view.namespace()));
    let (web, _server) = (site.lab().container("web").unwrap(), Server::start(&view));
    site.ctl("h2", &format!("service add web -p 80:{PORT}"));
    site.ctl("h2", &format!("instance add web {} --id four", web.v4));
    site.ctl("h2", &format!("instance add web {} --id six", web.v6));
    site.ctl("h2", &format!("service set web --public {v4},{v6} --public-hosts h1"));
    for address in [v4, v6] {
        site.await_move(address, "h1");
    }

    // One caller is on the instance's host. Each is seen with the gateway address of its own host.
    for (host, masks) in [("h2", ["10.42.2.3", "fd42:0:0:2::3"]), ("h3", ["10.42.3.3", "fd42:0:0:3::3"])] {
        let caller = &site.container(host).view;
        for (address, mask) in [v4, v6].into_iter().zip(masks) {
            let mut client = Client::soon(caller, (address, 80));
            assert_eq!(client.seen_as, mask.parse::<IpAddr>().unwrap(), "from {host}");
            site.assert_unless_stalled(client.echoes(10), "no echo");
        }
        let denial = Denial::new(site.lab(), &["h2", "h3"], POLICY_DROPS);
        denial.of_access(caller.namespace(), (web.v4, PORT).into()).expect("the container's own address stays closed");
    }
}
