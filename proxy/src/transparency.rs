//! Compares exchanges through the proxy with the same exchanges without it.
//!
//! A generated script tells a client and a server what to send, and when. They play it twice, directly and through the
//! proxy, and write down what they receive. The two transcripts may differ only by a [`AllowedDifference`], and the
//! manual lists each of those.
//!
//! `PROPTEST_CASES` sets the number of scripts for each test, and `PROPTEST_RNG_SEED` chooses others.

mod comparison;
mod difference;
mod examples;
mod generate;
mod http1;
mod http2;
mod peers;
mod script;
mod setup;
mod transcript;
mod transport;

use proptest::test_runner::{Config, RngSeed, TestCaseError, TestError, TestRunner};

use self::comparison::ScriptComparison;
use self::difference::AllowedDifference;
use self::script::{BodyPart, ExchangeScenario, Framing, HeaderField, ScriptedBody, ScriptedExchange};
use self::setup::{HttpVersions, TestMode, TestSetup};

const DEFAULT_CASES: u32 = 24;
const MAX_SHRINK_STEPS: u32 = 1000;

#[test]
fn http1_through_a_site_arrives_as_sent() {
    assert_transparent(TestMode::Site, HttpVersions::Http1);
}

#[test]
fn http2_through_a_site_arrives_as_sent() {
    assert_transparent(TestMode::Site, HttpVersions::Http2);
}

#[test]
fn http2_translated_by_a_site_arrives_as_sent() {
    assert_transparent(TestMode::Site, HttpVersions::Http2ToHttp1);
}

#[test]
fn http1_through_a_gateway_arrives_as_sent() {
    assert_transparent(TestMode::Gateway, HttpVersions::Http1);
}

#[test]
fn http2_through_a_gateway_arrives_as_sent() {
    assert_transparent(TestMode::Gateway, HttpVersions::Http2);
}

#[test]
fn http2_translated_by_a_gateway_arrives_as_sent() {
    assert_transparent(TestMode::Gateway, HttpVersions::Http2ToHttp1);
}

#[test]
fn http1_through_the_mesh_arrives_as_sent() {
    assert_transparent(TestMode::Mesh, HttpVersions::Http1);
}

#[test]
fn http2_through_the_mesh_arrives_as_sent() {
    assert_transparent(TestMode::Mesh, HttpVersions::Http2);
}

#[test]
fn http2_translated_by_the_mesh_arrives_as_sent() {
    assert_transparent(TestMode::Mesh, HttpVersions::Http2ToHttp1);
}

#[test]
fn http1_under_a_rule_on_audit_arrives_as_sent() {
    assert_transparent(TestMode::Audit, HttpVersions::Http1);
}

#[test]
fn http2_under_a_rule_on_audit_arrives_as_sent() {
    assert_transparent(TestMode::Audit, HttpVersions::Http2);
}

/// Few generated scripts have this order of events.
#[test]
fn trailers_long_after_the_response_arrive_in_the_mesh() {
    let mut exchange = ScriptedExchange { scenario: ExchangeScenario::Duplex, ..ScriptedExchange::simple_get() };
    exchange.request.body = ScriptedBody {
        framing: Framing::Chunked,
        parts: vec![BodyPart { pause_secs: 90, length: 1 }],
        trailers: vec![HeaderField::new("x-checksum", "1")],
        is_cut: false,
    };
    let script = [exchange];

    for protocols in [HttpVersions::Http1, HttpVersions::Http2, HttpVersions::Http2ToHttp1] {
        let diff = ScriptComparison::start(TestSetup { mode: TestMode::Mesh, protocols }, "").diff(&script);
        assert!(diff.is_empty(), "{protocols:?}:\n{diff}");
    }
}

/// The control for the tests above.
#[test]
fn rule_that_changes_exchanges_fails_the_comparison() {
    let changes = [
        ("request_headers.set.x-control = 'in'", "+ request: x-control: in"),
        ("response_headers.set.x-control = 'out'", "+ response: x-control: out"),
        ("rewrite.path = '/control'", " /control"),
        ("fault.delay = '7s'", "+ request: head after 7 s"),
    ];

    for protocols in [HttpVersions::Http1, HttpVersions::Http2, HttpVersions::Http2ToHttp1] {
        for (keys, expected) in changes {
            let comparison = ScriptComparison::start(TestSetup { mode: TestMode::Site, protocols }, keys);
            let diff = comparison.diff(&[ScriptedExchange::simple_get()]);
            assert!(diff.to_lowercase().contains(expected), "{protocols:?} with {keys}:\n{diff}");
        }
    }
}

#[test]
fn manual_lists_exactly_the_allowed_differences() {
    let manual = include_str!("../../docs/reference/proxy.md");
    let (_, section) = manual.split_once("\n## Differences from a direct connection\n").expect("the section exists");

    let table = section.lines().skip_while(|line| !line.starts_with('|')).take_while(|line| line.starts_with('|'));
    let listed: Vec<_> = table.skip(2).map(|row| row.split('|').nth(1).unwrap().trim()).collect();
    assert_eq!(listed, AllowedDifference::ALL.map(AllowedDifference::name));
}

fn assert_transparent(mode: TestMode, protocols: HttpVersions) {
    let setup = TestSetup { mode, protocols };
    let comparison = ScriptComparison::start(setup, "");

    let mut config = Config { failure_persistence: None, max_shrink_iters: MAX_SHRINK_STEPS, ..Config::default() };
    if std::env::var_os("PROPTEST_CASES").is_none() {
        config.cases = DEFAULT_CASES;
    }

    // The modes share most of their code, so each gets other scripts.
    let seed = config.rng_seed;
    if let RngSeed::Fixed(number) = &mut config.rng_seed {
        *number ^= (mode as u64) << 32;
    }

    let result = TestRunner::new(config).run(&generate::script(setup), |script| {
        let diff = comparison.diff(&script);
        if diff.is_empty() { Ok(()) } else { Err(TestCaseError::fail(diff)) }
    });
    match result {
        Ok(()) => {}
        Err(TestError::Fail(diff, script)) => {
            let exchanges: Vec<_> = script.iter().map(ToString::to_string).collect();
            panic!("seed {seed:?}\n{}\ndirectly (-) and through the proxy (+):\n{diff}", exchanges.join("\n"));
        }
        Err(TestError::Abort(reason)) => panic!("{reason}"),
    }
}
