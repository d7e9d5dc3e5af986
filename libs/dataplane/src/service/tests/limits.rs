//! Services at the limits that the manual states, and one past them.

use super::*;

/// Opens a connection to the first of [`TWO`]; whether there was room for it.
fn open(host: &mut Host, port: u16) -> bool {
    let has_space = host.forward(&mut segment(CLIENT, port, VIP, 80, SYN, 1000, 0, 0)) == ForwardOutcome::Translated;
    if has_space {
        let mut answer = segment("10.42.2.5", 8080, CLIENT, port, SYN | ACK, 5000, 1001, 0);
        assert_eq!(host.backward(&mut answer), BackwardOutcome::Translated);
    }
    has_space
}

#[test]
fn connection_idle_for_more_than_24_hours_ends() {
    let mut host = Host::new(&TWO[..1], &FrontendOptions::default());
    assert!(open(&mut host, 1000));
    let left = [24 * 3600, 1].map(|seconds| {
        host.advance(Duration::from_secs(seconds));
        host.translator.expire(host.world.now);
        host.translator.len()
    });
    assert_eq!(left, [1, 0]);
}

/// The ten minutes leave time for a keepalive that is sent after two hours.
#[test]
fn connection_idle_for_more_than_130_minutes_gives_way_in_a_full_table() {
    let mut host = Host::new(&TWO[..1], &FrontendOptions::default());
    host.translator = NatTranslator::new(16, [3; 16], host.world.now);
    assert_eq!((1000..1500).filter(|port| open(&mut host, *port)).count(), 16);
    host.advance(Duration::from_secs(130 * 60));
    assert!(!open(&mut host, 2000));
    host.advance(Duration::from_secs(1));
    assert!(open(&mut host, 2000));
    assert_eq!(host.translator.len(), 16);
}

#[test]
fn backend_after_the_1024th_is_left_out() {
    let address = |port: u16| SocketAddr::new(ip("10.42.2.5"), port);
    let backend = |port: u16| Backend {
        id: format!("web-{port}").into(),
        address: address(port),
        weight: 1,
        draining: false,
        drained_at: 0,
        bridged: None,
        host: None,
        state: Arc::default(),
    };
    let (vip, options, backends) = (at("10.96.0.1:80"), FrontendOptions::default(), (1..=1025).map(backend).collect());
    let frontend = Frontend::new("web".into(), vip, protocol::TCP, &options, backends, Arc::default());
    assert_eq!([1024, 1025].map(|port| frontend.backend(address(port)).is_some()), [true, false]);
}
