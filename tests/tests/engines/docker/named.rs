//! Commands take the name, id or DNS name of a Docker container, and lists show its name.

use overlay_netns_harness::wait_for;

use super::engine::{DRIVER, Docker};
use super::{LIMIT, endpoints, nothing_left, overlay, wait_for_block};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn commands_take_a_containers_name_id_and_dns_name_and_lists_show_it() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (one, two) = (Docker::started(&overlay.lab, "h1"), Docker::started(&overlay.lab, "h2"));
    let ctl = |line: &str| overlay.lab.ctl("h1", &line.split_whitespace().collect::<Vec<_>>()).unwrap();
    let ok = |line: &str| overlay.lab.ctl_ok("h1", &line.split_whitespace().collect::<Vec<_>>()).unwrap();
    let says = |line: &str, text: &str| {
        let said = ok(line);
        assert!(said.contains(text), "`{line}` does not say {text}: {said}");
    };
    for docker in [&one, &two] {
        docker.run(&format!("network create {DRIVER} front"));
    }
    // A link that does not lead gets routes only to the blocks that exist by then.
    two.start("shop-db-1", "--network front", "sleep 600");
    wait_for_block(&overlay, "h1", "front", "h2");
    one.run(&format!("network create {DRIVER} back"));
    one.start("shop-web-1", "--network back --network-alias web", "sleep 600");
    one.run("network connect front shop-web-1");
    one.start("shop-web-2", "--network front --network-alias web", "sleep 600");
    let links = |name: &str| {
        let mut links = endpoints(&overlay, "h1");
        links.retain(|link| link.container() == Some(name));
        links
    };
    let is_named = || links("shop-web-1").len() == 2 && links("shop-web-2").len() == 1;
    let is_known = || (is_named() && ctl("trace shop-web-2 shop-db-1").status.success()).then_some(());
    wait_for("the names to be known", LIMIT, is_known).unwrap();

    let id = one.run("inspect -f {{.Id}} shop-web-1");
    let (front, far) = (one.address("shop-web-1", "front"), two.address("shop-db-1", "front"));
    let words = ["shop-web-1", "Shop-Web-1", &id[..12], id.trim(), "shop-web-1.ctr.overlay.internal."];
    for (round, word) in words.into_iter().enumerate() {
        says(&format!("endpoint show {word}"), &front);
        // Only its link in `front` reaches the others.
        says(&format!("trace {word} shop-db-1.ctr.overlay.internal"), &far);
        says(&format!("trace shop-web-2 {word}"), "to the container shop-web-1");
        ok(&format!("capture --container {word} --duration 1s --write /dev/null"));
        ok(&format!("endpoint label {word} round={round}"));
        assert!(links("shop-web-1").iter().all(|link| link.labels.get("round") == Some(&round.to_string())));
        ok(&format!("limit set {word} --rate 10mbit"));
        assert_eq!(ok("limit list").matches("shop-web-1").count(), 2, "one limit for each link");
        says(&format!("limit show {word}"), &front);
        ok(&format!("limit rm {word}"));
        says("limit list", "no limits");
        ok(&format!("nat publish 18080 {word}:80"));
        says("nat list", "shop-web-1");
        ok("nat unpublish 18080");
    }
    says("endpoint list", "shop-web-1");
    says("ipam list", "shop-web-1");
    says("network show front", "shop-web-1");
    assert!(one.pings("shop-web-1", &far));
    says("flow list", "shop-web-1");
    says("flow list", "shop-db-1");
    says("trace shop-db-1.front.net.overlay.internal shop-web-2", "to the container shop-web-2");

    let refused = ctl("limit set web --rate 10mbit");
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && said.contains("shop-web-1") && said.contains("shop-web-2"), "{said}");

    ok("dns name shop-web-2 shop-web-2 spare");
    ok("endpoint rm shop-web-2.ctr.overlay.internal");
    assert!(links("shop-web-2").is_empty());
    one.run("rm -f shop-web-1 shop-web-2");
    two.run("rm -f shop-db-1");
    one.run("network rm back");
    for (docker, host) in [(&one, "h1"), (&two, "h2")] {
        docker.run("network rm front");
        nothing_left(&overlay, host);
    }
}
