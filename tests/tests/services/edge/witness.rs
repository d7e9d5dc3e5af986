//! A machine that asks by ARP twenty times a second who has an address, and notes who answers.

use overlay_netns_harness::netns::View;
use overlay_netns_harness::{netns, wait_for};
use overlay_tests::{Lan, bind_device};
use socket2::{Domain, Socket, Type};
use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::edge::site::{LIMIT, OUTSIDE};

const ROUND: Duration = Duration::from_millis(50);

/// When a round began, and the numbers of the machines that answered in it.
type Rounds = Vec<(Instant, BTreeSet<u8>)>;

/// It asks until it is dropped.
pub(crate) struct Witness(Arc<Mutex<Rounds>>);

impl Witness {
    pub(crate) fn start(view: &View, address: IpAddr) -> Witness {
        let (IpAddr::V4(address), [IpAddr::V4(own), _]) = (address, Lan::addresses(OUTSIDE)) else {
            panic!("{address}")
        };
        let (mut socket, mac) = (netns::within(view.namespace(), open).unwrap(), Lan::mac(OUTSIDE));
        let head = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
        let request = [&[255; 6][..], &mac, &head, &mac, &own.octets(), &[0; 6], &address.octets()].concat();
        let rounds = Arc::new(Mutex::new(Rounds::new()));
        let witness = Witness(Arc::clone(&rounds));
        std::thread::spawn(move || {
            while Arc::strong_count(&rounds) > 1 && socket.send(&request).is_ok() {
                let (began, mut answers, mut frame) = (Instant::now(), BTreeSet::new(), [0; 128]);
                std::thread::sleep(ROUND);
                while socket.read(&mut frame).is_ok() {
                    answers.extend((frame[20..22] == [0, 2] && frame[28..32] == address.octets()).then_some(frame[27]));
                }
                rounds.lock().unwrap().push((began, answers));
            }
        });
        witness
    }

    /// Waits for a round after `since` that exactly one machine answers, and not `but`. Returns that machine, and when it answered.
    pub(crate) fn next_answer(&self, since: Instant, but: Option<u8>) -> (u8, Duration) {
        let found = || {
            let rounds = self.0.lock().unwrap();
            let mut single = rounds.iter().filter(|(at, answers)| *at >= since && answers.len() == 1);
            single
                .find_map(|(at, answers)| Some((*answers.first().filter(|it| Some(**it) != but)?, *at + ROUND - since)))
        };
        wait_for("an answer to ARP", LIMIT, found).unwrap().0
    }

    /// The machines that have answered since then.
    pub(crate) fn answerers(&self, since: Instant) -> BTreeSet<u8> {
        self.0.lock().unwrap().iter().filter(|(at, _)| *at >= since).flat_map(|(_, it)| it.clone()).collect()
    }

    /// The time from the first to the last round since then that several machines answered.
    pub(crate) fn doubled(&self, since: Instant) -> Duration {
        let rounds = self.0.lock().unwrap();
        let doubled: Vec<_> = rounds.iter().filter(|(at, answers)| *at >= since && answers.len() > 1).collect();
        doubled.first().zip(doubled.last()).map_or(Duration::ZERO, |(first, last)| last.0 + ROUND - first.0)
    }

    /// Waits for so many more rounds.
    pub(crate) fn wait_rounds(&self, count: usize) {
        let end = self.0.lock().unwrap().len() + count;
        wait_for("rounds of ARP", LIMIT, || (self.0.lock().unwrap().len() >= end).then_some(())).unwrap();
    }
}

fn open() -> anyhow::Result<Socket> {
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
    bind_device(&socket, "lan0", 0x0806)?;
    Ok(socket)
}
