//! Single packets at the shortcut table. A tap stands for a container's link, and a later chain counts what is left to the stack.

use std::net::IpAddr;

use overlay_wire::packet::protocol::{GRE, TCP, UDP};
use tun_tap::{Iface, Mode};

use super::host::{on_host, sh};
use crate::desired::VethAttachment;
use crate::tables::shortcut;
use crate::{LearnedRoutes, PlumbingConfig, nft};

const LINK_MTU: u16 = 1300;
const LINK_ADDRESS: [u8; 6] = [2, 0, 0, 0, 0, 1];
const VLAN_TAG: [u8; 4] = [0x81, 0, 0, 7];

/// The addresses of one family.
struct Addresses {
    container: &'static str,
    sibling: &'static str,
    unbound: &'static str,
    host: &'static str,
    remote: &'static str,
    service: &'static str,
    outside: &'static str,
}

const IPV4: Addresses = Addresses {
    container: "10.42.1.4",
    sibling: "10.42.1.5",
    unbound: "10.42.1.6",
    host: "10.42.1.1",
    remote: "10.42.255.4",
    service: "10.96.0.1",
    outside: "10.43.0.4",
};
const IPV6: Addresses = Addresses {
    container: "fd42:0:0:1::4",
    sibling: "fd42:0:0:1::5",
    unbound: "fd42:0:0:1::6",
    host: "fd42:0:0:1::1",
    remote: "fd42:0:0:2::4",
    service: "fd96::1",
    outside: "fd43::4",
};

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[derive(Debug, Clone, Copy)]
struct Packet {
    from: &'static str,
    to: &'static str,
    protocol: u8,
    port: u16,
    hops: u8,
    length: u16,
    header_words: u8,
    flags_and_offset: u16,
}

impl Packet {
    fn new(from: &'static str, to: &'static str) -> Self {
        Self { from, to, protocol: TCP, port: 80, hops: 2, length: 100, header_words: 5, flags_and_offset: 0x4000 }
    }

    /// Variants that need the stack in either direction.
    fn unusual(self) -> Vec<Self> {
        let mut variants = vec![Self { hops: 1, ..self }, Self { hops: 0, ..self }];
        if ip(self.from).is_ipv4() {
            variants.push(Self { header_words: 6, ..self });
            variants.extend([0x2000, 0x6000, 0x4001, 1].map(|flags_and_offset| Self { flags_and_offset, ..self }));
        } else {
            variants.extend([0, 44].map(|extension| Self { protocol: extension, ..self }));
        }
        variants
    }

    fn emit(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        match (ip(self.from), ip(self.to)) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                bytes.extend([0x40 | self.header_words, 0]);
                bytes.extend([self.length, 0, self.flags_and_offset].map(u16::to_be_bytes).concat());
                bytes.extend([self.hops, self.protocol, 0, 0]);
                bytes.extend([from.octets(), to.octets()].concat());
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                bytes.extend([0x6000, 0, self.length - 40].map(u16::to_be_bytes).concat());
                bytes.extend([self.protocol, self.hops]);
                bytes.extend([from.octets(), to.octets()].concat());
            }
            _ => panic!("two families in {self:?}"),
        }

        bytes.extend([1024, self.port].map(u16::to_be_bytes).concat());
        bytes.resize(self.length.into(), 0);
        bytes
    }

    fn frame(self, to: [u8; 6], tag: &[u8]) -> Vec<u8> {
        let ether_type = if ip(self.from).is_ipv4() { [0x08, 0x00] } else { [0x86, 0xdd] };
        [&to[..], &[2, 0, 0, 0, 0, 2], tag, &ether_type, &self.emit()].concat()
    }
}

/// A device at which the test lets packets arrive.
struct Device(Iface);

impl Device {
    fn open(name: &str, mode: Mode) -> Self {
        let device = Iface::without_packet_info(name, mode).unwrap();
        sh(&format!("ip link set {name} up"));
        load(&format!(
            "table netdev {name} {{\ncounter left {{ }}\nchain late {{\n\
             type filter hook ingress device {name} priority 1\ncounter name left drop\n}}\n}}\n"
        ));
        Self(device)
    }

    fn index(&self) -> u32 {
        sh(&format!("ip -o link show {} | cut -d: -f1", self.0.name())).trim().parse().unwrap()
    }

    /// Whether the shortcut takes a packet. The kernel decides within the write.
    fn forwards(&self, bytes: &[u8]) -> bool {
        self.0.send(bytes).unwrap();
        sh(&format!("nft reset counter netdev {} left", self.0.name())).contains("packets 0 ")
    }
}

