//! GRE and IPIP hand super-packets to the kernel whole: over both families, over the interface that the host's route names, and
//! not past IPsec.

use overlay_control::api::DataState;
use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::timing::{MAX_WAIT, late};
use overlay_netns_harness::{Cluster, HostSpec, wait_for};
use overlay_tests::{Overlay, can_make_namespaces, lab_name};
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = MAX_WAIT;
/// Enough for a stream to reach its largest super-packets, in bytes.
const STREAM: u64 = 16 << 20;
/// Enough to tell where packets leave, and that they leave one by one.
const SAMPLE: u64 = 2 << 20;
/// A packet of the underlay holds no more, in bytes; a super-packet is several times as long.
const UNDERLAY_MTU: f64 = 1500.0;

fn ip(line: &str) -> serde_json::Value {
    let output = Command::new("ip").args(line.split_whitespace()).output().unwrap();
    assert!(output.status.success(), "ip {line}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// Bytes and packets that left a device.
fn sent(namespace: &str, device: &str) -> (f64, f64) {
    let shown = ip(&format!("-n {namespace} -s -j link show dev {device}"));
    let of = |what: &str| shown[0]["stats64"]["tx"][what].as_f64().unwrap();
    (of("bytes"), of("packets"))
}

/// Sends so many bytes from h1c1 to h2c1; how many bytes left h1 by a device, and the mean length of its packets.
fn stream(overlay: &Overlay, device: &str, ipv4: bool, amount: u64) -> (f64, f64) {
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let address: IpAddr = if ipv4 { to.v4.into() } else { to.v6.into() };
    let server = Server::start(to.view.namespace(), SocketAddr::new(address, 0)).unwrap();
    let host = overlay.lab.host("h1").unwrap().view().namespace().to_owned();
    let before = sent(&host, device);
    load::send(from.view.namespace(), server.address(), Amount::Bytes(amount), Content::Verified).unwrap();
    let after = sent(&host, device);
    let (bytes, packets) = (after.0 - before.0, after.1 - before.1);
    (bytes, bytes / packets.max(1.0))
}

/// Sends streams until one leaves in long super-packets.
fn await_whole(overlay: &Overlay, device: &str, ipv4: bool) {
    let mut longest: f64 = 0.0;
    let whole = wait_for(&format!("super-packets over {device}"), LIMIT, || {
        let (bytes, mean) = stream(overlay, device, ipv4, STREAM);
        assert!(bytes > STREAM as f64, "only {bytes} bytes left by {device}");
        longest = longest.max(mean);
        (mean > 4.0 * UNDERLAY_MTU).then_some(())
    });
    assert!(longest > UNDERLAY_MTU, "packets were cut before {device}: {longest} bytes, inside IPv4: {ipv4}");
    // A stream that is held up has shorter ones.
    if whole.is_err() {
        late(format_args!("super-packets over {device} had only {longest} bytes, inside IPv4: {ipv4}"));
    }
}

fn wait_for_plain(overlay: &Overlay, encapsulation: &str, ipv4: bool) {
    for (at, of) in [("h1", "h2"), ("h2", "h1")] {
        wait_for(&format!("{encapsulation} from {at}"), LIMIT, || {
            let peer = overlay.peer(at, of).ok()?;
            let endpoint: IpAddr = peer.endpoint?.parse().ok()?;
            let is_there = peer.encapsulation.to_string() == encapsulation && peer.data == DataState::Up;
            (is_there && endpoint.is_ipv4() == ipv4).then_some(())
        })
        .unwrap();
    }
}

fn whole_over_both_families(encapsulation: &str) {
    if !can_make_namespaces(encapsulation) {
        return;
    }
    let binaries = overlay_netns_harness::Binaries::for_tests().unwrap();
    let name = lab_name(&format!("en{encapsulation}"));
    // The fast path would send these streams past the daemon and its device.
    let by_daemon = |cluster: &mut Cluster| {
        cluster.overlay = "fast_path = false\n".to_owned();
        cluster.finds_addresses = true;
    };
    let overlay = Overlay::start(&name, binaries, &HostSpec::numbered(2), 1, encapsulation, by_daemon).unwrap();
    let _logs = overlay.lab.logs_on_failure();
    wait_for_plain(&overlay, encapsulation, true);
    let assert_whole = |device: &str| [true, false].into_iter().for_each(|ipv4| await_whole(&overlay, device, ipv4));
    assert_whole("eth0");
    let host = overlay.lab.host("h1").unwrap().view().namespace().to_owned();
    let device = ip(&format!("-n {host} -j address show dev overlay0-out"));
    assert_eq!(device[0]["addr_info"], serde_json::json!([]), "the kernel sends nothing of its own there");

    // What the kernel may have to encrypt goes through its output, packet by packet.
    let host = overlay.lab.host("h1").unwrap();
    let (namespace, switch) = (host.view().namespace(), overlay.lab.switch().namespace().to_owned());
    let policy = "dir out src 198.51.100.1/32 dst 198.51.100.2/32";
    ip(&format!("-n {namespace} xfrm policy add {policy} action block"));
    wait_for("single packets beside IPsec", LIMIT, || {
        (stream(&overlay, "eth0", true, SAMPLE).1 <= UNDERLAY_MTU).then_some(())
    })
    .unwrap();
    ip(&format!("-n {namespace} xfrm policy delete {policy}"));
    await_whole(&overlay, "eth0", true);

    // The route to the other host moves to a second interface.
    let (own, other) = (host.underlay_v4(), overlay.lab.host("h2").unwrap().underlay_v4());
    for line in [
        format!("-n {switch} link add h1b type veth peer name eth1 netns {namespace}"),
        format!("-n {switch} addr add 192.0.2.254/32 dev h1b"),
        format!("-n {switch} link set h1b up"),
        format!("-n {namespace} link set eth1 up"),
        format!("-n {namespace} route replace {other}/32 via 192.0.2.254 dev eth1 onlink src {own}"),
    ] {
        ip(&line);
    }
    wait_for("packets over the second interface", LIMIT, || {
        (stream(&overlay, "eth1", true, SAMPLE).0 > SAMPLE as f64).then_some(())
    })
    .unwrap();
    assert_whole("eth1");

    for host in overlay.lab.hosts() {
        ip(&format!("-n {} addr del {}/32 dev eth0", host.view().namespace(), host.underlay_v4()));
    }
    wait_for_plain(&overlay, encapsulation, false);
    assert_whole("eth0");

    ip(&format!("-n {namespace} link set overlay0-out down"));
    let (bytes, mean) = stream(&overlay, "eth0", true, SAMPLE);
    assert!(bytes > SAMPLE as f64 && mean <= UNDERLAY_MTU, "without the device: {bytes} bytes, {mean} each");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn gre_leaves_whole_by_the_interface_that_the_route_names() {
    whole_over_both_families("gre");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ipip_leaves_whole_by_the_interface_that_the_route_names() {
    whole_over_both_families("ipip");
}
