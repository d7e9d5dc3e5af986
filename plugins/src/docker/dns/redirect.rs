//! The nft table that leads a container's queries for Docker's resolver to the plugin's ports (`linux/netfilter/nf_tables.h`).
//!
//! It rewrites ports without connection tracking, and the kernel removes it when its netlink socket is closed. So without the plugin the
//! very next query reaches Docker's resolver again, also from a client that keeps its socket. That needs Linux 5.12.
//!
//! Newer kernels forbid rewriting inside a user namespace, as with `userns-remap` or in LXC. There the table uses NAT, and a client that
//! keeps its socket must wait for the tracked flow to end.
//!
//! The container cannot ask Docker's resolver at its real port. That would pass on queries which the policy refuses.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, OwnedFd};

use overlay_netlink::{NetlinkClient, NetlinkRequest, put};

/// Docker's resolver in every container.
pub(super) const RESOLVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);
/// The source of the plugin's own queries, which are not redirected.
pub(super) const EXEMPT: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 12);

/// Their mark, which a container can set only with `NET_RAW` or `NET_ADMIN`.
const MARK: u32 = 0x6f76_6c64;
const TABLE: &[u8] = b"overlayd-dns\0";
const CHAIN: &[u8] = b"output\0";
const NFT_TABLE_F_OWNER: i32 = 2;
const NFT_NAT_DNAT: i32 = 1;
const REGISTER: [u8; 4] = libc::NFT_REG_1.to_be_bytes();

/// The place of a field in a packet.
#[derive(Clone, Copy)]
struct PacketField {
    header: i32,
    offset: i32,
}

const PROTOCOL: PacketField = PacketField { header: libc::NFT_PAYLOAD_NETWORK_HEADER, offset: 9 };
const SOURCE: PacketField = PacketField { offset: 12, ..PROTOCOL };
const DESTINATION: PacketField = PacketField { offset: 16, ..PROTOCOL };
const SOURCE_PORT: PacketField = PacketField { header: libc::NFT_PAYLOAD_TRANSPORT_HEADER, offset: 0 };
const DESTINATION_PORT: PacketField = PacketField { offset: 2, ..SOURCE_PORT };
const UDP_CHECKSUM: PacketField = PacketField { offset: 6, ..SOURCE_PORT };
const TCP_CHECKSUM: PacketField = PacketField { offset: 16, ..SOURCE_PORT };

/// Installs the table in this thread's network namespace, and returns the socket that owns it.
pub(super) fn install(udp_port: u16, tcp_port: u16) -> io::Result<OwnedFd> {
    match load(&rewriting_chain(udp_port, tcp_port)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => load(&nat_chain(udp_port, tcp_port)),
        outcome => outcome,
    }
}

/// Lets a socket reach Docker's resolver.
pub(super) fn mark(socket: &impl AsFd) -> io::Result<()> {
    socket2::SockRef::from(socket).set_mark(MARK)
}

/// Whether the kernel refuses tables with an owner, by which the plugin takes a container's queries. Trying changes nothing.
#[must_use]
pub fn lacks_owned_tables() -> bool {
    let outcome = NetlinkClient::open(libc::NETLINK_NETFILTER).and_then(|client| client.rehearse(&[owned_table()]));
    outcome.is_err_and(|error| matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP)))
}

fn owned_table() -> NetlinkRequest {
    request(libc::NFT_MSG_NEWTABLE, &[TABLE, &NFT_TABLE_F_OWNER.to_be_bytes()])
}

fn load(table: &[NetlinkRequest]) -> io::Result<OwnedFd> {
    let owner = NetlinkClient::open(libc::NETLINK_NETFILTER)?;
    owner.transact(table)?;
    owner.as_fd().try_clone_to_owned()
}

fn rewriting_chain(udp_port: u16, tcp_port: u16) -> Vec<NetlinkRequest> {
    let mut requests = table_with_chain(b"filter\0", libc::NF_IP_PRI_RAW);
    for (protocol, checksum, port) in
        [(libc::IPPROTO_UDP, UDP_CHECKSUM, udp_port), (libc::IPPROTO_TCP, TCP_CHECKSUM, tcp_port)]
    {
        requests.push(drop_others(protocol, port));
        requests.push(rule(&[to_resolver(protocol), replace_port(DESTINATION_PORT, RESOLVER.port(), port, checksum)]));
        requests.push(rule(&[
            compare(SOURCE, libc::NFT_CMP_EQ, &RESOLVER.ip().octets()),
            compare(PROTOCOL, libc::NFT_CMP_EQ, &[protocol as u8]),
            replace_port(SOURCE_PORT, port, RESOLVER.port(), checksum),
        ]));
    }
    requests
}

