//! An Ethernet segment beside a lab's routed underlay: a bridge with a second interface of each host, and other machines.
//!
//! It is 192.0.2.64/26 and 2001:db8:0:1::/64. The first host has `.65`, the second `.66`.

use anyhow::Result;
use overlay_netns_harness::netns::View;
use overlay_netns_harness::{Lab, run_in};
use std::net::{IpAddr, Ipv6Addr};

/// The segment. It ends with its lab.
#[derive(Debug)]
pub struct Lan {
    switch: View,
}

impl Lan {
    /// Gives every host of a lab the interface `lan0`.
    pub fn new(lab: &Lab) -> Result<Lan> {
        let lan = Lan { switch: lab.add_namespace("lan")? };
        shell(&lan.switch, "ip link add br0 up type bridge")?;
        for (number, host) in (65..).zip(lab.hosts()) {
            lan.plug(host.name(), host.view(), number)?;
        }
        Ok(lan)
    }

    /// Adds a machine that is not a host of the lab.
    pub fn add_machine(&self, lab: &Lab, name: &str, number: u8) -> Result<View> {
        let view = lab.add_namespace(name)?;
        self.plug(name, &view, number)?;
        Ok(view)
    }

    /// The IPv4 and the IPv6 address with this number.
    pub fn addresses(number: u8) -> [IpAddr; 2] {
        [[192, 0, 2, number].into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 0, number.into()).into()]
    }

    /// The hardware address of the machine with this number.
    pub fn mac(number: u8) -> [u8; 6] {
        [2, 0, 0, 0, 0, number]
    }

    /// Lets no frame pass to or from a machine, whose interface keeps its carrier.
    pub fn isolate(&self, name: &str) -> Result<()> {
        shell(&self.switch, &format!("ip link set {name} nomaster"))
    }

    /// Takes the carrier away from a machine.
    pub fn unplug(&self, name: &str) -> Result<()> {
        shell(&self.switch, &format!("ip link set {name} down"))
    }

    /// Undoes both.
    pub fn rejoin(&self, name: &str) -> Result<()> {
        shell(&self.switch, &format!("ip link set {name} master br0 up"))
    }

    fn plug(&self, name: &str, view: &View, number: u8) -> Result<()> {
        let (namespace, [v4, v6]) = (view.namespace(), Lan::addresses(number));
        let mac = format!("02:00:00:00:00:{number:02x}");
        shell(&self.switch, &format!("ip link add {name} type veth peer name lan0 address {mac} netns {namespace}"))?;
        self.rejoin(name)?;
        shell(
            view,
            &format!("ip address add {v4}/26 dev lan0; ip address add {v6}/64 dev lan0 nodad; ip link set lan0 up"),
        )
    }
}

fn shell(view: &View, script: &str) -> Result<()> {
    run_in(view, &["sh", "-ec", script]).map(drop)
}
