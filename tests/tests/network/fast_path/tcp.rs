//! The windows and the end of a connection that the kernel has carried.

use overlay_netns_harness::{Family, wait_for};
use overlay_tests::Outer;
use std::io::{ErrorKind, Read as _};
use std::net::Shutdown;

use crate::fast_path::carriage::assert_carried;
use crate::fast_path::packets::{Tap, Tunnel, segment, send_raw};
use crate::fast_path::pair::{MESSAGE, Pair, Protocol};
use crate::fast_path::site::{self, Site};
use crate::fast_path::{BOTH, LIMIT};

const RST: u8 = 0x04;
const ACK: u8 = 0x10;
/// Further than any window reaches.
const FAR: u32 = 1 << 29;

/// A connection whose windows the kernel has moved far from where the daemons last saw them.
fn moved_on(site: &Site, to: &str, family: Family) -> Pair {
    let pair = Pair::open(site.container("h1c1"), site.container(to), Protocol::Tcp, family);
    assert_carried(site, &["h1", &to[..2]], &pair);
    pair
}

fn refusals(site: &Site) -> Vec<[u64; 3]> {
    BOTH.iter().map(|host| ["tcp_window", "tcp_state", "tcp_reset"].map(|reason| site.drops(host, reason))).collect()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn closed_connection_returns_to_the_daemon_and_ends_in_order() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    for (to, family) in [("h2c1", Family::V4), ("h2c1", Family::V6), ("h1c2", Family::V4)] {
        let (before, pair) = (refusals(&site), moved_on(&site, to, family));
        pair.client.shutdown(Shutdown::Write).unwrap();
        assert_eq!((&pair.server).read(&mut [0]).unwrap(), 0, "{pair}");
        let hosts = ["h1", &to[..2]];
        let carried = hosts.map(|host| site.carried(host));
        assert!((0..10).all(|_| pair.back(LIMIT)), "the other half stays open: {pair}");
        assert_eq!(hosts.map(|host| site.carried(host)), carried, "{pair}");
        pair.server.shutdown(Shutdown::Write).unwrap();
        assert_eq!((&pair.client).read(&mut [0]).unwrap(), 0, "{pair}");
        for host in hosts {
            assert!(site.flow(host, &pair).is_none_or(|flow| !flow.in_kernel && flow.state != "established"));
        }
        assert_eq!(refusals(&site), before, "{pair}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn reset_reaches_the_other_end_and_ends_the_flow() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    for to in ["h2c1", "h1c2"] {
        let pair = moved_on(&site, to, Family::V4);
        pair.exchange();
        let before = refusals(&site);
        // Connecting to no address dissolves a connection with a reset (connect(2)).
        // SAFETY: the address is plain data that outlives the call.
        let dissolved = unsafe {
            let nothing: libc::sockaddr = std::mem::zeroed();
            let socket = std::os::fd::AsRawFd::as_raw_fd(&pair.client);
            libc::connect(socket, &raw const nothing, size_of_val(&nothing) as libc::socklen_t)
        };
        assert_eq!(dissolved, 0);
        assert_eq!((&pair.server).read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        assert!(BOTH.iter().all(|host| !site.is_in_kernel(host, &pair)), "{pair}");
        assert_eq!(refusals(&site), before, "{pair}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn segment_outside_the_windows_is_dropped_on_either_host() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let (client, server) = (site.container("h1c1").view.namespace(), site.container("h2c1").view.namespace());
    for family in [Family::V4, Family::V6] {
        let pair = moved_on(&site, "h2c1", family);
        let tunnel = Tunnel::of(&site, &pair);
        let ports = pair.ends.map(|end| end.port().to_be_bytes()).concat();
        let tap = Tap::start(server, "eth0", &ports);
        pair.exchange();
        let frame = tap.await_frames(1).remove(0);
        let header = Outer::parse(&frame).unwrap().payload;
        let [seq, ack] = [4, 8].map(|at| u32::from_be_bytes(header[at..at + 4].try_into().unwrap()));

        let tap = Tap::start(server, "eth0", b"outside");
        for host in BOTH {
            let send = |packet: Vec<u8>| match *host {
                "h1" => send_raw(client, pair.ends[1].ip(), &[packet]),
                _ => tunnel.send(&site, &packet, 1),
            };
            let before = ["tcp_window", "tcp_reset", "tcp_overtaken"].map(|reason| site.drops(host, reason));
            for numbers in [(seq.wrapping_add(FAR), ack), (seq.wrapping_sub(FAR), ack), (seq, ack.wrapping_add(FAR))] {
                send(segment(&pair, numbers, ACK, b"outside"));
            }
            send(segment(&pair, (seq.wrapping_add(FAR), ack), RST | ACK, b"outside"));
            site.await_drops(host, "tcp_window", before[0] + 1);
            // The other two hold only bytes that the server has acknowledged.
            site.await_drops(host, "tcp_overtaken", before[2] + 2);
            site.await_drops(host, "tcp_reset", before[1] + 1);

            // The control: bytes that the server has had already are inside the windows. The kernel of h2 carries them; that of
            // h1 leaves what a raw socket sends to the daemon, which checks it against the windows that the kernel has moved.
            let inside = Tap::start(server, "eth0", b"inside");
            wait_for("a repeated segment to pass", LIMIT, || {
                let before = site.flow(host, &pair).unwrap().packets;
                let carried = site.carried(host);
                send(segment(&pair, (seq.wrapping_sub(MESSAGE as u32), ack), ACK, b"inside"));
                let is_carried = *host == "h1" || site.carried(host) > carried;
                (site.flow(host, &pair).unwrap().packets > before && is_carried).then_some(())
            })
            .unwrap();
            inside.await_frames(1);
        }
        site.await_kernel(BOTH, &pair);
        site.flush();
        assert_eq!(tap.finish().len(), 0, "segments outside the windows arrived: {pair}");
    }
}
