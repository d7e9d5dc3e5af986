//! Hosts with several addresses, hosts that move, and hosts behind NATs.

use overlay_control::api::{ControlState, DataState, FindingStatus};
use overlay_netns_harness::timing::{self, MAX_WAIT, late, within};
use overlay_netns_harness::{Binaries, HostSpec, Nat, ip, nft, wait_for};
use overlay_tests::silence::misses;
use overlay_tests::{Overlay, can_make_namespaces, lab_name};
use overlay_wire::Encapsulation;
use std::net::IpAddr;
use std::time::{Duration, Instant};

const PORT: u16 = 51821;
/// The longest pause between two probes of a preferred address. It is `RETURN_PAUSE` in the routing crate.
const RETURN_PAUSE: Duration = Duration::from_secs(60);
/// How long a return to the preferred address may take. One probe may be lost.
const RETURNED: Duration = RETURN_PAUSE.saturating_mul(2).saturating_add(MAX_WAIT);
/// How soon another address carries the packets.
const FAILOVER: Duration = Duration::from_secs(10);

/// Hosts with one container each.
fn start(subject: &str, hosts: &[HostSpec], encapsulation: &str) -> Option<Overlay> {
    can_make_namespaces(subject).then(|| {
        Overlay::start(&lab_name(subject), Binaries::for_tests().unwrap(), hosts, 1, encapsulation, |it| {
            it.finds_addresses = true
        })
        .unwrap()
    })
}

/// The control of a cut. On a busy machine the hosts can find another way before the echo is sent.
fn expect_cut(overlay: &Overlay) {
    if reaches(overlay, "h1c1", "h2c1") {
        late("an echo passed right after the cut");
    }
}

/// Whether a host has found another way before it took a member for down. A stall of some seconds looks like a failure.
fn has_kept_its_members(overlay: &Overlay, host: &str) -> bool {
    let has_lost_one = overlay.lab.log(host).unwrap().contains("member-down");
    if has_lost_one {
        late(format_args!("{host} took a member for down"));
    }
    !has_lost_one
}

fn endpoint(overlay: &Overlay, at: &str, of: &str) -> Option<String> {
    overlay.peer(at, of).ok()?.endpoint
}

fn reaches(overlay: &Overlay, from: &str, to: &str) -> bool {
    overlay.reaches(from, IpAddr::V4(overlay.container(to).v4))
}

fn wait_reaches(overlay: &Overlay, from: &str, to: &str) -> Duration {
    wait_for(&format!("{from} to reach {to}"), MAX_WAIT, || reaches(overlay, from, to).then_some(())).unwrap().1
}

/// Drops IPv4 in the switch until it is rolled back.
struct Ipv4Cut(String);

impl Ipv4Cut {
    /// `matched` says what of it, in the words of nft; nothing: all.
    fn make(overlay: &Overlay, matched: &str) -> Ipv4Cut {
        let switch = overlay.lab.switch().namespace().to_owned();
        let hook = "type filter hook forward priority -10; policy accept;";
        nft(&switch, &format!("table ip test_cut {{\n chain f {{\n {hook}\n {matched} drop\n }}\n}}\n")).unwrap();
        Ipv4Cut(switch)
    }
}

impl Drop for Ipv4Cut {
    fn drop(&mut self) {
        if let Err(error) = nft(&self.0, "delete table ip test_cut") {
            eprintln!("{error:#}");
        }
    }
}

