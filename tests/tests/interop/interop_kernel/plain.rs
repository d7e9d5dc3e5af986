//! The kernel's `ipip`, `sit` and `gre` devices.

use overlay_netns_harness::qemu::GUEST_V4;
use overlay_tests::page::Block;
use overlay_tests::{FOREIGN_V4, FOREIGN_V6};

use crate::interop_kernel::{ALLOWED, Kernel, kernel};

fn section(encapsulation: &str, more: &str) -> String {
    format!(
        "[[peer]]\nname = \"kernel\"\n{ALLOWED}encapsulation = \"{encapsulation}\"\nendpoint = \"{GUEST_V4}\"\n{more}\n"
    )
}

fn link(kernel: &Kernel, device: &str, kind: &str, options: &str) {
    let ends = format!("local {GUEST_V4} remote 192.0.2.1 ttl 64");
    kernel.run(&format!("ip link add {device} type {kind} {ends}{options}"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ipip_and_sit_reach_us_and_are_reached() {
    let Some(kernel) = kernel("ipip and sit") else { return };
    let _logs = kernel.foreign.lab.logs_on_failure();
    // Two devices: ipip carries IPv4, sit carries IPv6; one peer on our side.
    kernel.set_peer(&section("ipip", "")).unwrap();
    link(&kernel, "four", "ipip", "");
    link(&kernel, "six", "sit", "");
    kernel.address("four", "six");
    kernel.both_ways("ipip and sit");
    // The control: what the device does not carry does not pass.
    kernel.run("ip link set four down");
    let ping = kernel.deliver_ping();
    assert!(kernel.foreign.passes(FOREIGN_V6), "the marker, which the other device carries");
    assert_eq!(ping.cancel().received, 0, "an echo without a device");
    kernel.run("ip link del four; ip link del six");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn gre_with_every_option_reaches_us_and_is_reached() {
    let Some(kernel) = kernel("gre") else { return };
    let _logs = kernel.foreign.lab.logs_on_failure();
    for bits in 0..8u8 {
        let (key, checksum, sequence) = (bits & 1 != 0, bits & 2 != 0, bits & 4 != 0);
        let number = if key { "gre_key = 4711\n" } else { "" };
        let more = format!("{number}gre_checksum = {checksum}\ngre_sequence = {sequence}");
        kernel.set_peer(&section("gre", &more)).unwrap();
        let mut options = String::new();
        for (on, words) in [(key, " key 4711"), (checksum, " csum"), (sequence, " seq")] {
            options += if on { words } else { "" };
        }
        link(&kernel, "gre9", "gre", &options);
        kernel.address("gre9", "gre9");
        kernel.both_ways(&format!("gre{options}"));
        if key {
            // The control: with another key on our side nothing passes.
            kernel.set_peer(&section("gre", &more.replace("4711", "4712"))).unwrap();
            let (asked, ping) = (kernel.counter("Icmp:", "InEchos"), kernel.deliver_ping());
            assert_eq!((kernel.counter("Icmp:", "InEchos"), ping.cancel().received), (asked, 0), "a wrong key passed");
        }
        kernel.run("ip link del gre9");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn gre_device_of_the_guide_reaches_us() {
    let Some(kernel) = kernel("gre by the guide") else { return };
    let _logs = kernel.foreign.lab.logs_on_failure();
    kernel.set_peer(&section("gre", "gre_key = 4711")).unwrap();
    for line in Block::find("docs/guide/other-networks.md", "ip link add gre9").unwrap().lines {
        kernel.run(&line.replace("192.0.2.3", GUEST_V4).replace("10.52.0.0/14", "10.42.0.0/16"));
    }
    kernel.run(&format!("ip addr add {FOREIGN_V4}/32 dev gre9"));
    kernel.reaches("the guide's device", FOREIGN_V4);
    kernel.run("ip link del gre9");
}
