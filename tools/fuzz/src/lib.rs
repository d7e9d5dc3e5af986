//! Fuzz bodies for every parser and state machine.
//!
//! A body is a plain function over bytes that panics when the code under test breaks a promise: on a panic of its own,
//! on a length out of bounds, on bytes that do not survive being emitted and parsed again. Bodies know nothing of how
//! their input is made, so the same ones serve the seeded mutator here and libFuzzer in `cargo lab soak fuzz`.

#![forbid(unsafe_code)]

pub mod bodies;
pub mod mutate;
pub mod run;
pub mod seeds;

/// A fuzz body.
pub type Body = fn(&[u8]);

/// Every body with its name, which is also its folder under `tools/fuzz/corpus`.
pub const TARGETS: &[(&str, Body)] = &[
    ("headers", bodies::packet::headers),
    ("checksum", bodies::packet::checksum),
    ("icmp", bodies::packet::icmp),
    ("mss", bodies::packet::mss),
    ("ecn", bodies::packet::ecn),
    ("fragment", bodies::packet::fragment),
    ("offload", bodies::packet::offload),
    ("gre", bodies::outer::gre),
    ("ipip", bodies::outer::ipip),
    ("envelope", bodies::outer::envelope),
    ("lanes", bodies::lanes::formats),
    ("lanes_machine", bodies::lanes::agreement),
    ("gossip_envelope", bodies::gossip::envelope),
    ("gossip_message", bodies::gossip::message),
    ("gossip_record", bodies::gossip::record),
    ("policy", bodies::text::policy),
    ("config", bodies::text::config),
    ("control", bodies::text::control),
    ("request", bodies::sites::request),
    ("sites", bodies::sites::sites),
    ("cluster_file", bodies::definitions::cluster_file),
    ("definition", bodies::definitions::version),
    ("dataplane", bodies::dataplane::engine),
    ("flows", bodies::dataplane::saved_flows),
    ("dns", bodies::dns::message),
    ("learned", bodies::learned::answers),
    ("docker", bodies::docker::call),
    ("podman", bodies::podman::input),
    ("consul", bodies::discovery::consul),
    ("eureka", bodies::discovery::eureka),
    ("fib", bodies::routing::fib),
    ("gossip_machine", bodies::routing::gossip),
    ("gossip_certified", bodies::routing::certified),
    ("membership", bodies::membership::formats),
    ("membership_stored", bodies::membership::stored),
    ("token", bodies::token::token),
    ("issuer", bodies::membership::issuer),
];

/// By how much a target's number of runs is divided in the plain test run, because one run of it costs that much more
/// than a parser's.
#[must_use]
pub fn cost(name: &str) -> u64 {
    match name {
        "gossip_machine" | "gossip_certified" | "issuer" => 50,
        "sites" | "cluster_file" | "lanes_machine" => 16,
        "fib" | "dataplane" | "config" | "request" => 4,
        _ => 1,
    }
}

/// The body of this name.
#[must_use]
pub fn target(name: &str) -> Option<Body> {
    TARGETS.iter().find(|(known, _)| *known == name).map(|(_, body)| *body)
}
