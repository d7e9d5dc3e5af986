//! Each path by which an answer reaches a pod applies its addresses first.

use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etherparse::PacketBuilder;
use overlay_dataplane::learned::{LearnedTable, LocalPod, TrustedDns};
use overlay_dataplane::policy::pod_policy::{FlowAge, LearnedNames};
use overlay_dataplane::service::{Backend, Frontend, FrontendOptions, ServiceTable};
use overlay_wire::offload::coalesce::{ChecksumTrust, CoalesceMode, Coalescer};
use overlay_wire::packet::{Headers, protocol};

use super::*;
use crate::snapshot::Snapshot;
use crate::worker::testing::{prefix, snapshot, worker, written};

const POD: [u8; 4] = [10, 42, 1, 5];
const LOCAL_DNS: [u8; 4] = [10, 42, 1, 53];
const REMOTE_DNS: [u8; 4] = [10, 42, 2, 53];
const CLUSTER_IP: [u8; 4] = [10, 96, 0, 10];
/// The endpoints listen on another port than their Service.
const PORT: u16 = 1053;

fn enforcing(revision: u64, rules: &str) -> Snapshot {
    let mut snapshot = snapshot(revision, rules);
    snapshot.tables.policy = snapshot.tables.policy.with_pod_policy(Some(Arc::default()));
    snapshot
}

fn node(now: Instant) -> (Worker, UnixDatagram, Arc<LearnedTable>) {
    let (worker, device, _) = worker(now);
    let table = Arc::clone(&worker.shared.learned);
    let servers = [LOCAL_DNS, REMOTE_DNS].map(|address| (protocol::UDP, SocketAddr::from((address, PORT))));
    table.set_dns(TrustedDns { servers: servers.into(), service_ranges: Vec::new() });
    table.set_pods([LocalPod { id: "pod".to_owned(), addresses: vec![POD.into()] }].into());
    (worker, device, table)
}

fn query(server: [u8; 4], port: u16) -> Vec<u8> {
    let mut packet = Vec::new();
    PacketBuilder::ipv4(POD, server, 64).udp(4000, port).write(&mut packet, &[0]).expect("memory");
    packet
}

/// Says that `web` is `192.0.2.LAST`, which is also the packet's last byte.
fn answer(server: [u8; 4], last: u8) -> Vec<u8> {
    let message =
        b"\0\x07\x81\x80\0\x01\0\x01\0\0\0\0\x03web\0\0\x01\0\x01\xc0\x0c\0\x01\0\x01\0\0\0\x1e\0\x04\xc0\0\x02";
    let (mut packet, message) = (Vec::new(), [&message[..], &[last]].concat());
    PacketBuilder::ipv4(server, POD, 64).udp(PORT, 4000).write(&mut packet, &message).expect("memory");
    packet
}

fn knows(table: &LearnedTable, last: u8) -> bool {
    let mut is_known = false;
    table.visit(POD.into(), IpAddr::from([192, 0, 2, last]), FlowAge::New, &mut |name| is_known |= name == "web");
    is_known
}

/// Receives two answers from the other node as one super-packet.
fn receive_joined(worker: &mut Worker, context: &mut BatchContext<'_>) {
    let (mut arena, mut coalescer) = (Vec::new(), Coalescer::new());
    for last in [1, 2] {
        let start = arena.len();
        arena.extend(answer(REMOTE_DNS, last));
        let headers = Headers::parse(&arena[start..]).expect("a valid packet");
        coalescer.push(&arena, start, &headers, 0, CoalesceMode::TcpAndUdp, ChecksumTrust::Authenticated);
    }
    let [entry] = coalescer.entries() else { panic!("they are joined") };
    let mut packet = SuperPacket::joined(entry, &mut arena);
    let verdict = worker.decide(context, &mut packet);
    worker.carry_out(context, &mut packet, verdict);
}

#[test]
fn answer_is_not_written_until_the_table_has_taken_it() {
    let (now, snapshot) = (Instant::now(), enforcing(1, "default open"));
    let (mut worker, device, table) = node(now);
    worker.inject(&snapshot, &mut query(LOCAL_DNS, PORT), now);
    worker.inject(&snapshot, &mut answer(LOCAL_DNS, 1), now);
    assert_eq!([written(&device), written(&device)], [0, 1]);
    device.set_read_timeout(Some(Duration::from_millis(200))).expect("a socket");
    std::thread::scope(|scope| {
        let (mut worker, snapshot) = (Some(&mut worker), &snapshot);
        // The pod's part of the table is locked during a visit.
        table.visit(POD.into(), IpAddr::from([192, 0, 2, 1]), FlowAge::New, &mut |_| {
            let worker = worker.take().expect("the address has one name");
            scope.spawn(move || worker.inject(snapshot, &mut answer(LOCAL_DNS, 2), now));
            assert!(device.recv(&mut [0; 128]).is_err(), "the answer overtook its entry");
        });
    });
    assert_eq!((written(&device), knows(&table, 2)), (2, true));
}

#[test]
fn answer_through_the_cluster_ip_is_judged_by_its_endpoint() {
    let (now, snapshot) = (Instant::now(), enforcing(1, "default open"));
    let (mut worker, device, table) = node(now);
    let backend = Backend {
        id: "coredns".into(),
        address: (LOCAL_DNS, PORT).into(),
        weight: 1,
        draining: false,
        drained_at: 0,
        bridged: None,
        host: None,
        state: Arc::default(),
    };
    let (vip, options) = ((CLUSTER_IP, 53).into(), FrontendOptions::default());
    let frontend = Frontend::new("dns".into(), vip, protocol::UDP, &options, vec![backend], Arc::default());
    worker.services = Arc::new(ServiceTable::new(vec![prefix("10.96.0.0/16")], Vec::new(), vec![frontend.into()], 1));
    worker.inject(&snapshot, &mut query(CLUSTER_IP, 53), now);
    worker.inject(&snapshot, &mut answer(LOCAL_DNS, 1), now);
    let mut packet = [0; 128];
    assert_eq!((written(&device), device.recv(&mut packet).is_ok()), (0, true));
    let source = Headers::parse(&packet).expect("a valid packet").src;
    assert_eq!((source, knows(&table, 1)), (CLUSTER_IP.into(), true));
}

#[test]
fn joined_answers_from_another_node_all_count_at_once_or_after_waiting_for_labels() {
    for rules in ["default open", "allow udp from any to role=dns\ndefault deny"] {
        let now = Instant::now();
        let (mut worker, device, table) = node(now);
        let changed = enforcing(2, rules);
        worker.inject(&enforcing(1, "default open"), &mut query(REMOTE_DNS, PORT), now);
        receive_joined(&mut worker, &mut BatchContext::new(&changed, now));
        assert_eq!([worker.pending.is_empty(), knows(&table, 1)], [rules == "default open"; 2]);
        worker.retry_pending(&enforcing(3, "default open"), now);
        assert_eq!([written(&device), written(&device)], [1, 2]);
        assert!(knows(&table, 1) && knows(&table, 2));
    }
}

#[test]
fn host_that_enforces_no_policies_learns_nothing() {
    let (now, snapshot) = (Instant::now(), snapshot(1, "default open"));
    let (mut worker, device, table) = node(now);
    worker.inject(&snapshot, &mut query(LOCAL_DNS, PORT), now);
    worker.inject(&snapshot, &mut answer(LOCAL_DNS, 1), now);
    assert_eq!(([written(&device), written(&device)], knows(&table, 1)), ([0, 1], false));
}
