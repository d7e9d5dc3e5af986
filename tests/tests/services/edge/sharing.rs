//! One address with several users: services on different ports, and an egress rule.

use overlay_netns_harness::wait_for;
use overlay_tests::{Conversation, Echo, Lan};
use std::net::IpAddr;
use std::time::Duration;

use crate::edge::site::{Client, HOSTS, LIMIT, OUTSIDE, PORT, Server, Site};

/// The length of one try among many.
const MOMENT: Duration = Duration::from_millis(500);

/// Waits until every host lists so many users of an address.
fn wait_users(site: &Site, address: IpAddr, count: usize) {
    let knows = |host: &&str| site.edge(host).iter().filter(|it| it.address == address).count() == count;
    wait_for(&format!("{count} users of {address}"), LIMIT, || HOSTS.iter().all(knows).then_some(())).unwrap();
}

/// Checks that each port leads to its own service. Only `web` greets its clients, and only `mail` echoes at once.
fn check_both_services(site: &Site, address: IpAddr) {
    site.assert_unless_stalled(Client::soon(&site.outside, (address, 80)).echoes(10), "no echo from web");
    let open = || Conversation::open(site.outside.namespace(), (address, 25).into(), MOMENT).ok();
    let (mut mail, _) = wait_for("a connection to mail", LIMIT, open).unwrap();
    let echo = mail.exchange(LIMIT);
    site.assert_unless_stalled(echo.is_ok(), format_args!("no echo from mail: {echo:?}"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn two_services_and_an_egress_rule_share_an_address_but_not_a_port() {
    let Some(site) = Site::start("eshr", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    let (address, mail) = (Lan::addresses(80)[0], site.container("h2"));
    let _web = Server::start(&site.container("h1").view);
    let _mail = Echo::start(mail.view.namespace(), (mail.v4, 2525).into()).unwrap();
    site.ctl("h1", "service add rival -p 80:9090");
    site.ctl("h1", "service add mail -p 25:2525");
    site.ctl("h2", &format!("instance add mail {}:2525", mail.v4));
    site.serve("h1", "web");
    site.ctl("h1", &format!("service set web --public {address}"));
    site.ctl("h1", &format!("service set mail --public {address}"));
    wait_users(&site, address, 2);
    check_both_services(&site, address);

    let said = site.refused("h1", &format!("service set rival --public {address}"));
    assert!(said.contains("the public address of web, and both services have port 80"), "{said}");

    // The rule names one gateway, which then announces the address for the services too.
    site.ctl("h1", &format!("egress add out --label role=mail --address {address} --hosts h3"));
    wait_users(&site, address, 3);
    site.await_move(address, "h3");
    site.ctl("h2", &format!("endpoint label {} role=mail", mail.view.namespace()));
    let (_outside, server) = (Server::start(&site.outside), (Lan::addresses(OUTSIDE)[0], PORT));
    let leaves = || Client::connect(&mail.view, server, MOMENT).filter(|client| client.seen_as == address);
    wait_for("mail to leave with the shared address", LIMIT, leaves).unwrap();
    check_both_services(&site, address);

    // The others keep the address when its first user gives it up.
    site.ctl("h1", "service set web --no-public");
    wait_users(&site, address, 2);
    site.ctl("h1", &format!("service set rival --public {address}"));
    wait_users(&site, address, 3);
}