/// Two hosts with an address of each family: the second takes over, and the first is returned to.
fn falls_over(overlay: &Overlay, encapsulation: Encapsulation) {
    let plain = encapsulation != Encapsulation::Wireguard;
    let place = |address: String| if plain { address } else { format!("{address}:{PORT}") };
    let [h1, h2] = [0, 1].map(|index| &overlay.lab.hosts()[index]);
    let (v4, v6) = (place(h2.underlay_v4().to_string()), {
        let ip = h2.underlay_v6();
        place(if plain { ip.to_string() } else { format!("[{ip}]") })
    });
    let all = overlay.peer("h1", "h2").unwrap().endpoints;
    assert!(all.contains(&format!("{}:{PORT}", h2.underlay_v4())), "{all:?}");
    wait_for("the second address to be known", MAX_WAIT, || {
        let all = overlay.peer("h1", "h2").ok()?.endpoints;
        all.contains(&format!("[{}]:{PORT}", h2.underlay_v6())).then_some(())
    })
    .unwrap();
    let uses = |wanted: &str| {
        let peer = overlay.peer("h1", "h2").ok()?;
        (peer.endpoint.as_deref() == Some(wanted) && peer.encapsulation == encapsulation).then_some(())
    };
    wait_for("the first address in use", RETURNED, || uses(&v4)).unwrap();
    wait_reaches(overlay, "h1c1", "h2c1");
    let cut = Ipv4Cut::make(overlay, "");
    expect_cut(overlay);
    let took = wait_reaches(overlay, "h1c1", "h2c1");
    within(&format!("{encapsulation}: the change to the other family"), FAILOVER, took);
    wait_reaches(overlay, "h2c1", "h1c1");
    wait_for("the second address in use", MAX_WAIT, || uses(&v6)).unwrap();
    let peer = overlay.peer("h2", "h1").unwrap();
    assert!(peer.endpoint.unwrap().contains(&h1.underlay_v6().to_string()));
    drop(cut);
    wait_for("the return to the first address", RETURNED, || uses(&v4)).unwrap();
    wait_reaches(overlay, "h1c1", "h2c1");
}

fn two_addresses(name: &str, encapsulation: Encapsulation) {
    let kind = encapsulation.to_string();
    let Some(overlay) = start(name, &HostSpec::numbered(2), &kind) else { return };
    let _logs = overlay.lab.logs_on_failure();
    falls_over(&overlay, encapsulation);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn wireguard_goes_on_over_the_other_family() {
    two_addresses("pathswg", Encapsulation::Wireguard);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn gre_goes_on_over_the_other_family() {
    two_addresses("pathsgre", Encapsulation::Gre);
}

/// UDP passes and with it gossip, so only the data path tells that the address in use is no good.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn gre_that_is_dropped_in_one_family_takes_the_other() {
    let Some(overlay) = start("filtered", &HostSpec::numbered(2), "gre") else { return };
    let _logs = overlay.lab.logs_on_failure();
    let [h1, h2] = ["h1", "h2"].map(|name| overlay.lab.host(name).unwrap());
    let uses = |at: &str, of: &str, ip: IpAddr| {
        let peer = overlay.peer(at, of).ok()?;
        let is_there = peer.endpoint == Some(ip.to_string()) && peer.encapsulation == Encapsulation::Gre;
        (is_there && peer.data == DataState::Up).then_some(())
    };
    wait_for("GRE over IPv4", RETURNED, || {
        uses("h1", "h2", h2.underlay_v4().into()).and(uses("h2", "h1", h1.underlay_v4().into()))
    })
    .unwrap();
    wait_for("the second address to be known", MAX_WAIT, || {
        let known = |at: &str, of: &str| overlay.peer(at, of).is_ok_and(|peer| peer.endpoints.len() >= 2);
        (known("h1", "h2") && known("h2", "h1")).then_some(())
    })
    .unwrap();
    let _cut = Ipv4Cut::make(&overlay, "ip protocol gre");
    expect_cut(&overlay);
    wait_for("GRE over IPv6", MAX_WAIT, || {
        uses("h1", "h2", h2.underlay_v6().into()).and(uses("h2", "h1", h1.underlay_v6().into()))
    })
    .unwrap();
    wait_reaches(&overlay, "h1c1", "h2c1");
    wait_reaches(&overlay, "h2c1", "h1c1");
    has_kept_its_members(&overlay, "h1");
}

/// The kernel sends from the first address of the host. Members that reach it at the second alone know it by that.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn gre_leaves_from_the_address_at_which_members_reach_the_host() {
    let Some(overlay) = start("second", &HostSpec::numbered(2), "gre") else { return };
    let _logs = overlay.lab.logs_on_failure();
    let [h1, h2] = ["h1", "h2"].map(|name| overlay.lab.host(name).unwrap());
    let (first, second) = (h1.underlay_v4(), "192.0.2.77");
    for line in [
        format!("-n {} route replace {second}/32 dev h1", overlay.lab.switch().namespace()),
        format!("-n {} addr add {second}/32 dev eth0", h1.view().namespace()),
        // The other family would take over first.
        format!("-n {} addr del {}/128 dev eth0", h1.view().namespace(), h1.underlay_v6()),
    ] {
        ip(&line).unwrap();
    }
    wait_for("h2 to know the second address", MAX_WAIT, || {
        overlay.peer("h2", "h1").ok()?.endpoints.contains(&format!("{second}:{PORT}")).then_some(())
    })
    .unwrap();
    let gossip = |end: &str| format!("ip {end} {first} udp dport {PORT}");
    let _cut = Ipv4Cut::make(&overlay, &format!("{} drop\n {}", gossip("saddr"), gossip("daddr")));
    let uses = |at: &str, of: &str, to: String| {
        let peer = overlay.peer(at, of).ok()?;
        (peer.endpoint == Some(to) && peer.encapsulation == Encapsulation::Gre).then_some(())
    };
    wait_for("GRE with the second address", MAX_WAIT, || {
        uses("h2", "h1", second.to_owned()).and(uses("h1", "h2", h2.underlay_v4().to_string()))
    })
    .unwrap();
    wait_reaches(&overlay, "h1c1", "h2c1");
    wait_reaches(&overlay, "h2c1", "h1c1");
}

