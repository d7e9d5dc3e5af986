//! Frames that only cross a bridge of this host.

use std::collections::BTreeSet;

use overlay_wire::neighbour::MacAddress;

use super::host::{on_host, run, sh};
use super::namespaces::Namespace;
use crate::nft;
use crate::tables::edge::{EdgeRules, script};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn machine_behind_a_bridge_reaches_an_edge_address_that_another_host_announces() {
    on_host(|config| async move {
        sh(
            "ip link add lan address 02:00:00:00:00:01 type bridge; ip address add 192.0.2.1/24 dev lan; ip link set lan up",
        );
        let [client, _announcer] = [("client", 9), ("announcer", 80)].map(|(name, last)| {
            let machine = Namespace::new(name);
            sh(&format!("ip link add {name} type veth peer name eth0 netns {}", machine.0));
            sh(&format!("ip link set {name} master lan up"));
            machine.sh(&format!("sh -c 'ip address add 192.0.2.{last}/24 dev eth0; ip link set eth0 up'"));
            machine
        });
        let rules = EdgeRules { addresses: [[192, 0, 2, 80].into()].into(), ..EdgeRules::default() };
        let text = script(&config, &rules, &BTreeSet::from([MacAddress([2, 0, 0, 0, 0, 1])]));
        let passes = |text: &str, wait: u8| {
            assert!(nft::run(&["-f", "-"], text).unwrap().status.success());
            run(&format!("ip netns exec {} ping -c 1 -w {wait} 192.0.2.80", client.0)).0
        };
        // The control needs a kernel that shows bridged frames to the IP hooks.
        if run("sysctl -w net.bridge.bridge-nf-call-iptables=1").0 {
            let without: Vec<&str> = text.lines().filter(|line| !line.contains("@bridges")).collect();
            assert!(!passes(&without.join("\n"), 1));
        }
        assert!(passes(&text, 30));
    });
}
