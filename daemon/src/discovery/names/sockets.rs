//! The DNS server's sockets, and how they isolate clients from each other.
//!
//! One client can send garbage faster than the server handles it. With a single socket it would fill the queue, and
//! other clients' queries would be lost. So each address has several sockets, and the kernel picks one by the client's
//! address (`SO_ATTACH_REUSEPORT_CBPF`, socket(7)). The server reads from them in turn.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::AsFd as _;

use overlay_control::api::PortProtocol;
use socket2::{Domain, SockRef, Socket, Type};

use overlay_forwarder::underlay;
use overlay_plumbing::ports::own;
use overlay_plumbing::ports::table::{NAMES_PORT, OwnServer};

use crate::process::descriptors::{DescriptorLifetime, DescriptorStore};

/// UDP sockets per address. A host's containers have consecutive addresses, so up to this many never share a socket.
const SHARDS: u32 = 16;
/// The receive buffer of each shard, in bytes.
const RECEIVE_BUFFER: usize = 1 << 20;

/// The UDP and TCP sockets of one address.
#[derive(Debug)]
pub(super) struct AddressSockets {
    pub(super) shards: Vec<UdpSocket>,
    pub(super) listener: TcpListener,
}

#[derive(Debug)]
pub(super) struct DnsSockets {
    pub(super) bound: Vec<AddressSockets>,
}

impl DnsSockets {
    /// Listens on a free port of each address. Skips addresses that cannot be bound, as when IPv6 is off.
    pub(super) fn bind(addresses: &[IpAddr], descriptors: &DescriptorStore) -> io::Result<Self> {
        let bind = |ip: &IpAddr| {
            let shards = shards(*ip, descriptors)?;
            let listener = descriptors.listen(&format!("dns-{ip}"), SocketAddr::new(*ip, 0))?;
            // Marking needs a capability, and packets are redirected only to marked sockets.
            let marked =
                shards.iter().try_for_each(|shard| own::mark(shard, *ip)).and_then(|()| own::mark(&listener, *ip));
            if let Err(error) = marked {
                tracing::warn!(address = %ip, cause = %error, "DNS queries are not answered at this address: its sockets cannot be marked as ours");
            }
            Ok(AddressSockets { shards, listener })
        };
        let (mut bound, mut refused) = (Vec::new(), None);
        for ip in addresses {
            match bind(ip) {
                Ok(listeners) => bound.push(listeners),
                Err(error) => {
                    tracing::warn!(address = %ip, cause = %error, "DNS queries are not answered at this address");
                    refused = Some(error);
                }
            }
        }
        match refused {
            Some(error) if bound.is_empty() => Err(error),
            _ => Ok(Self { bound }),
        }
    }

    /// Also listens at a fixed UDP and TCP port, for Consul clients.
    pub(super) fn add(&mut self, address: SocketAddr, descriptors: &DescriptorStore) -> io::Result<()> {
        let name = format!("consul-dns/{address}");
        let udp = descriptors
            .get(&name, DescriptorLifetime::Member)
            .map_or_else(|| UdpSocket::bind(address), |fd| Ok(fd.into()))?;
        let listener = descriptors.listen("consul-dns", address)?;
        // It is kept only now, or it would hold the port although nothing reads it.
        descriptors.insert(&name, DescriptorLifetime::Member, udp.as_fd());
        udp.set_nonblocking(true)?;
        self.bound.push(AddressSockets { shards: vec![udp], listener });
        Ok(())
    }

    /// The sockets that queries are redirected to.
    pub(super) fn own_servers(&self) -> io::Result<Vec<OwnServer>> {
        let mut servers = Vec::new();
        for AddressSockets { shards, listener } in &self.bound {
            let udp = shards.first().ok_or(io::ErrorKind::NotFound)?.local_addr()?;
            for (protocol, address) in [(PortProtocol::Udp, udp), (PortProtocol::Tcp, listener.local_addr()?)] {
                servers.push(OwnServer { asked: NAMES_PORT, protocol, address });
            }
        }
        Ok(servers)
    }
}

/// Sockets that share one free port.
fn shards(ip: IpAddr, descriptors: &DescriptorStore) -> io::Result<Vec<UdpSocket>> {
    let name = |shard| format!("dns/{ip}/{shard}");
    // Bind the first without `SO_REUSEPORT`, or the kernel could pick a port that is already in use.
    let first = descriptors.open(&name(0), DescriptorLifetime::Member, || UdpSocket::bind(SocketAddr::new(ip, 0)))?;
    let address = first.local_addr()?;
    SockRef::from(&first).set_reuse_port(true)?;
    let mut shards = vec![first];
    for shard in 1..SHARDS {
        shards.push(descriptors.open(&name(shard), DescriptorLifetime::Member, || {
            let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
            socket.set_reuse_port(true)?;
            socket.bind(&address.into())?;
            io::Result::Ok(socket.into())
        })?);
    }
    for shard in &shards {
        underlay::socket::grow_receive_buffer(shard, RECEIVE_BUFFER);
        shard.set_nonblocking(true)?;
    }
    underlay::socket::steer_by_source(&shards[0], ip.is_ipv4(), SHARDS)?;
    Ok(shards)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The source address of each datagram received.
    fn received(listeners: &AddressSockets) -> Vec<IpAddr> {
        let mut clients = Vec::new();
        for shard in &listeners.shards {
            while let Ok((_, client)) = shard.recv_from(&mut [0; 64]) {
                clients.push(client.ip());
            }
        }
        clients
    }

    #[test]
    fn client_that_fills_its_queue_takes_no_room_of_another() {
        let sockets = DnsSockets::bind(&["127.0.0.1".parse().unwrap()], &DescriptorStore::default()).unwrap();
        let listeners = &sockets.bound[0];
        let server = listeners.shards[0].local_addr().unwrap();
        let client = |ip: &str| UdpSocket::bind((ip, 0)).unwrap();
        // Several ports add no capacity: only the address counts.
        let loud: Vec<_> = (0..64).map(|_| client("127.0.0.2")).collect();
        for number in 0..100_000 {
            loud[number % loud.len()].send_to(b"garbage", server).unwrap();
        }
        client("127.0.0.3").send_to(b"question", server).unwrap();
        let clients = received(listeners);
        assert!(clients.len() < 100_000, "the queue was never full");
        assert_eq!(clients.iter().filter(|ip| **ip == IpAddr::from([127, 0, 0, 3])).count(), 1);
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn all_sockets_of_an_address_share_a_port() {
        for ip in ["127.0.0.1", "::1"] {
            let sockets = DnsSockets::bind(&[ip.parse().unwrap()], &DescriptorStore::default()).unwrap();
            let listeners = &sockets.bound[0];
            let server = listeners.shards[0].local_addr().unwrap();
            assert!(listeners.shards.iter().all(|shard| shard.local_addr().unwrap() == server));
            UdpSocket::bind((ip, 0)).unwrap().send_to(b"question", server).unwrap();
            assert_eq!(received(listeners), [ip.parse::<IpAddr>().unwrap()]);
        }
    }
}