fn load(script: &str) {
    let output = nft::run(&["-f", "-"], script).unwrap();
    assert!(output.status.success(), "{script}{}", String::from_utf8_lossy(&output.stderr));
}

fn check_outbound(config: &PlumbingConfig, link: &Device, addresses: &Addresses) {
    let usual = Packet::new(addresses.container, addresses.remote);
    for packet in [
        usual,
        Packet { protocol: UDP, flags_and_offset: 0, ..usual },
        Packet { from: addresses.sibling, ..usual },
        Packet { to: addresses.service, ..usual },
    ] {
        assert!(link.forwards(&packet.frame(LINK_ADDRESS, &[])), "{packet:?}");
    }

    let for_stack = [
        Packet { from: addresses.unbound, ..usual },
        Packet { to: addresses.host, ..usual },
        Packet { to: addresses.outside, ..usual },
        Packet { protocol: GRE, ..usual },
        Packet { protocol: UDP, port: config.listen_port, ..usual },
    ];
    for packet in for_stack.into_iter().chain(usual.unusual()) {
        assert!(!link.forwards(&packet.frame(LINK_ADDRESS, &[])), "{packet:?}");
    }

    assert!(!link.forwards(&usual.frame(LINK_ADDRESS, &VLAN_TAG)), "with a tag");
    assert!(!link.forwards(&usual.frame([2, 0, 0, 0, 0, 9], &[])), "for a neighbour");
    assert!(!link.forwards(&usual.frame(LINK_ADDRESS, &[])[..30]), "cut within the header");
}

fn check_inbound(config: &PlumbingConfig, tun: &Device, addresses: &Addresses) {
    let overlay_mtu = u16::try_from(config.mtu).unwrap();
    let usual = Packet { length: LINK_MTU, ..Packet::new(addresses.remote, addresses.container) };
    let joined = Packet { length: overlay_mtu + 1, ..usual };
    for packet in [usual, joined, Packet { protocol: UDP, flags_and_offset: 0, ..usual }] {
        assert!(tun.forwards(&packet.emit()), "{packet:?}");
    }

    let for_stack = [
        Packet { to: addresses.host, ..usual },
        Packet { length: LINK_MTU + 1, ..usual },
        Packet { length: overlay_mtu, ..usual },
        Packet { protocol: UDP, ..joined },
    ];
    for packet in for_stack.into_iter().chain(usual.unusual()) {
        assert!(!tun.forwards(&packet.emit()), "{packet:?}");
    }
}

/// Checks the table as it is installed, and again after it has been saved and loaded.
fn check_table(config: &PlumbingConfig, bridge: Option<&str>, host_addresses: &[&str]) {
    let tun = Device::open(&config.interface, Mode::Tun);
    let link = Device::open(bridge.unwrap_or("ov1"), Mode::Tap);
    sh(&format!("ip link set {} address 02:00:00:00:00:01", link.0.name()));

    let attachment = VethAttachment {
        host_ifname: "ov1".to_owned(),
        bridge: bridge.map(str::to_owned),
        index: Some(link.index()),
        addresses: vec![ip(IPV4.container), ip(IPV6.container)],
        siblings: vec![ip(IPV4.sibling), ip(IPV6.sibling)],
        internal: false,
    };
    let virtuals = vec!["10.96.0.0/16".parse().unwrap(), "fd96::/64".parse().unwrap()];
    let learned = LearnedRoutes { virtuals, ..LearnedRoutes::default() };
    let addresses = host_addresses.iter().copied().map(ip).collect();
    let host = shortcut::ShortcutInputs { addresses, mtu: LINK_MTU.into(), tun_index: tun.index() };
    let check = || {
        for addresses in [IPV4, IPV6] {
            check_outbound(config, &link, &addresses);
            check_inbound(config, &tun, &addresses);
        }
    };

    load(&shortcut::script(config, &learned, &[attachment], &host));
    check();

    let saved = sh("nft list table netdev overlay-shortcut");
    sh("nft delete table netdev overlay-shortcut");
    load(&saved);
    check();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn routed_link_forwards_only_packets_that_need_no_stack() {
    on_host(|config| async move { check_table(&config, None, &[IPV4.host, IPV6.host]) });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn bridge_on_a_host_with_many_addresses_forwards_the_same_packets() {
    let addresses = ["10.42.0.1", "10.42.0.2", "10.42.0.3", "10.42.0.4", IPV4.host, IPV6.host];
    on_host(move |config| async move { check_table(&config, Some("ob1"), &addresses) });
}
