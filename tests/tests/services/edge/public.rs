//! Public addresses while all hosts are well.

use overlay_netns_harness::timing::within;
use overlay_netns_harness::{netns, run_in, wait_for};
use overlay_tests::refusal::{Answer, Attempt};
use overlay_tests::{Lan, udp_socket};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::process::Output;
use std::time::{Duration, Instant};

use crate::edge::site::{Client, HOSTS, LIMIT, OUTSIDE, PORT, Server, Site, number};
use crate::edge::witness::Witness;

/// The longest wait for a handover: `HANDOVER_DELAY` and `PAUSE_AFTER_NONE_IDLE` in `daemon/src/edge/links.rs`.
const HANDOVER: Duration = Duration::from_secs(5 + 30);

#[test]
#[ignore = "needs the lab: cargo lab test"]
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
    let publish = format!("service set web --public {v4},{v6} --public-hosts h1");
    site.assert_elected("h2", &publish, |said| said.contains(&format!("h1 announces {v4}")));
    let attempt = |to: (IpAddr, u16)| Attempt::start(site.outside.namespace(), None, to.into()).unwrap();

    for (address, mask) in [(v4, "10.42.1.3"), (v6, "fd42:0:0:1::3")] {
        let mut client = Client::soon(&site.outside, (address, 80));
        assert_eq!(client.seen_as, mask.parse::<IpAddr>().unwrap());
        let other_port = attempt((address, 81));
        // These bytes follow the attempt on its way, and make many round trips.
        site.assert_unless_stalled(client.echoes(300_000), "no echo from outside");
        for inside in [view.clone(), site.lab().view("h1").unwrap(), site.lab().view("h3").unwrap()] {
            site.assert_unless_stalled(Client::soon(&inside, (address, 80)).echoes(10), "no echo from inside");
        }
        assert_ne!(other_port.answer().unwrap(), Some(Answer::Open));
    }
    let server = udp_socket(view.namespace(), (web.v4, 5353).into()).unwrap();
    let client = udp_socket(site.outside.namespace(), ([0, 0, 0, 0], 0).into()).unwrap();
    [&server, &client].iter().for_each(|socket| socket.set_read_timeout(Some(LIMIT)).unwrap());
    client.send_to(b"?", (v4, 53)).unwrap();
    let answer = server.recv_from(&mut [0]).and_then(|(_, from)| server.send_to(b"!", from));
    let answer = answer.and_then(|_| client.recv_from(&mut [0]));
    if site.assert_unless_stalled(answer.is_ok(), format_args!("no answer over UDP: {answer:?}")) {
        assert_eq!(answer.unwrap().1, (v4, 53).into());
    }

    let trace = format!("trace {} {v4} --port 80", Lan::addresses(OUTSIDE)[0]);
    assert_eq!([v4, v6].map(|address| site.announcer(address, 1)), ["h1"; 2]);
    site.assert_says("h1", &trace, &["h1 announces it", "to the container web"]);
    site.assert_says("h3", &trace, &["the packet arrives at h1"]);
    site.assert_says("h1", "status", &[&format!("2 addresses; this host announces {v4}")]);
    let metrics = overlay_tests::http::request(site.lab(), "h1", "GET", "/metrics", "").unwrap().body;
    let both = "overlay_edge_addresses{purpose=\"public\",state=\"announcing\"} 2";
    site.assert_unless_stalled(metrics.contains(both), &metrics);

    site.ctl("h3", &format!("service set web --public {v4} --public-hosts all --public-traffic local"));
    site.await_move(v4, "h2");
    assert_eq!(Client::soon(&site.outside, (v4, 80)).seen_as, Lan::addresses(OUTSIDE)[0]);

    site.ctl("h1", "service set web --no-public");
    for host in HOSTS {
        let tables = || run_in(&site.lab().view(host).unwrap(), &["nft", "list", "tables"]).unwrap();
        let is_gone = || !tables().contains("-edge") && !tables().contains("-services") && site.edge(host).is_empty();
        wait_for("the tables to go", LIMIT, || is_gone().then_some(())).unwrap();
    }
    site.ctl("h2", &format!("nat publish 2525 web:{PORT}"));
    let withdrawn = attempt((v4, 80));
    // The marker passes the daemon that served the address.
    assert!(Client::soon(&site.outside, (Lan::addresses(number("h2"))[0], 2525)).echoes(300_000));
    assert_ne!(withdrawn.answer().unwrap(), Some(Answer::Open));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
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
        let found = wait_for("an even spread", HANDOVER + LIMIT, || Some(announcers()).filter(is_so));
        // An address that comes back after its handover ends all handovers for half an hour.
        site.assert_unless_stalled(found.is_ok(), format_args!("{:?} is not spread as {loads:?}", announcers()));
        let (found, took) = found.ok()?;
        within("an even spread", Duration::from_secs(30), took);
        Some(found)
    };
    let Some(before) = spread([3, 3, 0]) else { return };
    // The first of each host gets a client: it would be chosen to move. An address moves only to its first standby, and h3 is
    // that of at least one of the other two, whichever host hands over first.
    let is_busy = |at: &usize| !before[..*at].contains(&before[*at]);
    let mut clients: Vec<_> =
        (0..6).filter(is_busy).map(|at| Client::soon(&site.outside, (addresses[at], 80))).collect();
    site.lab().start_daemon("h3").unwrap();
    let Some(after) = spread([2, 2, 2]) else { return };
    let have_stayed = (0..6).filter(is_busy).all(|at| after[at] == before[at]);
    site.assert_unless_stalled(have_stayed, format_args!("a busy address moved: {before:?} {after:?}"));
    site.assert_unless_stalled(clients.iter_mut().all(|client| client.echoes(10)), "a connection has ended");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn address_of_another_machine_is_left_to_it_and_wrong_addresses_are_explained() {
    let Some(site) = Site::start("eoth", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    site.lab().expect_problems(&["ADDRESS_IN_USE"]);
    let ([v4, v6], _server) = (Lan::addresses(80), Server::start(&site.container("h1").view));
    let other = site.lan.add_machine(site.lab(), "other", 80).unwrap();
    site.serve("h1", "web");
    let (witness, began) = (Witness::start(&site.outside, v4), Instant::now());
    let publish = format!("service set web --public {v4},{v6}");
    site.assert_elected("h1", &publish, |said| said.matches("02:00:00:00:00:50 uses it").count() == 2);
    site.serve("h1", "far");
    site.ctl("h1", "service set far --public 198.51.100.80");
    site.problem("h2", "ADDRESS_UNANNOUNCED", |it| it.why.contains("no interface of this host is in its network"));
    site.problem("h3", "ADDRESS_IN_USE", |it| it.why.contains("02:00:00:00:00:50"));
    assert_eq!(witness.answerers(began), [80].into());
    // Containers still reach that machine, also at the service's port.
    let listener = netns::within(other.namespace(), || Ok(TcpListener::bind((v4, 80))?)).unwrap();
    let _call = netns::within(site.container("h2").view.namespace(), || Ok(TcpStream::connect((v4, 80))?)).unwrap();
    listener.set_nonblocking(true).unwrap();
    wait_for("the call to arrive there", LIMIT, || listener.accept().ok()).unwrap();

    site.lan.isolate("other").unwrap();
    let host = site.announcer(v4, 3);
    let (first, _) = witness.next_answer(Instant::now(), None);
    site.assert_unless_stalled(first == number(host), format_args!("{first} answers in place of {host}"));
    site.assert_unless_stalled(Client::soon(&site.outside, (v6, 80)).echoes(10), "no echo");

    // A host with both addresses would hand an idle one over after a few seconds.
    let _busy = Client::soon(&site.outside, (v4, 80));
    let (host, back) = (site.announcer(v4, 3), Instant::now());
    site.lan.rejoin("other").unwrap();
    let (next, _) = witness.next_answer(back, Some(number(host)));
    site.assert_unless_stalled(next == 80, format_args!("{next} answers in place of the other machine"));
    witness.wait_rounds(30);
    within("two machines answering", Duration::from_secs(1), witness.doubled(back));

    for (words, why) in [
        ("service set far --public 10.42.9.9", "belongs to the overlay"),
        ("service set far --public 192.0.2.80", "the public address of web"),
        ("service set far --public 224.0.0.9", "reserved"),
        ("service set far --public-hosts h9", "no member `h9`"),
        ("egress add out --label a=b --address 192.0.2.90,192.0.2.91 --hosts h1", "one of each family"),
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
        let add = |name| ["egress", "add", name, "--label", "a=b", "--address", "192.0.2.90", "--hosts", "h1"];
        let running = ["a", "b", "c", "d"].map(|name| scope.spawn(move || lab.ctl("h1", &add(name)).unwrap()));
        running.map(|rival| rival.join().unwrap())
    });
    let is_told = |it: &&Output| String::from_utf8_lossy(&it.stderr).contains("192.0.2.90 is the egress address of");
    assert_eq!(rivals.iter().filter(|it| it.status.success()).count(), 1, "{rivals:?}");
    assert_eq!(rivals.iter().filter(is_told).count(), 3, "{rivals:?}");
}
