//! Containers that leave with a fixed address.

use overlay_control::api::LocalEdgeRole;
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::{late, within};
use overlay_netns_harness::{netns, ping, run_in, wait_for};
use overlay_tests::refusal::{Answer, Attempt, Denial};
use overlay_tests::{Capture, Lan};
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use crate::edge::site::{Client, HOSTS, LIMIT, OUTSIDE, PORT, Server, Site, number};

fn attach(site: &Site, host: &str, name: &str) -> View {
    let view = site.lab().add_namespace(name).unwrap();
    site.ctl(host, &format!("endpoint add {name} --netns {} --label role=mail", view.namespace()));
    view
}

fn seen_as(view: &View, server: IpAddr) -> Option<IpAddr> {
    Client::connect(view, (server, PORT), LIMIT).map(|client| client.seen_as)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn chosen_containers_have_the_address_from_their_first_packet_and_never_another() {
    let Some(site) = Site::start("eout", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    let (fixed, server, _server) = (Lan::addresses(90), Lan::addresses(OUTSIDE), Server::start(&site.outside));
    let exempt = site.lan.add_machine(site.lab(), "exempt", 101).unwrap();
    let (_exempt, [v4, v6]) = (Server::start(&exempt), fixed);
    site.ctl(
        "h3",
        &format!("egress add mail --label role=mail --address {v4},{v6} --hosts h2 --except 192.0.2.101/32"),
    );
    assert_eq!(fixed.map(|address| site.announcer(address, 1)), ["h2"; 2]);

    let mut chosen = Vec::new();
    for host in ["h1", "h2"] {
        let view = attach(&site, host, &format!("mail{host}"));
        assert_eq!(server.map(|server| seen_as(&view, server)), fixed.map(Some), "on {host}");
        assert!(Client::soon(&view, (server[0], PORT)).echoes(300_000));
        let report = ping(&view, &format!("-c 1 -W {} -s 3000", LIMIT.as_secs()), &server[0].to_string()).unwrap();
        site.assert_unless_stalled(report.is_lossless(), report.text);
        let own = Some(Lan::addresses(number(host))[0]);
        assert_eq!([seen_as(&site.container(host).view, server[0]), seen_as(&view, Lan::addresses(101)[0])], [own; 2]);
        chosen.push(view);
    }
    let trace = format!("trace mailh1 {} --port {PORT}", server[0]);
    site.assert_says("h1", &trace, &["through h2", "out of the overlay, with the source 192.0.2.90"]);

    // A client from outside is answered the way it came.
    let _inside = Server::start(&chosen[0]);
    site.ctl("h1", &format!("nat publish 2525 mailh1:{PORT}"));
    assert_eq!(Client::soon(&site.outside, (Lan::addresses(65)[0], 2525)).seen_as, server[0]);

    // Without its gateway, and also over a restart of its own host, nothing leaves.
    site.lab().stop_daemon("h2").unwrap();
    let openings = || Capture::start_on(site.outside.namespace(), "lan0", is_syn).unwrap();
    let capture = openings();
    site.lab().kill_daemon("h1").unwrap();
    site.lab().start_daemon("h1").unwrap();
    let open = || Attempt::start(chosen[0].namespace(), None, (server[0], PORT).into());
    let attempt = Denial::new(site.lab(), &["h1"], &["no_gateway"]).of(open).unwrap();
    site.problem("h1", "ADDRESS_UNANNOUNCED", |it| it.what.contains("do not reach the outside"));
    assert_ne!(attempt.answer().unwrap(), Some(Answer::Open));
    drop(attempt);
    assert!(site.refused("h1", &format!("trace mailh1 {} --why-not", server[0])).contains("the egress rule mail"));
    assert_eq!(capture.finish().matches, 0);

    // Labels and rules count at once.
    let own = Some(Lan::addresses(65)[0]);
    let capture = openings();
    site.ctl("h1", "endpoint label mailh1 role=other");
    assert_eq!(seen_as(&chosen[0], server[0]), own);
    assert!(capture.finish().matches > 0, "the control");
    site.ctl("h1", "endpoint label mailh1 role=mail");
    site.lab().start_daemon("h2").unwrap();
    assert_eq!(Client::soon(&chosen[0], (server[0], PORT)).seen_as, v4);
    site.ctl("h1", "egress rm mail");
    assert_eq!(seen_as(&chosen[0], server[0]), own);
    let has_table =
        |host: &&str| run_in(&site.lab().view(host).unwrap(), &["nft", "list", "tables"]).unwrap().contains("-edge");
    wait_for("the tables to go", LIMIT, || (!HOSTS.iter().any(has_table)).then_some(())).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn gateway_corrects_open_flows_shields_its_own_ports_and_tells_of_a_split_network() {
    let Some(site) = Site::start("efix", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    site.lab().expect_problems(&["ADDRESS_SPLIT"]);
    let (fixed, server) = (Lan::addresses(90)[0], Lan::addresses(OUTSIDE)[0]);
    let rule = format!("egress add mail --label role=mail --address {fixed} --hosts");
    site.ctl("h1", &format!("{rule} h2"));
    site.announcer(fixed, 1);
    let views = ["h1", "h2"].map(|host| attach(&site, host, &format!("mail{host}")));
    let gateway = site.lab().view("h2").unwrap();
    let socket = |view: &View| {
        let socket = netns::within(view.namespace(), || Ok(UdpSocket::bind(("0.0.0.0", PORT))?)).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        socket
    };
    let [far, near, outside, on_gateway] = [&views[0], &views[1], &site.outside, &gateway].map(socket);
    let await_source = |from: &UdpSocket, source: IpAddr| {
        wait_for(&format!("the flow to come from {source}"), LIMIT, || {
            from.send_to(b"x", (server, PORT)).unwrap();
            outside.recv_from(&mut [0; 8]).ok().filter(|(_, from)| from.ip() == source)
        })
        .unwrap();
    };

    // The worker lets this flow begin before the table is back.
    site.signal("h2", libc::SIGSTOP);
    run_in(&gateway, &["nft", "delete", "table", "inet", "overlay-edge"]).unwrap();
    near.send_to(b"x", (server, PORT)).unwrap();
    site.signal("h2", libc::SIGCONT);
    await_source(&near, fixed);

    // Only the gateway is in this network, so the container's host takes its broadcast address for the outside.
    run_in(&gateway, &["ip", "address", "add", "198.51.100.1/24", "brd", "+", "dev", "lan0"]).unwrap();
    let is_dropped = || {
        far.send_to(b"x", ("198.51.100.255", PORT)).unwrap();
        let chain = run_in(&gateway, &["nft", "list", "chain", "inet", "overlay-edge", "unused"]).unwrap();
        chain.lines().any(|rule| rule.contains("anycast }") && !rule.contains("packets 0 ")).then_some(())
    };
    wait_for("the broadcast to be dropped", LIMIT, is_dropped).unwrap();
    assert!(on_gateway.recv(&mut [0; 8]).is_err());

    // The daemons reach each other over another network.
    site.ctl("h1", &format!("{rule} h2,h3"));
    site.announcer(fixed, 2);
    site.lan.isolate("h3").unwrap();
    let split = site.problem("h1", "ADDRESS_SPLIT", |_| true).what;
    site.assert_unless_stalled(split.contains("h3 and h2"), split);
}

/// Whether an Ethernet frame opens a TCP connection over IPv4.
fn is_syn(frame: &[u8]) -> bool {
    frame.len() >= 54 && frame[12..14] == [8, 0] && frame[23] == 6 && frame[47] == 2
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn connections_outlive_their_gateway_also_if_only_the_server_sends() {
    let Some(site) = Site::start("egw", "ipip") else { return };
    let _logs = site.lab().logs_on_failure();
    let ([fixed, _], server, _server) = (Lan::addresses(90), Lan::addresses(OUTSIDE)[0], Server::start(&site.outside));
    let view = attach(&site, "h1", "mail");
    site.ctl("h1", &format!("egress add mail --label role=mail --address {fixed} --hosts h2,h3"));
    site.announcer(fixed, 2);
    let [mut asking, mut listening] = [(); 2].map(|()| Client::soon(&view, (server, PORT)));
    assert_eq!([asking.seen_as, listening.seen_as], [fixed; 2]);
    assert!(listening.say("talk"));
    let (began, mut heard) = (Instant::now(), 0);
    // Reads until it has caught up with what the server has sent by now.
    let mut catch_up = || {
        let sent = began.elapsed().as_millis() / 60;
        while heard <= sent {
            assert_eq!(listening.hear(), Some(heard.to_string()));
            heard += 1;
        }
    };
    // The second fault brings the connections back to a host that has seen their beginning.
    for is_frozen in [true, false] {
        let host = site.announcer(fixed, 2);
        catch_up();
        let failed = Instant::now();
        if is_frozen {
            site.signal(host, libc::SIGSTOP)
        } else {
            _ = site.lab().kill_daemon(host).unwrap()
        }
        assert_eq!(Client::soon(&view, (server, PORT)).seen_as, fixed);
        let took = failed.elapsed();
        catch_up();
        assert!(asking.echoes(300_000));
        println!("old connections after {:?}", failed.elapsed());
        within("a new connection after the gateway failed", Duration::from_secs(3), took);
        if is_frozen { site.signal(host, libc::SIGCONT) } else { _ = site.lab().start_daemon(host).unwrap() }
    }
    // Also if the container's own host becomes the gateway.
    site.ctl("h1", &format!("egress add mail --label role=mail --address {fixed} --hosts h1"));
    site.await_move(fixed, "h1");
    catch_up();
    assert!(asking.echoes(300_000));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn connection_outlives_the_return_of_a_gateway_that_never_knew_it_was_replaced() {
    let Some(site) = Site::start("eback", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    let ([fixed, _], server, _server) = (Lan::addresses(90), Lan::addresses(OUTSIDE)[0], Server::start(&site.outside));
    let view = attach(&site, "h1", "mail");
    site.ctl("h1", &format!("egress add mail --label role=mail --address {fixed} --hosts h2,h3"));
    // The same host wins each time that both announce, so the second round at the latest cuts that one off.
    for _ in 0..2 {
        let host = site.announcer(fixed, 2);
        let mut client = Client::soon(&view, (server, PORT));
        assert!(client.echoes(10));
        let other = if host == "h2" { "h3" } else { "h2" };
        let announces = |host| site.edge(host).iter().any(|it| it.here == LocalEdgeRole::Announcing);
        site.lan.isolate(host).unwrap();
        // As late as possible, because a host that has noticed its isolation gives way.
        std::thread::sleep(Duration::from_millis(1100));
        site.lab().cut(host).unwrap();
        if announces(other) {
            return late(format_args!("{host} was cut off too late, and may have heard that it was replaced"));
        }
        wait_for("the takeover", LIMIT, || announces(other).then_some(())).unwrap();
        assert!(client.echoes(10));
        site.lan.rejoin(host).unwrap();
        wait_for("one to give way", LIMIT, || (announces(host) != announces(other)).then_some(())).unwrap();
        site.lab().heal(host).unwrap();
        assert!(client.echoes(10), "{host} is back, and announces: {}", announces(host));
    }
}
