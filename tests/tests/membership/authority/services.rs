//! Service definitions after the loss of the only host that could write them.

use overlay_netns_harness::{Binaries, wait_for};
use overlay_tests::services::{FRONT, Named, ask, service};
use overlay_tests::{Certified, can_make_namespaces, lab_name};
use std::net::SocketAddr;

use super::{LIMIT, export, import, wait_cut_off};

const VIP: &str = "10.96.4.7";
const PUBLIC: &str = "198.51.100.80";

/// Whether a host has the service as h1 defined it.
fn has_shop(lab: &Certified, host: &str) -> bool {
    service(&lab.lab, host, "shop").is_ok_and(|shop| {
        shop["ports"][0]["port"] == FRONT
            && shop["definition"]["on_fail"] == "keep"
            && shop["public"]["addresses"][0] == PUBLIC
            && shop["defined_by"]["host"] == "h1"
    })
}

fn wait_served(lab: &Certified, host: &str) {
    wait_for(&format!("the definition on {host}"), LIMIT, || has_shop(lab, host).then_some(())).unwrap();

    let client = lab.lab.host(host).unwrap().view();
    let front = SocketAddr::new(VIP.parse().unwrap(), FRONT);
    let answered = || ask(client.namespace(), front, 1).ok().filter(|calls| calls.errors.is_empty());
    wait_for(&format!("an answer to {host}"), LIMIT, answered).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn service_outlives_its_author_and_a_restart_of_all_other_hosts() {
    if !can_make_namespaces("svclast") {
        return;
    }
    let lab = Certified::standby(&lab_name("svclast"), Binaries::for_tests().unwrap(), 4).unwrap();
    let _logs = lab.lab.logs_on_failure();
    // These hosts share no link on which they could announce the address.
    lab.lab.expect_problems(&["ADDRESS_UNANNOUNCED"]);
    lab.init("h1").unwrap();
    lab.join("h2", "h1").unwrap();
    lab.join("h3", "h1").unwrap();

    lab.lab.add_container("h2", "c1").unwrap();
    let instance = lab.lab.container("h2c1").unwrap();
    let _server = Named::start(&instance).unwrap();
    lab.lab.ctl_ok("h2", &["instance", "add", "shop", &format!("{}:8080", instance.v4)]).unwrap();
    let define = ["service", "add", "shop", "-p", "80:8080", "--on-fail", "keep", "--vip", VIP, "--public", PUBLIC];
    lab.lab.ctl_ok("h1", &define).unwrap();
    wait_served(&lab, "h2");
    wait_served(&lab, "h3");
    let backup = export(&lab, "h1");

    for host in ["h1", "h2", "h3"] {
        lab.lab.stop_daemon(host).unwrap();
    }
    for host in ["h2", "h3"] {
        lab.lab.start_daemon(host).unwrap();
        assert!(has_shop(&lab, host), "{host} has started without the definition");
        wait_served(&lab, host);
    }

    import(&lab, "h2", &backup).unwrap();
    lab.lab.ctl_ok("h2", &["node", "forget", "h1"]).unwrap();
    wait_cut_off(&lab, "h3", "h1");
    lab.join("h4", "h2").unwrap();
    for host in ["h2", "h3", "h4"] {
        wait_served(&lab, host);
    }
}