/// The second uplink has an address of its own network and, as is needed anywhere, a route by source address.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn second_uplink_of_the_same_family_takes_over() {
    let Some(overlay) = start("uplinks", &HostSpec::numbered(2), "wireguard") else { return };
    let _logs = overlay.lab.logs_on_failure();
    let host = overlay.lab.host("h2").unwrap();
    let (namespace, switch) = (host.view().namespace().to_owned(), overlay.lab.switch().namespace().to_owned());
    let second = "198.51.100.2";
    for line in [
        format!("-n {switch} link add h2b type veth peer name eth1 netns {namespace}"),
        format!("-n {switch} addr add 192.0.2.254/32 dev h2b"),
        format!("-n {switch} link set h2b up"),
        format!("-n {switch} route add {second}/32 dev h2b"),
        format!("-n {namespace} addr add {second}/32 dev eth1"),
        format!("-n {namespace} link set eth1 up"),
        format!("-n {namespace} route add default via 192.0.2.254 dev eth1 onlink table 77"),
        format!("-n {namespace} rule add from {second} lookup 77"),
        // The other family would take over first.
        format!("-n {namespace} addr del {}/128 dev eth0", host.underlay_v6()),
    ] {
        ip(&line).unwrap();
    }
    wait_for("h1 to know the second uplink", MAX_WAIT, || {
        overlay.peer("h1", "h2").ok()?.endpoints.contains(&format!("{second}:{PORT}")).then_some(())
    })
    .unwrap();
    wait_reaches(&overlay, "h1c1", "h2c1");
    overlay.lab.cut("h2").unwrap();
    expect_cut(&overlay);
    let took = wait_reaches(&overlay, "h1c1", "h2c1");
    within("the change to the second uplink", FAILOVER, took);
    wait_reaches(&overlay, "h2c1", "h1c1");
    let v4 = |ip: &str| Some(format!("{ip}:{PORT}"));
    wait_for("the second uplink in use", MAX_WAIT, || (endpoint(&overlay, "h1", "h2") == v4(second)).then_some(()))
        .unwrap();
    overlay.lab.heal("h2").unwrap();
    wait_reaches(&overlay, "h2c1", "h1c1");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_that_changes_its_address_is_followed_and_sessions_go_on() {
    let Some(overlay) = start("moving", &HostSpec::numbered(3), "wireguard") else { return };
    let _logs = overlay.lab.logs_on_failure();
    for other in ["h2c1", "h3c1"] {
        wait_reaches(&overlay, "h1c1", other);
        wait_reaches(&overlay, other, "h1c1");
    }
    let (host, switch) = (overlay.lab.host("h1").unwrap(), overlay.lab.switch());
    // The second family would hide the move.
    ip(&format!("-n {} addr del {}/128 dev eth0", host.view().namespace(), host.underlay_v6())).unwrap();
    wait_for("IPv4 between all", RETURNED, || {
        let v4 = |at: &str, of: &str| endpoint(&overlay, at, of).is_some_and(|to| to.starts_with("192.0.2."));
        (v4("h2", "h1") && v4("h3", "h1") && v4("h1", "h2") && v4("h1", "h3")).then_some(())
    })
    .unwrap();
    let new = "192.0.2.77";
    ip(&format!("-n {} route replace {new}/32 dev h1", switch.namespace())).unwrap();
    let handshake = |at: &str| overlay.peer(at, "h1").ok().and_then(|peer| peer.handshake_age_ms);
    let (before, began) = ([handshake("h2").unwrap(), handshake("h3").unwrap()], Instant::now());
    ip(&format!("-n {} addr add {new}/32 dev eth0", host.view().namespace())).unwrap();
    ip(&format!("-n {} addr del {}/32 dev eth0", host.view().namespace(), host.underlay_v4())).unwrap();
    let mut is_in_time = true;
    for at in ["h2", "h3"] {
        let wanted = format!("{new}:{PORT}");
        let (_, took) = wait_for(&format!("{at} to follow h1"), MAX_WAIT, || {
            (endpoint(&overlay, at, "h1").as_deref() == Some(wanted.as_str())).then_some(())
        })
        .unwrap();
        is_in_time &= timing::in_time(&format!("{at} following h1"), Duration::from_secs(5), took);
        wait_reaches(&overlay, &format!("{at}c1"), "h1c1");
        // What is published follows too.
        wait_for(&format!("{at} to know the new address"), MAX_WAIT, || {
            let published = overlay.peer(at, "h1").ok()?.endpoints;
            published.contains(&wanted).then_some(())
        })
        .unwrap();
    }
    if !is_in_time || !has_kept_its_members(&overlay, "h2") {
        return;
    }
    // A new handshake would be younger than the move; the usual one comes after two minutes.
    for (at, before) in ["h2", "h3"].iter().zip(before) {
        let elapsed = began.elapsed().as_millis() as u64;
        if before + elapsed < 110_000 {
            assert!(handshake(at).unwrap() >= elapsed, "{at}: the session ended with the move");
        }
        // A probe that was on its way to the old address makes it suspect for a moment.
        let is_up = || (overlay.peer(at, "h1").unwrap().control == ControlState::Up).then_some(());
        wait_for(&format!("{at} to have h1 up"), MAX_WAIT, is_up).unwrap();
    }
}

