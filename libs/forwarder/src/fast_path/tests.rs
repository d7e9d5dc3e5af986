//! Two hosts get the same packets, and only one has the fast path. What leaves them must be the same, byte for byte.

mod host;
mod routes;
mod traffic;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use overlay_dataplane::{ConntrackSelector, TrafficCount};
use overlay_wire::offload::VnetHeader;

use super::{FastPath, FastPathPrograms, MAX_INLINE_REVIEW};
use host::{Host, Output, PEERS};
use traffic::{Arrival, Conversation, Dice, Kind};

/// No packet is odd.
const NEVER: usize = usize::MAX;

struct Twins {
    slow: Host,
    fast: Host,
    now: Instant,
    dice: Dice,
}

impl Twins {
    /// Runs a test on a thread of its own, which moves between namespaces.
    fn test(seed: u64, test: impl FnOnce(&mut Self) + Send + 'static) {
        let thread = std::thread::spawn(move || {
            let now = Instant::now();
            let slow = Host::new(None, now);
            let programs = FastPathPrograms::load(1024).expect("the kernel takes the programs");
            let fast = Host::new(Some(programs), now);
            test(&mut Self { slow, fast, now, dice: Dice::new(seed) });
        });
        thread.join().expect("the test ends");
    }

    fn fast_path(&self) -> &FastPath {
        self.fast.fast_path.as_ref().expect("it has one")
    }

    /// Packets that the programs have carried, of the flows that have a slot.
    fn in_kernel(&self) -> u64 {
        let slots = &self.fast_path().programs.slots;
        (0..1024).filter_map(|number| slots.get(number)).flat_map(|slot| slot.traffic()).map(|it| it.packets).sum()
    }

    /// Gives both hosts a packet. Returns what left them, and whether the kernel carried it.
    fn give(&mut self, arrival: &Arrival) -> (Output, bool) {
        self.now += Duration::from_millis(1);
        let is_trusted = matches!(arrival, Arrival::Tun(.., true));
        self.fast_path().programs.settings().trusts_packet_sockets.store(is_trusted.into(), SeqCst);
        let (before, now) = (self.in_kernel(), self.now);
        let [slow, fast] = [&mut self.slow, &mut self.fast].map(|host| match arrival {
            Arrival::Tun(vnet, packet, _) => host.send(vnet, packet, now),
            Arrival::Underlay(is_ipv4, packet) => host.receive(*is_ipv4, packet, now),
        });
        let is_by_kernel = self.in_kernel() > before;
        assert!(slow == fast, "by the kernel: {is_by_kernel}\n{arrival:02x?}\nslow {slow:02x?}\nfast {fast:02x?}");
        (fast, is_by_kernel)
    }

    fn step(&mut self, conversation: &mut Conversation) -> (bool, bool) {
        let (arrival, _) = conversation.next(&mut self.dice, NEVER);
        let ((delivered, sent), is_by_kernel) = self.give(&arrival);
        (!delivered.is_empty() || !sent.is_empty(), is_by_kernel)
    }

    /// A TCP connection to a peer that the kernel carries.
    fn established(&mut self, place: u8, port: u16) -> Conversation {
        self.carried(Kind { place, is_ipv4: true, is_tcp: true, is_by_vip: false }, port)
    }

    fn carried(&mut self, kind: Kind, port: u16) -> Conversation {
        let mut conversation = Conversation::new(kind, port, &mut self.dice);
        assert!((0..20).any(|_| self.step(&mut conversation).1), "the kernel takes it over");
        conversation
    }
}

