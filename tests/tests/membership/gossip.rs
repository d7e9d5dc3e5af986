//! Prefixes are learned by gossip, withdrawn by gossip, and believed only within a member's grant.

use overlay_control::api::{ControlState, DataState, PeerStatus, Request, Response};
use overlay_netns_harness::netns::{self, View};
use overlay_netns_harness::timing::{MAX_WAIT, late};
use overlay_netns_harness::{HostSpec, ip, nft, wait_for};
use overlay_tests::{Overlay, SharedLab};
use std::net::IpAddr;
use std::sync::MutexGuard;
use std::time::Duration;

static LAB: SharedLab<Overlay> = SharedLab::new();
const LIMIT: Duration = MAX_WAIT;

/// Three hosts; everyone may announce subnets of the pool and of 192.168.0.0/16.
fn overlay() -> Option<MutexGuard<'static, Overlay>> {
    LAB.lease(
        "gossip",
        |name, binaries| {
            Overlay::start(name, binaries, &HostSpec::numbered(3), 1, "wireguard", |cluster| {
                cluster.allow.push("192.168.0.0/16".to_owned());
            })
        },
        |overlay| &overlay.lab,
    )
}

fn announce(overlay: &Overlay, host: &str, prefix: &str) -> Response {
    overlay.ask(host, Request::RouteAdd { prefix: prefix.parse().unwrap() }).unwrap()
}

