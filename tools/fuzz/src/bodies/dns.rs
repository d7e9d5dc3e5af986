//! Bodies over messages of the domain name system.

use std::sync::OnceLock;

use overlay_services::{
    DnsTransport, DnsZone, MAX_TCP_BYTES, NAME_BITS_BYTES, QueryClient, QueryOutcome, answer, as_asked, failure,
    is_answer, query_key, question, with_case, with_id,
};

fn zone() -> &'static DnsZone {
    static ZONE: OnceLock<DnsZone> = OnceLock::new();
    ZONE.get_or_init(|| {
        let prefixes = ["10.42.0.0/16", "fd42::/48"].map(|prefix| prefix.parse().expect("a prefix"));
        let own = ["10.42.1.1", "fd42:0:0:1::1"].map(|ip| ip.parse().expect("an address"));
        let mut zone = DnsZone::new("overlay.internal", &prefixes, &own, 1).expect("a domain");
        zone.add_host("h1", &own);
        let many: Vec<_> = (0..200u8).map(|last| std::net::IpAddr::from([10, 42, 7, last])).collect();
        zone.add_container("many", &many);
        zone.add_container("web", &many[..1]);
        zone
    })
}

/// A query and a would-be answer: whatever comes, an answer is a response of at most the size that was asked for.
pub fn message(bytes: &[u8]) {
    for (transport, most) in [
        (DnsTransport::Udp { ceiling: 1232 }, 1232),
        (DnsTransport::Udp { ceiling: 0 }, 512),
        (DnsTransport::Tcp, MAX_TCP_BYTES),
    ] {
        let asker = QueryClient { address: std::net::IpAddr::from([10, 42, 7, 9]), transport };
        if let QueryOutcome::Reply(reply) | QueryOutcome::Denial(reply) = answer(zone(), bytes, asker, bytes.len()) {
            assert!(reply.len() >= 12 && reply.len() <= most, "{} bytes over {transport:?}", reply.len());
            assert_eq!((reply[..2] == bytes[..2], reply[2] & 0x80), (true, 0x80));
            // Nothing at all is never the whole answer to a question that has one.
            assert!(reply[2] & 2 == 0 || transport != DnsTransport::Tcp);
            assert_eq!(answer(zone(), &reply, asker, 0), QueryOutcome::Nothing, "no answer to an answer");
        }
    }
    if let Some(reply) = failure(bytes, 2) {
        assert!(reply.len() <= 512 && reply[3] & 15 == 2);
    }
    let spelled = with_case(bytes, &[0xa5; NAME_BITS_BYTES]);
    assert_eq!((spelled.len(), query_key(&spelled)), (bytes.len(), query_key(bytes)));
    // Records may have labels of the question in other letters.
    assert!(as_asked(&spelled, bytes).eq_ignore_ascii_case(bytes));
    if let Some((id, asked)) = question(bytes) {
        assert_eq!(question(&spelled).map(|(_, question)| question), Some(asked.clone()));
        let moved = with_id(bytes, id ^ 0x5555);
        assert_eq!(question(&moved), Some((id ^ 0x5555, asked.clone())));
        assert!(!is_answer(&moved, id, &asked));
    }
}
