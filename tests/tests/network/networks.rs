//! Networks: one by its name on all hosts, apart from each other on one host and across hosts, and the addresses of each.

use overlay_control::api::{DefinitionRequest, Request, Response};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{Binaries, Container, HostSpec, Lab, ip, netns, ping, wait_for};
use overlay_tests::refusal::{Denial, POLICY_DROPS};
use overlay_tests::{Certified, Overlay, SharedLab, can_make_namespaces, is_published, lab_name};
use serde_json::Value;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// How long attaching waits for the other hosts to learn of a new block: the daemon's `AWARE_WITHIN`.
const AWARE_WITHIN: Duration = Duration::from_millis(1500);
const HOSTS: &[&str] = &["h1", "h2"];

static STATIC: SharedLab<Overlay> = SharedLab::new();

/// Attaches a new namespace to a host; `more` are further words of `endpoint add`.
fn attach(lab: &Lab, host: &str, name: &str, more: &[&str]) -> Container {
    let view = lab.add_namespace(name).unwrap();
    let words = [&["endpoint", "add", name, "--netns", view.namespace()], more].concat();
    lab.ctl_ok(host, &words).unwrap();
    lab.container(name).unwrap()
}

/// Runs a command that must fail; its exit code and message.
fn refused(lab: &Lab, host: &str, words: &[&str]) -> (i32, String) {
    let output = lab.ctl(host, words).unwrap();
    let code = output.status.code().unwrap();
    assert_ne!(code, 0, "on {host}: overlayctl {} went well", words.join(" "));
    (code, String::from_utf8_lossy(&output.stderr).into_owned())
}

fn answers(from: &Container, to: IpAddr, timeout: Duration) -> bool {
    let options = format!("-c 1 -W {}", timeout.as_secs());
    ping(&from.view, &options, &to.to_string()).is_ok_and(|report| report.is_lossless())
}

/// Whether the first ping is answered.
fn reaches_ip(from: &Container, to: IpAddr) -> bool {
    answers(from, to, MAX_WAIT)
}

/// Over IPv4 and IPv6.
fn reaches(from: &Container, to: &Container) -> bool {
    reaches_ip(from, to.v4.into()) && reaches_ip(from, to.v6.into())
}

fn wait_reaches_ip(from: &Container, to: IpAddr) {
    let answered = || answers(from, to, Duration::from_secs(2)).then_some(());
    wait_for(&format!("{} to reach {to}", from.name), MAX_WAIT, answered).unwrap();
}

fn wait_reaches(from: &Container, to: &Container) {
    wait_reaches_ip(from, to.v4.into());
    wait_reaches_ip(from, to.v6.into());
}

/// Checks that the policy of one of the hosts drops pings over IPv4 and IPv6.
#[track_caller]
fn assert_apart(lab: &Lab, hosts: &[&str], from: &Container, to: &Container) {
    for address in [IpAddr::V4(to.v4), IpAddr::V6(to.v6)] {
        Denial::new(lab, hosts, POLICY_DROPS).of_ping(&from.view, address).unwrap();
    }
}

/// Waits until a host knows the block that another has in a network.
fn wait_for_block(lab: &Lab, host: &str, network: &str, owner: &str) {
    let has_block = |shown: &Value| {
        let mut hosts = shown["hosts"].as_array().unwrap().iter();
        hosts.any(|host| host["host"] == owner && !host["blocks"].as_array().unwrap().is_empty())
    };
    wait_for(&format!("{host} to know {owner}'s block"), MAX_WAIT, || show(lab, host, network).filter(has_block))
        .unwrap();
}

fn show(lab: &Lab, host: &str, network: &str) -> Option<Value> {
    lab.ctl_json(host, &["network", "show", network]).ok()
}

