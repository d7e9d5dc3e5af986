//! SCTP through the parser, the rewriter, the checksum offload and the replies.

use std::net::SocketAddr;

use super::{Headers, ParseError, SctpHeader, protocol};
use crate::checksum::{fill_ipv4_header, fill_transport, verify_ipv4_header, verify_transport};
use crate::icmp::{IcmpError, QuotedPacket, build_error, build_sctp_abort};
use crate::ipip::{OuterHeader, outer_len};
use crate::offload::{OffloadError, VnetHeader, complete_checksum};
use crate::rewrite::{self, AddressRewrite, ChecksumState};

/// The fixed part of an INIT, with the initiate tag 0x01020304.
const INIT: [u8; 16] = [1, 2, 3, 4, 0, 1, 0, 0, 0, 10, 0, 10, 0, 0, 0, 1];
/// A client, a virtual address and a backend of each family.
const ENDS: [[&str; 3]; 2] =
    [["10.42.1.5:5000", "10.96.0.1:80", "10.42.2.7:9000"], ["[fd42::5]:5000", "[fd96::1]:80", "[fd42::7]:9000"]];

fn families() -> [[SocketAddr; 3]; 2] {
    ENDS.map(|ends| ends.map(|end| end.parse().unwrap()))
}

fn packet(src: SocketAddr, dst: SocketAddr, chunk: u8, tag: u32) -> (Vec<u8>, Headers) {
    let sctp = SctpHeader { src_port: src.port(), dst_port: dst.port(), tag, chunk, chunk_flags: 0 }.to_bytes(&INIT);
    let mut bytes = [vec![0; outer_len(src.ip())], sctp].concat();
    let outer =
        OuterHeader { src: src.ip(), dst: dst.ip(), protocol: protocol::SCTP, tos: 0, ttl: 64, payload_len: 32 };
    outer.emit(&mut bytes).unwrap();
    let headers = Headers::parse(&bytes).unwrap();
    (bytes, headers)
}

#[test]
fn init_has_ports_and_a_checksum() {
    for [client, vip, _] in families() {
        let (mut bytes, headers) = packet(client, vip, SctpHeader::INIT, 0);
        assert_eq!(bytes[headers.payload_offset()..][..4], [1, 0, 0, 20]);
        assert_eq!(headers.ports(), Some((5000, 80)));
        assert!(headers.sctp().unwrap().is_init() && verify_transport(&bytes, &headers));
        *bytes.last_mut().unwrap() ^= 1;
        assert!(!verify_transport(&bytes, &headers));
        assert!(fill_transport(&mut bytes, &headers) && verify_transport(&bytes, &headers));
        assert!(!packet(client, vip, SctpHeader::INIT, 7).1.sctp().unwrap().is_init());
    }
}

#[test]
fn cut_header_is_refused_except_in_a_later_fragment() {
    let [client, vip, _] = families()[0];
    let (mut bytes, _) = packet(client, vip, SctpHeader::INIT, 0);
    let cut = |available| Err(ParseError::TransportCut { protocol: protocol::SCTP, needed: 16, available });
    bytes[3] = 35;
    assert_eq!(Headers::parse(&bytes), cut(15));
    (bytes[3], bytes[6]) = (28, 0x20);
    assert_eq!(Headers::parse(&bytes), cut(8));
    bytes[7] = 2;
    assert_eq!(Headers::parse(&bytes).unwrap().ports(), None);
}

#[test]
fn rewritten_packet_equals_one_made_so() {
    for [client, vip, backend] in families() {
        let mask = SocketAddr::new(backend.ip(), 61_000);
        let (mut bytes, headers) = packet(client, vip, SctpHeader::DATA, 7);
        // Padding after the packet is not covered.
        bytes.push(0);
        assert!(rewrite::ends(
            &mut bytes,
            &headers,
            &AddressRewrite { src: Some(mask), dst: Some(backend) },
            ChecksumState::Complete
        ));
        bytes.pop();
        assert_eq!(bytes, packet(mask, backend, SctpHeader::DATA, 7).0);
    }
}

