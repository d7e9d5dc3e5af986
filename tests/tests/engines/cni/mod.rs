//! The CNI plugin against real daemons, called as engines call it, alone and in a chain with the reference plugins.

mod addresses;
mod bare_node;
mod chain;
mod engine;
mod libcni;
mod modes;
mod podman;
mod services;
mod several;

use anyhow::Context as _;
use engine::{Cni, Reply};
use overlay_control::api::{EndpointInfo, NatRequest, Request, Response};
use overlay_netns_harness::timing::{MAX_WAIT, within};
use overlay_netns_harness::{HostSpec, ip, netns, ping, run_in, wait_for};
use overlay_tests::can_have;
use overlay_tests::silence::misses;
use overlay_tests::{Conversation, Echo, Overlay, SharedLab};
use serde_json::{Value, json};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

static LAB: SharedLab<Overlay> = SharedLab::new();
const LIMIT: Duration = MAX_WAIT;

fn overlay() -> Option<MutexGuard<'static, Overlay>> {
    LAB.lease(
        "cni",
        |name, binaries| Overlay::start(name, binaries, &HostSpec::numbered(2), 1, "wireguard", |_| {}),
        |overlay| &overlay.lab,
    )
}

fn endpoints(overlay: &Overlay, host: &str) -> Vec<EndpointInfo> {
    match overlay.ask(host, Request::EndpointList).unwrap() {
        Response::Endpoints(endpoints) => endpoints.into_iter().filter(|one| one.owner.is_some()).collect(),
        other => panic!("{}", other.name()),
    }
}

