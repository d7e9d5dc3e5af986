//! What takes a permission away ends the flow in the kernel before the command answers.

use overlay_control::api::{Request, Response};
use overlay_netns_harness::timing::within;
use overlay_netns_harness::{Family, netns, wait_for};
use overlay_tests::{hold_much, udp_socket};
use socket2::Socket;
use std::net::{SocketAddr, UdpSocket};
use std::time::Instant;

use crate::fast_path::packets::Tap;
use crate::fast_path::pair::{KINDS, Pair, Protocol, assert_all_cut, fresh_port, hears, receive};
use crate::fast_path::site::{self, Site};
use crate::fast_path::{BOTH, GRACE, LIMIT, MOMENT};

/// More flows than a command reviews by itself.
const MANY: u64 = 600;

/// Checks that both hosts count each packet of a flow before they list it, however many flows their kernels carry.
fn assert_counted_at_once(site: &Site, pair: &Pair) {
    for host in BOTH.repeat(5) {
        let packets = || site.flow(host, pair).map(|flow| flow.packets + flow.reply_packets).unwrap();
        let before = packets();
        pair.exchange();
        assert_eq!(packets() - before, 2, "{host} shows stale counters of {pair}: {:?}", site.flow(host, pair));
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn changed_policy_ends_the_flows_that_it_forbids_and_no_others() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let kept = site.carried_pair(Protocol::Udp);
    for (host, to) in [("h1", "h2c1"), ("h2", "h2c1"), ("h1", "h1c2")] {
        let pairs = KINDS.map(|(protocol, family)| site.carried_between("h1c1", to, protocol, family));
        site.apply(host, &pairs.each_ref().map(|pair| pair.rule("deny")));
        assert_all_cut(&pairs.each_ref(), &format!("although {host} forbids it"), || site.flush());
        site.await_kernel(BOTH, &kept);
        site.apply(host, &[]);
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn changed_policy_ends_hundreds_of_flows_at_once_and_the_others_return() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    let (from, to) = (site.container("h1c1"), site.container("h2c1"));
    let kept = site.carried_pair(Protocol::Udp);
    for host in BOTH {
        let target = SocketAddr::new(to.v4.into(), fresh_port());
        let server = udp_socket(to.view.namespace(), target).unwrap();
        hold_much(&server).unwrap();
        server.set_read_timeout(Some(LIMIT)).unwrap();
        let bind = || (0..MANY).map(|_| Ok(UdpSocket::bind((from.v4, fresh_port()))?)).collect();
        let clients: Vec<UdpSocket> = netns::within(from.view.namespace(), bind).unwrap();
        let before = site.carried(host);
        wait_for("the kernel to carry all flows", LIMIT, || {
            for client in &clients {
                client.set_read_timeout(Some(LIMIT)).unwrap();
                client.send_to(b"question", target).unwrap();
                server.send_to(b"answer", server.recv_from(&mut [0; 8]).unwrap().1).unwrap();
                let drops = || BOTH.iter().map(|host| site.status(host).unwrap().drops).collect::<Vec<_>>();
                assert!(
                    client.recv(&mut [0; 8]).is_ok(),
                    "no answer at {client:?}, before {host} forbids it: {:?}",
                    drops()
                );
            }
            let now = site.fast_path(host);
            (now.flows >= MANY && now.packets - before >= 4 * MANY).then_some(())
        })
        .unwrap();
        assert_counted_at_once(&site, &kept);

        let rules = [format!("deny udp/{} from any to any", target.port()), format!("deny udp from {} to any", to.v4)];
        site.apply(host, &rules);
        // The newest flows are the last that a review would come to.
        for client in clients.iter().rev() {
            client.send_to(b"late", target).unwrap();
            server.send_to(b"late", client.local_addr().unwrap()).unwrap();
        }
        site.flush();
        assert_eq!(receive(&Socket::from(server), MOMENT), None, "{host} lets a question pass");
        for client in &clients {
            client.set_nonblocking(true).unwrap();
            assert!(client.recv(&mut [0; 8]).is_err(), "{host} lets an answer pass");
        }
        site.await_kernel(BOTH, &kept);
        assert!(site.fast_path(host).flows < MANY);
        site.apply(host, &[]);
        BOTH.iter().for_each(|host| drop(site.ctl(host, &format!("flow kill --port {}", target.port()))));
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn killed_flow_leaves_the_kernel_at_once() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let kill = |host: &str, pair: &Pair| {
        let answer = site.ask(host, Request::FlowKill { selector: pair.selector() }).unwrap();
        assert_eq!(answer, Response::Killed { count: 1 });
    };
    for host in BOTH {
        // The server may only answer, so its datagrams pass by the flow alone.
        site.apply(host, &[format!("deny udp from {} to any", site.container("h2c1").v4)]);
        let (killed, kept) = (site.carried_pair(Protocol::Udp), site.carried_pair(Protocol::Udp));
        kill(host, &killed);
        let answer = killed.say(&killed.server).unwrap();
        site.flush();
        assert!(!hears(&killed.client, answer, MOMENT), "an answer passes {host} without a flow");
        kept.exchange();
        assert!(site.is_in_kernel(host, &kept));

        // A daemon that has just started takes a connection up again in mid-stream, so the kernel's counter has to tell.
        let connection = site.carried_pair(Protocol::Tcp);
        let before = site.carried(host);
        kill(host, &connection);
        (0..5).for_each(|_| assert!(connection.say(&connection.client).is_some()));
        let carried = site.carried(host) - before;
        assert!(carried <= 1, "{host} carried {carried} packets, and only one delayed acknowledgement was due");
        site.apply(host, &[]);
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn revoked_host_is_cut_off_before_the_command_answers() {
    let Some(site) = site::certified("fastrevoke") else { return };
    site.lab.expect_error("an authority revoked this host");
    let pairs = KINDS.map(|(protocol, family)| site.carried_between("h1c1", "h2c1", protocol, family));
    // The kernel of h2 carries on, as that of a host would that does not obey.
    let killed = Instant::now();
    site.lab.kill_daemon("h2").unwrap();
    pairs.iter().for_each(Pair::exchange);
    site.ctl("h1", "cert revoke h2");
    assert_all_cut(&pairs.each_ref(), "although h2 is revoked", || {
        within("from the kill to the packets", GRACE, killed.elapsed());
        site.drain("h1");
    });
    assert_eq!(site.fast_path("h1").flows, 0);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn peer_that_is_moved_to_wireguard_gets_nothing_more_in_clear() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    let pair = site.carried_between("h1c1", "h2c1", Protocol::Udp, Family::V4);
    let tap = Tap::start(&site.namespace("sw"), "h1", b"legible");
    pair.client.send(b"legible before").unwrap();
    tap.await_frames(1);
    site.ctl("h1", "peer set h2 encapsulation=wireguard");
    pair.client.send(b"legible after").unwrap();
    site.await_peers("wireguard");
    site.assert_by_daemon("h1", &pair, "although it is to be encrypted");
    let in_clear = tap.finish().len();
    site.ctl("h1", "peer set h2 encapsulation=config");
    assert_eq!(in_clear, 1, "only the datagram from before the change may be legible");
    site.await_kernel(BOTH, &pair);
}
