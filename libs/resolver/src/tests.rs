//! The stub resolver against servers on the loopback device, whose answers are written byte by byte.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use super::*;

const A: u8 = 1;
const CNAME: u8 = 5;
const AAAA: u8 = 28;
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;

fn labels(name: &str) -> Vec<u8> {
    name.split('.').flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat()).chain([0]).collect()
}

fn asks(query: &[u8], name: &str, kind: u8) -> bool {
    query[12..] == [labels(name), vec![0, kind, 0, 1]].concat()
}

fn reply(query: &[u8], code: u8, records: &[(&str, u8, &[u8])]) -> Vec<u8> {
    let mut reply = query.to_vec();
    (reply[2], reply[3], reply[7]) = (0x81, 0x80 | code, records.len() as u8);
    for (name, kind, data) in records {
        reply.extend([&labels(name), &[0, *kind, 0, 1, 0, 0, 0, 60, 0, data.len() as u8][..], data].concat());
    }
    reply
}

/// A server that gives `name` the address 127.0.0.`last`, and knows no other name.
fn knowing(name: &'static str, last: u8) -> impl Fn(&[u8]) -> Vec<Vec<u8>> {
    move |query| match asks(query, name, A) {
        true => vec![reply(query, 0, &[(name, A, &[127, 0, 0, last])])],
        false => vec![reply(query, if asks(query, name, AAAA) { 0 } else { NXDOMAIN }, &[])],
    }
}

fn serve(answers: impl Fn(&[u8]) -> Vec<Vec<u8>> + Send + 'static) -> SocketAddr {
    serve_on(UdpSocket::bind("127.0.0.1:0").expect("a port"), answers)
}

fn serve_on(socket: UdpSocket, answers: impl Fn(&[u8]) -> Vec<Vec<u8>> + Send + 'static) -> SocketAddr {
    let address = socket.local_addr().expect("an address");
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut query) {
            answers(&query[..length]).iter().for_each(|answer| drop(socket.send_to(answer, from)));
        }
    });
    address
}

fn with(servers: &[SocketAddr]) -> ResolverSettings {
    ResolverSettings {
        servers: servers.to_vec(),
        ..ResolverSettings::parse("search a.test b.test\noptions timeout:30", "")
    }
}

fn found(name: &str, settings: &ResolverSettings) -> Vec<String> {
    stub::addresses(name, "", settings).expect("addresses").iter().map(IpAddr::to_string).collect()
}

#[test]
fn resolv_conf_is_read_with_its_defaults_and_limits() {
    let text = "# nameserver 192.0.2.9\nnameserver bad\nnameserver 192.0.2.1 ; first\nnameserver fe80::1%lo\n\
                nameserver ::1\nnameserver 192.0.2.4\ndomain x\nsearch a b.\noptions ndots:2 timeout:99 attempts:0 edns0";
    let settings = ResolverSettings::parse(text, "h1.own");
    let servers: Vec<String> = settings.servers.iter().map(SocketAddr::to_string).collect();
    assert_eq!(servers, ["192.0.2.1:53", "[fe80::1%1]:53", "[::1]:53"]);
    assert_eq!((settings.timeout.as_secs(), settings.attempts), (30, 1));
    assert_eq!(settings.candidates("h.x"), ["h.x.a", "h.x.b", "h.x"]);
    assert_eq!(settings.candidates("h.x.y"), ["h.x.y", "h.x.y.a", "h.x.y.b"]);
    assert_eq!(settings.candidates("h."), ["h"]);
    let empty = ResolverSettings::parse("", "h1.own");
    assert_eq!(empty.servers, [SocketAddr::from(([127, 0, 0, 1], 53))]);
    assert_eq!(empty.candidates("h2"), ["h2.own", "h2"]);
}

#[test]
fn hosts_file_and_localhost_come_before_the_dns() {
    let settings = with(&[serve(knowing("h2.a.test", 9))]);
    let hosts = "192.0.2.1 h1 # h2\n192.0.2.2\tother H2\nnonsense h2\n2001:db8::2 h2\n";
    let listed: Vec<String> =
        stub::addresses("h2", hosts, &settings).expect("addresses").iter().map(IpAddr::to_string).collect();
    assert_eq!(listed, ["192.0.2.2", "2001:db8::2"]);
    assert_eq!(found("h2", &settings), ["127.0.0.9"]);
    assert_eq!(found("web.localhost", &settings), ["127.0.0.1", "::1"]);
}

