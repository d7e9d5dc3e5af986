//! The two tc filters on the host's end of a container's veth (tc-bpf(8)).
//!
//! One lets only packets with our [mark](super::marks) reach the container. The other lets the container send only from overlay addresses,
//! which the [policies](super::policies) cover. They are classic BPF, which needs `CAP_NET_ADMIN` alone.

use std::io;
use std::net::IpAddr;

use overlay_netlink::{NetlinkClient, NetlinkRequest, attribute, put};
use overlay_wire::packet::protocol::ICMPV6;

use super::{marks, policies};
use crate::PlumbingConfig;

/// Handles and attributes of `linux/pkt_sched.h`, `linux/rtnetlink.h` and `linux/pkt_cls.h`.
const CLSACT_HANDLE: u32 = 0xffff_0000;
const TC_H_CLSACT: u32 = 0xffff_fff1;
const INGRESS: u32 = 0xffff_fff2;
const EGRESS: u32 = 0xffff_fff3;
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
const TCMSG_BYTES: usize = 20;
/// The same as that of the fast path's filters.
const PRIORITY: u32 = 65_000;

/// The verdicts `TC_ACT_UNSPEC`, which leaves a packet to later filters, and `TC_ACT_SHOT`.
const CONTINUE: u32 = u32::MAX;
const DROP: u32 = 2;
const INSTRUCTION_BYTES: usize = 8;

/// The offsets of fields in a frame, and of the kernel's data about it.
const IPV4_SOURCE: u32 = 14 + 12;
const IPV6_NEXT_HEADER: u32 = 14 + 6;
const IPV6_SOURCE: u32 = 14 + 8;
const ICMPV6_TYPE: u32 = 14 + 40;
const ETHER_TYPE: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_PROTOCOL).cast_unsigned();
const MARK: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_MARK).cast_unsigned();
/// Neighbour solicitation and advertisement (RFC 4861, section 4).
const NEIGHBOUR_MESSAGES: [u8; 2] = [135, 136];

/// A test of the 32 bits at an offset.
#[derive(Debug, Clone, Copy)]
struct WordTest {
    offset: u32,
    mask: u32,
    value: u32,
}

impl WordTest {
    fn word(offset: u32, value: u32) -> Self {
        Self { offset, mask: u32::MAX, value }
    }

    fn byte(offset: u32, value: u8) -> Self {
        Self { offset, mask: 0xff00_0000, value: u32::from(value) << 24 }
    }

    fn ether_type(value: i32) -> Self {
        Self::word(ETHER_TYPE, value.cast_unsigned())
    }
}

/// The programs for all links of a host, each with the parent that it is attached to.
#[derive(Debug)]
pub(crate) struct LinkFilters([(u32, Vec<u8>); 2]);

impl LinkFilters {
    pub(crate) fn new(config: &PlumbingConfig) -> Self {
        let arp = vec![WordTest::ether_type(libc::ETH_P_ARP)];
        let ipv6 = WordTest::ether_type(libc::ETH_P_IPV6);

        let mut sent = Vec::new();
        for range in policies::overlay_ranges(config) {
            let (family, start, bits) = match range.addr() {
                IpAddr::V4(ip) => (WordTest::ether_type(libc::ETH_P_IP), IPV4_SOURCE, u128::from(ip.to_bits()) << 96),
                IpAddr::V6(ip) => (ipv6, IPV6_SOURCE, ip.to_bits()),
            };
            let mask = !u128::MAX.unbounded_shr(range.len().into());
            let words = (0..u32::from(range.len()).div_ceil(32)).map(|word| {
                let part = |all: u128| (all >> (96 - 32 * word)) as u32;
                WordTest { offset: start + 4 * word, mask: part(mask), value: part(bits) }
            });
            sent.push([family].into_iter().chain(words).collect());
        }
        sent.push(arp.clone());
        sent.extend(
            NEIGHBOUR_MESSAGES
                .map(|kind| vec![ipv6, WordTest::byte(IPV6_NEXT_HEADER, ICMPV6), WordTest::byte(ICMPV6_TYPE, kind)]),
        );

        let received = [vec![WordTest::word(MARK, marks::PASSED)], arp];
        Self([(INGRESS, program(&sent)), (EGRESS, program(&received))])
    }

