//! WireGuard in several sessions: order, replays, rekeying, take-overs, relays and revocation.

mod ports;
mod traffic;

use anyhow::Result;
use overlay_netns_harness::Nat::Symmetric;
use overlay_netns_harness::load::{Amount, Content};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, CONFIG_PATH, HostSpec, Lab, nft, run_in, timing, wait_for};
use overlay_tests::reach::Sites;
use overlay_tests::{Capture, Outer, Overlay, can_make_namespaces, lab_name, udp_socket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::workers::turns;
use traffic::Traffic;

const BOTH: [&str; 2] = ["h1", "h2"];
const WORKERS: usize = 3;
/// The size of a sealed message about lanes.
const LANE_MESSAGE_BYTES: usize = 192;

fn start(subject: &str) -> Option<Overlay> {
    can_make_namespaces(subject).then_some(())?;
    let binaries = Binaries::for_tests().unwrap();
    let overlay = Overlay::start(&lab_name(subject), binaries, &HostSpec::numbered(2), 1, "wireguard", |cluster| {
        cluster.overlay = format!("workers = {WORKERS}\n");
    })
    .unwrap();

    // One path only, since a move to another one may reorder packets.
    for host in overlay.lab.hosts() {
        run_in(host.view(), &["ip", "-6", "address", "flush", "dev", "eth0"]).unwrap();
    }
    assert!(overlay.passes("h1c1", overlay.container("h2c1").v4.into()));
    Some(overlay)
}

/// Has the link of h2 join datagrams, as a network card does.
fn join_datagrams(lab: &Lab) -> Result<()> {
    run_in(&lab.switch(), &["ethtool", "-K", "h2", "tso", "off", "tx-udp-segmentation", "off"])?;
    run_in(&lab.view("h2")?, &["ethtool", "-K", "eth0", "gro", "on"])?;
    run_in(&lab.view("h2")?, &["sh", "-c", "echo 200000 >/sys/class/net/eth0/gro_flush_timeout"])?;
    Ok(())
}

fn await_sessions(overlay: &Overlay) -> Result<()> {
    let are_open = || overlay.peer("h1", "h2").ok()?.lane_sessions.filter(|count| *count == WORKERS);
    wait_for("a session for each lane", MAX_WAIT, are_open)?;
    Ok(())
}

fn assert_none_refused(overlay: &Overlay) {
    for host in BOTH {
        for reason in ["wireguard_authentication", "inner_malformed"] {
            assert_eq!(overlay.drops(host, reason), 0, "{host}: {reason}");
        }
        // Workers that share a session wait only 200 ms for one that has no processor.
        let too_old = overlay.drops(host, "wireguard_replay");
        assert!(too_old == 0 || !timing::is_quiet("a worker may have starved"), "{host}: {too_old} were too old");
    }
}

/// Only an overloaded receiver may drop datagrams, after it has opened them.
fn assert_lossless(overlay: &Overlay, lost: u64) {
    assert!(lost <= overlay.drops("h2", "share"), "{lost}: {:?}", BOTH.map(|host| overlay.status(host).unwrap().drops));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn busy_pair_uses_all_workers_and_keeps_each_flow_in_order_behind_receive_offload() -> Result<()> {
    let Some(overlay) = start("lnord") else { return Ok(()) };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    join_datagrams(lab)?;
    assert_eq!(overlay.peer("h1", "h2")?.lane_sessions, None);

    let before = turns(&overlay, "h2");
    let traffic = Traffic::start(&overlay, "h1c1", "h2c1")?;
    await_sessions(&overlay)?;
    let are_all_busy = || turns(&overlay, "h2").iter().all(|(worker, now)| now - before[worker] >= 300).then_some(());
    wait_for("packets at every worker of the receiver", MAX_WAIT, are_all_busy)?;
    let shown = lab.ctl_ok("h1", &["peer", "show", "h2"])?;
    assert!(shown.contains("chacha20-poly1305, in 3 parallel sessions"), "{shown}");

    let outcome = traffic.stop()?;
    assert_eq!(outcome.out_of_order, 0);
    assert_lossless(&overlay, outcome.lost);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn lanes_end_where_the_receiver_cannot_keep_them_apart() -> Result<()> {
    let Some(overlay) = start("lnttl") else { return Ok(()) };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    join_datagrams(lab)?;
    let traffic = Traffic::start(&overlay, "h1c1", "h2c1")?;
    await_sessions(&overlay)?;

    let chain = "chain f { type filter hook forward priority -1; ip ttl set 64; }";
    nft(lab.switch().namespace(), &format!("table ip rewrite {{\n{chain}\n}}"))?;
    wait_for("the sessions to end", MAX_WAIT, || overlay.peer("h1", "h2").ok()?.lane_sessions.is_none().then_some(()))?;
    traffic.stop()?;

    assert_eq!(Traffic::start(&overlay, "h1c1", "h2c1")?.stop()?.out_of_order, 0);
    assert_eq!(overlay.peer("h1", "h2")?.lane_sessions, None);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn replayed_handshakes_and_packets_leave_sessions_and_address_as_they_are() -> Result<()> {
    let Some(overlay) = start("lnrep") else { return Ok(()) };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let recorded = Arc::new(Mutex::new(Vec::<Vec<u8>>::new()));
    let recording = Arc::clone(&recorded);
    let target = lab.host("h2")?.underlay_v4();
    let capture = Capture::start_on(lab.view("h2")?.namespace(), "eth0", move |frame| {
        let outer = Outer::parse(frame).filter(|outer| outer.target == target);
        let Some((_, _, datagram)) = outer.as_ref().and_then(Outer::udp) else { return false };
        let mut recording = recording.lock().unwrap();
        let is_wanted = match datagram {
            [1, 0, 0, 0, ..] => true,
            [4, 0, 0, 0, ..] if datagram.len() == LANE_MESSAGE_BYTES => true,
            // One packet in a lane's session.
            [4, 0, 0, 0, ..] => datagram.len() == 80 && datagram[14] != 0 && recording.len() < 100,
            _ => false,
        };
        if is_wanted {
            recording.push(datagram.to_vec());
        }
        is_wanted
    })?;

    // The successor begins a main session.
    lab.take_over("h1")?;
    let traffic = Traffic::start(&overlay, "h1c1", "h2c1")?;
    await_sessions(&overlay)?;
    traffic.wait_for_more()?;
    capture.finish();
    let recorded = recorded.lock().unwrap();
    for len in [148, LANE_MESSAGE_BYTES, 80] {
        assert!(recorded.iter().any(|datagram| datagram.len() == len), "none of {len} bytes");
    }
    traffic.wait_for_more()?;

    let refused = || overlay.drops("h2", "wireguard_replay") + overlay.drops("h2", "wireguard_handshake");
    let expected = refused() + recorded.len() as u64;
    let stranger = udp_socket(lab.view("h1")?.namespace(), ([0, 0, 0, 0], 0).into())?;
    for datagram in recorded.iter() {
        stranger.send_to(datagram, (target, 51821))?;
    }
    wait_for("every replay to be refused", MAX_WAIT, || (refused() >= expected).then_some(()))?;

    assert!(overlay.peer("h2", "h1")?.endpoint.unwrap().ends_with(":51821"));
    assert_eq!(overlay.peer("h1", "h2")?.lane_sessions, Some(WORKERS));
    let outcome = traffic.stop()?;
    assert_eq!(outcome.out_of_order, 0);
    assert_lossless(&overlay, outcome.lost);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rekeying_after_two_minutes_loses_and_reorders_nothing() -> Result<()> {
    let Some(overlay) = start("lnkey") else { return Ok(()) };
    let _logs = overlay.lab.logs_on_failure();
    let age_ms = || overlay.peer("h1", "h2").ok()?.handshake_age_ms;
    wait_for("an old session", Duration::from_secs(120) + MAX_WAIT, || age_ms().filter(|age| *age > 110_000))?;

    let traffic = Traffic::start(&overlay, "h1c1", "h2c1")?;
    await_sessions(&overlay)?;
    wait_for("a new session", MAX_WAIT, || age_ms().filter(|age| *age < 100_000))?;
    await_sessions(&overlay)?;

    let outcome = traffic.stop()?;
    assert_eq!(outcome.out_of_order, 0);
    assert_lossless(&overlay, outcome.lost);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn take_overs_lose_nothing_and_sessions_return_also_after_a_crash() -> Result<()> {
    let Some(overlay) = start("lntake") else { return Ok(()) };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let traffic = Traffic::start(&overlay, "h1c1", "h2c1")?;
    await_sessions(&overlay)?;
    for host in ["h2", "h1"] {
        lab.take_over(host)?;
        await_sessions(&overlay)?;
    }
    assert_lossless(&overlay, traffic.stop()?.lost);

    lab.kill_daemon("h2")?;
    lab.start_daemon("h2")?;
    wait_for("a ping", MAX_WAIT, || overlay.reaches("h1c1", overlay.container("h2c1").v4.into()).then_some(()))?;
    let traffic = Traffic::start(&overlay, "h1c1", "h2c1")?;
    await_sessions(&overlay)?;
    assert_lossless(&overlay, traffic.stop()?.lost);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn sessions_pass_routers_and_a_relay_and_end_on_revocation() -> Result<()> {
    if !can_make_namespaces("lnrel") {
        return Ok(());
    }
    let hosts = Sites::behind(&[None, Some(Symmetric), Some(Symmetric)]);
    let sites = Sites::standby("lnrel", Binaries::for_tests()?, &hosts, |lab| {
        lab.hosts().iter().try_for_each(|host| Ok(std::fs::write(host.path(CONFIG_PATH), "[overlay]\nworkers = 2\n")?))
    })?
    .gather()?;
    let lab = sites.lab();
    let _logs = lab.logs_on_failure();
    sites.await_traffic()?;
    assert_eq!(sites.relay("h2", "h3").as_deref(), Some("h1"));

    for to in ["h3", "h1"] {
        wait_for("several sessions", 2 * MAX_WAIT, || {
            let sessions = sites.cluster.peer("h2", to)?.lane_sessions;
            sites.stream(["h2", to], Amount::Bytes(2 << 20), Content::Verified).unwrap();
            sessions.filter(|count| *count >= 2)
        })?;
    }

    lab.expect_error("an authority revoked this host");
    lab.expect_problems(&["REVOKED", "ALONE"]);
    lab.ctl_ok("h1", &["cert", "revoke", "h2"])?;
    for host in ["h1", "h3"] {
        wait_for("h2 to be forgotten", MAX_WAIT, || sites.cluster.peer(host, "h2").is_none().then_some(()))?;
    }
    assert!(sites.cluster.is_cut_off("h2", "h1")?);
    assert!(!sites.cluster.reaches("h2c1", "h3c1"));
    Ok(())
}