fn withdraw(overlay: &Overlay, host: &str, prefix: &str) {
    overlay.ask(host, Request::RouteRemove { prefix: prefix.parse().unwrap() }).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn subnets_of_all_members_are_learned() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    for host in overlay.lab.hosts() {
        for other in overlay.lab.hosts() {
            for prefix in other.prefixes() {
                wait_for(&format!("{} to know {prefix}", host.name()), LIMIT, || {
                    (overlay.owner(host.name(), &prefix)? == other.name()).then_some(())
                })
                .unwrap();
            }
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn release_of_a_member_is_shown_by_others() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let daemon = overlay.status("h2").unwrap().daemon;
    let runs = (Some(daemon.version), daemon.commit);
    let shown = || overlay.peer("h1", "h2").ok().filter(|peer| (&peer.version, &peer.commit) == (&runs.0, &runs.1));
    wait_for("h1 to show the release of h2", LIMIT, shown).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn announced_prefix_is_learned_and_forgotten_when_withdrawn() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let prefix = "192.168.7.0/24";
    announce(&overlay, "h1", prefix);
    for host in ["h2", "h3"] {
        wait_for("the announcement", LIMIT, || (overlay.owner(host, prefix)? == "h1").then_some(())).unwrap();
    }
    withdraw(&overlay, "h1", prefix);
    for host in ["h2", "h3"] {
        wait_for("the withdrawal", LIMIT, || overlay.owner(host, prefix).is_none().then_some(())).unwrap();
    }
}

/// 192.168.7.0/24 on a card of a host, with one machine there (`.9`) that knows no way to anywhere else.
struct Lan {
    host: String,
    machine: View,
}

impl Lan {
    const MACHINE: &str = "192.168.7.9";

    fn make(overlay: &Overlay, host: &str) -> Lan {
        let machine = overlay.lab.add_namespace(&format!("{host}lan")).unwrap();
        let lan = Lan { host: overlay.lab.host(host).unwrap().view().namespace().to_owned(), machine };
        lan.plug();
        lan
    }

    fn plug(&self) {
        let (host, machine) = (&self.host, self.machine.namespace());
        ip(&format!("-n {host} link add lan0 type veth peer name eth0 netns {machine}")).unwrap();
        for (namespace, device, address) in [(host.as_str(), "lan0", "192.168.7.1"), (machine, "eth0", Lan::MACHINE)] {
            ip(&format!("-n {namespace} address add {address}/24 dev {device}")).unwrap();
            ip(&format!("-n {namespace} link set {device} up")).unwrap();
        }
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        // The card goes with the other end of its cable.
        if let Err(error) = netns::remove(self.machine.namespace()) {
            eprintln!("{error:#}");
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn machine_behind_a_host_answers_containers_of_all_hosts_without_a_way_back() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (_lan, prefix) = (Lan::make(&overlay, "h1"), "192.168.7.0/24");
    announce(&overlay, "h1", prefix);
    for host in ["h1", "h3"] {
        wait_for("the announcement", LIMIT, || (overlay.owner(host, prefix)? == "h1").then_some(())).unwrap();
        let from = format!("{host}c1");
        // The kernel's routes follow a moment after the daemon's.
        let answers = || overlay.reaches(&from, Lan::MACHINE.parse().unwrap()).then_some(());
        wait_for(&format!("the machine to answer {from}"), LIMIT, answers).unwrap();
        let from = overlay.container(&from).v4.to_string();
        let trace = overlay.lab.ctl_ok(host, &["trace", &from, Lan::MACHINE]).unwrap();
        assert!(trace.contains("whose machines see this host's address"), "{trace}");
    }
    withdraw(&overlay, "h1", prefix);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn claims_beyond_the_grant_change_nothing_and_are_shown() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let victim = overlay.container("h1c1").v4;
    let claims = ["0.0.0.0/0".to_owned(), "10.42.1.128/25".to_owned(), format!("{victim}/32")];
    for claim in &claims {
        let request = Request::RouteAdd { prefix: claim.parse().unwrap() };
        // Refused on the spot, or announced and refused by the others: both change nothing.
        let Ok(answer) = overlay.ask("h3", request) else { continue };
        let Response::RouteAdded(_) = answer else { panic!("{answer:?}") };
        wait_for(&format!("h2 to show the refused claim {claim}"), LIMIT, || {
            let why = overlay.ask("h2", Request::RouteWhy { prefix: claim.parse().ok()? }).ok()?;
            let Response::RouteWhy(why) = why else { return None };
            why.refused.iter().any(|refusal| refusal.owner == "h3").then_some(())
        })
        .unwrap();
    }
    for address in [IpAddr::V4(victim), "10.42.1.200".parse().unwrap(), "10.42.1.1".parse().unwrap()] {
        let Response::Route(route) = overlay.ask("h2", Request::RouteGet { address }).unwrap() else { panic!() };
        assert_eq!(route.owner, "h1", "{route:?}");
    }
    assert!(overlay.ask("h2", Request::RouteGet { address: "8.8.8.8".parse().unwrap() }).is_err());
    assert!(overlay.passes("h2c1", IpAddr::V4(victim)));
    for claim in &claims {
        let _ = overlay.ask("h3", Request::RouteRemove { prefix: claim.parse().unwrap() });
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn member_cut_off_is_shown_down_and_comes_back() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let state = |wanted: ControlState| {
        move |overlay: &Overlay| overlay.peer("h1", "h3").is_ok_and(|peer| peer.control == wanted)
    };
    overlay.lab.cut("h3").unwrap();
    let down = wait_for("h3 to be down", LIMIT, || state(ControlState::Down)(&overlay).then_some(()));
    overlay.lab.heal("h3").unwrap();
    down.unwrap();
    wait_for("h3 to be up again", LIMIT, || state(ControlState::Up)(&overlay).then_some(())).unwrap();
    let to = IpAddr::V4(overlay.container("h3c1").v4);
    wait_for("traffic to h3", LIMIT, || overlay.reaches("h1c1", to).then_some(())).unwrap();
}

/// Drops WireGuard's data packets of one host at another until it is rolled back; handshakes and gossip pass.
struct OneWay(String);

impl OneWay {
    fn make(overlay: &Overlay, from: &str, to: &str) -> OneWay {
        let from = overlay.lab.host(from).unwrap();
        let namespace = overlay.lab.host(to).unwrap().view().namespace().to_owned();
        let hook = "type filter hook prerouting priority -310; policy accept;";
        let (v4, v6) = (from.underlay_v4(), from.underlay_v6());
        let table = format!(
            "table inet test_oneway {{\n chain c {{\n {hook}\n ip saddr {v4} udp dport 51821 @th,64,8 4 drop\n \
             ip6 saddr {v6} udp dport 51821 @th,64,8 4 drop\n }}\n}}\n"
        );
        nft(&namespace, &table).unwrap();
        OneWay(namespace)
    }
}

impl Drop for OneWay {
    fn drop(&mut self) {
        if let Err(error) = nft(&self.0, "delete table inet test_oneway") {
            eprintln!("{error:#}");
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn data_that_fails_in_one_direction_is_shown_so_at_both_ends_and_nowhere_else() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let wait_states = |at: &str, of: &str, data: DataState, arriving: DataState| {
        let what = format!("{at} to see {data:?} and {arriving:?} of {of}");
        wait_for(&what, LIMIT, || overlay.peer(at, of).ok().filter(|it| (it.data, it.arriving) == (data, arriving)))
            .unwrap()
            .0
    };
    for (at, of) in [("h1", "h2"), ("h2", "h1")] {
        wait_states(at, of, DataState::Up, DataState::Up);
    }
    let problem = |peer: &PeerStatus| peer.problems.iter().find(|p| p.code == "DATA_DOWN").map(|p| p.why.clone());
    let cut = OneWay::make(&overlay, "h1", "h2");
    wait_states("h1", "h2", DataState::Down, DataState::Up);
    let back = wait_states("h2", "h1", DataState::Down, DataState::Down);
    let there = wait_states("h1", "h2", DataState::Down, DataState::Up);
    for peer in [&there, &back] {
        match peer.control {
            ControlState::Suspect => late(format_args!("{} did not answer a probe in time", peer.name)),
            state => assert_eq!(state, ControlState::Up, "a path's state is not a verdict"),
        }
    }
    assert!(problem(&there).unwrap().contains("ours are lost on the path to it"), "{:?}", there.problems);
    assert!(problem(&back).unwrap().contains("none of its packets arrive"), "{:?}", back.problems);
    for (at, of) in [("h1", "h3"), ("h2", "h3"), ("h3", "h1"), ("h3", "h2")] {
        wait_states(at, of, DataState::Up, DataState::Up);
    }
    drop(cut);
    for (at, of) in [("h1", "h2"), ("h2", "h1")] {
        wait_states(at, of, DataState::Up, DataState::Up);
    }
}
