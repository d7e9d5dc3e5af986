//! An Ethernet segment that joins all nodes and two other machines. The lab's own underlay is routed, and nobody announces addresses
//! across a router.
//!
//! Node N has 198.51.100.N and 2001:db8:100::N on it. The client and a stranger have the numbers 200 and 201.

use anyhow::{Context as _, Result};
use overlay_netns_harness::kubernetes::{Kubernetes, who_program};
use overlay_netns_harness::netns::{self, View};
use overlay_netns_harness::{ip, ip_batch};
use socket2::{Domain, Socket, Type};
use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use super::client::unbound_socket;

/// The name of the machine that plays the client and the server. It runs `who`.
pub const CLIENT: &str = "client";
/// The name of a machine that only answers for its addresses.
pub const STRANGER: &str = "stranger";
/// Every machine's link to the segment.
const LINK: &str = "lan0";
/// How long answers to one question for an address are collected.
const LISTENING: Duration = Duration::from_millis(250);

/// The segment. Dropping it removes it.
#[derive(Debug)]
pub struct Segment {
    switch: View,
    client: View,
    stranger: View,
    /// Each machine's name and number.
    machines: Vec<(String, u8)>,
    server: Option<Child>,
}

/// The addresses with this number. The IPv6 one has the same digits.
pub fn addresses(number: u8) -> [IpAddr; 2] {
    let digits = [100, 10, 1].into_iter().fold(0, |digits, place| (digits << 4) | u16::from(number / place % 10));
    [Ipv4Addr::new(198, 51, 100, number).into(), Ipv6Addr::new(0x2001, 0xdb8, 0x100, 0, 0, 0, 0, digits).into()]
}

impl Segment {
    /// Gives every node of a cluster a second link.
    pub fn attach(cluster: &Kubernetes) -> Result<Segment> {
        let lab = cluster.lab();
        let (switch, client) = (lab.add_namespace("lan")?, lab.add_namespace(CLIENT)?);
        let stranger = lab.add_namespace(STRANGER)?;
        let mut segment = Segment { switch, client, stranger, machines: Vec::new(), server: None };
        let bridge = ["link add br0 type bridge mcast_snooping 0", "link set br0 addrgenmode none", "link set br0 up"];
        ip_batch(segment.switch.namespace(), &bridge.map(str::to_owned))?;
        for (number, node) in (1..).zip(cluster.spec().node_names()) {
            segment.plug_in(&node, number, lab.host(&node)?.view().clone())?;
        }
        segment.plug_in(CLIENT, 200, segment.client.clone())?;
        segment.plug_in(STRANGER, 201, segment.stranger.clone())?;
        let mut who = netns::command(&segment.client, &[&who_program()?.to_string_lossy()])?;
        segment.server = Some(who.stdout(Stdio::null()).spawn()?);
        Ok(segment)
    }

    /// The client's network namespace.
    pub fn client(&self) -> &str {
        self.client.namespace()
    }

    /// The addresses of a machine.
    pub fn addresses_of(&self, machine: &str) -> Result<[IpAddr; 2]> {
        let found = self.machines.iter().find(|(name, _)| name == machine);
        Ok(addresses(found.with_context(|| format!("{machine} is not on the segment"))?.1))
    }

    /// Gives the stranger one more address.
    pub fn occupy(&self, address: IpAddr) -> Result<()> {
        ip_batch(self.stranger.namespace(), &[add_address(address)])
    }

    /// Takes an address from the stranger.
    pub fn vacate(&self, address: IpAddr) -> Result<()> {
        ip_batch(self.stranger.namespace(), &[format!("addr flush dev {LINK} to {address}")])
    }

    /// Stops the frames from and to a machine. Its link stays up, so it does not notice.
    pub fn cut(&self, machine: &str) -> Result<()> {
        ip_batch(self.switch.namespace(), &[format!("link set {machine} nomaster")])
    }

    /// Undoes [`Segment::cut`].
    pub fn heal(&self, machine: &str) -> Result<()> {
        ip_batch(self.switch.namespace(), &[format!("link set {machine} master br0")])
    }

    /// The machines that answer when the client's kernel asks who has an address, or that say so unasked meanwhile.
    pub fn answerers(&self, address: IpAddr) -> Result<BTreeSet<String>> {
        let every_protocol = i32::from((libc::ETH_P_ALL as u16).to_be());
        let open = || Ok(Socket::new(Domain::PACKET, Type::RAW, Some(every_protocol.into()))?);
        let mut frames = netns::within(self.client(), open)?;
        ip(&format!("-n {} neigh flush to {address} dev {LINK}", self.client()))?;
        // The discard port: any packet makes the kernel ask.
        let to = SocketAddr::new(address, 9);
        netns::within(self.client(), || Ok(unbound_socket(to)?.send_to(b"?", to)?))?;
        let (deadline, mut found, mut frame) = (Instant::now() + LISTENING, BTreeSet::new(), [0; 128]);
        frames.set_read_timeout(Some(LISTENING / 10))?;
        loop {
            // Frames that have arrived in time are still read afterwards.
            let is_over = Instant::now() >= deadline;
            frames.set_nonblocking(is_over)?;
            let length = match frames.read(&mut frame) {
                Ok(length) => length,
                Err(_) if is_over => return Ok(found),
                Err(_) => continue,
            };
            if claimed_address(&frame[..length]) == Some(address) {
                let sender = self.machines.iter().find(|(_, number)| *number == frame[11]);
                found.insert(sender.context("a frame from an unknown machine")?.0.clone());
            }
        }
    }

    /// The last byte of a machine's hardware address is its number.
    fn plug_in(&mut self, name: &str, number: u8, view: View) -> Result<()> {
        let peer = format!("name {LINK} address 02:00:00:00:64:{number:02x} netns {}", view.namespace());
        let port = [format!("link add {name} type veth peer {peer}"), format!("link set {name} master br0 up")];
        ip_batch(self.switch.namespace(), &port)?;
        self.machines.push((name.to_owned(), number));
        let [v4, v6] = addresses(number).map(add_address);
        ip_batch(view.namespace(), &[v4, v6, format!("link set {LINK} up")])
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        if let Some(server) = &mut self.server {
            let _ = (server.kill(), server.wait());
        }
        // The kernel would remove the links with the namespace, but only some time later.
        let ports: Vec<_> = self.machines.iter().map(|(name, _)| format!("link del {name}")).collect();
        let _ = ip_batch(self.switch.namespace(), &ports);
        for view in [&self.client, &self.stranger, &self.switch] {
            let _ = netns::remove(view.namespace());
        }
    }
}

fn add_address(address: IpAddr) -> String {
    match address {
        IpAddr::V4(_) => format!("addr add {address}/24 dev {LINK}"),
        IpAddr::V6(_) => format!("addr add {address}/64 dev {LINK} nodad"),
    }
}

/// The address that a frame's sender says it has: the sender's in ARP (RFC 826), or a neighbour advertisement's target (RFC 4861).
fn claimed_address(frame: &[u8]) -> Option<IpAddr> {
    match (frame.get(12..14)?, frame.get(20), frame.get(54)) {
        ([0x08, 0x06], ..) => Some(<[u8; 4]>::try_from(frame.get(28..32)?).ok()?.into()),
        ([0x86, 0xdd], Some(58), Some(136)) => Some(<[u8; 16]>::try_from(frame.get(62..78)?).ok()?.into()),
        _ => None,
    }
}
