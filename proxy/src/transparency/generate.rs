//! Generates scripts. The parts of an exchange are drawn independently, so that they shrink well, and then made to fit.
//!
//! The first choice of each list is the simplest, and failures shrink towards it.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use super::script::{
    BodyPart, ExchangeScenario, Framing, HeaderField, INDEX_HEADER, MessageHead, ScriptedBody, ScriptedExchange,
    ScriptedMessage,
};
use super::setup::{HttpVersions, TestSetup};

/// Longer than the timeouts of a site, which the mesh must not have.
const MESH_PAUSE_SECS: u64 = 90;
/// Two of these in a row stay within the timeouts of a site.
const SITE_PAUSE_SECS: u64 = 25;
/// A site waits 10 seconds for the first request of a connection.
const SITE_OPENING_SECS: u64 = 9;

const METHODS: &[&str] = &["POST", "GET", "PUT", "HEAD", "DELETE", "OPTIONS", "PATCH", "PROPFIND", "M-SEARCH", "purge"];
const SITE_HOSTS: &[&str] = &["web", "web:8080", "WEB", "web."];
const MESH_HOSTS: &[&str] = &["web", "web:8080", "WEB", "web.", "[fd00::1]:80", "a_b~c"];
const UPGRADES: &[&str] = &["websocket", "WebSocket", "tcp", "SPDY/3.1", "tailscale-control-protocol"];

const SEGMENTS: &[&str] = &[
    "a", "", ".", "..", "A.txt", "%2F", "%2f", ".%2Fa", "%2e%2e", "%41", "%7e", "%0D", "%00", "%252F", "%5C", "100%",
    "%zz", "a;b=c", "..;", "http:", "@a", "a+b", "a%20b", "a\\b", "{a}", "\"a\"", "[a]|^", "é", "%ff", "*",
];
const QUERIES: &[&str] =
    &["", "?", "?a=1&a=2", "?a=%2f+%zz", "?a[]={b}|`", "?/../?", "?a;b&&=", "?é", "?_method=DELETE"];

const STATUSES: &[&str] = &[
    "200 OK",
    "200 Fine, Thanks",
    "200 ",
    "201 Created",
    "204 No Content",
    "206 Partial Content",
    "304 Not Modified",
    "307 Temporary Redirect",
    "400 Bad Request",
    "401 UNAUTHORIZED",
    "413 Request Entity Too Large",
    "500 Internal Server Error",
    "503 Slow Down",
    "599 Très mal",
];

/// Names that mean nothing to a proxy. Some differ only in case.
const NAMES: &[&str] = &["x-a", "X-A", "X-MixedCase", "SOAPAction", "x_under.score", "ETag", "X-!#$%&'*+^`|~"];
const VALUES: &[&[u8]] =
    &[b"1", b"2", b"", b"a, b", b"a \t b", b"\"a;\\\"", b"caf\xe9", b"\xe2\x80\xa8\xff", &[b'v'; 5000]];

// Each entry of these lists has one or more lines that belong together.
const REQUEST_FIELDS: &[&str] = &[
    "TE: trailers",
    "Cookie: a=1\nCookie: b=2",
    "Authorization: Bearer a",
    "Proxy-Authorization: Bearer a",
    "Accept-Encoding: gzip",
    "Content-Type: application/grpc",
    "Range: bytes=0-1",
    "If-None-Match: \"a\"",
    "Origin: http://other.test",
    "Via: 1.1 other\nMax-Forwards: 0",
    "X-HTTP-Method-Override: PUT",
    "X-Forwarded-For: 203.0.113.1\nX-Real-IP: 203.0.113.1\nForwarded: for=203.0.113.1",
    "X-Original-URL: /a\nProxy: http://other.test",
    "traceparent: 00-0123456789abcdef0123456789abcdef-0123456789abcdef-01",
];
const RESPONSE_FIELDS: &[&str] = &[
    "Date: Thu, 01 Jan 2026 00:00:00 GMT",
    "Set-Cookie: a=1\nSet-Cookie: b=2; Path=/",
    "Server: script",
    "Proxy-Authenticate: Bearer",
    "Location: http://web//a/../b",
    "Content-Type: text/event-stream",
    "Content-Encoding: gzip",
    "Cache-Control: max-age=60\nVary: Cookie",
    "WWW-Authenticate: Basic realm=\"a\"",
    "Alt-Svc: h3=\":443\"",
];
/// Fields about a connection of HTTP/1.1.
const CONNECTION_FIELDS: &[&str] =
    &["Connection: close", "Connection: keep-alive\nKeep-Alive: timeout=600", "Connection: X-Hop\nX-Hop: 1"];
