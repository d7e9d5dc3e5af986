//! The table is copied to a successor while packets pass.

use proptest::prelude::*;

use super::*;

const BACKENDS: [&str; 3] = ["10.42.2.5:8080", "10.42.2.6:8080", "10.42.2.7:8080"];

/// Copies what has changed, and returns its size in bytes.
fn copy(from: &Host, to: &Host) -> usize {
    let mut bytes = 0;
    from.translator.take_changes(from.world.now, &mut |changes| {
        bytes += changes.len();
        assert_eq!(to.translator.apply_changes(changes, to.world.now), 0);
    });
    bytes
}

fn flows(host: &Host) -> Vec<String> {
    let mut flows: Vec<_> = host.translator.save(host.world.now).iter().map(|flow| format!("{flow:?}")).collect();
    flows.sort();
    flows
}

#[test]
fn later_rounds_carry_only_new_changed_and_removed_flows() {
    let [mut old, new] = [(); 2].map(|()| Host::new(&BACKENDS, &FrontendOptions::default()));
    let backends: Vec<_> = (1000..1040).map(|port| old.connect(port)).collect();
    old.translator.begin_copy();
    let whole = copy(&old, &new);
    assert_eq!((new.translator.len(), copy(&old, &new)), (40, 0));
    old.answer(backends[0], 1000, SYN | ACK);
    old.connect(2000);
    assert_eq!(copy(&old, &new), whole / 20);
    assert_eq!(flows(&new), flows(&old));
    old.advance(Duration::from_secs(3600));
    (0..1000).for_each(|_| old.translator.expire(old.world.now));
    copy(&old, &new);
    assert!(old.translator.len() < 40);
    assert_eq!(new.translator.len(), old.translator.len());
}

#[test]
fn client_keeps_its_backend() {
    let options = FrontendOptions { affinity: Some(Duration::from_secs(600)), ..FrontendOptions::default() };
    let (mut old, mut new) = (Host::new(&BACKENDS[2..], &options), Host::new(&BACKENDS, &options));
    let backend = old.connect(1000);
    old.translator.begin_copy();
    copy(&old, &new);
    assert_eq!([1001, 1002, 1003].map(|port| new.connect(port)), [backend; 3]);
}

#[test]
fn successor_does_not_reuse_the_ports_of_connections_that_have_just_closed() {
    let connect_and_close = |host: &mut Host, port: u16| {
        let mut syn = segment(CLIENT, port, VIP, 80, SYN, 1000, 0, 0);
        assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
        let (mask, _) = ends(&syn);
        let mut reset = segment(CLIENT, 8080, MASK, mask.port(), RST | ACK, 0, 1001, 0);
        assert_eq!(host.backward(&mut reset), BackwardOutcome::Translated);
        mask
    };
    // The client is its own backend, so its connections are masked.
    let [mut old, mut new] = [(); 2].map(|()| Host::new(&["10.42.1.5:8080"], &FrontendOptions::default()));
    let closed: Vec<_> = (1000..1200).map(|port| connect_and_close(&mut old, port)).collect();

    old.translator.begin_copy();
    copy(&old, &new);

    for port in 2000..2200 {
        let mask = connect_and_close(&mut new, port);
        assert!(!closed.contains(&mask), "the backend has {mask} in TIME-WAIT");
    }

    // A restart copies nothing, and has the same seed.
    let mut restarted = Host::new(&["10.42.1.5:8080"], &FrontendOptions::default());
    restarted.translator = restarted.translator.with_random_rotation(50_000);
    assert!((3000..3200).all(|port| !closed.contains(&connect_and_close(&mut restarted, port))));
}

proptest! {
    #[test]
    fn no_bytes_make_it_panic(bytes in prop::collection::vec(prop_oneof![0..3u8, any::<u8>()], 0..500)) {
        let host = Host::new(&BACKENDS, &FrontendOptions::default());
        host.translator.apply_changes(&bytes, host.world.now);
        host.translator.expire(host.world.now);
        prop_assert!(host.translator.len() <= bytes.len() / 124);
    }
}
