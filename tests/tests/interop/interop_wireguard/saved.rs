//! What `wg showconf` writes about a connected peer can be loaded again, and its session goes on.

use overlay_netns_harness::{ip_batch, run_in};
use overlay_tests::{FOREIGN_V4, Foreign, Program, WireguardDevice};

use crate::interop_wireguard::{OUR_ENDPOINT, THEIR_ENDPOINT, comes_true, foreign};

/// Runs a shell command on `h1`.
fn shell(foreign: &Foreign, line: &str) -> anyhow::Result<String> {
    run_in(&foreign.lab.view("h1")?, &["sh", "-c", line])
}

/// Lets the peer connect, saves the configuration, and loads it in each of the three ways.
fn saved_file_is_accepted(foreign: &Foreign, endpoint: &str) {
    comes_true("an echo for the peer", || foreign.is_reached(FOREIGN_V4, foreign.container.v4.into()));
    let saved = shell(foreign, "wg showconf overlay0 | tee /run/saved.conf").unwrap();
    assert!(saved.contains(&format!("Endpoint = {endpoint}\n")), "{saved}");
    let handshake =
        || -> u64 { shell(foreign, "wg show overlay0 latest-handshakes | cut -f 2").unwrap().trim().parse().unwrap() };
    let before = handshake();
    for verb in ["syncconf", "setconf", "addconf"] {
        shell(foreign, &format!("wg {verb} overlay0 /run/saved.conf")).unwrap();
        assert_eq!(shell(foreign, "wg showconf overlay0").unwrap(), saved, "{verb}");
        // The time is worked out from an age, so its last digit may differ.
        assert!(handshake().abs_diff(before) <= 1, "{verb} ended the session");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn saved_configuration_with_learned_endpoints_is_accepted_and_ends_no_session() {
    let Some(foreign) = foreign("saved configuration") else { return };
    let _logs = foreign.lab.logs_on_failure();
    let device = WireguardDevice::start(&foreign.lab, "h2", Program::WireguardGo, 0).unwrap();
    let set = |words: &str| shell(&foreign, &format!("wg set overlay0 peer {} {words}", device.public_key));

    // A peer of the file without an endpoint.
    foreign.restart(&device.section("office", "")).unwrap();
    device.set_peer(&foreign.public_key, OUR_ENDPOINT).unwrap();
    saved_file_is_accepted(&foreign, "192.0.2.2:51820");

    // One that has moved: both of its endpoints may be repeated, and no other is accepted.
    foreign.reload("").unwrap();
    foreign.reload(&device.section("office", THEIR_ENDPOINT)).unwrap();
    device.wg("set wg0 listen-port 51999").unwrap();
    device.set_peer(&foreign.public_key, OUR_ENDPOINT).unwrap();
    saved_file_is_accepted(&foreign, "192.0.2.2:51999");
    set("endpoint 192.0.2.2:51820").unwrap();
    let refusal = format!("{:#}", set("endpoint 192.0.2.2:9").unwrap_err());
    assert!(refusal.contains("Operation not permitted"), "{refusal}");

    // A peer made by `wg`, at a link-local address, which `wg` writes with the name of the interface.
    let [h1, h2] = ["h1", "h2"].map(|host| foreign.lab.view(host).unwrap().namespace().to_owned());
    ip_batch(&h1, &[format!("link add near type veth peer name near netns {h2}")]).unwrap();
    for (namespace, address) in [(&h1, "fe80::a"), (&h2, "fe80::b")] {
        let lines =
            ["link set near addrgenmode none", &format!("addr add {address}/64 dev near nodad"), "link set near up"];
        ip_batch(namespace, &lines.map(str::to_owned)).unwrap();
    }
    foreign.reload("").unwrap();
    set("allowed-ips 10.99.0.0/24").unwrap();
    device.set_peer(&foreign.public_key, "endpoint [fe80::a%near]:51821").unwrap();
    saved_file_is_accepted(&foreign, "[fe80::b%near]:51999");
    // The endpoint was stored: after a restart only this host can begin.
    device.set_peer(&foreign.public_key, "").unwrap();
    foreign.restart("").unwrap();
    comes_true("an echo from the link-local endpoint", || foreign.reaches(FOREIGN_V4));
    set("remove").unwrap();
    ip_batch(&h1, &["link del near".to_owned()]).unwrap();
}