/// Offers of an upgrade, which the server ignores.
const OFFERS: &[&str] = &[
    "Connection: Upgrade\nUpgrade: tcp",
    "Connection: Upgrade\nUpgrade: TLS/1.2",
    "Connection: Upgrade, HTTP2-Settings\nUpgrade: h2c\nHTTP2-Settings: AAMAAABk",
];

pub(super) fn script(setup: TestSetup) -> impl Strategy<Value = Vec<ScriptedExchange>> {
    vec(exchange(setup), 1..=4).prop_map(|mut script| {
        for (index, exchange) in script.iter_mut().enumerate() {
            exchange.request.head.add(INDEX_HEADER, index.to_string());
        }
        script
    })
}

fn exchange(setup: TestSetup) -> BoxedStrategy<ScriptedExchange> {
    let request = message(setup, request_head(setup), &[Framing::NoBody, Framing::Length, Framing::Chunked]);
    let response = message(setup, response_head(setup), &[Framing::Length, Framing::Chunked, Framing::UntilClose]);
    let interim = rarely(vec(interim_head(), 1..=2));

    let parts = (scenario(setup), request, interim, response, select(UPGRADES));
    let fitted = parts.prop_map(move |(scenario, request, interim, response, protocol)| {
        let mut exchange = ScriptedExchange { scenario, request, interim, response };
        if scenario == ExchangeScenario::Upgrade {
            fit_upgrade(&mut exchange, protocol);
        }
        fit_scenario(&mut exchange);
        fit_framing(setup, &mut exchange);

        if !setup.mode.is_mesh() {
            fit_site_timeouts(&mut exchange);
        }
        exchange
    });
    fitted.boxed()
}

fn scenario(setup: TestSetup) -> impl Strategy<Value = ExchangeScenario> {
    let mut unusual = vec![
        ExchangeScenario::SlowReaders { pause_secs: long_pause_secs(setup) },
        ExchangeScenario::ExpectAccepted,
        ExchangeScenario::ExpectRefused,
        ExchangeScenario::ExpectIgnored,
        ExchangeScenario::Duplex,
        ExchangeScenario::EarlyResponse,
        ExchangeScenario::CutRequest,
        ExchangeScenario::CutResponse,
    ];
    if setup.protocols == HttpVersions::Http1 {
        unusual.extend([ExchangeScenario::HalfClose, ExchangeScenario::FireAndForget, ExchangeScenario::Upgrade]);
    }
    prop_oneof![1 => Just(ExchangeScenario::Plain), 2 => select(unusual)]
}

fn message(
    setup: TestSetup,
    head: BoxedStrategy<MessageHead>,
    framings: &'static [Framing],
) -> BoxedStrategy<ScriptedMessage> {
    // The largest part overflows the buffers on its way.
    let length = prop_oneof![20 => 1..100_usize, 4 => select(&[4096, 16_384, 65_535, 65_537][..]), 1 => Just(700_000)];
    let part = (pause_secs(setup), length).prop_map(|(pause_secs, length)| BodyPart { pause_secs, length });
    let trailers = vec((field(), prop::bool::weighted(0.7)), 0..=2);

    let drawn = (pause_secs(setup), head, select(framings), vec(part, 0..=3), trailers);
    let message = drawn.prop_map(|(pause_secs, mut head, framing, parts, trailers)| {
        let mut body = ScriptedBody { framing, parts, ..ScriptedBody::default() };
        for (trailer, is_declared) in trailers {
            if is_declared {
                head.add("Trailer", &trailer.name);
            }
            body.trailers.push(trailer);
        }
        ScriptedMessage { pause_secs, head, body }
    });
    message.boxed()
}

