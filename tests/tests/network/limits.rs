//! Limits on rates between real containers: never exceeded, in both directions, over a restart, and gone with the container.
//! `cargo lab soak containers` shows that the rates are also reached, within 5 %.

use overlay_control::api::{LimitInfo, LimitRate, LimitRequest, Request, Response};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Container, HostSpec, wait_for};
use overlay_tests::{Overlay, SharedLab, hold_much, udp_socket};
use std::net::UdpSocket;
use std::sync::MutexGuard;
use std::time::Instant;

static LAB: SharedLab<Overlay> = SharedLab::new();
/// Inner bytes of each datagram sent.
const PACKET: usize = 1200;
/// Datagrams sent at once. With one such volley at every poll, that is many times the highest limit here.
const VOLLEY: u64 = 200;

fn overlay() -> Option<MutexGuard<'static, Overlay>> {
    LAB.lease(
        "limits",
        |name, binaries| Overlay::start(name, binaries, &HostSpec::numbered(2), 1, "wireguard", |_| {}),
        |overlay| &overlay.lab,
    )
}

fn ask(overlay: &Overlay, host: &str, request: LimitRequest) -> Response {
    overlay.ask(host, Request::Limit(request)).unwrap()
}

fn list(overlay: &Overlay, host: &str) -> Vec<LimitInfo> {
    match ask(overlay, host, LimitRequest::List) {
        Response::Limits(limits) => limits,
        other => panic!("{}", other.name()),
    }
}

fn set(overlay: &Overlay, host: &str, selector: &str, from: Option<LimitRate>, to: Option<LimitRate>) {
    let selector = selector.to_owned();
    assert!(matches!(
        ask(overlay, host, LimitRequest::Set { selector, from, to }),
        Response::Done { changed: true, .. }
    ));
}

fn remove(overlay: &Overlay, host: &str, selector: &str) {
    ask(overlay, host, LimitRequest::Remove { selector: selector.to_owned() });
}

/// So many bits per second. The burst is 400 ms of that.
fn bits(bits: u64) -> LimitRate {
    LimitRate { bits: Some(bits), burst: Some(bits / 20), packets: None }
}

/// Datagrams from one container to another.
struct Flow {
    client: UdpSocket,
    server: UdpSocket,
    arrived: u64,
}

impl Flow {
    fn new(from: &Container, to: &Container) -> Flow {
        let [client, server] = [from, to].map(|end| udp_socket(end.view.namespace(), (end.v4, 0).into()).unwrap());
        hold_much(&server).unwrap();
        server.set_nonblocking(true).unwrap();
        client.connect(server.local_addr().unwrap()).unwrap();
        Flow { client, server, arrived: 0 }
    }

    /// Sends volleys until the condition holds, given the number that have arrived.
    fn offer_until(&mut self, what: &str, condition: impl Fn(u64) -> bool) {
        wait_for(what, MAX_WAIT, || {
            for _ in 0..VOLLEY {
                // A full queue loses it, like any other on the way.
                let _ = self.client.send(&[7; PACKET - 28]);
            }
            self.arrived += std::iter::from_fn(|| self.server.recv(&mut [0; PACKET]).ok()).count() as u64;
            condition(self.arrived).then_some(())
        })
        .unwrap();
    }
}

/// Offers far more than a limit on the first host allows. Its burst and a second's worth must pass, drops must be counted, and
/// no more may pass than the time allows. Rate and burst are in packets. A busy machine only makes this take longer.
fn assert_limited(overlay: &Overlay, mut flow: Flow, reason: &str, (rate, burst): (f64, f64)) {
    let (before, began) = (overlay.drops("h1", reason), Instant::now());
    flow.offer_until("packets to pass and to be dropped", |arrived| {
        arrived as f64 >= burst + rate && overlay.drops("h1", reason) > before
    });
    let allowed = burst + 1.05 * rate * began.elapsed().as_secs_f64();
    assert!(flow.arrived as f64 <= allowed, "{} packets passed, and {allowed:.0} may", flow.arrived);
}

