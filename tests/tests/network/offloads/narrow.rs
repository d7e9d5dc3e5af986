//! A link with a smaller MTU, behind a router that does not say so.

use overlay_netns_harness::{Binaries, Container, Family, Lab, nft, ping, run_in, wait_for};
use overlay_tests::{FOREIGN_V4, FOREIGN_V6, Foreign, Overlay, Program, WireguardDevice, can_use, lab_name};

use crate::offloads::{LIMIT, addresses, await_fallback, fallback, start, stream};

/// Has the router drop what is longer than `mtu` on its way to a host, without a word. Runs are cut before they get there.
fn narrow(lab: &Lab, to: &str, mtu: u16) {
    for host in lab.hosts() {
        let features = ["tso", "off", "tx-udp-segmentation", "off", "tx-gre-segmentation", "off", "gso", "off"];
        run_in(host.view(), &[&["ethtool", "-K", "eth0"], &features[..]].concat()).unwrap();
    }
    let rule = format!("type filter hook forward priority 0;\n oifname \"{to}\" meta length > {mtu} drop");
    nft(lab.switch().namespace(), &format!("table inet narrow {{\n chain link {{\n {rule}\n }}\n}}")).unwrap();
}

fn await_mtu(overlay: &Overlay, mtu: u16) {
    let is_used = || overlay.peer("h1", "h2").unwrap().mtu == Some(mtu);
    wait_for(&format!("an inner MTU of {mtu}"), LIMIT, || is_used().then_some(())).unwrap();
}

/// The link narrows while the daemons run.
fn found(subject: &str, encapsulation: &str, underlay: Family, inner: u16) -> Option<Overlay> {
    let overlay = start(subject, encapsulation, |cluster| cluster.underlay = underlay)?;
    let logs = overlay.lab.logs_on_failure();
    overlay.lab.expect_problems(&["PATH_MTU"]);
    narrow(&overlay.lab, "h2", 1403);
    // A probe that is answered late can make a check end too low. The next check corrects that.
    await_mtu(&overlay, inner);
    let shown = await_fallback(&overlay, "h1", "PATH_MTU");
    assert!(shown.what.contains("to h2 are kept within 1403 bytes"), "{shown:?}");
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    stream(from, to);
    stream(to, from);
    for (address, header) in addresses(to).into_iter().zip([28, 48]) {
        let echo =
            |size: u16| ping(&from.view, &format!("-c 1 -W 30 -M do -s {}", size - header), &address.to_string());
        assert!(echo(inner).unwrap().is_lossless());
        let told = echo(inner + 1).unwrap().text;
        assert!(["mtu = ", "mtu=", "mtu: "].iter().any(|word| told.contains(&format!("{word}{inner}"))), "{told}");
    }
    assert_eq!(overlay.peer("h2", "h1").unwrap().mtu, Some(1420), "the way back is as wide as before");
    assert_eq!(fallback(&overlay, "h2", "PATH_MTU"), None);
    drop(logs);
    Some(overlay)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn silent_narrow_link_is_found_in_wireguard_and_forgotten_when_it_is_wide_again() {
    let Some(overlay) = found("narroww", "wireguard", Family::V4, 1343) else { return };
    let _logs = overlay.lab.logs_on_failure();
    nft(overlay.lab.switch().namespace(), "delete table inet narrow").unwrap();
    await_mtu(&overlay, 1420);
    assert_eq!(fallback(&overlay, "h1", "PATH_MTU"), None);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn silent_narrow_link_is_found_in_gre_over_ipv6() {
    let Some(overlay) = found("narrowg", "gre", Family::V6, 1355) else { return };
    let _logs = overlay.lab.logs_on_failure();
    // Now too narrow for IPv6 inside, which only a route can put right.
    narrow(&overlay.lab, "h2", 1300);
    await_mtu(&overlay, 1252);
    let problems = overlay.peer("h1", "h2").unwrap().problems;
    let problem = problems.iter().find(|problem| problem.code == "IPV6_FRAGMENTED").expect("status says so");
    let command = problem.next.split('`').nth(1).unwrap().replace("GATEWAY", "fe80::1 dev eth0");
    run_in(&overlay.lab.view("h1").unwrap(), &["sh", "-c", &command]).unwrap();
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1").v6.to_string());
    assert!(ping(&from.view, "-c 1 -W 30 -M do -s 1232", &to).unwrap().is_lossless());
}

/// A foreign peer answers no probes, and pads its packets as if the path were as wide as its own link.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn tcp_from_a_foreign_peer_fits_a_link_that_is_narrow_at_our_end() {
    let subject = "narrowf";
    if !can_use(subject, &[("command -v wg", "wireguard-tools"), ("command -v wireguard-go", "wireguard-go")]) {
        return;
    }
    let foreign = Foreign::start(&lab_name(subject), Binaries::for_tests().unwrap()).unwrap();
    let lab = &foreign.lab;
    let _logs = lab.logs_on_failure();
    let device = WireguardDevice::start(lab, "h2", Program::WireguardGo, 0).unwrap();
    device.set_peer(&foreign.public_key, "endpoint 192.0.2.1:51821").unwrap();
    foreign.reload(&device.section("far", "endpoint = \"192.0.2.2:51820\"")).unwrap();
    wait_for("the tunnel", LIMIT, || foreign.reaches(FOREIGN_V4).then_some(())).unwrap();
    narrow(lab, "h1", 1400);
    run_in(&lab.view("h1").unwrap(), &["ip", "link", "set", "eth0", "mtu", "1400"]).unwrap();
    wait_for("the inner MTU", LIMIT, || (foreign.peer("far").unwrap().mtu == Some(1340)).then_some(())).unwrap();
    let far = Container {
        name: "far".to_owned(),
        view: lab.view("h2").unwrap(),
        v4: FOREIGN_V4.parse().unwrap(),
        v6: FOREIGN_V6.parse().unwrap(),
    };
    stream(&far, &foreign.container);

    let doctor = |words: &[&str]| String::from_utf8_lossy(&lab.ctl("h1", words).unwrap().stdout).into_owned();
    let found = doctor(&["doctor"]);
    assert!(found.contains("the overlay MTU 1420 is more than the 1340 bytes that eth0 leaves"), "{found}");
    let found = doctor(&["doctor", "--peer", "far"]);
    assert!(found.contains("far is a foreign peer, so its path cannot be measured"), "{found}");
}
