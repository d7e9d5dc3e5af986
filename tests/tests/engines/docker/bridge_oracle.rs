//! Docker's own bridge as the oracle: the same container runs on a bridge and on the overlay, and scans must find the same ports.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use overlay_control::api::Request;
use overlay_netns_harness::netns::View;
use overlay_netns_harness::newest::Newest;
use overlay_netns_harness::{Binaries, HostSpec, load, netns, run_in, wait_for};
use overlay_tests::page::Block;
use overlay_tests::{Overlay, can_have, can_make_namespaces, lab_name, udp_socket};
use serde_json::json;

use super::engine::{DRIVER, Docker};
use super::ports::{Echo, page, published};
use super::{LIMIT, install_docker};

/// How long one probe waits. A scan is repeated until it has the expected result.
const PROBE: Duration = Duration::from_secs(1);
/// The first host port of the container on the bridge, and of the one on the overlay.
const BRIDGE: u16 = 7000;
const OVERLAY: u16 = 8000;
/// The ports that are scanned, counted from the first.
const OFFSETS: std::ops::Range<u16> = 0..10;
const LOOPBACK_ONLY: &str = "-o com.docker.network.bridge.host_binding_ipv4=127.0.0.1";

/// A host of its own, because these tests change its firewall.
fn start(subject: &str) -> Option<Overlay> {
    can_make_namespaces(subject).then_some(())?;
    install_docker()?;
    Some(
        Overlay::start(
            &lab_name(subject),
            Binaries::for_tests().unwrap(),
            &HostSpec::numbered(1),
            0,
            "wireguard",
            |_| {},
        )
        .unwrap(),
    )
}

/// The host's addresses.
fn addresses(overlay: &Overlay) -> [IpAddr; 2] {
    let host = overlay.lab.host("h1").unwrap();
    [host.underlay_v4().into(), host.underlay_v6().into()]
}

/// Every form of `ports:`, from the port `first` on.
fn port_forms(overlay: &Overlay, first: u16) -> String {
    let [v4, v6] = addresses(overlay);
    let hosts = ["", "0.0.0.0:", "[::]:", "127.0.0.1:", "[::1]:", &format!("{v4}:"), &format!("[{v6}]:")];
    let forms = (first..).zip(hosts).map(|(port, host)| format!("-p {host}{port}:80 -p {host}{port}:53/udp"));
    // The second port of the range has the server.
    format!("{} -p {}-{}:79-80", forms.collect::<Vec<_>>().join(" "), first + 7, first + 8)
}

/// The source of the echo of a datagram. On a host with several addresses, Docker's proxy may answer from another.
fn echo_source(from: &View, to: SocketAddr) -> Option<SocketAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = udp_socket(from.namespace(), (any, 0).into()).unwrap();
    socket.set_read_timeout(Some(PROBE)).unwrap();
    Some(socket.send_to(b"who", to).and_then(|_| socket.recv_from(&mut [0; 4])).ok()?.1)
}

/// The ports from `first` on that answer a neighbour or the host itself.
fn scan(overlay: &Overlay, first: u16) -> BTreeSet<String> {
    let (neighbour, host) = (overlay.lab.switch(), overlay.lab.view("h1").unwrap());
    let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let scanners =
        [("neighbour", &neighbour, addresses(overlay)), ("host", &host, addresses(overlay)), ("host", &host, loopback)];
    std::thread::scope(|scope| {
        let mut probes = Vec::new();
        for (name, from, addresses) in scanners {
            for (address, offset) in
                addresses.into_iter().flat_map(|address| OFFSETS.map(move |offset| (address, offset)))
            {
                let to = SocketAddr::new(address, first + offset);
                let way = move |protocol| format!("{name} {address} {protocol}+{offset}");
                probes.push(scope.spawn(move || page(from, to, PROBE).map(|_| way("tcp"))));
                probes.push(scope.spawn(move || echo_source(from, to).map(|_| way("udp"))));
            }
        }
        probes.into_iter().filter_map(|probe| probe.join().unwrap()).collect()
    })
}

/// Waits until both scans find the same, and a neighbour finds `for_neighbour` ports.
#[track_caller]
fn assert_same(overlay: &Overlay, what: &str, for_neighbour: usize) {
    let mut last = Default::default();
    let agree = || {
        last = [BRIDGE, OVERLAY].map(|first| scan(overlay, first));
        let [bridge, ours] = &last;
        let outer = bridge.iter().filter(|way| way.starts_with("neighbour")).count();
        (bridge == ours && bridge.len() > outer && outer == for_neighbour).then_some(())
    };
    let agreed = wait_for(what, LIMIT, agree);
    let [bridge, ours]: [BTreeSet<String>; 2] = last;
    assert!(
        agreed.is_ok(),
        "{what}: {:?} differ; the bridge has {bridge:#?}",
        Vec::from_iter(bridge.symmetric_difference(&ours))
    );
}