    /// Attaches the filters that a link lacks, and returns whether there were any. It fails with `EINVAL` if the link has the qdisc
    /// `ingress`, which has no place for one of them.
    pub(crate) fn ensure(&self, client: &NetlinkClient, link: u32) -> io::Result<bool> {
        client.ask(&qdisc_request(libc::RTM_NEWQDISC, libc::NLM_F_CREATE, link))?;

        let mut has_changed = false;
        for (parent, program) in &self.0 {
            let listed = client.ask(&NetlinkRequest::new(
                libc::RTM_GETTFILTER,
                libc::NLM_F_DUMP,
                &tcmsg(link, 0, *parent, 0),
            ))?;
            if listed.iter().any(|filter| program_of(&filter.body) == Some(program)) {
                continue;
            }

            let mut options = Vec::new();
            put(&mut options, TCA_BPF_OPS_LEN, &((program.len() / INSTRUCTION_BYTES) as u16).to_ne_bytes());
            put(&mut options, TCA_BPF_OPS, program);
            put(&mut options, TCA_BPF_FLAGS, &TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes());
            let every_protocol = u32::from((libc::ETH_P_ALL as u16).to_be());
            let header = tcmsg(link, 1, *parent, PRIORITY << 16 | every_protocol);
            let request = NetlinkRequest::new(libc::RTM_NEWTFILTER, libc::NLM_F_CREATE | libc::NLM_F_REPLACE, &header);
            client.ask(&request.text(TCA_KIND, "bpf").put(TCA_OPTIONS, &options))?;
            has_changed = true;
        }
        Ok(has_changed)
    }
}

/// Removes the filters of a link with their qdisc, if it has them.
pub(crate) fn remove(link: u32) -> io::Result<()> {
    match NetlinkClient::open(libc::NETLINK_ROUTE)?.ask(&qdisc_request(libc::RTM_DELQDISC, 0, link)) {
        Err(error) if !matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINVAL | libc::ENODEV)) => Err(error),
        _ => Ok(()),
    }
}

/// A program that passes a packet if all tests of one case hold.
fn program(cases: &[Vec<WordTest>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut emit = |code: u32, skipped_if_false: usize, operand: u32| {
        bytes.extend((code as u16).to_ne_bytes());
        bytes.extend([0, skipped_if_false as u8]);
        bytes.extend(operand.to_ne_bytes());
    };
    for tests in cases {
        for (done, test) in tests.iter().enumerate() {
            let later_tests = tests.len() - done - 1;
            emit(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, test.offset);
            emit(libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, 0, test.mask);
            emit(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 3 * later_tests + 1, test.value);
        }
        emit(libc::BPF_RET | libc::BPF_K, 0, CONTINUE);
    }
    emit(libc::BPF_RET | libc::BPF_K, 0, DROP);
    bytes
}

fn program_of(filter: &[u8]) -> Option<&[u8]> {
    attribute(attribute(filter.get(TCMSG_BYTES..)?, TCA_OPTIONS)?, TCA_BPF_OPS)
}

fn qdisc_request(kind: u16, flags: i32, link: u32) -> NetlinkRequest {
    NetlinkRequest::new(kind, flags, &tcmsg(link, CLSACT_HANDLE, TC_H_CLSACT, 0)).text(TCA_KIND, "clsact")
}

fn tcmsg(link: u32, handle: u32, parent: u32, info: u32) -> Vec<u8> {
    [0, link, handle, parent, info].map(u32::to_ne_bytes).concat()
}
