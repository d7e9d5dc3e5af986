//! Each check with a state that satisfies it and one that does not; fixes and undo on a real kernel.

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use overlay_control::api::{DoctorMode, FindingStatus};
use overlay_wire::HostId;

use super::checks::all;
use super::context::{CheckContext, MachineRecord, ReachResult, first_machine};
use super::*;
use crate::test_host::config;
use crate::test_host::{on_host, run as sh_result, sh};
use overlay_plumbing::interfaces::{HostInterface, TunnelKind};

fn interface(name: &str, mtu: u32) -> HostInterface {
    HostInterface { name: name.into(), up: true, mtu, tunnel: None, hardware: Some(vec![2, 0, 0, 0, 0, 1]) }
}

fn healthy() -> CheckContext {
    let machine = MachineRecord { id: "m1".into(), hardware: [vec![2, 0, 0, 0, 0, 1]].into(), identity: None };
    CheckContext {
        neighbour_tables: Vec::new(),
        ip_forward: Some("1".into()),
        ipv6_forwarding: Some("1".into()),
        rp_filter_strict: false,
        rp_filter: Some("2".into()),
        ruleset: Some(Ok(String::new())),
        closed_input: Vec::new(),
        rule_conflicts: None,
        networkd: None,
        interfaces: vec![interface("eth0", 1500)],
        underlay: ["eth0".to_owned()].into(),
        now_unix: 1_800_000_000,
        clock_synchronised: Some(true),
        machine: machine.clone(),
        first_machine: Some(machine),
        inputs: DaemonInputs {
            overhead: 80,
            reach: vec![ReachResult {
                peer: "h2".into(),
                what: "UDP port 51821".into(),
                transport: UnderlayTransport::Udp,
                arrived: true,
            }],
            clock_offsets: vec![("h2".into(), 1), ("h3".into(), -2)],
            ..DaemonInputs::default()
        },
    }
}

const LOST: EchoResult = EchoResult { carrier: CarrierProtocol::Wireguard, sent: 3, answered: 0, heard: false };

fn sizes(largest: u16) -> PathSizes {
    PathSizes {
        advertised: 1420,
        largest,
        overhead: 60,
        route: Some("192.0.2.2 via 192.0.2.254 dev eth0 onlink".into()),
    }
}

/// Adds a peer that answered every probe, modified by `change`.
fn ask(context: &mut CheckContext, change: impl FnOnce(&mut PeerFindings)) {
    let mut asked = PeerFindings {
        peer: "h2".into(),
        endpoint: Some("192.0.2.2:51821".parse().unwrap()),
        bypass: None,
        no_path: None,
        udp: Some(UdpProbeResult::Answered { round_trip: Duration::from_micros(400) }),
        data: vec![EchoResult { answered: 3, ..LOST }],
        plain_unused: None,
        sizes: Some(sizes(1420)),
        no_clock: None,
    };
    change(&mut asked);
    context.inputs.asked = Some(asked);
}

fn found(name: &str, change: impl FnOnce(&mut PeerFindings)) -> DoctorCheck {
    let mut context = healthy();
    ask(&mut context, change);
    let checks = all(&config(Path::new("/nowhere")), &context);
    checks.into_iter().find(|check| check.name == name).unwrap()
}

fn bad(change: impl FnOnce(&mut CheckContext)) -> Vec<DoctorCheck> {
    let mut context = healthy();
    change(&mut context);
    all(&config(Path::new("/nowhere")), &context)
        .into_iter()
        .filter(|check| check.outcome == CheckOutcome::Bad)
        .collect()
}

#[test]
fn healthy_host_has_only_good_findings() {
    let checks = all(&config(Path::new("/nowhere")), &healthy());
    assert_eq!(checks.len(), 9);
    assert!(checks.iter().all(|check| check.outcome == CheckOutcome::Ok), "{checks:?}");
}

