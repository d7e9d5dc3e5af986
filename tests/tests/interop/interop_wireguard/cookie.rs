//! Cookies: a side under load answers an initiation with one, and the other proves its address with it.

use overlay_tests::{Bursts, Cookies, FOREIGN_V4, Flood, Program, WireguardDevice};
use std::net::{IpAddr, SocketAddr};

use crate::interop_wireguard::{OUR_ENDPOINT, THEIR_ENDPOINT, against_each, comes_true};

/// Our end and that of the device.
fn ends(device: &WireguardDevice) -> [SocketAddr; 2] {
    [SocketAddr::from(([192, 0, 2, 1], 51821)), SocketAddr::new(device.underlay.into(), 51820)]
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn peer_completes_its_handshake_by_our_cookie() {
    against_each("our cookie", |foreign, program| {
        let device = WireguardDevice::start(&foreign.lab, "h2", program, 0).unwrap();
        foreign.restart(&device.section("office", "")).unwrap();
        let [ours, theirs] = ends(&device);
        let cookies = Cookies::watch(foreign.lab.view("h2").unwrap().namespace(), theirs, ours).unwrap();
        let flood = Flood::start(&foreign.lab, "h2", &foreign.public_key, ours, Bursts::STEADY).unwrap();
        comes_true("the flood to be noticed", || {
            foreign.status().unwrap().drops.get("wireguard_handshake").is_some_and(|count| *count > 200)
        });
        let to = IpAddr::V4(foreign.container.v4);
        let begin = || device.set_peer(&foreign.public_key, OUR_ENDPOINT).unwrap();
        cookies.expect_handshake(flood, begin, || foreign.is_reached(FOREIGN_V4, to)).unwrap();
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn we_complete_our_handshake_by_the_cookie_of_a_peer() {
    against_each("their cookie", |foreign, program| {
        let device = WireguardDevice::start(&foreign.lab, "h2", program, 0).unwrap();
        let section = device.section("office", THEIR_ENDPOINT);
        let [ours, theirs] = ends(&device);
        let cookies = Cookies::watch(foreign.lab.view("h1").unwrap().namespace(), ours, theirs).unwrap();
        // wireguard-go is under load for a second after 128 initiations waited in its queue, boringtun-cli above 100 a second.
        let bursts = match program {
            Program::WireguardGo => Bursts { size: 400, pause: 0.3, held: Some(device.pid()) },
            Program::BoringtunCli => Bursts::STEADY,
        };
        let flood = Flood::start(&foreign.lab, "h1", &device.public_key, theirs, bursts).unwrap();
        let begin = || {
            device.set_peer(&foreign.public_key, "").unwrap();
            foreign.restart(&section).unwrap();
        };
        cookies.expect_handshake(flood, begin, || foreign.reaches(FOREIGN_V4)).unwrap();
    });
}
