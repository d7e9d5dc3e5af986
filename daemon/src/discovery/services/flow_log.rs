//! The log of flows through virtual addresses: one line of JSON for each that ended, appended to a file.

use std::io::Write as _;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, Timestamp};
use overlay_dataplane::service::{EndedFlow, Frontend};
use overlay_routing::address_labels::AddressLabels;
use serde::Serialize;

use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;

/// Flows beyond this rate are only counted, in a separate line.
const MAX_LINES_PER_SECOND: usize = 1000;

#[derive(Debug, Serialize)]
struct FlowLogLine<'a> {
    time: Timestamp,
    service: &'a str,
    instance: &'a str,
    protocol: &'static str,
    client: String,
    client_labels: Vec<String>,
    vip: String,
    backend: String,
    backend_labels: Vec<String>,
    bytes_sent: u64,
    bytes_received: u64,
    duration_ms: u64,
    result: &'static str,
}

/// Appends the flows that ended in the last `period`. The file is reopened each time, so that it can be rotated.
pub(super) fn write(
    gossip_view: &GossipView,
    packet_path: &PacketPath,
    path: &Path,
    period: Duration,
) -> Result<(), Problem> {
    let (table, view) = (packet_path.shared.services.load(), gossip_view.view.load());
    let mut batch = LineBatch::new(period);
    for frontend in table.all_frontends() {
        let (ended, dropped) = frontend.state.log.take();
        batch.lost += dropped;
        ended.iter().for_each(|flow| batch.push(|| line(frontend, flow, &view.identities)));
    }
    append(path, &batch.finish())
}

/// The lines of one period.
struct LineBatch {
    text: Vec<u8>,
    /// How many more lines fit.
    lines_left: usize,
    lost: u64,
}

impl LineBatch {
    fn new(period: Duration) -> Self {
        Self { text: Vec::new(), lines_left: MAX_LINES_PER_SECOND * period.as_secs() as usize, lost: 0 }
    }

    fn push<T: Serialize>(&mut self, line: impl FnOnce() -> T) {
        if self.lines_left > 0 && serde_json::to_writer(&mut self.text, &line()).is_ok() {
            self.text.push(b'\n');
            self.lines_left -= 1;
        } else {
            self.lost += 1;
        }
    }

    fn finish(mut self) -> Vec<u8> {
        if self.lost > 0 {
            self.text.extend_from_slice(format!("{{\"lost\":{}}}\n", self.lost).as_bytes());
        }
        self.text
    }
}

/// Opens the file even without text, so that a wrong path is reported before any flow is lost.
fn append(path: &Path, text: &[u8]) -> Result<(), Problem> {
    let file = std::fs::OpenOptions::new().create(true).append(true).open(path);
    file.and_then(|mut file| file.write_all(text)).map_err(|error| Problem {
        code: ProblemCode::FlowLogFailed.into(),
        what: format!("finished connections are not logged to {}", path.display()),
        why: error.to_string(),
        next: "check the disk and services.flow_log; the systemd unit allows only /var/log/overlay".to_owned(),
    })
}

fn line<'a>(frontend: &'a Frontend, flow: &EndedFlow, identities: &AddressLabels) -> FlowLogLine<'a> {
    let labels = |address: IpAddr| {
        let labels = identities.labels(address).unwrap_or_default();
        labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
    };
    FlowLogLine {
        time: Timestamp::from(SystemTime::now()),
        service: &frontend.service,
        instance: frontend.backend(flow.backend).map_or("", |backend| &backend.id),
        protocol: overlay_wire::packet::protocol::name(flow.protocol).unwrap_or_default(),
        client: flow.client.to_string(),
        client_labels: labels(flow.client.ip()),
        vip: flow.vip.to_string(),
        backend: flow.backend.to_string(),
        backend_labels: labels(flow.backend.ip()),
        bytes_sent: flow.bytes[0],
        bytes_received: flow.bytes[1],
        duration_ms: flow.lasted_ms,
        result: flow.outcome.name(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousand_lines_a_second_are_written_and_the_next_is_counted() {
        let last_line = |flows: u32| {
            let mut batch = LineBatch::new(Duration::from_secs(2));
            (1..=flows).for_each(|number| batch.push(|| number));
            String::from_utf8(batch.finish()).unwrap().lines().last().unwrap().to_owned()
        };
        assert_eq!([2000, 2001].map(last_line), ["2000", "{\"lost\":1}"]);
    }

    #[test]
    fn file_that_cannot_be_opened_is_reported_before_the_first_flow() {
        let directory = tempfile::tempdir().unwrap();
        let problem = append(&directory.path().join("absent/flows.json"), b"").unwrap_err();
        assert!(problem.code == "FLOW_LOG_FAILED" && problem.why.contains("No such file"), "{problem:?}");
    }
}