fn kinds() -> Vec<Kind> {
    let kind = |number: u8| Kind {
        place: number >> 3,
        is_ipv4: number & 1 == 0,
        is_tcp: number & 2 == 0,
        is_by_vip: number & 4 == 0,
    };
    (0..(PEERS + 1) << 3).map(kind).collect()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn random_packets_leave_as_the_daemon_would_send_them() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let (seed, packets) = (number("OVERLAY_SEED", 1), number("OVERLAY_PACKETS", 10_000));
    Twins::test(seed, move |twins| {
        let (kinds, mut ports) = (kinds(), 10_000..);
        let mut begin = |dice: &mut Dice| {
            let port = ports.next().expect("a port is left");
            Conversation::new(kinds[usize::from(port) % kinds.len()], port, dice)
        };
        let mut open: Vec<Conversation> = (0..8).map(|_| begin(&mut twins.dice)).collect();
        let (mut carried, mut by_kernel, mut dropped) = (BTreeSet::new(), 0, 0);
        for _ in 0..packets {
            let conversation = &mut open[twins.dice.below(8)];
            let (arrival, is_reply) = conversation.next(&mut twins.dice, 4);
            let (output, is_by_kernel) = twins.give(&arrival);
            dropped += u64::from(output == Output::default());
            if is_by_kernel {
                by_kernel += 1;
                carried.insert((conversation.kind, is_reply));
            }
            if conversation.packets > 50 {
                *conversation = begin(&mut twins.dice);
            }
        }
        println!("{packets} packets: {by_kernel} by the kernel, {dropped} dropped");
        assert!(by_kernel > packets / 2 && dropped > packets / 20, "{by_kernel} by the kernel, {dropped} dropped");
        // Before Linux 6.3 a program cannot take off an outer header of the other family.
        let is_mixed = |kind: Kind| kind.place < PEERS && kind.is_ipv4 != (kind.place < 3);
        for (kind, is_reply) in kinds.iter().flat_map(|kind| [(*kind, false), (*kind, true)]) {
            let is_old = || crate::kernel::KernelRelease::running() < crate::kernel::KernelRelease::parse("6.3");
            assert!(
                carried.contains(&(kind, is_reply)) || is_reply && is_mixed(kind) && is_old(),
                "{kind:?} {is_reply}"
            );
        }

        twins.fast_path().state.lock().table.review(twins.now);
        let [slow, fast] = [&twins.slow, &twins.fast].map(|host| {
            let flows = host.conntrack.flows(&ConntrackSelector::default(), usize::MAX, twins.now);
            let recent = flows.into_iter().filter(|flow| flow.age < Duration::from_secs(5));
            recent
                .map(|flow| (flow.tuple, flow.state, [flow.original, flow.reply]))
                .collect::<Vec<(_, _, [TrafficCount; 2])>>()
        });
        assert!(slow.len() > 50);
        assert_eq!(slow, fast, "the flows have the same states and counters");
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn changed_policy_stops_the_forbidden_and_keeps_the_allowed_at_any_size() {
    Twins::test(2, |twins| {
        let mut kept = twins.established(0, 1000);
        for (place, others) in [(1, 0), (2, MAX_INLINE_REVIEW as u16)] {
            for other in 0..others {
                twins.established(0, 3000 + other);
            }
            let mut forbidden = twins.established(place, 2000);
            for host in [&twins.slow, &twins.fast] {
                host.set_policy(&format!("default open\ndeny tcp from any to 10.42.{place}.0/24"));
            }
            twins.fast_path().revise();
            assert_eq!(twins.step(&mut forbidden), (false, false));
            assert!((0..500).any(|_| twins.step(&mut kept) == (true, true)));
        }
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn killed_flow_passes_the_kernel_no_more() {
    Twins::test(3, |twins| {
        let mut conversation = twins.established(0, 1000);
        assert_eq!([&twins.slow, &twins.fast].map(|host| host.conntrack.kill(&ConntrackSelector::default())), [1, 1]);
        assert!(!twins.step(&mut conversation).1);
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn without_word_from_the_daemon_the_programs_carry_nothing() {
    Twins::test(4, |twins| {
        let mut conversation = twins.established(0, 1000);
        let left = &twins.fast_path().programs.settings().valid_until_ns;
        let ahead = Duration::from_nanos(left.load(SeqCst)) - crate::clock::since_boot();
        assert!(ahead <= Duration::from_secs(10), "{ahead:?}");
        left.fetch_sub(ahead.as_nanos() as u64, SeqCst);
        assert_eq!(twins.step(&mut conversation), (true, false));
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn window_never_moves_back_while_another_processor_moves_it_on() {
    Twins::test(5, |twins| {
        let conversation = twins.established(0, 1000);
        let programs = &twins.fast_path().programs;
        programs.settings().trusts_packet_sockets.store(1, SeqCst);
        let slots = programs.slots();
        let slot = (0..1024).filter_map(|number| slots.get(number)).find(|slot| slot.is_started()).expect("a slot");
        let (end, is_over) = (&slot.0[0].end, AtomicBool::new(false));
        let (start, before) = (end.load(SeqCst), twins.in_kernel());
        // It goes back and forth around the packet's number, so that every packet can meet a race.
        let other = || {
            let mut losses = 0;
            while !is_over.load(SeqCst) {
                for value in [start, start.wrapping_add(2)] {
                    end.store(value, SeqCst);
                    (0..20).for_each(|_| std::hint::spin_loop());
                }
                losses += u32::from(end.load(SeqCst) != start.wrapping_add(2));
            }
            losses
        };
        let packet = conversation.acknowledgement(start.wrapping_add(1), &mut twins.dice);
        let losses = std::thread::scope(|scope| {
            let other = scope.spawn(other);
            (0..50_000).for_each(|_| twins.fast.write(&VnetHeader::default(), &packet));
            is_over.store(true, SeqCst);
            other.join().expect("it ends")
        });
        assert_eq!((losses, twins.in_kernel() - before), (0, 50_000));
    });
}

/// The packet socket stands for a container with `CAP_NET_ADMIN`, which can give any packet an ordinary socket.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn checksum_request_changes_no_source_and_no_header_of_a_datagram() {
    Twins::test(7, |twins| {
        // IPIP in IPv4, whose device has no offloads: the request is carried out before the test sees the packet.
        for (kind, port) in kinds().into_iter().filter(|kind| kind.place == 0 && !kind.is_by_vip).zip(1000..) {
            let conversation = twins.carried(kind, port);
            twins.fast_path().programs.settings().trusts_packet_sockets.store(1, SeqCst);
            let (source_end, ip_len) = if kind.is_ipv4 { (16, 20) } else { (24, 40) };
            let protected = if kind.is_tcp { source_end } else { ip_len + 6 };
            // A packet socket refuses a request that starts in the first 20 bytes, which leaves none for TCP in IPv4.
            let requests = (20..protected).flat_map(|field| (20..=field).map(move |start| (start, field - start)));
            for ((csum_start, csum_offset), len) in requests.zip([0, 3, 700, 3000].into_iter().cycle()) {
                let (vnet, packet) = conversation.unfinished(len, &mut twins.dice);
                let before = twins.in_kernel();
                let (_, sent) = twins.fast.send(&VnetHeader { csum_start, csum_offset, ..vnet }, &packet, twins.now);
                let case = format!("{kind:?}: {csum_start} + {csum_offset}, {len} bytes");
                assert!(len == 3000 || twins.in_kernel() > before && sent.len() == 1, "{case}");
                // Each segment of a super-packet has a length of its own.
                let range = if len == 3000 { 8 } else { 0 }..usize::from(protected);
                sent.iter().for_each(|sent| assert_eq!(sent[20..][range.clone()], packet[range.clone()], "{case}"));
            }
        }
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn packet_of_another_vlan_is_not_taken() {
    Twins::test(6, |twins| {
        let mut conversation = twins.established(0, 1000);
        for _ in 0..20 {
            let (arrival, _) = conversation.next(&mut twins.dice, NEVER);
            if let Arrival::Underlay(_, packet) = &arrival {
                let tagged = [&[0x81, 0, 0, 7, 0x08, 0][..], packet].concat();
                assert_eq!(twins.fast.receive_frame(&tagged, twins.now), Output::default());
                return assert!(twins.give(&arrival).1, "without the tag it is");
            }
            twins.give(&arrival);
        }
        panic!("the server never spoke");
    });
}