/// The rate and the burst of [`bits`], in packets.
fn in_packets(bits: u64) -> (f64, f64) {
    ((bits / 8) as f64 / PACKET as f64, (bits / 20) as f64 / PACKET as f64)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rates_are_not_exceeded_in_either_direction_and_drops_are_counted() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (one, other) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let name = one.view.namespace();
    Flow::new(one, other).offer_until("packets to pass without a limit", |arrived| arrived >= 10 * VOLLEY);
    assert_eq!(overlay.drops("h1", "rate_limit"), 0);
    for rate in [1_000_000, 10_000_000] {
        set(&overlay, "h1", name, Some(bits(rate)), Some(LimitRate::default()));
        assert_limited(&overlay, Flow::new(one, other), "rate_limit", in_packets(rate));
        // The other direction is not limited.
        Flow::new(other, one).offer_until("packets to pass the other way", |arrived| arrived >= 10 * VOLLEY);
        let shown = list(&overlay, "h1");
        assert!(shown[0].dropped_from > 0 && shown[0].dropped_to == 0, "{shown:?}");
    }
    set(&overlay, "h1", name, Some(LimitRate::default()), Some(bits(5_000_000)));
    // Inbound datagrams are joined, and a super-packet passes whole while any tokens are left.
    let (rate, burst) = in_packets(5_000_000);
    assert_limited(&overlay, Flow::new(other, one), "rate_limit", (rate, burst + 65_536.0 / PACKET as f64));
    remove(&overlay, "h1", name);
    set(&overlay, "h1", "peer:h2", None, Some(LimitRate { packets: Some(150), ..LimitRate::default() }));
    // A limit on packets has a burst of at least 64.
    assert_limited(&overlay, Flow::new(one, other), "packet_rate_limit", (150.0, 64.0));
    remove(&overlay, "h1", "peer:h2");
    assert_eq!(list(&overlay, "h1"), []);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn limit_outlives_a_restart_and_goes_with_its_container() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let extra = overlay.lab.add_container("h2", "extra").unwrap();
    let extra = extra.view.namespace();
    set(&overlay, "h2", extra, Some(bits(3_000_000)), None);
    set(&overlay, "h2", "10.42.9.0/24", Some(bits(4_000_000)), None);
    let before = list(&overlay, "h2");
    assert_eq!(before.iter().map(|limit| limit.kind.as_str()).collect::<Vec<_>>(), ["prefix", "container"]);
    overlay.lab.kill_daemon("h2").unwrap();
    overlay.lab.start_daemon("h2").unwrap();
    overlay.lab.wait_ready(MAX_WAIT).unwrap();
    assert_eq!(list(&overlay, "h2"), before, "a kill takes no limit away");
    overlay.ask("h2", Request::EndpointRemove { name: extra.to_owned() }).unwrap();
    let left = list(&overlay, "h2");
    assert_eq!(left.iter().map(|limit| limit.selector.as_str()).collect::<Vec<_>>(), ["10.42.9.0/24"]);
    remove(&overlay, "h2", "10.42.9.0/24");
    wait_for("the way is whole again", MAX_WAIT, || {
        overlay.reaches("h1c1", overlay.container("h2c1").v4.into()).then_some(())
    })
    .unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn what_cannot_be_limited_is_refused() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let refused = |selector: &str, from: LimitRate| {
        let selector = selector.to_owned();
        let request = Request::Limit(LimitRequest::Set { selector, from: Some(from), to: None });
        let error = overlay.lab.control("h1").unwrap().call(request).unwrap_err();
        error.to_api().code.as_str().to_owned()
    };
    assert_eq!(refused("nobody", bits(1_000_000)), "NOT_FOUND");
    assert_eq!(refused("peer:nobody", bits(1_000_000)), "NOT_FOUND");
    assert_eq!(refused("10.42.1.4", bits(10)), "INVALID");
    assert_eq!(refused("10.42.1.4", LimitRate { burst: Some(1), ..LimitRate::default() }), "INVALID");
    assert_eq!(refused("10.42.1.4", LimitRate { packets: Some(0), ..LimitRate::default() }), "INVALID");
    assert_eq!(list(&overlay, "h1"), []);
}
