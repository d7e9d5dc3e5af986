//! Public addresses while all hosts are well.

use overlay_netns_harness::{netns, run_in, wait_for};
use overlay_tests::{Lan, udp_socket};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::process::Output;
use std::time::{Duration, Instant};

use crate::site::{Client, HOSTS, LIMIT, OUTSIDE, PORT, Server, Site, number};
use crate::witness::Witness;

const MOMENT: Duration = Duration::from_millis(500);

#[test]
fn service_is_reached_at_its_public_address_from_everywhere_until_it_is_taken_away() {
    let Some(site) = Site::start("epub", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    let [v4, v6] = Lan::addresses(80);
    // In a network of its own, which is closed to the default one.
    site.ctl("h2", "network create front");
    let view = site.lab().add_namespace("web").unwrap();
    site.ctl("h2", &format!("endpoint add web --netns {} --network front", view.namespace()));
    let (web, _server) = (site.lab().container("web").unwrap(), Server::start(&view));
    site.ctl("h2", &format!("service add web -p 80:{PORT},53:5353/udp"));
    site.ctl("h2", &format!("instance add web {} --id four", web.v4));
    site.ctl("h2", &format!("instance add web {} --id six", web.v6));
    let said = site.ctl("h2", &format!("service set web --public {v4},{v6} --public-hosts h1"));
    assert!(said.contains(&format!("h1 announces {v4}")), "{said}");

    for (address, mask) in [(v4, "10.42.1.3"), (v6, "fd42:0:0:1::3")] {
        let mut client = Client::soon(&site.outside, (address, 80));
        assert_eq!(client.seen_as, mask.parse::<IpAddr>().unwrap());
        assert!(client.echoes(300_000));
        assert!(Client::connect(&site.outside, (address, 81), MOMENT).is_none());
        for inside in [view.clone(), site.lab().view("h1").unwrap(), site.lab().view("h3").unwrap()] {
            assert!(Client::soon(&inside, (address, 80)).echoes(10));
        }
    }
    let server = udp_socket(view.namespace(), (web.v4, 5353).into()).unwrap();
    let client = udp_socket(site.outside.namespace(), ([0, 0, 0, 0], 0).into()).unwrap();
    [&server, &client].iter().for_each(|socket| socket.set_read_timeout(Some(LIMIT)).unwrap());
    client.send_to(b"?", (v4, 53)).unwrap();
    server.send_to(b"!", server.recv_from(&mut [0]).unwrap().1).unwrap();
    assert_eq!(client.recv_from(&mut [0]).unwrap().1, (v4, 53).into());

    let trace = format!("trace {} {v4} --dport 80", Lan::addresses(OUTSIDE)[0]);
    let traced = site.ctl("h1", &trace);
    assert!(traced.contains("h1 announces it") && traced.contains("to the container web"), "{traced}");
    assert!(site.ctl("h3", &trace).contains("the packet arrives at h1"));
    assert!(site.ctl("h1", "status").contains(&format!("2 addresses; this host announces {v4}")));
    let metrics = overlay_tests::http::request(site.lab(), "h1", "GET", "/metrics", "").unwrap().body;
    assert!(metrics.contains("overlay_edge_addresses{purpose=\"public\",state=\"announcing\"} 2"), "{metrics}");

    site.ctl("h3", &format!("service set web --public {v4} --public-hosts all --public-traffic local"));
    assert_eq!(site.announcer(v4, 1), "h2");
    assert_eq!(Client::soon(&site.outside, (v4, 80)).seen_as, Lan::addresses(OUTSIDE)[0]);

    site.ctl("h1", "service set web --no-public");
    for host in HOSTS {
        let tables = || run_in(&site.lab().view(host).unwrap(), &["nft", "list", "tables"]).unwrap();
        let is_gone = || !tables().contains("-edge") && !tables().contains("-services") && site.edge(host).is_empty();
        wait_for("the tables to go", LIMIT, || is_gone().then_some(())).unwrap();
    }
    assert!(Client::connect(&site.outside, (v4, 80), MOMENT).is_none());
}

#[test]
fn addresses_are_spread_and_only_idle_ones_move_to_a_host_that_comes() {
    let Some(site) = Site::start("espr", "ipip") else { return };
    let _logs = site.lab().logs_on_failure();
    let (addresses, _server) =
        ([80, 81, 82, 83, 84, 85].map(|n| Lan::addresses(n)[0]), Server::start(&site.container("h1").view));
    site.lab().stop_daemon("h3").unwrap();
    std::thread::scope(|scope| {
        for (n, address) in addresses.iter().enumerate() {
            let site = &site;
            scope.spawn(move || {
                site.serve("h1", &format!("web{n}"));
                site.ctl("h1", &format!("service set web{n} --public {address}"));
            });
        }
    });
    let announcers = || site.edge("h1").into_iter().map(|it| it.announcer.unwrap_or_default()).collect::<Vec<_>>();
    let spread = |loads: [usize; 3]| {
        let is_so = |all: &Vec<String>| HOSTS.map(|host| all.iter().filter(|it| *it == host).count()) == loads;
        let found = wait_for("an even spread", LIMIT, || Some(announcers()).filter(is_so));
        found.unwrap_or_else(|error| panic!("{error}: {:?}", announcers())).0
    };
    let before = spread([3, 3, 0]);
    // The first of each host gets a client: it would be chosen to move. An address moves only to its first standby, and h3 is
    // that of at least one of the other two, whichever host hands over first.
    let is_busy = |at: &usize| !before[..*at].contains(&before[*at]);
    let mut clients: Vec<_> =
        (0..6).filter(is_busy).map(|at| Client::soon(&site.outside, (addresses[at], 80))).collect();
    site.lab().start_daemon("h3").unwrap();
    let after = spread([2, 2, 2]);
    assert!((0..6).filter(is_busy).all(|at| after[at] == before[at]), "{before:?} {after:?}");
    assert!(clients.iter_mut().all(|client| client.echoes(10)));
}

#[test]
fn address_of_another_machine_is_left_to_it_and_wrong_addresses_are_explained() {
    let Some(site) = Site::start("eoth", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    let ([v4, v6], _server) = (Lan::addresses(80), Server::start(&site.container("h1").view));
    let other = site.lan.add_machine(site.lab(), "other", 80).unwrap();
    site.serve("h1", "web");
    let (witness, began) = (Witness::start(&site.outside, v4), Instant::now());
    let said = site.ctl("h1", &format!("service set web --public {v4},{v6}"));
    assert_eq!(said.matches("02:00:00:00:00:50 uses it").count(), 2, "{said}");
    site.serve("h1", "far");
    site.ctl("h1", "service set far --public 198.51.100.80");
    assert!(site.problem("h2", "ADDRESS_UNANNOUNCED").why.contains("no interface of this host is in its network"));
    assert!(site.problem("h3", "ADDRESS_IN_USE").why.contains("02:00:00:00:00:50"));
    assert_eq!(witness.answerers(began), [80].into());
    // Containers still reach that machine, also at the service's port.
    let listener = netns::within(other.namespace(), || Ok(TcpListener::bind((v4, 80))?)).unwrap();
    let _call = netns::within(site.container("h2").view.namespace(), || Ok(TcpStream::connect((v4, 80))?)).unwrap();
    listener.set_nonblocking(true).unwrap();
    wait_for("the call to arrive there", LIMIT, || listener.accept().ok()).unwrap();

    site.lan.isolate("other").unwrap();
    let host = site.announcer(v4, 3);
    assert_eq!(witness.next_answer(Instant::now(), None).0, number(host));
    assert!(Client::soon(&site.outside, (v6, 80)).echoes(10));

    let back = Instant::now();
    site.lan.rejoin("other").unwrap();
    assert_eq!(witness.next_answer(back, Some(number(host))).0, 80);
    witness.wait_rounds(30);
    assert!(witness.doubled(back) <= Duration::from_secs(1), "{:?}", witness.doubled(back));

    for (words, why) in [
        ("service set far --public 10.42.9.9", "belongs to the overlay"),
        ("service set far --public 192.0.2.80", "the public address of web"),
        ("service set far --public 224.0.0.9", "reserved"),
        ("service set far --public-hosts h9", "no member `h9`"),
        ("egress add out --label a=b --address 192.0.2.90,192.0.2.91 --via h1", "one of each family"),
        ("egress rm out", "no egress rule"),
    ] {
        let said = site.refused("h1", words);
        assert!(said.contains(why), "{words}: {said}");
    }
    site.ctl("h1", "service rm far");
    assert!(site.edge("h1").iter().all(|it| it.name == "web"));

    // Of requests for one address that come at the same time, one wins and the others are told.
    let rivals = std::thread::scope(|scope| {
        let lab = site.lab();
        let add = |name| ["egress", "add", name, "--label", "a=b", "--address", "192.0.2.90", "--via", "h1"];
        let running = ["a", "b", "c", "d"].map(|name| scope.spawn(move || lab.ctl("h1", &add(name)).unwrap()));
        running.map(|rival| rival.join().unwrap())
    });
    let is_told = |it: &&Output| String::from_utf8_lossy(&it.stderr).contains("192.0.2.90 is the egress address of");
    assert_eq!(rivals.iter().filter(|it| it.status.success()).count(), 1, "{rivals:?}");
    assert_eq!(rivals.iter().filter(is_told).count(), 3, "{rivals:?}");
}