fn request_head(setup: TestSetup) -> BoxedStrategy<MessageHead> {
    let hosts = if setup.mode.is_mesh() { MESH_HOSTS } else { SITE_HOSTS };
    let fields = fields(setup, REQUEST_FIELDS, [CONNECTION_FIELDS, OFFERS].concat());

    let head = (select(METHODS), target(), select(hosts), fields).prop_map(|(method, target, host, mut fields)| {
        fields.insert(0, HeaderField::new("Host", host));
        MessageHead { line: format!("{method} {target}"), fields }
    });
    head.boxed()
}

fn target() -> impl Strategy<Value = String> {
    let query =
        prop_oneof![30 => select(QUERIES).prop_map(String::from), 1 => Just(format!("?{}", "q".repeat(20_000)))];
    (vec(select(SEGMENTS), 0..=4), query).prop_map(|(segments, query)| format!("/{}{query}", segments.join("/")))
}

fn response_head(setup: TestSetup) -> BoxedStrategy<MessageHead> {
    let fields = fields(setup, RESPONSE_FIELDS, CONNECTION_FIELDS.to_vec());
    (select(STATUSES), fields).prop_map(|(line, fields)| MessageHead { line: line.to_owned(), fields }).boxed()
}

fn interim_head() -> impl Strategy<Value = MessageHead> {
    let line = select(&["103 Early Hints", "102 Processing"][..]);
    (line, vec(field(), 0..=2)).prop_map(|(line, fields)| MessageHead { line: line.to_owned(), fields })
}

fn fields(
    setup: TestSetup,
    known: &'static [&str],
    http1_only: Vec<&'static str>,
) -> impl Strategy<Value = Vec<HeaderField>> {
    let further_count = prop_oneof![30 => Just(0), 1 => Just(70), 1 => Just(120)];
    let drawn = (vec(field(), 0..=4), subsequence(known, 0..=3), rarely(select(http1_only)), further_count);

    drawn.prop_map(move |(mut fields, mut entries, http1_entry, further_count)| {
        if setup.protocols == HttpVersions::Http1 {
            entries.push(http1_entry);
        }
        for line in entries.into_iter().flat_map(str::lines) {
            let (name, value) = line.split_once(": ").unwrap();
            fields.push(HeaderField::new(name, value));
        }

        fields.extend((0..further_count).map(|number| HeaderField::new(&format!("X-{number}"), "1")));
        fields
    })
}

fn field() -> impl Strategy<Value = HeaderField> {
    (select(NAMES), select(VALUES)).prop_map(|(name, value)| HeaderField::new(name, value))
}

fn pause_secs(setup: TestSetup) -> impl Strategy<Value = u64> {
    prop_oneof![12 => Just(0), 4 => 1..=4_u64, 1 => Just(long_pause_secs(setup))]
}

fn long_pause_secs(setup: TestSetup) -> u64 {
    if setup.mode.is_mesh() { MESH_PAUSE_SECS } else { SITE_PAUSE_SECS }
}

/// Mostly the empty value.
fn rarely<S: Strategy<Value: Default>>(strategy: S) -> impl Strategy<Value = S::Value> {
    prop::option::weighted(0.25, strategy).prop_map(Option::unwrap_or_default)
}

