//! Frames of HTTP/2 that no client library would send (RFC 9113).

use anyhow::{Result, ensure};

use super::Wire;

/// The start of HTTP/2, with empty settings.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// One frame.
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// A whole GET of HTTP/2, with its fields as literals.
pub fn get(stream: u32, authority: &str, more: &[(&str, &str)]) -> Vec<u8> {
    let fields = [&[(":method", "GET"), (":scheme", "http"), (":path", "/"), (":authority", authority)], more].concat();
    let literal = |(name, value): &(&str, &str)| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    frame(1, 5, stream, &fields.iter().flat_map(literal).collect::<Vec<u8>>())
}

/// Checks that a proxy cuts off a client that resets its streams at once. `to` must hold requests.
pub fn check_floods(connect: impl Fn() -> Result<Wire>, to: &str) -> Result<()> {
    let (mut resetting, held) = (connect()?, |stream| get(stream, to, &[("x-do", "hold")]));
    resetting.write(PREFACE)?;
    let reset = |stream| [held(stream), frame(3, 0, stream, &[0, 0, 0, 8])].concat();
    let is_cut_off = (0..200).any(|batch| {
        resetting.write((0..1000).flat_map(|n| reset(batch * 2000 + n * 2 + 1)).collect::<Vec<u8>>()).is_err()
    });
    ensure!(is_cut_off || resetting.ends(), "200,000 streams were opened and reset");
    Ok(())
}
