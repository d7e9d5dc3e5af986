//! Makes the calls with real packets, all at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_netns_harness::netns;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_tests::refusal::{Answer, Attempt};
use overlay_tests::udp_socket;

use super::oracle::{Address, Call, Machine, OWN_PORT, PUBLISHED_PORT, Protocol, TARGET_PORT, target_of};
use super::world::World;

/// The pause after which a call that should pass is made again. Tunnels and neighbours may lose the first packets of a burst.
const RETRY: Duration = Duration::from_secs(1);
/// The calls that are made between two looks at the servers, so that no queue overflows.
const BURST: usize = 16;

/// The servers of all machines. Those for UDP echo.
struct Servers {
    tcp: Vec<TcpListener>,
    udp: Vec<UdpSocket>,
    /// The numbers of the calls whose datagrams have arrived.
    arrived: BTreeSet<usize>,
}

impl Servers {
    fn start(world: &World, calls: &[(Call, bool)]) -> Result<Self> {
        let mut places: BTreeMap<SocketAddr, Machine> = BTreeMap::new();
        for (call, _) in calls {
            let (address, port) = match call.to.machine() {
                Machine::Host(host) if call.port == PUBLISHED_PORT => (Address::Of(target_of(host)), TARGET_PORT),
                machine if call.to == Address::Service => (Address::Of(machine), OWN_PORT),
                _ => (call.to, OWN_PORT),
            };
            places.insert(SocketAddr::new(world.address(address, call.family), port), address.machine());
        }

        let mut servers = Self { tcp: Vec::new(), udp: Vec::new(), arrived: BTreeSet::new() };
        for (at, machine) in places {
            let listener = netns::within(world.namespace(machine), || Ok(TcpListener::bind(at)?))?;
            let socket = udp_socket(world.namespace(machine), at)?;
            listener.set_nonblocking(true)?;
            socket.set_nonblocking(true)?;
            servers.tcp.push(listener);
            servers.udp.push(socket);
        }
        Ok(servers)
    }

    fn serve(&mut self) {
        self.tcp.iter().for_each(|listener| while listener.accept().is_ok() {});
        let mut number = [0; size_of::<usize>()];
        for socket in &self.udp {
            while let Ok((_, client)) = socket.recv_from(&mut number) {
                self.arrived.insert(usize::from_ne_bytes(number));
                let _ = socket.send_to(&number, client);
            }
        }
    }
}

enum Client {
    /// `None` if the sender's own kernel has refused it.
    Tcp(Option<Attempt>),
    Udp(UdpSocket),
}

impl Client {
    fn start(world: &World, number: usize, call: &Call) -> Result<Self> {
        let (namespace, from): (_, IpAddr) = (world.namespace(call.from), world.address(call.source(), call.family));
        let to = SocketAddr::new(world.address(call.to, call.family), call.port);
        if call.protocol == Protocol::Tcp {
            return Ok(Self::Tcp(Attempt::start(namespace, Some(from), to).ok()));
        }

        let socket = udp_socket(namespace, SocketAddr::new(from, 0))?;
        socket.set_nonblocking(true)?;
        let _ = socket.connect(to).and_then(|()| socket.send(&number.to_ne_bytes()));
        Ok(Self::Udp(socket))
    }

    fn is_answered(&self) -> bool {
        match self {
            Self::Tcp(attempt) => attempt.as_ref().is_some_and(|it| matches!(it.answer(), Ok(Some(Answer::Open)))),
            Self::Udp(socket) => socket.recv(&mut [0; 16]).is_ok(),
        }
    }
}

/// Describes each call whose packets do not do what is expected.
///
/// Silence proves nothing on a busy machine. So the calls that must fail go first, and count as refused once all the others, which are
/// sent after them, have been answered twice.
pub(super) fn disagreements(world: &World, calls: &[(Call, bool)]) -> Result<Vec<String>> {
    let mut servers = Servers::start(world, calls)?;
    let numbers = |passes| calls.iter().enumerate().filter(move |(_, call)| call.1 == passes).map(|(number, _)| number);
    let start = |servers: &mut Servers, numbers: &[usize]| {
        let mut clients = Vec::new();
        for burst in numbers.chunks(BURST) {
            for &number in burst {
                clients.push((number, Client::start(world, number, &calls[number].0)?));
            }
            servers.serve();
        }
        anyhow::Ok(clients)
    };
    let refused = start(&mut servers, &Vec::from_iter(numbers(false)))?;

    let mut unanswered = BTreeSet::new();
    for _ in 0..2 {
        let mut waiting: BTreeSet<usize> = numbers(true).filter(|number| !unanswered.contains(number)).collect();
        let deadline = Instant::now() + MAX_WAIT;
        let mut clients = Vec::new();
        while !waiting.is_empty() && Instant::now() < deadline {
            clients.extend(start(&mut servers, &Vec::from_iter(waiting.iter().copied()))?);
            let retry_at = Instant::now() + RETRY;
            while !waiting.is_empty() && Instant::now() < retry_at {
                std::thread::sleep(Duration::from_millis(5));
                servers.serve();
                clients.retain(|(number, client)| {
                    waiting.contains(number) && !(client.is_answered() && waiting.remove(number))
                });
            }
            clients.drain(..clients.len().saturating_sub(2 * waiting.len()));
        }
        unanswered.extend(waiting);
    }

    servers.serve();
    let leaked = refused.iter().filter(|(number, client)| client.is_answered() || servers.arrived.contains(number));
    let leaked = leaked.map(|(number, _)| format!("the packet arrives: {:?}", calls[*number].0));
    Ok(leaked
        .chain(unanswered.iter().map(|number| format!("the packet gets no answer: {:?}", calls[*number].0)))
        .collect())
}
