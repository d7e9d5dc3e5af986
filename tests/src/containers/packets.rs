//! A limit on the packets per second to a peer, and the direction that a limit must leave alone.

use anyhow::Result;
use overlay_control::api::{LimitRate, LimitRequest, Request};
use overlay_netns_harness::Topology;
use std::time::Duration;

use super::limits::{LIMIT, with_limit};
use super::stream::{self, PACKET, Spans};
use super::{Bound, Figure, Run, pair};

/// Packets per second. The burst of 64 is less than 5 % of what passes while it is measured.
const PACKETS: u64 = 150;
/// Bits per second that are offered against that limit.
const OFFERED: f64 = 20e6;
/// Limits on what a container sends, in bits per second.
const RATES: [u64; 2] = [1_000_000, 10_000_000];

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let overlay = pair("packets", run, &[1, 1], Topology::Routed)?;
    let (one, other) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let spans = |seconds| Spans { warm_up: Duration::from_secs(2), measure: Duration::from_secs(seconds) };
    let mut figures = Vec::new();
    for rate in RATES {
        let got =
            with_limit(&overlay.lab, one, rate, "egress", || stream::udp(other, one, 2.0 * rate as f64, spans(2)))?;
        let what = format!("egress {} Mbit/s: of twice that, the other direction passes", rate / 1_000_000);
        figures.push(Figure::rate(what, got / rate as f64, "times as much", Bound::AtLeast(1.5)));
    }
    let to = Some(LimitRate { packets: Some(PACKETS), ..LimitRate::default() });
    overlay.ask("h1", Request::Limit(LimitRequest::Set { selector: "peer:h2".to_owned(), from: None, to }))?;
    let got = stream::udp(one, other, OFFERED, spans(9))? / 8.0 / PACKET as f64;
    let off = 100.0 * (got / PACKETS as f64 - 1.0).abs();
    figures.push(Figure::rate(format!("{PACKETS} packets a second to a peer: off by"), off, "%", Bound::AtMost(LIMIT)));
    Ok(figures)
}
