//! The iterations of a worker's loop.

use overlay_dataplane::service::SavedFlow;
use overlay_wire::packet::protocol;

use super::testing::{datagram, worker, written};
use super::*;

/// How many iterations a worker took until now. Before it hears the first request it has slept.
fn iterations(handle: &WorkerHandle) -> u64 {
    let (answer, answered) = tokio::sync::oneshot::channel();
    assert!(handle.send(WorkerCommand::Counters(answer)));
    answered.blocking_recv().expect("a worker").turns.turns
}

#[test]
fn snapshot_is_released_before_a_sleep() {
    let (worker, device, handle) = worker(Instant::now());
    let shared = worker.shared.clone();
    let thread = std::thread::spawn(move || worker.run());
    iterations(&handle);
    // The machine may stand still once, and not each time.
    let is_released = (0..5).any(|_| {
        device.send(&datagram(7)).expect("room");
        assert_eq!(written(&device), 7);
        // The worker is in the one iteration that this takes, or asleep after it, and nothing wakes it.
        let before = shared.snapshot.swap(Arc::default());
        let until = Instant::now() + MAX_SLEEP / 2;
        while Arc::strong_count(&before) > 1 && Instant::now() < until {
            std::thread::yield_now();
        }
        // The next snapshot must let packets pass too.
        shared.snapshot.store(Arc::clone(&before));
        Instant::now() < until
    });
    assert!(is_released, "it is held in the sleep");
    assert!(handle.send(WorkerCommand::Stop { remove_device: false }));
    thread.join().expect("a worker that ends");
}

#[test]
fn ended_flows_are_looked_for_ten_times_a_second_and_no_more() {
    let start = Instant::now();
    let (mut worker, ..) = worker(start);
    let [client, vip, backend] =
        ["10.42.1.5:1000", "10.96.0.1:53", "10.42.2.5:53"].map(|address| address.parse().expect("an address"));
    let flow = SavedFlow { protocol: protocol::UDP, client, vip, backend, mask: None, idle_ms: 0, expects: [0; 2] };
    let over = start + Duration::from_secs(1000);
    for (after_ms, left) in [(0, 0), (99, 1), (100, 0)] {
        worker.shared.translator.restore(std::slice::from_ref(&flow), start);
        worker.expire(over + Duration::from_millis(after_ms));
        assert_eq!(worker.shared.translator.len(), left, "after {after_ms} ms");
    }
}

#[test]
fn packet_after_a_pause_takes_one_turn() {
    let (worker, device, handle) = worker(Instant::now());
    let thread = std::thread::spawn(move || worker.run());
    // A pause of the machine adds iterations after a sleep that ran out.
    let least = (0..5).map(|_| {
        let before = iterations(&handle);
        device.send(&datagram(7)).expect("room");
        assert_eq!(written(&device), 7);
        iterations(&handle) - before
    });
    // And one after the first request.
    assert_eq!(least.min(), Some(2));
    assert!(handle.send(WorkerCommand::Stop { remove_device: false }));
    thread.join().expect("a worker that ends");
}