fn behind(kinds: &[Option<Nat>]) -> Vec<HostSpec> {
    let specs = HostSpec::numbered(kinds.len()).into_iter().zip(kinds);
    specs.map(|(spec, kind)| kind.map_or(spec.clone(), |kind| spec.behind(kind))).collect()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_behind_a_nat_publishes_where_members_see_it() {
    let hosts = behind(&[Some(Nat::KeepsPort), None, None]);
    let Some(overlay) = start("onenat", &hosts, "wireguard") else { return };
    let _logs = overlay.lab.logs_on_failure();
    let host = overlay.lab.host("h1").unwrap();
    let (inside, outside) = (host.inside_v4().unwrap(), host.underlay_v4());
    for at in ["h2", "h3"] {
        wait_for(&format!("{at} to know both addresses of h1"), MAX_WAIT, || {
            let all = overlay.peer(at, "h1").ok()?.endpoints;
            let known = |ip: std::net::Ipv4Addr| all.contains(&format!("{ip}:{PORT}"));
            (known(inside) && known(outside)).then_some(())
        })
        .unwrap();
        assert_eq!(endpoint(&overlay, at, "h1"), Some(format!("{outside}:{PORT}")));
        wait_reaches(&overlay, &format!("{at}c1"), "h1c1");
        wait_reaches(&overlay, "h1c1", &format!("{at}c1"));
    }
    wait_for("no problem with h2", MAX_WAIT, || overlay.peer("h1", "h2").ok()?.problems.is_empty().then_some(()))
        .unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn two_nats_that_keep_ports_are_passed() {
    let hosts = behind(&[Some(Nat::KeepsPort), Some(Nat::KeepsPort), None]);
    let Some(overlay) = start("punch", &hosts, "wireguard") else { return };
    let _logs = overlay.lab.logs_on_failure();
    let [h1, h2] = ["h1", "h2"].map(|name| overlay.lab.host(name).unwrap().underlay_v4());
    // The relay may answer first.
    for (at, of, address) in [("h1", "h2", h2), ("h2", "h1", h1)] {
        let is_direct = || (endpoint(&overlay, at, of) == Some(format!("{address}:{PORT}"))).then_some(());
        wait_for("a direct path", MAX_WAIT, is_direct).unwrap();
        wait_reaches(&overlay, &format!("{at}c1"), &format!("{of}c1"));
    }
    wait_for("no problem with h2", MAX_WAIT, || {
        let peer = overlay.peer("h1", "h2").ok()?;
        (peer.problems.is_empty() && peer.data == DataState::Up).then_some(())
    })
    .unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn hosts_behind_two_symmetric_nats_without_a_relay_are_named_with_the_reason() {
    let hosts = behind(&[Some(Nat::Symmetric), Some(Nat::Symmetric), None]);
    let Some(overlay) = start("apart", &hosts, "wireguard") else { return };
    let _logs = overlay.lab.logs_on_failure();
    let path = overlay.lab.host("h3").unwrap().path(overlay_netns_harness::CONFIG_PATH);
    std::fs::write(&path, std::fs::read_to_string(&path).unwrap() + "\n[relay]\nserve = false\n").unwrap();
    overlay.lab.ctl_ok("h3", &["config", "reload"]).unwrap();
    let why = "both ends behind NAT, no direct path";
    for (at, of) in [("h1", "h2"), ("h2", "h1")] {
        wait_for(&format!("{at} to say why it does not reach {of}"), MAX_WAIT, || {
            let problems = overlay.peer(at, of).ok()?.problems;
            problems.iter().any(|problem| problem.code == "NO_DIRECT_PATH" && problem.why == why).then_some(())
        })
        .unwrap();
        for words in [&["status"][..], &["peer", "show", of]] {
            let shown = String::from_utf8(overlay.lab.ctl(at, words).unwrap().stdout).unwrap();
            assert!(shown.contains(why), "{words:?} on {at}:\n{shown}");
        }
        // Both reach the third, so nothing is wrong with either of them.
        wait_reaches(&overlay, &format!("{at}c1"), "h3c1");
        wait_reaches(&overlay, "h3c1", &format!("{at}c1"));
        for (one, other) in [(at, "h3"), ("h3", at)] {
            wait_for(&format!("{one} to have no problem with {other}"), MAX_WAIT, || {
                overlay.peer(one, other).ok()?.problems.is_empty().then_some(())
            })
            .unwrap();
        }
    }
    let [from, to] = ["h1c1", "h2c1"].map(|name| overlay.container(name));
    assert!(misses(&overlay.lab, from.view.namespace(), to.v4.into()).unwrap());
    let findings = overlay.lab.ctl("h1", &["--json", "doctor", "--peer", "h2"]).unwrap();
    let findings: serde_json::Value = serde_json::from_slice(&findings.stdout).unwrap();
    let udp = findings["findings"].as_array().unwrap().iter().find(|one| one["check"] == "peer-udp").unwrap();
    assert_eq!(udp["status"], serde_json::to_value(FindingStatus::Bad).unwrap(), "{udp}");
    assert!(udp["why"].as_str().unwrap().contains(why), "{udp}");
}
