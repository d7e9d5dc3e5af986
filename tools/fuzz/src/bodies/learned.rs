//! The table of learned names, fed with whatever a DNS server may send to a pod that has asked it.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_dataplane::learned::{DeliveredPacket, LearnedTable, LocalPod, MAX_POD_ENTRIES, TrustedDns};
use overlay_dataplane::{Engine, EngineLimits, LocalAddresses, OwnerLocation, PacketTables, ReplyBuffer};
use overlay_routing::fib::Fib;
use overlay_wire::packet::{Headers, protocol};

use super::Input;

const POD: [u8; 4] = [10, 42, 1, 5];
const SERVER: [u8; 4] = [10, 42, 1, 53];
const TO_SERVER: [u8; 4] = [4, 0, 0, 53];
const TO_POD: [u8; 4] = [0, 53, 4, 0];

/// A script of datagrams, segments, fragments and pauses. Each step is a kind, a flag byte, a position, a length and that many
/// bytes. The table stays bounded, counts right, and holds only names that it would take up again after a restart.
pub fn answers(bytes: &[u8]) {
    let mut now = Instant::now();
    let (table, engine) = asking(now);
    let mut input = Input::new(bytes);
    while !input.is_empty() {
        let (kind, flags, position, len) = (input.u8(), input.u8(), input.u16(), input.u16());
        let data = input.take(usize::from(len).min(60_000));
        let packet = match kind % 4 {
            0 => ipv4([SERVER, POD], protocol::UDP, 0, &udp(TO_POD, data)),
            1 => ipv4([SERVER, POD], protocol::TCP, 0, &tcp(TO_POD, position, flags, data)),
            2 => ipv4([SERVER, POD], protocol::UDP, position & 0x3fff, data),
            _ => {
                now += Duration::from_secs(position.into());
                table.sweep(engine.conntrack(), now);
                continue;
            }
        };
        let Ok(headers) = Headers::parse(&packet) else { continue };
        let segment_bytes = (flags & 0x80 != 0).then_some(position.into());
        table.handle_delivery(
            &DeliveredPacket { headers: &headers, packet: &packet, segment_bytes },
            engine.conntrack(),
            now,
        );
    }
    let (saved, entries) = (table.save(), table.stats().entries);
    assert!(entries <= MAX_POD_ENTRIES);
    assert_eq!(saved.values().map(Vec::len).sum::<usize>(), entries);
    let restored = LearnedTable::new(now, Duration::ZERO);
    restored.restore(saved.clone());
    assert_eq!(restored.save(), saved);
}

/// A table, and an engine in which the pod has opened a flow of each protocol to the server.
fn asking(now: Instant) -> (LearnedTable, Engine) {
    let table = LearnedTable::new(now, Duration::ZERO);
    let servers = [protocol::UDP, protocol::TCP].map(|protocol| (protocol, SocketAddr::from((SERVER, 53))));
    table.set_dns(TrustedDns { servers: servers.into(), service_ranges: Vec::new() });
    table.set_pods([LocalPod { id: "pod".to_owned(), addresses: vec![IpAddr::from(POD)] }].into());
    let subnet = "10.42.1.0/24".parse().expect("a prefix");
    let owners = Fib::build(vec![(subnet, OwnerLocation::Local)]);
    let local = LocalAddresses { pool: vec![subnet], ..LocalAddresses::default() };
    let (tables, mut engine) = (
        PacketTables { owners, local, ..PacketTables::default() },
        Engine::new(EngineLimits { conntrack_entries: 64 }, [1; 16], now),
    );
    for (protocol, payload) in [(protocol::UDP, udp(TO_SERVER, &[])), (protocol::TCP, tcp(TO_SERVER, 0, 0x02, &[]))] {
        let mut packet = ipv4([POD, SERVER], protocol, 0, &payload);
        let (headers, len) = (Headers::parse(&packet).expect("a valid packet"), packet.len());
        let verdict = engine.outbound(&tables, &headers, &mut packet, len, 1, now, &mut ReplyBuffer::new());
        assert_eq!(verdict.drop_reason(), None);
    }
    (table, engine)
}

fn ipv4(ends: [[u8; 4]; 2], protocol: u8, fragment: u16, payload: &[u8]) -> Vec<u8> {
    let words = [0x4500, 20 + payload.len() as u16, 1, fragment, 0x4000 | u16::from(protocol), 0];
    [words.map(u16::to_be_bytes).as_flattened(), ends.as_flattened(), payload].concat()
}

fn udp(ports: [u8; 4], data: &[u8]) -> Vec<u8> {
    [&ports[..], &(8 + data.len() as u16).to_be_bytes(), &[0, 0], data].concat()
}

fn tcp(ports: [u8; 4], seq: u16, flags: u8, data: &[u8]) -> Vec<u8> {
    [&ports[..], &u32::from(seq).to_be_bytes(), &[0, 0, 0, 0, 0x50, flags, 0xff, 0xff, 0, 0, 0, 0], data].concat()
}
