//! What the kernel carries is counted as if the daemon had carried it.

use overlay_netns_harness::timing::within;
use overlay_netns_harness::wait_for;
use std::time::{Duration, Instant};

use crate::fast_path::pair::{MESSAGE, Protocol};
use crate::fast_path::site;
use crate::fast_path::{BOTH, LIMIT};

/// Datagrams of the client, and of the server.
const SENT: [u64; 2] = [300, 100];
/// Bytes of each, with the headers of IPv4 and UDP.
const PACKET: u64 = 28 + MESSAGE as u64;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn packets_in_the_kernel_count_for_their_flow_their_peer_and_the_host() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let pair = site.carried_pair(Protocol::Udp);
    for (host, other, [out, back]) in [("h1", "h2", [0, 1]), ("h2", "h1", [1, 0])] {
        let accepted =
            |way: &str| site.metric(host, &format!("overlay_filter_accepted_bytes_total{{direction=\"{way}\"}}"));
        let look = || {
            let flow = site.flow(host, &pair).unwrap();
            let peer = site.peer(host, other).unwrap();
            let exact = [flow.packets, flow.reply_packets, flow.bytes, flow.reply_bytes];
            let peer = [peer.tx_packets, peer.rx_packets, peer.tx_bytes, peer.rx_bytes];
            (site.carried(host), exact, [&peer[..], &[accepted("outbound"), accepted("inbound")]].concat())
        };
        let sent = SENT.map(|count| count + 1);
        let (packets, bytes) = ([sent[out], sent[back]], [sent[out] * PACKET, sent[back] * PACKET]);
        let least = [packets, bytes, bytes].concat();
        let grown = |before: &[u64], after: &[u64]| after.iter().zip(before).map(|(a, b)| a - b).collect::<Vec<_>>();
        let mut got = Vec::new();
        let counted = wait_for("the kernel to carry every packet, and each to count once", LIMIT, || {
            let before = look();
            for _ in 0..SENT[1] {
                assert!((0..SENT[0] / SENT[1]).all(|_| pair.forth(LIMIT)));
                assert!(pair.back(LIMIT));
            }
            let last = Instant::now();
            pair.exchange();
            let after = look();
            (after.0 - before.0 == SENT[0] + SENT[1] + 2).then_some(())?;
            assert_eq!(grown(&before.1, &after.1), [sent[0], sent[1], sent[0] * PACKET, sent[1] * PACKET], "{host}");
            got = grown(&before.2, &after.2);
            assert!(
                got.iter().zip(&least).all(|(got, least)| got >= least),
                "{host}: {got:?}, and {least:?} were sent"
            );
            // Probes count too, and the long ones of a path check can spoil a try. What counts twice spoils every try.
            got.iter().zip(&least).all(|(got, least)| *got < 2 * least).then_some(last)
        });
        let (last, _) = counted.unwrap_or_else(|error| panic!("{error}: {host}: {got:?}, and {least:?} were sent"));
        // The flow's timeout runs from its last packet, give or take a tick of the table's clock.
        let idle = Duration::from_millis(site.flow(host, &pair).unwrap().idle_ms);
        within("the lag of the flow's clock", Duration::from_secs(1), idle.saturating_sub(last.elapsed()));
    }
    for host in BOTH {
        let status = site.fast_path(host);
        assert_eq!((status.enabled, status.reason, status.flows), (true, None, 1));
        let shown = ["enabled", "flows", "limit_flows", "packets_total"]
            .map(|name| site.metric(host, &format!("overlay_fast_path_{name}")));
        assert_eq!(shown, [1, 1, status.limit, status.packets]);
        assert!(site.ctl(host, "status").contains("1 flow in the kernel"));
        assert!(site.ctl(host, &format!("flow list --port {}", pair.ends[1].port())).contains("kernel"));
    }
}
