//! Packets to services that the filter queues or denies.

use etherparse::PacketBuilder;
use overlay_dataplane::ConntrackSelector;
use overlay_dataplane::pending::{DENIED, WAIT};
use overlay_dataplane::service::{Backend, Frontend, FrontendOptions};
use overlay_wire::packet::protocol;

use super::*;
use crate::worker::testing::{prefix, snapshot};
use crate::worker::*;

/// The service `10.96.0.1:80` with one instance.
fn services(instance: &str) -> ServiceTable {
    let backend = Backend {
        id: "web-1".into(),
        address: instance.parse().expect("an address"),
        weight: 1,
        draining: false,
        drained_at: 0,
        bridged: None,
        host: None,
        state: Arc::default(),
    };
    let (vip, options) = ("10.96.0.1:80".parse().expect("an address"), FrontendOptions::default());
    let frontend = Frontend::new("web".into(), vip, protocol::TCP, &options, vec![backend], Arc::default());
    ServiceTable::new(vec![prefix("10.96.0.0/16")], Vec::new(), vec![Arc::new(frontend)], 1)
}

/// A worker whose device is lost.
pub(in crate::worker) fn worker(services: ServiceTable, now: Instant) -> Worker {
    let (mut worker, ..) = testing::worker(now);
    (worker.queue, worker.services) = (None, Arc::new(services));
    worker
}

/// A container of this host connects to the service.
fn connect() -> Vec<u8> {
    let mut syn = Vec::new();
    let builder = PacketBuilder::ipv4([10, 42, 1, 5], [10, 96, 0, 1], 64).tcp(1000, 80, 1, 64_240).syn();
    builder.write(&mut syn, &[]).expect("memory");
    syn
}

#[test]
fn connect_that_the_filter_denies_is_no_failure_of_the_instance() {
    let now = Instant::now();
    let mut worker = worker(services("10.42.2.5:8080"), now);
    let denied = snapshot(1, "default deny");
    for seconds in 0..4 {
        let now = now + Duration::from_secs(seconds);
        worker.inject(&denied, &mut connect(), now);
    }
    assert_eq!(worker.engine.counters().dropped(DropReason::PolicyDefault), 4);
    let failures = |frontend: &Arc<Frontend>| frontend.backends()[0].state.failures.load(Ordering::Relaxed);
    assert_eq!(worker.services.frontends().map(failures).sum::<u32>(), 0);
    assert!(worker.shared.translator.is_empty());
}

#[test]
fn connect_that_waits_here_in_vain_is_no_failure_of_the_instance() {
    let start = Instant::now();
    let mut worker = worker(services("10.42.2.5:8080"), start);
    let failures = |worker: &Worker| {
        worker.services.frontends().map(|one| one.backends()[0].state.failures.load(Ordering::Relaxed)).sum::<u32>()
    };
    let unknown = snapshot(1, "allow tcp/8080 from any to role=db\ndefault deny");
    for round in 0..3 {
        let now = start + Duration::from_secs(10 * round);
        worker.inject(&unknown, &mut connect(), now);
        worker.retry_pending(&unknown, now);
        assert!(!worker.pending.is_empty());
        // Its address is forgotten only then, and the next connect waits again.
        worker.retry_pending(&unknown, now + WAIT + DENIED);
        assert!(worker.pending.is_empty());
    }
    assert_eq!(failures(&worker), 0);
    // A connect that was sent and gets no answer does count as a failure.
    for seconds in [30, 33] {
        let now = start + Duration::from_secs(seconds);
        worker.inject(&snapshot(2, "default open"), &mut connect(), now);
    }
    assert_eq!(failures(&worker), 1);
}

#[test]
fn pending_packet_to_a_service_is_not_translated_again() {
    let now = Instant::now();
    let mut worker = worker(services("10.42.2.5:8080"), now);
    let before = snapshot(1, "allow tcp/8080 from any to role=db\ndefault deny");
    worker.inject(&before, &mut connect(), now);
    assert!(!worker.pending.is_empty() && worker.engine.conntrack().is_empty());
    worker.retry_pending(&snapshot(2, "default open"), now);
    let flows = worker.engine.flows(&ConntrackSelector::default(), 10, now);
    let [flow] = flows.as_slice() else { panic!("{flows:?}") };
    assert_eq!((flow.tuple.src_port, flow.tuple.dst_port), (1000, 8080));
    assert_eq!(worker.shared.translator.len(), 1);
}