#[test]
fn search_list_is_tried_to_its_end_and_bad_names_are_refused() {
    let settings = with(&[serve(knowing("h2.b.test", 2))]);
    assert_eq!(found("h2", &settings), ["127.0.0.2"]);
    assert!(matches!(stub::addresses("h2.", "", &settings), Err(LookupError::Unknown)));
    for name in ["", ".", "a..b", &"a".repeat(64)] {
        assert!(matches!(stub::addresses(name, "", &settings), Err(LookupError::Invalid)), "{name}");
    }
}

#[test]
fn aliases_are_followed_and_records_of_other_names_are_ignored() {
    let server = serve(|query| {
        let (next, v6) = (labels("real.test"), std::net::Ipv6Addr::LOCALHOST.octets());
        let records: [(&str, u8, &[u8]); 6] = [
            ("other.test", A, &[127, 0, 0, 66]),
            ("REAL.test", A, &[127, 0, 0, 2]),
            ("real.test", AAAA, &v6),
            ("www.test", CNAME, &next),
            ("loop.test", CNAME, &labels("loop.test")),
            ("real.test", A, &[127, 0, 0, 3]),
        ];
        vec![reply(query, 0, &records)]
    });
    assert_eq!(found("www.test", &with(&[server])), ["127.0.0.2", "127.0.0.3", "::1"]);
    assert!(matches!(stub::addresses("loop.test.", "", &with(&[server])), Err(LookupError::Unknown)));
}

#[test]
fn replies_with_another_id_or_question_are_skipped() {
    let server = serve(|query| {
        let wrong = reply(query, 0, &[("h2.test", A, &[127, 0, 0, 66])]);
        let changed = |at: usize| {
            let mut wrong = wrong.clone();
            wrong[at] ^= 1;
            wrong
        };
        [vec![vec![1, 2, 3], changed(0), changed(13)], knowing("h2.test", 2)(query)].concat()
    });
    assert_eq!(found("h2.test", &with(&[server])), ["127.0.0.2"]);
}

#[test]
fn failing_server_is_passed_over_and_named_when_it_is_the_only_one() {
    let failing = serve(|query| vec![reply(query, SERVFAIL, &[])]);
    let cut = serve(|query| vec![reply(query, 0, &[("h2.test", A, &[127, 0])])]);
    assert_eq!(found("h2.test", &with(&[failing, cut, serve(knowing("h2.test", 2))])), ["127.0.0.2"]);
    let error = stub::addresses("h2.test", "", &with(&[failing])).expect_err("no address").to_string();
    assert!(error.contains("127.0.0.1") && error.contains("SERVFAIL"), "{error}");
    let silent = ResolverSettings { timeout: Duration::from_millis(20), ..with(&[serve(|_| Vec::new())]) };
    let error = stub::addresses("h2.test", "", &silent).expect_err("no address").to_string();
    assert!(error.contains("timed out"), "{error}");
}

#[test]
fn server_that_fails_on_one_family_still_gives_the_other() {
    let answers = |query: &[u8]| match asks(query, "h2.test", A) {
        true => knowing("h2.test", 2)(query),
        false => vec![reply(query, SERVFAIL, &[])],
    };
    assert_eq!(found("h2.test", &with(&[serve(answers)])), ["127.0.0.2"]);
}

#[test]
fn truncated_answer_is_fetched_over_tcp() {
    let both = |_| {
        let listener = TcpListener::bind("127.0.0.1:0").ok()?;
        Some((UdpSocket::bind(listener.local_addr().ok()?).ok()?, listener))
    };
    let (socket, listener) = (0..100).find_map(both).expect("a port that is free for both");
    let server = serve_on(socket, |query| {
        let mut truncated = reply(query, 0, &[]);
        truncated[2] |= 2;
        vec![truncated]
    });
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut length = [0; 2];
            stream.read_exact(&mut length).expect("a length");
            let mut query = vec![0; u16::from_be_bytes(length).into()];
            stream.read_exact(&mut query).expect("a question");
            let answer = knowing("h2.test", 2)(&query).concat();
            stream.write_all(&[&(answer.len() as u16).to_be_bytes(), &answer[..]].concat()).expect("it is sent");
        }
    });
    assert_eq!(found("h2.test", &with(&[server])), ["127.0.0.2"]);
}

#[test]
fn address_stands_for_itself() {
    for (host, address) in [("192.0.2.1", "192.0.2.1:7"), ("::1", "[::1]:7"), ("fe80::1%lo", "[fe80::1%1]:7")] {
        assert_eq!(lookup(host, 7).expect("an address"), [address.parse::<SocketAddr>().expect("an address")]);
    }
}