#[test]
fn each_fault_is_found_by_its_own_check_with_a_way_out() {
    type Fault = (&'static str, fn(&mut CheckContext));
    let faults: Vec<Fault> = vec![
        ("forwarding-ipv4", |f| f.ip_forward = Some("0".into())),
        ("forwarding-ipv6", |f| f.ipv6_forwarding = Some("0".into())),
        ("forwarding-ipv6", |f| f.ipv6_forwarding = None),
        ("rp-filter", |f| f.rp_filter_strict = true),
        ("forward-chain", |f| {
            f.ruleset = Some(Ok(
                "table inet x {\n\tchain y {\n\t\ttype filter hook forward priority filter; policy drop;\n".into(),
            ));
        }),
        ("reachable", |f| f.inputs.reach[0].arrived = false),
        ("kernel-tunnel", |f| {
            f.inputs.plain_in_use = true;
            f.interfaces.push(HostInterface { tunnel: Some(TunnelKind::Ipip), ..interface("tunl0", 1480) });
        }),
        ("clock", |f| f.now_unix = 0),
        ("clock", |f| f.clock_synchronised = Some(false)),
        ("clock", |f| f.inputs.clock_offsets = vec![("h2".into(), 4000), ("h3".into(), 4001)]),
        ("mtu", |f| f.interfaces[0].mtu = 1400),
        ("mtu", |f| f.interfaces[0].mtu = 1300),
        ("peer-udp", |f| ask(f, |asked| asked.udp = Some(UdpProbeResult::Refused))),
        ("peer-udp", |f| ask(f, |asked| asked.udp = Some(UdpProbeResult::Silent { heard: true }))),
        ("peer-udp", |f| ask(f, |asked| asked.udp = Some(UdpProbeResult::Silent { heard: false }))),
        ("peer-udp", |f| ask(f, |asked| asked.endpoint = None)),
        ("peer-data", |f| ask(f, |asked| asked.data[0].answered = 0)),
        ("peer-data", |f| {
            ask(f, |asked| asked.data[0] = EchoResult { carrier: CarrierProtocol::Gre, heard: true, ..LOST })
        }),
        ("peer-data", |f| ask(f, |asked| asked.data[0] = EchoResult { carrier: CarrierProtocol::Ipv6, ..LOST })),
        ("peer-mtu", |f| ask(f, |asked| asked.sizes = Some(sizes(1340)))),
        ("clock", |f| {
            ask(f, |_| {});
            f.inputs.clock_offsets = vec![("h2".into(), 61)];
        }),
        ("machine-id", |f| f.inputs.duplicate_identity = Some("192.0.2.7:51821".into())),
        ("neighbour-table", |f| {
            f.neighbour_tables = vec![super::context::NeighbourTable { family: "ipv4", entries: 900, limit: 1024 }]
        }),
        ("machine-id", |f| f.machine.id.clear()),
        ("machine-id", |f| f.machine.id = "m2".into()),
        ("machine-id", |f| f.machine.hardware = [vec![9]].into()),
    ];
    for (name, fault) in faults {
        let found = bad(fault);
        assert_eq!(found.len(), 1, "{name}: {found:?}");
        assert_eq!(found[0].name, name);
        assert!(!found[0].actions.is_empty() || found[0].advice.is_some(), "{name} has no way out");
    }
}

#[test]
fn peer_that_answers_everything_has_only_good_findings() {
    let mut context = healthy();
    ask(&mut context, |_| {});
    let checks = all(&config(Path::new("/nowhere")), &context);
    assert_eq!(checks.len(), 11);
    assert!(checks.iter().all(|check| check.outcome == CheckOutcome::Ok), "{checks:?}");
}

#[test]
fn what_a_peer_did_not_answer_names_protocol_place_and_direction() {
    let silent = found("peer-udp", |asked| asked.udp = Some(UdpProbeResult::Silent { heard: true }));
    assert!(silent.why.contains("h2 (192.0.2.2:51821)") && silent.why.contains("its own datagrams arrive"));
    assert!(silent.advice.unwrap().contains("ufw allow 51821/udp"));
    let refused = found("peer-udp", |asked| asked.udp = Some(UdpProbeResult::Refused));
    assert!(refused.why.contains("overlayd is not running there"), "{}", refused.why);
    let no_path = |cause| Some(NoPath { why: "the reason".into(), next: "the cure".into(), cause });
    for (cause, udp, is_advised) in [
        (NoPathCause::Nats, UdpProbeResult::Refused, true),
        (NoPathCause::Elsewhere, UdpProbeResult::Refused, false),
        (NoPathCause::Elsewhere, UdpProbeResult::Silent { heard: false }, true),
        (NoPathCause::Silence, UdpProbeResult::Silent { heard: false }, false),
    ] {
        let check = found("peer-udp", |asked| (asked.udp, asked.no_path) = (Some(udp), no_path(cause)));
        assert_eq!(check.advice.as_deref() == Some("the cure"), is_advised, "{cause:?} {udp:?}: {}", check.why);
    }
    for (carrier, protocol) in [(CarrierProtocol::Gre, 47), (CarrierProtocol::Ipv4, 4), (CarrierProtocol::Ipv6, 41)] {
        let lost = found("peer-data", |asked| asked.data[0] = EchoResult { carrier, heard: true, ..LOST });
        assert!(lost.why.contains(&format!("IP protocol {protocol} is dropped")), "{}", lost.why);
        assert!(lost.why.contains("are dropped on the way there"), "{}", lost.why);
        assert!(lost.advice.unwrap().contains("overlayctl peer set h2 encapsulation=wireguard"));
    }
    let small = found("peer-mtu", |asked| asked.sizes = Some(sizes(1340)));
    assert!(small.why.contains("packets of 1340 bytes come back"), "{}", small.why);
    let command = "`ip route replace 192.0.2.2 via 192.0.2.254 dev eth0 onlink mtu 1400`";
    assert!(small.advice.as_ref().unwrap().contains(command), "{small:?}");
}

#[test]
fn what_follows_from_another_fault_or_cannot_be_asked_is_skipped() {
    let skipped = |name: &str, change: fn(&mut PeerFindings)| {
        let check = found(name, change);
        assert_eq!(check.outcome, CheckOutcome::Skipped, "{check:?}");
    };
    skipped("peer-data", |asked| {
        asked.udp = Some(UdpProbeResult::Refused);
        asked.data[0].answered = 0;
    });
    skipped("peer-mtu", |asked| asked.sizes = None);
    skipped("peer-udp", |asked| asked.udp = None);
    skipped("peer-data", |asked| asked.data.clear());
    let mut context = healthy();
    ask(&mut context, |asked| asked.no_clock = Some("h2 does not answer, so its clock is not known".into()));
    context.inputs.clock_offsets.clear();
    let checks = all(&config(Path::new("/nowhere")), &context);
    assert_eq!(checks.iter().find(|check| check.name == "clock").unwrap().outcome, CheckOutcome::Skipped);
}

#[test]
fn clock_apart_by_a_minute_is_still_good_and_the_direction_is_said() {
    let clock = |ahead: i64| {
        let mut context = healthy();
        ask(&mut context, |_| {});
        context.inputs.clock_offsets = vec![("h2".into(), ahead)];
        all(&config(Path::new("/nowhere")), &context).into_iter().find(|check| check.name == "clock").unwrap()
    };
    assert_eq!([60, -60].map(|ahead| clock(ahead).outcome), [CheckOutcome::Ok; 2]);
    assert!(clock(3600).why.contains("h2 is 3600 s ahead"), "{}", clock(3600).why);
    assert!(clock(-3600).why.contains("h2 is 3600 s behind"), "{}", clock(-3600).why);
}

#[test]
fn tunnel_nobody_needs_and_one_wrong_clock_among_many_are_no_faults() {
    assert_eq!(
        bad(|f| f.interfaces.push(HostInterface { tunnel: Some(TunnelKind::Gre), ..interface("gre0", 1480) })),
        []
    );
    let offsets =
        |f: &mut CheckContext| f.inputs.clock_offsets = vec![("a".into(), 9000), ("b".into(), 0), ("c".into(), 0)];
    assert_eq!(bad(offsets), []);
    assert_eq!(bad(|f| f.machine.hardware.clear()), []);
}

#[test]
fn machine_is_remembered_anew_with_another_identity_and_hardware_is_accepted_by_removing_the_record() {
    let state = tempfile::tempdir().unwrap();
    let machine = |id: &str, hardware: u8, identity: u8| MachineRecord {
        id: id.into(),
        hardware: [vec![hardware]].into(),
        identity: Some(HostId([identity; 16])),
    };
    let first = |now: &MachineRecord| first_machine(state.path(), now).unwrap();
    let made = machine("m1", 1, 1);
    // A record without an identity.
    std::fs::write(MachineRecord::path(state.path()), r#"{"id":"m1","hardware":[[1]]}"#).unwrap();
    assert_eq!(first(&made), made);
    assert_eq!(first(&machine("m2", 2, 1)), made, "a clone with its identity");
    let own = machine("m2", 2, 2);
    assert_eq!(first(&own), own);
    let advice = bad(|f| f.machine.hardware = [vec![9]].into()).remove(0).advice.unwrap();
    assert!(advice.contains("overlayctl leave") && advice.ends_with("rm /nowhere/machine.json"), "{advice}");
    std::fs::remove_file(MachineRecord::path(state.path())).unwrap();
    let replaced = machine("m2", 3, 2);
    assert_eq!(first(&replaced), replaced);
}

#[tokio::test]
async fn what_doctor_waits_for_holds_up_nothing_else_of_the_runtime() {
    let state = tempfile::tempdir().unwrap();
    let config = config(state.path());
    let (hold, held) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let other = std::thread::spawn(move || {
        let _running = RUNNING.lock();
        hold.send(()).unwrap();
        let _ = released.recv_timeout(Duration::from_secs(30));
    });
    held.recv().unwrap();
    let mut examining = std::pin::pin!(run(DoctorMode::Check, &config, DaemonInputs::default()));
    assert!(tokio::time::timeout(Duration::from_millis(20), &mut examining).await.is_err());
    drop(release);
    assert!(!examining.await.is_empty());
    other.join().unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn fixes_are_applied_once_and_undone_exactly() {
    on_host(|config| async move {
        let before = "table inet theirs {\n\tchain forward {\n\t\ttype filter hook forward priority filter; policy drop;\n\t\ttcp dport 22 accept\n\t}\n}\n";
        std::fs::write(config.state_dir.join("theirs.nft"), before).unwrap();
        sh(&format!("nft -f {}", config.state_dir.join("theirs.nft").display()));
        sh("echo 0 > /proc/sys/net/ipv4/ip_forward; echo 0 > /proc/sys/net/ipv6/conf/all/forwarding");
        let status = |findings: &[Finding], name: &str| findings.iter().find(|f| f.check == name).unwrap().status;
        let examined = run(DoctorMode::Check, &config, DaemonInputs::default()).await;
        for name in ["forward-chain", "forwarding-ipv4", "forwarding-ipv6"] {
            assert_eq!(status(&examined, name), FindingStatus::Bad, "{name}");
        }
        assert_eq!(sh("nft list ruleset"), before);
        let fixed = run(DoctorMode::Fix, &config, DaemonInputs::default()).await;
        assert_eq!(status(&fixed, "forward-chain"), FindingStatus::Fixed, "{fixed:?}");
        assert_eq!(status(&fixed, "forwarding-ipv4"), FindingStatus::Fixed);
        assert!(
            sh("nft list ruleset").contains("oifname \"overlay0\" ip saddr 10.42.1.0/24 accept comment \"overlayd\"")
        );
        let again = run(DoctorMode::Fix, &config, DaemonInputs::default()).await;
        assert_eq!(status(&again, "forward-chain"), FindingStatus::Ok);
        // The daemon moves a rule by adding it again.
        sh(
            r#"nft 'add rule inet theirs forward iifname overlay0 accept comment "overlayd"; delete rule inet theirs forward handle 3'"#,
        );
        let undone = run(DoctorMode::Undo, &config, DaemonInputs::default()).await;
        assert_eq!(undone.len(), 6, "{undone:?}");
        assert!(undone.iter().all(|finding| finding.status == FindingStatus::Undone), "{undone:?}");
        assert_eq!(sh("nft list ruleset"), before);
        assert_eq!(sh_result("cat /proc/sys/net/ipv4/ip_forward").1.trim(), "0");
        assert!(!undo_log_path(&config.state_dir).exists());
        assert_eq!(run(DoctorMode::Undo, &config, DaemonInputs::default()).await, []);
    });
}
