//! AES-256-GCM between members: switching, take-overs, lanes with their ports, relays and revocation.

use anyhow::{Context as _, Result};
use overlay_netns_harness::Nat::Symmetric;
use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Pings, nft, wait_for};
use overlay_tests::cipher::{agree_on, ask_for, await_use};
use overlay_tests::reach::Sites;
use overlay_tests::{Capture, Outer, Overlay, can_make_namespaces, lab_name};
use overlay_wire::Cipher::{Aes256Gcm, ChaCha20Poly1305};
use overlay_wire::lanes::{DataHeader, SourcePort};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

const BOTH: [&str; 2] = ["h1", "h2"];

fn start(subject: &str) -> Option<Overlay> {
    can_make_namespaces(subject).then_some(())?;
    let (binaries, hosts) = (Binaries::for_tests().unwrap(), HostSpec::numbered(2));
    let with_lanes = |cluster: &mut overlay_netns_harness::Cluster| cluster.overlay = "workers = 3\n".to_owned();
    Some(Overlay::start(&lab_name(subject), binaries, &hosts, 1, "wireguard", with_lanes).unwrap())
}

fn await_fallback(lab: &Lab, host: &str, why: &str) -> Result<()> {
    let is_shown =
        || lab.status(host).ok()?.fallbacks.into_iter().find(|it| it.code == "AES_UNUSED" && it.why.contains(why));
    wait_for(why, MAX_WAIT, is_shown)?;
    Ok(())
}

/// Has the switch drop the UDP datagrams that match; none for an empty text.
fn block(lab: &Lab, matches: &str) -> Result<()> {
    let rule = if matches.is_empty() { String::new() } else { format!("meta l4proto udp {matches} drop") };
    let chain = format!("chain f {{\n type filter hook forward priority -1;\n {rule}\n }}");
    nft(
        lab.switch().namespace(),
        &format!("table inet block {{ }}\ndelete table inet block\ntable inet block {{\n {chain}\n}}"),
    )
}