/// Runs the server on a bridge and on the overlay.
fn serve_both(docker: &Docker<'_>, options: &str, ports: impl Fn(u16) -> String) -> [Echo; 2] {
    [("plain", "", BRIDGE), ("ours", DRIVER, OVERLAY)].map(|(name, driver, first)| {
        docker.run(&format!("network create {driver} {options} {name}"));
        docker.serve(name, &format!("--network {name} {}", ports(first)), 80);
        Echo::start(docker, name)
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn every_form_of_port_answers_as_on_a_bridge_under_each_firewall() {
    let Some(overlay) = start("dkoracle") else { return };
    overlay.lab.expect_problems(&["FORWARD_DROPPED", "FIREWALL"]);
    let docker = Docker::started(&overlay.lab, "h1");
    let _servers = serve_both(&docker, "", |first| port_forms(&overlay, first));
    // Each family has three forms with two protocols, and the range.
    assert_same(&overlay, "no firewall", 14);
    for caller in ["plain", "ours"] {
        let gets = |port| {
            docker
                .output(&format!("exec {caller} nc -w 5 {} {port} -e /bin/busybox true", addresses(&overlay)[0]))
                .status
                .success()
        };
        assert_eq!([0, 3, 5, 9].map(|offset| gets(OVERLAY + offset)), [true, false, true, false], "from {caller}");
    }

    let Some(newest) = can_have("dkoracle", Newest::on(overlay.lab.host("h1").unwrap())) else { return };
    let ban = "DOCKER-USER -i eth0 -p tcp --dport 80 -j DROP";
    newest.sh(&format!("iptables -I {ban}")).unwrap();
    assert_same(&overlay, "a rule in DOCKER-USER", 10);
    newest.sh(&format!("iptables -D {ban}")).unwrap();

    // Docker gets round ufw over IPv4, while its relay for IPv6 does not.
    newest.sh("ufw --force enable").unwrap();
    newest
        .sh(&Block::find("docs/guide/firewalls.md", "ufw route allow")
            .unwrap()
            .as_root()
            .replace("10.52.1.0", "10.42.1.0"))
        .unwrap();
    assert_same(&overlay, "ufw", 7);

    // The effect of ufw-docker's rules.
    newest.sh("iptables -I DOCKER-USER -i eth0 -m conntrack --ctstate NEW -j DROP; iptables -I DOCKER-USER -j ufw-user-forward").unwrap();
    assert_same(&overlay, "ufw-docker", 0);
    newest.sh("ufw route allow to any port 53 proto udp").unwrap();
    assert_same(&overlay, "ufw-docker with an open port", 3);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn bridge_options_are_honoured_or_refused_by_name() {
    let Some(overlay) = start("dkoptions") else { return };
    let docker = Docker::started(&overlay.lab, "h1");
    let options = format!("{LOOPBACK_ONLY} -o com.docker.network.container_iface_prefix=net");
    let _servers =
        serve_both(&docker, &options, |first| format!("-p {first}:80 -p {first}:53/udp -p 0.0.0.0:{}:80", first + 1));

    assert_same(&overlay, "host_binding_ipv4", 1);
    assert!(docker.run("exec ours ip link").contains("net0"));
    for option in ["com.docker.network.bridge.enable_icc=false", "com.docker.network.bridge.name=private"] {
        assert!(docker.refused(&format!("network create {DRIVER} -o {option} refused")).contains(option));
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn published_port_is_reserved_also_after_a_restart_of_the_plugin_and_is_free_afterwards() {
    let Some(overlay) = start("dkreserve") else { return };
    let mut docker = Docker::started(&overlay.lab, "h1");
    let host = overlay.lab.view("h1").unwrap();
    docker.run(&format!("network create {DRIVER} ours"));
    docker.serve("first", "--network ours -p 993:80 -p 993:53/udp", 80);
    let free = || {
        let binds = |at: &str| usize::from(TcpListener::bind(at).is_ok()) + usize::from(UdpSocket::bind(at).is_ok());
        netns::within(host.namespace(), || Ok(["0.0.0.0:993", "127.0.0.1:993", "[::1]:993"].map(binds))).unwrap()
    };

    assert_eq!(free(), [0; 3]);
    assert!(docker.refused("run --rm -p 993:80 box sleep 0").contains("in use"));
    docker.kill_plugin();
    docker.start_plugin();
    let over_ipv6 = SocketAddr::new(addresses(&overlay)[1], 993);
    wait_for("the relay", LIMIT, || page(&overlay.lab.switch(), over_ipv6, PROBE)).unwrap();
    assert_eq!(free(), [0; 3]);
    docker.run("restart -t 0 first");
    assert_eq!(free(), [0; 3]);

    // The other family of a port is a port of its own.
    docker.start("six", "--network ours -p [::]:994:80", "sleep 600");
    docker.start("four", "--network ours -p 0.0.0.0:994:80", "sleep 600");
    docker.run("rm -f first");
    assert_eq!(free(), [2; 3]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn relayed_client_is_judged_by_its_own_address_and_never_looks_local() {
    let Some(overlay) = start("dkrelay") else { return };
    let docker = Docker::started(&overlay.lab, "h1");
    let (neighbour, host) = (overlay.lab.switch(), overlay.lab.view("h1").unwrap());
    docker.run(&format!("network create {DRIVER} ours"));
    docker.serve("web", "--network ours --label role=web -p 8080:80", 80);
    let to = SocketAddr::new(addresses(&overlay)[1], 8080);

    let mut open = netns::within(neighbour.namespace(), || load::connect(to, LIMIT)).unwrap();
    let client = open.local_addr().unwrap().ip();
    let peers = || docker.run("exec web /bin/busybox netstat -tn");
    wait_for("the container to see the dummy address", LIMIT, || peers().contains("192.0.0.8:").then_some(())).unwrap();

    for (default, rule, for_client, for_host) in [
        ("members", format!("reject tcp/80 from {client} to role=web"), false, true),
        ("members", "reject tcp/81 from any to role=web".to_owned(), true, true),
        ("deny", "allow tcp/80 from host:h1 to role=web".to_owned(), false, true),
        ("deny", "allow tcp/80 from 192.0.0.8 to role=web".to_owned(), false, false),
        ("deny", format!("allow tcp/80 from {client} to role=web"), true, false),
    ] {
        let policy = serde_json::from_value(json!({ "default": default, "rules": [rule] })).unwrap();
        overlay.change("h1", &Request::PolicyApply { policy: Some(policy) }).unwrap();

        for (from, is_open) in [(&neighbour, for_client), (&host, for_host)] {
            assert_eq!(
                page(from, to, if is_open { LIMIT } else { PROBE }).is_some(),
                is_open,
                "{rule}, from {}",
                from.namespace()
            );
        }
        let (client, address) = (client.to_string(), to.ip().to_string());
        let traced = overlay.lab.ctl("h1", &["trace", &client, &address, "--port", "8080"]).unwrap();
        assert_eq!(traced.status.success(), for_client, "{rule}: {traced:?}");
        let exposed = overlay.lab.ctl_ok("h1", &["exposure", "--from", &client]).unwrap();
        assert_eq!(exposed.contains("[::]:8080"), for_client, "{rule}: {exposed}");

        if rule.starts_with("reject tcp/80") {
            std::io::Write::write_all(&mut open, b"GET /page HTTP/1.0\r\n\r\n").unwrap();
            open.set_read_timeout(Some(LIMIT)).unwrap();
            assert!(open.read(&mut [0; 16]).is_err(), "the refusal cuts an open connection");
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn range_of_10_001_ports_is_published_as_one_rule() {
    let Some(overlay) = start("dkrange") else { return };
    let docker = Docker::started(&overlay.lab, "h1");
    docker.run(&format!("network create {DRIVER} ours"));

    docker.start("turn", "--network ours -p 10000-20000:53-10053/udp", "sleep 600");

    let _server = Echo::start(&docker, "turn");
    for address in addresses(&overlay) {
        let to = SocketAddr::new(address, 10_000);
        assert_eq!(wait_for("an echo", LIMIT, || echo_source(&overlay.lab.switch(), to)).unwrap().0, to);
    }
    assert_eq!(published(&overlay).len(), 20_002);
    let rules = run_in(&overlay.lab.view("h1").unwrap(), &["nft", "list chain inet overlay-nat published"]).unwrap();
    assert_eq!(rules.matches("dnat").count(), 1);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn port_on_an_address_that_comes_after_dockerd_answers_once_it_is_there() {
    let Some(overlay) = start("dklate") else { return };
    let mut docker = Docker::started(&overlay.lab, "h1");
    let host = overlay.lab.view("h1").unwrap();
    let address = |verb| run_in(&host, &["ip", "address", verb, "192.0.2.7/32", "dev", "eth0"]).unwrap();
    docker.run(&format!("network create {DRIVER} ours"));
    assert!(docker.refused("run --rm --network ours -p 192.0.2.7:8080:80 box sleep 0").contains("no interface"));
    address("add");
    docker.serve("web", "--network ours --restart always --stop-timeout 0 -p 192.0.2.7:8080:80", 80);
    let is_named = || overlay.status("h1").unwrap().fallbacks.iter().any(|it| it.code == "PORT_ADDRESS_MISSING");

    docker.end_dockerd(libc::SIGTERM);
    address("del");
    docker.start_dockerd(&[]);

    wait_for("status to name the address", LIMIT * 2, || is_named().then_some(())).unwrap();
    address("add");
    wait_for("the page", LIMIT, || page(&host, "192.0.2.7:8080".parse().unwrap(), PROBE)).unwrap();
    wait_for("the fallback to go", LIMIT, || (!is_named()).then_some(())).unwrap();
}