fn fit_upgrade(exchange: &mut ScriptedExchange, protocol: &str) {
    exchange.response.head.line = "101 Switching Protocols".to_owned();

    for message in [&mut exchange.request, &mut exchange.response] {
        for name in ["connection", "upgrade", "http2-settings"] {
            message.head.remove(name);
        }
        message.head.add("Connection", "Upgrade");
        message.head.add("Upgrade", protocol);
        message.body.framing = Framing::UntilClose;
    }
}

/// Gives the messages the headers and bodies that the scenario needs.
fn fit_scenario(exchange: &mut ScriptedExchange) {
    let ScriptedExchange { scenario, request, response, .. } = exchange;

    if matches!(
        scenario,
        ExchangeScenario::ExpectAccepted | ExchangeScenario::ExpectRefused | ExchangeScenario::ExpectIgnored
    ) {
        request.head.add("Expect", "100-continue");
        require_content(&mut request.body);
    }

    match scenario {
        ExchangeScenario::ExpectRefused | ExchangeScenario::EarlyResponse => {
            response.head.remove("connection");
            response.head.add("Connection", "close");
        }
        ExchangeScenario::CutRequest => {
            require_content(&mut request.body);
            request.body.is_cut = true;
        }
        ExchangeScenario::CutResponse => {
            require_content(&mut response.body);
            response.body.is_cut = true;
            response.head.line = "200 OK".to_owned();
            request.head.line = request.head.line.replace("HEAD ", "GET ");
        }
        // An instance that closes its side ends the upload too.
        ExchangeScenario::Duplex if response.body.framing == Framing::UntilClose => {
            response.body.framing = Framing::Chunked
        }
        // If the writer paused too, the times would depend on the size of the buffers.
        ExchangeScenario::SlowReaders { .. } => {
            for part in request.body.parts.iter_mut().chain(&mut response.body.parts) {
                part.pause_secs = 0;
            }
        }
        _ => {}
    }
}

/// Makes sure that a body has some bytes, and an end that the receiver can tell from a cut.
fn require_content(body: &mut ScriptedBody) {
    if matches!(body.framing, Framing::NoBody | Framing::UntilClose) {
        body.framing = Framing::Length;
    }
    if body.parts.is_empty() {
        body.parts.push(BodyPart { pause_secs: 0, length: 1 });
    }
}

/// Declares the lengths, and removes the bodies and trailers that the messages cannot have.
fn fit_framing(setup: TestSetup, exchange: &mut ScriptedExchange) {
    let ScriptedExchange { scenario, request, response, .. } = exchange;
    let status = response.head.status();

    declare_length(request);
    if status != Some(204) {
        declare_length(response);
    }
    if *scenario != ExchangeScenario::Upgrade && (request.head.is_head_request() || matches!(status, Some(204 | 304))) {
        response.body.framing = Framing::NoBody;
    }

    for ScriptedMessage { head, body, .. } in [request, response] {
        let can_have_trailers = match body.framing {
            Framing::NoBody => false,
            Framing::Chunked => true,
            Framing::Length | Framing::UntilClose => setup.protocols == HttpVersions::Http2,
        };
        if !can_have_trailers || body.is_cut {
            head.remove("trailer");
            body.trailers.clear();
        }
        if body.framing == Framing::NoBody {
            body.parts.clear();
        }
    }
}

fn declare_length(message: &mut ScriptedMessage) {
    if message.body.framing == Framing::Length {
        let missing_bytes = usize::from(message.body.is_cut);
        message.head.add("Content-Length", (message.body.length() + missing_bytes).to_string());
    }
}

/// Shortens the pauses after which a site would close a new connection, or answer `Expect` itself.
fn fit_site_timeouts(exchange: &mut ScriptedExchange) {
    let ScriptedExchange { scenario, request, response, .. } = exchange;
    request.pause_secs = request.pause_secs.min(SITE_OPENING_SECS);

    match scenario {
        ExchangeScenario::ExpectAccepted | ExchangeScenario::ExpectRefused => response.pause_secs = 0,
        ExchangeScenario::ExpectIgnored => request.body.parts[0].pause_secs = 0,
        _ => {}
    }
}