/// Sends verified bytes from the container of h1 to that of h2, over a new connection of each family.
fn stream(overlay: &Overlay) -> Result<()> {
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    for address in [(to.v4, 0).into(), (to.v6, 0).into()] {
        let server = Server::start(to.view.namespace(), address)?;
        load::send(from.view.namespace(), server.address(), Amount::Bytes(1 << 20), Content::Verified)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn switching_and_take_overs_lose_no_packet_and_the_commands_name_the_cipher() -> Result<()> {
    let Some(overlay) = start("aessw") else { return Ok(()) };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let [from, to] = ["h1c1", "h2c1"].map(|name| overlay.container(name));
    assert!(overlay.passes("h1c1", to.v4.into()));
    let mut pings = Pings::start(&from.view, "-i 0.01 -W 20", &to.v4.to_string())?;
    ask_for(lab, "h1", Aes256Gcm)?;
    await_fallback(lab, "h1", "does not ask")?;
    await_use(lab, &BOTH, ChaCha20Poly1305)?;
    ask_for(lab, "h2", Aes256Gcm)?;
    await_use(lab, &BOTH, Aes256Gcm)?;
    for words in ["status", "peer list", "peer show h2", &format!("trace {} {}", from.v4, to.v4)] {
        let said = String::from_utf8(lab.ctl("h1", &words.split(' ').collect::<Vec<_>>())?.stdout)?;
        assert!(said.contains("aes-256-gcm") && !said.contains("AES_UNUSED"), "{words}: {said}");
    }
    for host in BOTH {
        lab.take_over(host)?;
        await_use(lab, &BOTH, Aes256Gcm)?;
        pings.wait_for_more(20)?;
    }
    for cipher in [ChaCha20Poly1305, Aes256Gcm] {
        ask_for(lab, "h2", cipher)?;
        await_use(lab, &BOTH, cipher)?;
        pings.wait_for_more(20)?;
    }
    let pings = pings.stop()?;
    assert!(
        pings.lost.is_empty(),
        "{:?} of {}: {:?}",
        pings.lost,
        pings.sent,
        BOTH.map(|it| lab.status(it).unwrap().drops)
    );

    lab.kill_daemon("h2")?;
    lab.start_daemon("h2")?;
    await_use(lab, &BOTH, Aes256Gcm)?;
    stream(&overlay)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn lanes_get_ports_of_their_own_and_give_way_to_firewalls() -> Result<()> {
    let Some(overlay) = start("aesln") else { return Ok(()) };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    agree_on(lab, &BOTH, Aes256Gcm)?;
    let seen = Arc::new(Mutex::new(BTreeSet::new()));
    let (noted, port) =
        (Arc::clone(&seen), |outer: &Outer<'_>| Some((outer.udp()?.0, DataHeader::parse(outer.udp()?.2)?)));
    let capture = Capture::start_on(lab.view("h2")?.namespace(), "eth0", move |frame| {
        let found = Outer::parse(frame).filter(|_| frame.len() > 1000).as_ref().and_then(port);
        found.is_some_and(|(port, it)| noted.lock().unwrap().insert((it.lane, it.port == SourcePort::Own, port)))
    })?;
    // Flows that keep their workers land in all lanes. The first lane has no port of its own.
    let are_spread = || {
        stream(&overlay).unwrap();
        let seen = seen.lock().unwrap();
        (0..3).all(|lane| seen.iter().any(|it| (it.0, it.1) == (lane, lane > 0))).then_some(())
    };
    wait_for("packets in every lane", 2 * MAX_WAIT, are_spread).with_context(|| format!("{seen:?}"))?;
    capture.finish();
    let seen = seen.lock().unwrap().clone();
    assert!(seen.iter().all(|(_, is_own, port)| *is_own == (*port != 51821)), "{seen:?}");
    let lanes_of = |port| seen.iter().filter(|it| it.2 == port).count();
    assert!(seen.iter().all(|(_, is_own, port)| !is_own || lanes_of(*port) == 1), "{seen:?}");
    assert!(overlay.peer("h2", "h1")?.endpoint.unwrap().ends_with(":51821"));
    for reason in ["wireguard_authentication", "wireguard_replay", "inner_malformed"] {
        assert_eq!(overlay.drops("h2", reason), 0, "{reason}");
    }

    block(lab, "udp sport != 51821")?;
    (0..4).try_for_each(|_| stream(&overlay))?;
    wait_for("the ports to be given up", MAX_WAIT, || {
        overlay.peer("h1", "h2").ok()?.source_ports.filter(|it| *it == 1)
    })?;

    // This one passes only WireGuard's own packets from h1, whose probes are still answered.
    block(lab, "iifname \"h1\" @th,64,8 5")?;
    await_fallback(lab, "h1", "no key is confirmed")?;
    stream(&overlay)?;
    block(lab, "")?;
    await_use(lab, &BOTH, Aes256Gcm)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn aes_passes_routers_and_a_relay_that_does_not_ask_for_it_and_ends_on_revocation() -> Result<()> {
    if !can_make_namespaces("aesrl") {
        return Ok(());
    }
    let hosts = Sites::behind(&[None, Some(Symmetric), Some(Symmetric)]);
    let sites = Sites::standby("aesrl", Binaries::for_tests()?, &hosts, |_| Ok(()))?.gather()?;
    let (lab, _logs) = (sites.lab(), sites.lab().logs_on_failure());
    sites.await_traffic()?;
    agree_on(lab, &["h2", "h3"], Aes256Gcm)?;
    // Behind the Ethernet, IPv4, UDP and relay headers.
    let is_relayed = |frame: &[u8]| frame.get(42) == Some(&0x30) && frame.get(62) == Some(&5) && frame.len() > 1000;
    let capture = Capture::start_on(lab.view("h1")?.namespace(), "eth0", is_relayed)?;
    sites.stream(["h2", "h3"], Amount::Bytes(1 << 20), Content::Verified)?;
    assert!(capture.finish().matches > 0);
    agree_on(lab, &["h1", "h2", "h3"], Aes256Gcm)?;
    for ends in [["h1", "h2"], ["h2", "h1"]].repeat(3) {
        sites.stream(ends, Amount::Bytes(1 << 20), Content::Verified)?;
    }

    lab.expect_error("an authority revoked this host");
    lab.expect_problems(&["REVOKED", "ALONE"]);
    lab.ctl_ok("h1", &["cert", "revoke", "h2"])?;
    wait_for("h1 to forget h2", MAX_WAIT, || sites.cluster.peer("h1", "h2").is_none().then_some(()))?;
    assert!(sites.cluster.is_cut_off("h2", "h1")?);
    Ok(())
}