/// The first translation of a flow wins, so this chain comes just before Docker's.
fn nat_chain(udp_port: u16, tcp_port: u16) -> Vec<NetlinkRequest> {
    let mut requests = table_with_chain(b"nat\0", libc::NF_IP_PRI_NAT_DST - 1);
    let [kind, family] = [NFT_NAT_DNAT, libc::NFPROTO_IPV4].map(i32::to_be_bytes);
    for (protocol, port) in [(libc::IPPROTO_UDP, udp_port), (libc::IPPROTO_TCP, tcp_port)] {
        requests.push(drop_others(protocol, port));
        requests.push(rule(&[
            to_resolver(protocol),
            compare(DESTINATION_PORT, libc::NFT_CMP_EQ, &RESOLVER.port().to_be_bytes()),
            expression(c"immediate", &[&REGISTER, &numbered(&[&port.to_be_bytes()])]),
            expression(c"nat", &[&kind, &family, UNSET, UNSET, &REGISTER]),
        ]));
    }
    requests
}

fn table_with_chain(kind: &[u8], priority: i32) -> Vec<NetlinkRequest> {
    let hook = numbered(&[&libc::NF_INET_LOCAL_OUT.to_be_bytes(), &priority.to_be_bytes()]);
    vec![owned_table(), request(libc::NFT_MSG_NEWCHAIN, &[TABLE, UNSET, CHAIN, &hook, UNSET, UNSET, kind])]
}

/// The kernel puts it in front of the rules that the chain has.
fn rule(expressions: &[Vec<u8>]) -> NetlinkRequest {
    request(libc::NFT_MSG_NEWRULE, &[TABLE, CHAIN, UNSET, &expressions.concat()])
}

/// Matches the container's own packets to the resolver's address.
fn to_resolver(protocol: i32) -> Vec<u8> {
    [
        compare(DESTINATION, libc::NFT_CMP_EQ, &RESOLVER.ip().octets()),
        compare(SOURCE, libc::NFT_CMP_NEQ, &EXEMPT.octets()),
        compare(PROTOCOL, libc::NFT_CMP_EQ, &[protocol as u8]),
    ]
    .concat()
}

/// The rule that drops unmarked packets to the resolver's address, except at the plugin's port.
fn drop_others(protocol: i32, own_port: u16) -> NetlinkRequest {
    let verdict = numbered(&[UNSET, &numbered(&[&libc::NF_DROP.to_be_bytes()])]);
    rule(&[
        compare(DESTINATION, libc::NFT_CMP_EQ, &RESOLVER.ip().octets()),
        compare(PROTOCOL, libc::NFT_CMP_EQ, &[protocol as u8]),
        compare(DESTINATION_PORT, libc::NFT_CMP_NEQ, &own_port.to_be_bytes()),
        expression(c"meta", &[&REGISTER, &libc::NFT_META_MARK.to_be_bytes()]),
        expression(c"cmp", &[&REGISTER, &libc::NFT_CMP_NEQ.to_be_bytes(), &numbered(&[&MARK.to_ne_bytes()])]),
        expression(c"immediate", &[&libc::NFT_REG_VERDICT.to_be_bytes(), &verdict]),
    ])
}

/// An attribute that [`numbered`] leaves out.
const UNSET: &[u8] = &[];

/// Writes values as the attributes 1, 2 and so on, in the order of their enum in the kernel's header.
fn numbered(values: &[&[u8]]) -> Vec<u8> {
    let mut attributes = Vec::new();
    for (kind, value) in (1..).zip(values).filter(|(_, value)| **value != UNSET) {
        put(&mut attributes, kind, value);
    }
    attributes
}

fn request(kind: i32, attributes: &[&[u8]]) -> NetlinkRequest {
    let body = [vec![libc::NFPROTO_IPV4 as u8, 0, 0, 0], numbered(attributes)].concat();
    NetlinkRequest::new((libc::NFNL_SUBSYS_NFTABLES << 8 | kind) as u16, libc::NLM_F_CREATE, &body)
}

fn expression(name: &std::ffi::CStr, attributes: &[&[u8]]) -> Vec<u8> {
    numbered(&[&numbered(&[name.to_bytes_with_nul(), &numbered(attributes)])])
}

fn compare(field: PacketField, operator: i32, value: &[u8]) -> Vec<u8> {
    let [header, offset, length] = [field.header, field.offset, value.len() as i32].map(i32::to_be_bytes);
    [
        expression(c"payload", &[&REGISTER, &header, &offset, &length]),
        expression(c"cmp", &[&REGISTER, &operator.to_be_bytes(), &numbered(&[value])]),
    ]
    .concat()
}

/// Replaces a port if it is `old`, and keeps the packet from Docker's own translation.
fn replace_port(field: PacketField, old: u16, new: u16, checksum: PacketField) -> Vec<u8> {
    let [header, offset, length] = [field.header, field.offset, 2].map(i32::to_be_bytes);
    let [sum_kind, sum_offset] = [libc::NFT_PAYLOAD_CSUM_INET, checksum.offset].map(i32::to_be_bytes);
    [
        compare(field, libc::NFT_CMP_EQ, &old.to_be_bytes()),
        expression(c"immediate", &[&REGISTER, &numbered(&[&new.to_be_bytes()])]),
        expression(c"payload", &[UNSET, &header, &offset, &length, &REGISTER, &sum_kind, &sum_offset]),
        expression(c"notrack", &[]),
    ]
    .concat()
}