#[test]
fn first_fragment_keeps_its_checksum_until_the_length_is_known() {
    let [client, vip, backend] = families()[0];
    let (mut bytes, _) = packet(client, vip, SctpHeader::DATA, 7);
    (bytes[3], bytes[6]) = (36, 0x20);
    fill_ipv4_header(&mut bytes, 20);
    let headers = Headers::parse(&bytes).unwrap();
    rewrite::ends(
        &mut bytes[..36],
        &headers,
        &AddressRewrite { src: None, dst: Some(backend) },
        ChecksumState::Complete,
    );
    crate::crc32c::update_ports(&mut bytes[20..36], (5000, 80), 32);
    assert_eq!(bytes[20..], packet(client, backend, SctpHeader::DATA, 7).0[20..]);
}

#[test]
fn rewritten_quote_equals_the_packet_that_the_client_sent() {
    for [client, vip, backend] in families() {
        let (bytes, headers) = packet(client, backend, SctpHeader::DATA, 7);
        let mut error = vec![0; 1500];
        let len = build_error(&bytes, &headers, backend.ip(), IcmpError::TooBig { mtu: 1300 }, &mut error);
        error.truncate(len);
        let headers = Headers::parse(&error).unwrap();
        let quote = QuotedPacket::parse(&error, &headers).unwrap();
        assert_eq!(quote.ports(), Some((5000, 9000)));
        assert!(rewrite::quoted_ends(&mut error, &headers, &quote, &AddressRewrite { src: None, dst: Some(vip) }));
        assert!(verify_transport(&error, &headers));
        assert_eq!(error[usize::from(quote.offset)..], packet(client, vip, SctpHeader::DATA, 7).0);
    }
}

#[test]
fn offloaded_checksum_is_a_crc_and_no_other_field_is_written() {
    for [client, vip, _] in families() {
        let (whole, headers) = packet(client, vip, SctpHeader::INIT, 0);
        let (mut bytes, l4) = (whole.clone(), usize::from(headers.l4_offset));
        bytes[l4 + 8..l4 + 12].fill(0);
        let vnet =
            VnetHeader { needs_checksum: true, csum_start: headers.l4_offset, csum_offset: 8, ..VnetHeader::default() };
        assert_eq!(complete_checksum(&mut bytes, &headers, &vnet), Ok(()));
        // This one would overwrite the type of the first chunk.
        let hostile = VnetHeader { csum_offset: 12, ..vnet };
        assert_eq!(complete_checksum(&mut bytes, &headers, &hostile), Err(OffloadError::ChecksumField(l4 + 12)));
        assert_eq!(bytes, whole);
    }
}

#[test]
fn abort_has_the_tag_that_its_receiver_accepts() {
    for [client, vip, _] in families() {
        let answer = |chunk, tag| {
            let ((bytes, headers), mut out) = (packet(client, vip, chunk, tag), [0; 100]);
            let len = build_sctp_abort(&bytes, &headers, &mut out);
            let answer = Headers::parse(&out[..len]).ok()?;
            assert!(verify_ipv4_header(&out, &answer) && verify_transport(&out, &answer));
            assert_eq!((answer.src, answer.dst, answer.ports()), (vip.ip(), client.ip(), Some((80, 5000))));
            answer.sctp().map(|sctp| (sctp.chunk, sctp.chunk_flags, sctp.tag))
        };
        assert_eq!(answer(SctpHeader::INIT, 0), Some((SctpHeader::ABORT, 0, 0x0102_0304)));
        assert_eq!(answer(SctpHeader::DATA, 7), Some((SctpHeader::ABORT, SctpHeader::REFLECTED, 7)));
        assert_eq!(
            answer(SctpHeader::SHUTDOWN_ACK, 7),
            Some((SctpHeader::SHUTDOWN_COMPLETE, SctpHeader::REFLECTED, 7))
        );
        for chunk in [
            SctpHeader::ABORT,
            SctpHeader::SHUTDOWN_COMPLETE,
            SctpHeader::COOKIE_ACK,
            SctpHeader::ERROR,
            SctpHeader::INIT,
        ] {
            assert_eq!(answer(chunk, 7), None, "{chunk}");
        }
    }
}