fn knows(lab: &Lab, host: &str, network: &str) -> Value {
    wait_for(&format!("{host} to know {network}"), MAX_WAIT, || show(lab, host, network)).unwrap().0
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn networks_are_one_by_name_and_apart_from_each_other() {
    if !can_make_namespaces("netsname") {
        return;
    }
    let certified = Certified::cluster(&lab_name("netsname"), Binaries::for_tests().unwrap(), 2).unwrap();
    let lab = &certified.lab;
    let _logs = lab.logs_on_failure();
    lab.expect_problems(&["POLICY_RULE"]);
    let (h1c1, h2c1) = (lab.container("h1c1").unwrap(), lab.container("h2c1").unwrap());
    let (code, said) =
        refused(lab, "h2", &["endpoint", "add", "x", "--netns", h2c1.view.namespace(), "--network", "web"]);
    assert!(code == 4 && said.contains("network add web"), "{code} {said}");

    // Made on one host, used on both; no address is typed anywhere.
    lab.ctl_ok("h1", &["network", "create", "web"]).unwrap();
    lab.ctl_ok("h1", &["network", "create", "db"]).unwrap();
    knows(lab, "h2", "web");
    let began = Instant::now();
    let h1web = attach(lab, "h1", "h1web", &["--network", "web"]);
    let h2web = attach(lab, "h2", "h2web", &["--network", "web"]);
    let took = began.elapsed();
    // The first packet finds every host aware of the new blocks.
    if !(reaches(&h2web, &h1web) && reaches(&h1web, &h2web)) {
        assert!(!timing::in_time("attaching", AWARE_WITHIN, took), "a first packet was lost");
        return;
    }
    let h1db = attach(lab, "h1", "h1db", &["--network", "db"]);
    wait_for_block(lab, "h2", "db", "h1");
    let shown = knows(lab, "h1", "web");
    let hosts = shown["hosts"].as_array().unwrap();
    assert_eq!(hosts.len(), 2, "{shown}");
    assert!(hosts.iter().all(|host| host["blocks"].as_array().unwrap().len() == 2), "{shown}");

    wait_reaches(&h1c1, &h2c1);
    for (one, other) in [(&h1c1, &h1web), (&h1db, &h1web), (&h2c1, &h1web), (&h2web, &h1c1), (&h2web, &h1db)] {
        assert_apart(lab, HOSTS, one, other);
        assert_apart(lab, HOSTS, other, one);
    }
    assert!(reaches(&h1web, &h2web) && reaches(&h1c1, &h2c1), "what is one network still talks");

    // A rule opens one way between two networks, on one host and across hosts.
    let rules = "allow icmp from net:web to net:db\nallow icmpv6 from net:web to net:db\n";
    std::fs::write(lab.host("h1").unwrap().path("/run/overlay/rules"), rules).unwrap();
    let output = lab.ctl("h1", &["policy", "apply", "/run/overlay/rules"]).unwrap();
    assert!(is_published(&output), "{output:?}");
    certified.wait_in_force(&["h1", "h2"], 1).unwrap();
    assert!(reaches(&h2web, &h1db) && reaches(&h1web, &h1db));
    for (from, to) in [(&h1db, &h1web), (&h1db, &h2web), (&h1c1, &h1db)] {
        assert_apart(lab, HOSTS, from, to);
    }
    let unknown = "allow icmp from net:nobody to any\n";
    std::fs::write(lab.host("h1").unwrap().path("/run/overlay/rules"), unknown).unwrap();
    let warned = lab.ctl_ok("h1", &["policy", "check", "/run/overlay/rules"]).unwrap();
    assert!(warned.contains("there is no network `nobody`"), "{warned}");

    // It stays while it is used, and on the hosts that have it.
    let (code, said) = refused(lab, "h1", &["network", "rm", "web"]);
    assert!(code == 5 && said.contains("h1web"), "{code} {said}");
    lab.ctl_ok("h1", &["endpoint", "rm", "h1web"]).unwrap();
    lab.ctl_ok("h1", &["network", "rm", "web"]).unwrap();
    assert_eq!(knows(lab, "h1", "web")["here"], false);
    let (code, said) = refused(lab, "h1", &["network", "rm", "web"]);
    assert!(code == 5 && said.contains("h2"), "{code} {said}");
    lab.ctl_ok("h2", &["endpoint", "rm", "h2web"]).unwrap();
    lab.ctl_ok("h2", &["network", "rm", "web"]).unwrap();
    wait_for("the network to end", MAX_WAIT, || show(lab, "h1", "web").is_none().then_some(())).unwrap();
    // A restart forgets nothing.
    lab.stop_daemon("h1").unwrap();
    lab.start_daemon("h1").unwrap();
    lab.wait_ready(MAX_WAIT).unwrap();
    assert_eq!(knows(lab, "h1", "db")["endpoints"][0], "h1db");
    assert_apart(lab, HOSTS, &h1c1, &h1db);
    wait_reaches(&h1c1, &h2c1);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn defined_network_outlasts_its_maker_and_goes_when_it_is_pruned() {
    if !can_make_namespaces("netslast") {
        return;
    }
    let certified = Certified::cluster(&lab_name("netslast"), Binaries::for_tests().unwrap(), 2).unwrap();
    let lab = &certified.lab;
    let _logs = lab.logs_on_failure();
    lab.ctl_ok("h1", &["network", "create", "kept"]).unwrap();
    let before = lab.ctl_ok("h1", &["export"]).unwrap();
    std::fs::write(lab.host("h1").unwrap().path("/run/overlay/before.toml"), before).unwrap();

    lab.ctl_ok("h1", &["network", "create", "vault", "--internal"]).unwrap();
    let is_defined = || lab.ctl_ok("h2", &["export"]).unwrap().contains("internal = true").then_some(());
    wait_for("h2 to have the definition", MAX_WAIT, is_defined).unwrap();
    lab.kill_daemon("h1").unwrap();
    lab.stop_daemon("h2").unwrap();
    lab.start_daemon("h2").unwrap();
    assert_eq!(show(lab, "h2", "vault").unwrap()["internal"], true);
    attach(lab, "h2", "h2vault", &["--network", "vault"]);

    lab.start_daemon("h1").unwrap();
    wait_for_block(lab, "h1", "vault", "h2");
    lab.ctl_ok("h1", &["apply", "/run/overlay/before.toml", "--prune"]).unwrap();
    assert_eq!(knows(lab, "h2", "vault")["internal"], true, "it stays closed while it is used");

    lab.ctl_ok("h2", &["endpoint", "rm", "h2vault"]).unwrap();
    let is_gone = || HOSTS.iter().all(|host| show(lab, host, "vault").is_none()).then_some(());
    wait_for("the network to end", MAX_WAIT, is_gone).unwrap();
}

fn static_hosts(subject: &str) -> Option<impl std::ops::Deref<Target = Overlay>> {
    let make = |name: &str, binaries| Overlay::start(name, binaries, &HostSpec::numbered(2), 1, "wireguard", |_| {});
    STATIC.lease(subject, make, |overlay| &overlay.lab)
}

/// Applies rules on one host alone.
fn local_rules(lab: &Lab, host: &str, rules: &str) {
    std::fs::write(lab.host(host).unwrap().path("/run/overlay/rules"), rules).unwrap();
    lab.ctl_ok(host, &["policy", "apply", "/run/overlay/rules", "--local"]).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn both_hosts_of_a_flow_keep_networks_apart() {
    let Some(overlay) = static_hosts("netsstat") else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let sender = overlay.container("h2c1");
    lab.ctl_ok("h1", &["network", "create", "ends"]).unwrap();
    let receiver = attach(lab, "h1", "ends1", &["--network", "ends"]);
    // Without certificates the records travel all the same.
    wait_for_block(lab, "h2", "ends", "h1");
    let open = "allow icmp from net:default to net:ends\nallow icmpv6 from net:default to net:ends\n";
    assert_apart(lab, HOSTS, sender, &receiver);
    local_rules(lab, "h2", open);
    // The receiver refuses.
    assert_apart(lab, &["h1"], sender, &receiver);
    local_rules(lab, "h1", open);
    wait_reaches(sender, &receiver);
    lab.ctl_ok("h2", &["policy", "apply", "--reset", "--local"]).unwrap();
    // The sender refuses.
    assert_apart(lab, &["h2"], sender, &receiver);
    lab.ctl_ok("h1", &["policy", "apply", "--reset", "--local"]).unwrap();
    lab.ctl_ok("h1", &["endpoint", "rm", "ends1"]).unwrap();
    lab.ctl_ok("h1", &["network", "rm", "ends"]).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn internal_network_has_no_way_out_whatever_the_rules_say() {
    let Some(overlay) = static_hosts("netsstat") else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    lab.ctl_ok("h1", &["network", "create", "quiet", "--internal"]).unwrap();
    let inside = attach(lab, "h1", "quiet1", &["--network", "quiet"]);
    knows(lab, "h2", "quiet");
    let neighbour = attach(lab, "h2", "quiet2", &["--network", "quiet"]);
    // Another host's address on the underlay is outside: the way there is masqueraded, for both families.
    let h2 = lab.host("h2").unwrap();
    let outside: [IpAddr; 2] = [h2.underlay_v4().into(), h2.underlay_v6().into()];
    let denial = Denial::new(lab, &["h1"], POLICY_DROPS);
    let free = overlay.container("h1c1");
    for address in outside {
        wait_reaches_ip(free, address);
        denial.of_ping(&inside.view, address).unwrap();
    }
    wait_reaches(&inside, &neighbour);
    local_rules(lab, "h1", "allow any from any to any\n");
    assert!(reaches(free, &inside), "the rule is active");
    for address in outside {
        denial.of_ping(&inside.view, address).expect("in spite of a rule");
        assert!(reaches_ip(free, address), "{address}");
    }
    lab.ctl_ok("h1", &["policy", "apply", "--reset", "--local"]).unwrap();
    for (host, name) in [("h1", "quiet1"), ("h2", "quiet2")] {
        lab.ctl_ok(host, &["endpoint", "rm", name]).unwrap();
        lab.ctl_ok(host, &["network", "rm", "quiet"]).unwrap();
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn hosts_that_disagree_are_listed_and_all_follow_the_stricter() {
    let Some(overlay) = static_hosts("netsstat") else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    lab.cut("h2").unwrap();
    lab.ctl_ok("h1", &["network", "create", "split"]).unwrap();
    lab.ctl_ok("h2", &["network", "create", "split", "--internal"]).unwrap();
    lab.heal("h2").unwrap();
    for host in ["h1", "h2"] {
        let both = || show(lab, host, "split").filter(|shown| shown["hosts"].as_array().unwrap().len() == 2);
        let (shown, _) = wait_for(&format!("{host} to hear of both"), MAX_WAIT, both).unwrap();
        assert_eq!(shown["internal"], true, "{shown}");
        let wants: Vec<&str> =
            shown["hosts"].as_array().unwrap().iter().filter_map(|host| host["wants"].as_str()).collect();
        assert!(wants.contains(&"routed") && wants.contains(&"routed internal"), "{shown}");
        let status = lab.ctl_json(host, &["status"]).unwrap();
        let problems = status["problems"].as_array().unwrap();
        let problem = problems.iter().find(|problem| problem["code"] == "NETWORK_CONFLICT");
        let why = problem.unwrap_or_else(|| panic!("{status}"))["why"].as_str().unwrap();
        assert!(why.contains("h1 wants it routed;") || why.contains("; h1 wants it routed"), "{why}");
    }
    // A later host is told instead of adding to it.
    let (code, said) = refused(lab, "h2", &["network", "create", "split", "--mode", "bridge"]);
    assert!(code == 5 && said.contains("h1 wants it routed"), "{code} {said}");

    // The advice ends the conflict, and the network stays internal.
    let conflict =
        |host| lab.status(host).unwrap().problems.into_iter().find(|problem| problem.code == "NETWORK_CONFLICT");
    for command in conflict("h1").unwrap().next.split('`').filter_map(|part| part.strip_prefix("overlayctl ")) {
        lab.ctl_ok("h1", &Vec::from_iter(command.split(' '))).unwrap();
    }
    let is_settled = |host| {
        conflict(host).is_none()
            && show(lab, host, "split").is_some_and(|shown| shown["internal"] == true && shown["hosts"][1].is_object())
    };
    wait_for("the conflict to end", MAX_WAIT, || ["h1", "h2"].into_iter().all(is_settled).then_some(())).unwrap();

    // The definition of h1 was overwritten.
    let ask = |request| overlay.ask("h1", Request::Definition(request)).unwrap();
    let lost = || match ask(DefinitionRequest::Lost) {
        Response::LostVersions(versions) => versions.first().map(|version| version.lost.id),
        other => panic!("{}", other.name()),
    };
    let (version, _) = wait_for("the lost definition", MAX_WAIT, lost).unwrap();
    ask(DefinitionRequest::Accept { versions: vec![version] });

    lab.ctl_ok("h1", &["network", "rm", "split"]).unwrap();
    lab.ctl_ok("h2", &["network", "rm", "split"]).unwrap();
    wait_for("the network to end", MAX_WAIT, || show(lab, "h1", "split").is_none().then_some(())).unwrap();
}

/// What a command prints in a host's or container's namespace.
fn within(view: &View, words: &str) -> String {
    let words: Vec<&str> = words.split_whitespace().collect();
    let output = netns::command(view, &words).unwrap().output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn bridge_joins_neighbours_unfiltered_and_binds_them_all_the_same() {
    let Some(overlay) = static_hosts("netsstat") else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    lab.ctl_ok("h1", &["network", "create", "wide", "--mode", "bridge"]).unwrap();
    let one = attach(lab, "h1", "wide1", &["--network", "wide"]);
    let two = attach(lab, "h1", "wide2", &["--network", "wide"]);
    knows(lab, "h2", "wide");
    let far = attach(lab, "h2", "wide3", &["--network", "wide"]);
    for (from, to) in [(&one, &two), (&two, &one), (&one, &far), (&far, &two)] {
        wait_reaches(from, to);
    }
    let outside = lab.host("h2").unwrap();
    for address in [IpAddr::V4(outside.underlay_v4()), IpAddr::V6(outside.underlay_v6())] {
        wait_reaches_ip(&one, address);
    }
    assert_apart(lab, HOSTS, &one, overlay.container("h1c1"));
    assert_apart(lab, HOSTS, overlay.container("h1c1"), &one);
    assert!(knows(lab, "h1", "wide")["notes"].to_string().contains("nothing is filtered"));
    let status = lab.ctl_json("h1", &["status"]).unwrap();
    assert!(status["problems"].to_string().contains("BRIDGE_UNFILTERED"), "{status}");
    assert!(!within(&one.view, "ip -6 -o address show dev eth0").contains("tentative"));

    // The filter is beside the bridge, and at every other way.
    local_rules(lab, "h1", "deny any from net:wide to net:wide\n");
    assert_apart(lab, HOSTS, &far, &one);
    assert_apart(lab, HOSTS, &one, &far);
    assert!(reaches(&one, &two), "neighbours are not filtered");
    lab.ctl_ok("h1", &["policy", "apply", "--reset", "--local"]).unwrap();
    wait_reaches(&far, &one);

    // Nobody speaks for another: neither packets nor ARP nor neighbour advertisements reach a neighbour.
    let h1 = lab.host("h1").unwrap().view().clone();
    let others: [IpAddr; 2] = {
        let high = |address: IpAddr| match address {
            IpAddr::V4(v4) => IpAddr::from((u32::from(v4) | 0x1e).to_be_bytes()),
            IpAddr::V6(v6) => IpAddr::from((u128::from(v6) | 0xbeef).to_be_bytes()),
        };
        [high(one.v4.into()), high(one.v6.into())]
    };
    for (spoofed, to) in others.into_iter().zip([IpAddr::from(two.v4), two.v6.into()]) {
        let option = if spoofed.is_ipv6() { "nodad" } else { "" };
        within(&one.view, &format!("ip address add {spoofed} dev eth0 {option}"));
        // Only the kernel is on this way, so an answer would come at once.
        let guard = Denial::in_kernel(&h1, "bridge overlay", &["not bound to this port", "another's address"]);
        let report = guard.of(|| ping(&one.view, &format!("-c 1 -W 0.5 -I {spoofed}"), &to.to_string())).unwrap();
        assert_eq!(report.received, 0, "{spoofed} was answered");
        // And it does not take in what is for the address.
        let report = guard.of(|| ping(&two.view, "-c 1 -W 0.5", &spoofed.to_string())).unwrap();
        assert_eq!(report.received, 0, "{spoofed} answered");
        let known = within(&two.view, &format!("ip neigh show to {spoofed}"));
        assert!(!known.contains("lladdr"), "{known}");
        within(&one.view, &format!("ip address del {spoofed} dev eth0"));
    }
    assert!(within(&two.view, &format!("ip neigh show to {}", one.v4)).contains("lladdr"), "the true one is known");
    assert!(reaches(&one, &two));

    // Without the tables it would work, which nobody puts back while the daemon is dead. Bridge and links outlive that.
    lab.kill_daemon("h1").unwrap();
    within(&h1, "nft delete table bridge overlay");
    // Where br_netfilter is loaded, this one binds bridged packets a second time.
    within(&h1, "nft delete table inet overlay");
    for link in
        within(&h1, "ls /proc/sys/net/ipv4/conf").lines().filter(|name| name.starts_with("ov") && name.len() == 12)
    {
        within(&h1, &format!("tc qdisc del dev {link} clsact"));
    }
    for (spoofed, to) in others.into_iter().zip([IpAddr::from(two.v4), two.v6.into()]) {
        let option = if spoofed.is_ipv6() { "nodad" } else { "" };
        within(&one.view, &format!("ip address add {spoofed} dev eth0 {option}"));
        let answered = || {
            let report = ping(&one.view, &format!("-c 1 -W 1 -I {spoofed}"), &to.to_string());
            report.is_ok_and(|report| report.is_lossless()).then_some(())
        };
        wait_for(&format!("{spoofed} to be answered without the table"), MAX_WAIT, answered).unwrap();
        within(&one.view, &format!("ip address del {spoofed} dev eth0"));
    }
    lab.start_daemon("h1").unwrap();
    lab.wait_ready(MAX_WAIT).unwrap();
    wait_reaches(&one, &two);
    wait_reaches(&far, &one);
    assert!(within(&h1, "nft list tables").contains("table bridge overlay"));
    lab.ctl_ok("h1", &["endpoint", "rm", "wide1"]).unwrap();
    wait_reaches(&far, &two);
    lab.ctl_ok("h1", &["endpoint", "rm", "wide2"]).unwrap();
    lab.ctl_ok("h2", &["endpoint", "rm", "wide3"]).unwrap();
    assert!(!within(&h1, "ip -o link show type bridge").contains("ob"));
    assert!(!within(&h1, "nft list tables").contains("table bridge overlay"));
    lab.ctl_ok("h1", &["network", "rm", "wide"]).unwrap();
    lab.ctl_ok("h2", &["network", "rm", "wide"]).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn second_link_leads_to_its_network_and_leaves_the_first_its_routes() {
    let Some(overlay) = static_hosts("netsstat") else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    lab.ctl_ok("h1", &["network", "create", "aside"]).unwrap();
    knows(lab, "h2", "aside");
    let far = attach(lab, "h2", "aside2", &["--network", "aside"]);
    wait_for_block(lab, "h1", "aside", "h2");
    let both = attach(lab, "h1", "aside1", &[]);
    let (namespace, first) = (both.view.namespace(), overlay.container("h2c1"));
    let words = ["endpoint", "add", "aside1b", "--netns", namespace, "--interface", "eth1", "--network", "aside"];
    lab.ctl_ok("h1", &words).unwrap();
    wait_for_block(lab, "h2", "aside", "h1");
    // From its address in each network: neither takes the other one's.
    assert!(reaches(&both, first) && reaches(&both, &far), "{}", within(&both.view, "ip route"));
    assert!(reaches(first, &both));
    assert!(within(&both.view, "ip route get 192.0.2.254").contains("dev eth0"));
    // What is left has a way out, whichever it is.
    lab.ctl_ok("h1", &["endpoint", "rm", "aside1"]).unwrap();
    assert!(within(&both.view, "ip route get 192.0.2.254").contains("dev eth1"));
    assert!(reaches(&both, &far));
    for (host, endpoint) in [("h1", "aside1b"), ("h2", "aside2")] {
        lab.ctl_ok(host, &["endpoint", "rm", endpoint]).unwrap();
        lab.ctl_ok(host, &["network", "rm", "aside"]).unwrap();
    }
}

/// The addresses that a host holds, as `state holder`.
fn held(lab: &Lab, host: &str, address: IpAddr) -> Option<String> {
    let list = lab.ctl_json(host, &["ipam", "list"]).unwrap();
    let found = list["addresses"].as_array()?.iter().find(|entry| entry["address"] == address.to_string())?.clone();
    let endpoint = found["endpoint"].as_str().unwrap_or_default();
    Some(format!("{} {endpoint}", found["state"].as_str()?).trim().to_owned())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn addresses_have_holders_rest_after_use_and_are_put_right() {
    let Some(overlay) = static_hosts("netsstat") else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let first = attach(lab, "h1", "held", &[]);
    assert_eq!(held(lab, "h1", first.v4.into()).as_deref(), Some("used held"));
    // Refused with the holder's name: on this host, and on another.
    let view = lab.add_namespace("wants").unwrap();
    let claim = |address: &str| {
        refused(lab, "h1", &["endpoint", "add", "wants", "--netns", view.namespace(), "--address", address])
    };
    let (code, said) = claim(&first.v4.to_string());
    assert!(code == 5 && said.contains("endpoint held has it"), "{code} {said}");
    let (code, said) = claim(&overlay.container("h2c1").v4.to_string());
    assert!(code == 5 && said.contains("h2 owns it"), "{code} {said}");
    // Another endpoint gets another address, and the one before rests.
    lab.ctl_ok("h1", &["endpoint", "rm", "held"]).unwrap();
    let second = attach(lab, "h1", "next", &[]);
    assert_ne!(second.v4, first.v4);
    assert_eq!(held(lab, "h1", first.v4.into()).as_deref(), Some("resting held"));
    let (_, said) = claim(&first.v4.to_string());
    assert!(said.contains("endpoint held had it"), "{said}");
    lab.ctl_ok("h1", &["ipam", "release", &first.v4.to_string()]).unwrap();
    assert_eq!(held(lab, "h1", first.v4.into()), None);
    let (code, said) = refused(lab, "h1", &["ipam", "release", &second.v4.to_string()]);
    assert!(code == 5 && said.contains("endpoint rm next"), "{code} {said}");
    lab.ctl_ok("h1", &["ipam", "reserve", &first.v4.to_string()]).unwrap();
    let (_, said) = claim(&first.v4.to_string());
    assert!(said.contains("it is reserved"), "{said}");
    lab.ctl_ok("h1", &["ipam", "release", &first.v4.to_string()]).unwrap();
    // Nothing is wrong, then a link without a lease appears, and is put right.
    let check = |more: &[&str]| lab.ctl("h1", &[&["--json", "ipam", "check"], more].concat()).unwrap();
    let clean = check(&[]);
    assert_eq!(clean.status.code(), Some(0), "{}", String::from_utf8_lossy(&clean.stdout));
    let namespace = lab.host("h1").unwrap().view().namespace().to_owned();
    ip(&format!("-n {namespace} link add ov00000000ff type veth peer name op00000000ff")).unwrap();
    let group = ip(&format!("-n {namespace} -o link show")).unwrap();
    let group = group.lines().find(|line| line.contains(": ov") && !line.contains(": overlay0")).unwrap();
    let group = group.split(" group ").nth(1).unwrap().split_whitespace().next().unwrap().to_owned();
    ip(&format!("-n {namespace} link set ov00000000ff group {group}")).unwrap();
    let found = check(&[]);
    assert!(found.status.code() == Some(10) && String::from_utf8_lossy(&found.stdout).contains("ov00000000ff"));
    assert_eq!(check(&["--fix"]).status.code(), Some(0));
    assert_eq!(check(&[]).status.code(), Some(0));
    assert!(!ip(&format!("-n {namespace} link show")).unwrap().contains("ov00000000ff"));
    assert!(reaches(&second, overlay.container("h2c1")), "what is right is left alone");
    lab.ctl_ok("h1", &["endpoint", "rm", "next"]).unwrap();
}