fn address(result: &Value, at: usize) -> String {
    result["ips"][at]["address"].as_str().unwrap().split('/').next().unwrap().to_owned()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_lives_from_add_to_del_in_every_version() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    for version in ["0.3.1", "0.4.0", "1.0.0", "1.1.0"] {
        let name = format!("v{}", version.replace('.', ""));
        let view = overlay.lab.add_namespace(&name).unwrap();
        let cni = Cni::new(&overlay.lab, "h1", version, &name, &view);
        let added = cni.call("ADD", &[]);
        let result = added.ok();
        assert_eq!(result["cniVersion"], version);
        assert_eq!(result["dns"], json!({ "nameservers": ["10.42.1.1"] }));
        assert_eq!(result["interfaces"][1]["sandbox"], cni.netns());
        // Used at once, both ways, both families: no address is tentative, and none has to be typed elsewhere.
        let other = overlay.container("h2c1");
        for (at, there) in [(0, other.v4.to_string()), (1, other.v6.to_string())] {
            assert!(ping(&view, "-c 3 -i 0.02 -W 30", &there).unwrap().is_lossless(), "{version} to {there}");
            assert!(ping(&other.view, "-c 3 -i 0.02 -W 30", &address(&result, at)).unwrap().is_lossless());
        }
        let with_result = [("prevResult", result.clone())];
        if version != "0.3.1" {
            cni.call("CHECK", &with_result).ok();
        }
        cni.call("DEL", &with_result).ok();
        assert!(misses(&overlay.lab, view.namespace(), other.v4.into()).unwrap());
        // Engines repeat it, later without result and without namespace.
        cni.call("DEL", &[]).ok();
        netns::remove(view.namespace()).unwrap();
        cni.call("DEL", &[]).ok();
        cni.without_namespace().call("DEL", &[]).ok();
        assert!(endpoints(&overlay, "h1").is_empty(), "{:?}", endpoints(&overlay, "h1"));
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn wanted_address_and_hardware_address_are_given_or_refused_with_the_reason() {
    let Some(overlay) = overlay() else { return };
    let view = overlay.lab.add_namespace("want").unwrap();
    let cni = Cni::new(&overlay.lab, "h1", "1.0.0", "want", &view);
    let runtime = json!({ "Ips": ["10.42.1.77/24"], "mac": "02:00:00:00:00:77" });
    let wanted = [("runtimeConfig", runtime)];
    let result = cni.call("ADD", &wanted).ok();
    assert_eq!(
        (address(&result, 0).as_str(), &result["interfaces"][1]["mac"]),
        ("10.42.1.77", &json!("02:00:00:00:00:77"))
    );
    assert!(ping(&overlay.container("h2c1").view, "-c 1 -W 30", "10.42.1.77").unwrap().is_lossless());

    let view = overlay.lab.add_namespace("want2").unwrap();
    let mut second = Cni::new(&overlay.lab, "h1", "1.0.0", "want2", &view);
    second.arguments = "IgnoreUnknown=1;K8S_POD_NAME=web;IP=10.42.1.77".to_owned();
    assert_eq!(second.call("ADD", &[]).code(), 100);
    assert!(second.call("ADD", &[]).text.contains("10.42.1.77"));
    // In the subnet of the other host, and outside of all.
    for outside in ["10.42.2.9", "192.168.1.9"] {
        second.arguments = format!("IP={outside}");
        assert_eq!(second.call("ADD", &[]).code(), 100, "{outside}");
    }
    assert_eq!(endpoints(&overlay, "h1").len(), 1, "a refused one leaves nothing");
    // While it rests the same container gets it again, as at `podman network reload`, and so does one that the engine made anew.
    cni.call("DEL", &[]).ok();
    assert_eq!(address(&cni.call("ADD", &wanted).ok(), 0), "10.42.1.77");
    cni.call("DEL", &[]).ok();
    second.arguments = "IP=10.42.1.77".to_owned();
    assert_eq!(address(&second.call("ADD", &[]).ok(), 0), "10.42.1.77");
    assert!(ping(&overlay.container("h2c1").view, "-c 1 -W 30", "10.42.1.77").unwrap().is_lossless());
    second.call("DEL", &[]).ok();
    // Others wait until it has rested.
    let stranger = ["endpoint", "add", "stranger", "--netns", view.namespace(), "--address", "10.42.1.77"];
    assert!(overlay.lab.ctl_ok("h1", &stranger).unwrap_err().to_string().contains("in cooldown"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn endpoint_that_is_added_again_gets_its_fixed_addresses_at_once() {
    let Some(overlay) = overlay() else { return };
    let view = overlay.lab.add_namespace("fixed").unwrap();
    let add = [
        "endpoint",
        "add",
        "fixed",
        "--netns",
        view.namespace(),
        "--address",
        "10.42.1.78",
        "--address",
        "fd42:0:0:1::78",
    ];
    for _ in 0..2 {
        overlay.lab.ctl_ok("h1", &add).unwrap();
        overlay.lab.ctl_ok("h1", &["endpoint", "rm", "fixed"]).unwrap();
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_never_draws_the_daemons_port_as_its_source() {
    let Some(overlay) = overlay() else { return };
    let view = overlay.lab.add_namespace("drawing").unwrap();
    let ports = || {
        let draw = || {
            std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "51820 51822")?;
            let sockets: Vec<_> = std::iter::from_fn(|| std::net::UdpSocket::bind("0.0.0.0:0").ok()).collect();
            sockets.iter().map(|socket| Ok(socket.local_addr()?.port())).collect()
        };
        netns::within::<std::collections::BTreeSet<u16>>(view.namespace(), draw).unwrap()
    };
    assert_eq!(ports(), [51820, 51821, 51822].into(), "the control");
    overlay.lab.ctl_ok("h1", &["endpoint", "add", "drawing", "--netns", view.namespace()]).unwrap();
    let drawn = ports();
    overlay.lab.ctl_ok("h1", &["endpoint", "rm", "drawing"]).unwrap();
    assert_eq!(drawn, [51820, 51822].into());
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn default_route_of_another_engine_stays_while_a_link_of_ours_comes_and_goes() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let view = overlay.lab.add_namespace("docked").unwrap();
    let (host, inside) = (overlay.lab.host("h1").unwrap().view().namespace(), view.namespace());
    for line in [
        format!("-n {host} link add docked type veth peer name eth0 netns {inside}"),
        format!("-n {host} link set docked up"),
        format!("-n {inside} link set eth0 up"),
        format!("-n {inside} addr add 172.17.0.9/24 dev eth0"),
        format!("-n {inside} addr add fd17::9/64 dev eth0 nodad"),
        format!("-n {inside} route add default via 172.17.0.1"),
        format!("-n {inside} -6 route add default via fd17::1"),
    ] {
        ip(&line).unwrap();
    }
    let shown = |words: &str| run_in(&view, &["sh", "-c", words]).unwrap();
    let routes = || shown("ip -4 route; ip -6 route; ip -4 rule; ip -6 rule");
    let before = routes();
    let add = ["endpoint", "add", "docked", "--netns", inside];
    let refused = overlay.lab.ctl_ok("h1", &add).unwrap_err().to_string();
    assert!(refused.contains("interface eth0 already") && refused.contains("--interface eth1"), "{refused}");
    // Twice, as what the first one leaves would be in the way of the second.
    for _ in 0..2 {
        overlay.lab.ctl_ok("h1", &[&add[..], &["--interface", "eth1"]].concat()).unwrap();
        let Response::Endpoints(all) = overlay.ask("h1", Request::EndpointList).unwrap() else { panic!("no list") };
        let ours = &all.iter().find(|one| one.name == "docked").unwrap().addresses;
        let other = overlay.container("h2c1");
        let pairs = [(ours[0].to_string(), other.v4.to_string()), (ours[1].to_string(), other.v6.to_string())];
        for ((own, there), outside) in pairs.iter().zip(["198.51.100.1", "2001:db8::1"]) {
            assert!(ping(&view, "-c 2 -i 0.02 -W 30", there).unwrap().is_lossless(), "{there}: {}", routes());
            assert!(ping(&other.view, "-c 2 -i 0.02 -W 30", own).unwrap().is_lossless(), "{own}: {}", routes());
            assert!(shown(&format!("ip route get {outside}")).contains("dev eth0"), "{}", routes());
            // Answers to whoever came by the overlay, as to a published port.
            assert!(shown(&format!("ip route get {outside} from {own}")).contains("dev eth1"), "{}", routes());
        }
        overlay.lab.ctl_ok("h1", &["endpoint", "rm", "docked"]).unwrap();
        assert_eq!(routes(), before);
    }
    ip(&format!("-n {inside} link del eth0")).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn labels_come_from_the_list_the_engine_and_the_caller() {
    let Some(overlay) = overlay() else { return };
    let view = overlay.lab.add_namespace("labelled").unwrap();
    let mut cni = Cni::new(&overlay.lab, "h1", "1.0.0", "labelled", &view);
    cni.arguments = "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_UID=1-2".to_owned();
    let given = [
        ("labels", json!({ "role": "none", "site": "a" })),
        ("args", json!({ "cni": { "labels": [{ "key": "role", "value": "web" }] } })),
    ];
    cni.call("ADD", &given).ok();
    let labels: Vec<String> =
        endpoints(&overlay, "h1")[0].labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    assert_eq!(labels, ["K8S_POD_NAMESPACE=shop", "role=web", "site=a"]);
    cni.call("DEL", &[]).ok();
    let refused = cni.call("ADD", &[("labels", json!({ "role": "we b" }))]);
    assert!(refused.refused(7).contains("we b"));
    assert!(endpoints(&overlay, "h1").is_empty(), "a refused one leaves nothing");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn mapped_ports_come_and_go_with_the_container() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let ports = || match overlay.ask("h1", Request::Nat(NatRequest::List)).unwrap() {
        Response::PublishedPorts(ports) => ports,
        other => panic!("{}", other.name()),
    };
    let view = overlay.lab.add_namespace("mapped").unwrap();
    let cni = Cni::new(&overlay.lab, "h1", "1.0.0", "mapped", &view);
    let mappings = |port: u16| {
        json!({ "portMappings": [
        { "HostPort": port, "ContainerPort": 80, "Protocol": "tcp", "HostIP": "" },
        { "HostPort": 7312, "ContainerPort": 53, "Protocol": "udp", "HostIP": "127.0.0.1" },
    ] })
    };
    let with_ports = ("runtimeConfig", mappings(7311));
    let result = cni.call("ADD", std::slice::from_ref(&with_ports)).ok();
    let shown: Vec<String> = ports().iter().map(ToString::to_string).collect();
    let (v4, v6) = (address(&result, 0), address(&result, 1));
    let wanted = [
        format!("0.0.0.0:7311/tcp to {v4}:80"),
        format!("[::]:7311/tcp to [{v6}]:80"),
        format!("127.0.0.1:7312/udp to {v4}:53"),
    ];
    assert_eq!(shown, wanted);
    let card = overlay.lab.host("h1").unwrap().underlay_v4();
    let echo = Echo::start(view.namespace(), format!("{v4}:80").parse().unwrap()).unwrap();
    let open = |port: u16| {
        let mut talk = Conversation::open(overlay.lab.switch().namespace(), (card, port).into(), LIMIT)?;
        talk.exchange(LIMIT)
    };
    open(7311).unwrap();
    let checked = [("prevResult", result.clone()), with_ports];
    cni.call("CHECK", &checked).ok();
    // A second container that wants one of them gets nothing, and leaves nothing.
    let other = overlay.lab.add_namespace("mapped2").unwrap();
    let second = Cni::new(&overlay.lab, "h1", "1.0.0", "mapped2", &other);
    assert!(second.call("ADD", &[("runtimeConfig", mappings(7313))]).refused(100).contains("7312"));
    assert_eq!((ports().len(), endpoints(&overlay, "h1").len()), (3, 1));
    overlay.lab.ctl_ok("h1", &["nat", "unpublish", "7312", "--owner", "cni/overlay"]).unwrap();
    assert!(cni.call("CHECK", &checked).refused(101).contains("7312"));
    drop(echo);
    cni.call("DEL", &[("prevResult", result)]).ok();
    assert!(ports().is_empty() && open(7311).is_err());
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn changes_inside_the_container_are_found_by_check() {
    let Some(overlay) = overlay() else { return };
    let view = overlay.lab.add_namespace("check").unwrap();
    let cni = Cni::new(&overlay.lab, "h1", "1.0.0", "check", &view);
    let result = cni.call("ADD", &[]).ok();
    let with_result = [("prevResult", result.clone())];
    cni.call("CHECK", &with_result).ok();
    let gateway = result["ips"][0]["gateway"].as_str().unwrap().to_owned();
    let (v4, inside) = (address(&result, 0), |words: &str| {
        let words: Vec<&str> = ["ip"].into_iter().chain(words.split(' ')).collect();
        overlay_netns_harness::run_in(&view, &words).unwrap();
    });
    inside(&format!("address del {v4}/32 dev eth0"));
    assert!(cni.call("CHECK", &with_result).refused(101).contains(&v4));
    inside(&format!("address add {v4}/32 dev eth0"));
    inside("-4 route flush default");
    assert!(cni.call("CHECK", &with_result).refused(101).contains("default route"));
    inside(&format!("route replace {gateway}/32 dev eth0 scope link"));
    inside(&format!("route add default via {gateway} dev eth0"));
    cni.call("CHECK", &with_result).ok();
    inside("link delete dev eth0");
    wait_for("the gone endpoint to be noticed", LIMIT, || endpoints(&overlay, "h1").is_empty().then_some(())).unwrap();
    assert_eq!(cni.call("CHECK", &with_result).code(), 101);
    cni.call("DEL", &with_result).ok();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn stale_attachment_is_replaced_and_one_in_use_is_not() {
    let Some(overlay) = overlay() else { return };
    let view = overlay.lab.add_namespace("stale").unwrap();
    let cni = Cni::new(&overlay.lab, "h1", "1.0.0", "stale", &view);
    let first = cni.call("ADD", &[]).ok();
    assert!(cni.call("ADD", &[]).refused(100).contains("attached already"));
    assert!(ping(&view, "-c 1 -W 30", &overlay.container("h2c1").v4.to_string()).unwrap().is_lossless());
    // As `ctr` leaves it: the namespace ends, nobody calls DEL, and the name comes again.
    netns::remove(view.namespace()).unwrap();
    let view = overlay.lab.add_namespace("stale").unwrap();
    let second = cni.call("ADD", &[]).ok();
    assert_eq!(address(&first, 0), address(&second, 0));
    assert!(ping(&view, "-c 1 -W 30", &overlay.container("h2c1").v4.to_string()).unwrap().is_lossless());
    cni.call("DEL", &[]).ok();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn link_that_replaces_a_leftover_gets_the_same_routes() {
    let Some(overlay) = overlay() else { return };
    let view = overlay.lab.add_namespace("again").unwrap();
    let cni = Cni::new(&overlay.lab, "h1", "1.0.0", "again", &view);
    cni.call("ADD", &[]).ok();
    let words = "for family in -4 -6; do ip $family route show default; ip $family rule; done";
    let routes = || run_in(&view, &["sh", "-c", words]).unwrap();
    let first = routes();
    // Under another name the link counts as a leftover, and it still has its routes.
    let renamed = ip(&format!("-n {} link set eth0 name old0", view.namespace()));
    if can_have("cni", renamed.context("Linux before 6.2 cannot rename a link that is up")).is_some() {
        cni.call("ADD", &[]).ok();
        assert_eq!(routes(), first);
    }
    cni.call("DEL", &[]).ok();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn interface_of_somebody_else_is_neither_taken_nor_removed() {
    let Some(overlay) = overlay() else { return };
    let view = overlay.lab.add_namespace("theirs").unwrap();
    overlay_netns_harness::run_in(&view, &["ip", "link", "add", "eth0", "type", "veth", "peer", "name", "theirs"])
        .unwrap();
    let cni = Cni::new(&overlay.lab, "h1", "1.0.0", "theirs", &view);
    assert!(cni.call("ADD", &[]).refused(102).contains("eth0"));
    // Engines clean up after a failed ADD, also when the daemon is not there.
    cni.call("DEL", &[]).ok();
    overlay.lab.kill_daemon("h1").unwrap();
    cni.call("DEL", &[]).ok();
    overlay.lab.start_daemon("h1").unwrap();
    overlay.lab.wait_ready(LIMIT).unwrap();
    assert!(overlay_netns_harness::run_in(&view, &["ip", "link", "show", "eth0"]).unwrap().contains("eth0"));
    assert!(endpoints(&overlay, "h1").is_empty());
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn garbage_is_collected_by_list_only() {
    let Some(overlay) = overlay() else { return };
    let calls: Vec<(Cni, netns::View)> = ["gc1", "gc2"]
        .map(|name| {
            let view = overlay.lab.add_namespace(name).unwrap();
            (Cni::new(&overlay.lab, "h1", "1.1.0", name, &view), view)
        })
        .into();
    calls.iter().for_each(|(cni, _)| drop(cni.call("ADD", &[]).ok()));
    let names = || endpoints(&overlay, "h1").len();
    calls[0].0.call("GC", &[]).ok();
    assert_eq!(names(), 2, "no list means that nothing is known");
    let list = json!([{ "containerID": "gc1", "ifname": "eth0" }]);
    calls[0].0.call("GC", &[("cni.dev/valid-attachments", list)]).ok();
    assert_eq!(names(), 1);
    assert!(ping(&calls[0].1, "-c 1 -W 30", &overlay.container("h2c1").v4.to_string()).unwrap().is_lossless());
    // The endpoint of the lab's own container is not of this network.
    assert!(overlay.passes("h1c1", overlay.container("h2c1").v4.into()));
    calls[0].0.call("GC", &[("cni.dev/valid-attachments", json!([]))]).ok();
    assert_eq!(names(), 0);
    // An engine in Go that has no container writes its list as `null`.
    calls[0].0.call("ADD", &[]).ok();
    calls[0].0.call("GC", &[("cni.dev/valid-attachments", Value::Null)]).ok();
    assert_eq!(names(), 0);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ten_at_once_all_get_their_own_address() {
    let Some(overlay) = overlay() else { return };
    let names: Vec<String> = (0..10).map(|number| format!("p{number}")).collect();
    let views: Vec<netns::View> = names.iter().map(|name| overlay.lab.add_namespace(name).unwrap()).collect();
    let calls: Vec<Cni> =
        names.iter().zip(&views).map(|(name, view)| Cni::new(&overlay.lab, "h1", "1.0.0", name, view)).collect();
    let added: Vec<Reply> = std::thread::scope(|scope| {
        let running: Vec<_> = calls.iter().map(|cni| scope.spawn(|| cni.call("ADD", &[]))).collect();
        running.into_iter().map(|call| call.join().unwrap()).collect()
    });
    let mut given: Vec<String> = added.iter().map(|reply| address(&reply.ok(), 0)).collect();
    given.sort();
    given.dedup();
    assert_eq!(given.len(), 10);
    let there = overlay.container("h2c1").v4.to_string();
    for view in &views {
        assert!(ping(view, "-c 1 -W 30", &there).unwrap().is_lossless());
    }
    calls.iter().for_each(|cni| drop(cni.call("DEL", &[]).ok()));
    assert!(endpoints(&overlay, "h1").is_empty());
}

/// A daemon that is stopped and one that is killed: an error in time, and nothing that stays.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn daemon_that_hangs_or_is_gone_is_an_error_in_time_and_leaves_nothing() {
    let Some(overlay) = overlay() else { return };
    let view = overlay.lab.add_namespace("down").unwrap();
    let cni = Cni::new(&overlay.lab, "h2", "1.1.0", "down", &view);
    let result = cni.call("ADD", &[]).ok();
    cni.call("STATUS", &[]).ok();
    let other = overlay.lab.add_namespace("down2").unwrap();
    let second = Cni::new(&overlay.lab, "h2", "1.1.0", "down2", &other);
    let in_time = |verb: &str, code: u64| {
        // What starting a program takes here is not the plugin's: `VERSION` needs no daemon.
        let started = Instant::now();
        second.call("VERSION", &[]).ok();
        let start = started.elapsed();
        let started = Instant::now();
        assert_eq!(second.call(verb, &[]).code(), code, "{verb}");
        within(&format!("{verb} beside a start"), Duration::from_secs(3), started.elapsed().saturating_sub(start));
    };
    let pid = overlay.lab.daemon_pid("h2").unwrap();
    let signal = |signal: i32| {
        // SAFETY: the process belongs to this lab and has not been waited for.
        assert_eq!(unsafe { libc::kill(pid, signal) }, 0);
    };
    signal(libc::SIGSTOP);
    in_time("ADD", 11);
    in_time("STATUS", 51);
    signal(libc::SIGCONT);
    overlay.lab.kill_daemon("h2").unwrap();
    in_time("ADD", 11);
    in_time("STATUS", 51);
    // A container can be ended all the same.
    cni.call("DEL", &[("prevResult", result)]).ok();
    assert!(!overlay_netns_harness::run_in(&view, &["ip", "link"]).unwrap().contains("eth0"));
    overlay.lab.start_daemon("h2").unwrap();
    overlay.lab.wait_ready(LIMIT).unwrap();
    wait_for("the daemon to free what is gone", LIMIT, || endpoints(&overlay, "h2").is_empty().then_some(())).unwrap();
    second.call("ADD", &[]).ok();
    assert!(ping(&other, "-c 1 -W 30", &overlay.container("h1c1").v4.to_string()).unwrap().is_lossless());
    second.call("DEL", &[]).ok();
}
