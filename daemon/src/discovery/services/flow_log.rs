//! The log of flows through virtual addresses: one line of JSON for each that ended, appended to a file.

use std::io::Write as _;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use overlay_control::Timestamp;
use overlay_dataplane::service::{EndedFlow, Frontend};
use overlay_routing::identities::Identities;
use serde::Serialize;

use crate::gossip_view::GossipView;
use crate::packet_path::PacketPath;

/// The most lines in a second; how many more there were is told in a line of its own.
const MAX_LINES_PER_SECOND: usize = 1000;

/// One line.
#[derive(Debug, Serialize)]
struct Line<'a> {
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

/// Appends what ended since the last call. The file is opened anew each time, so that it can be moved away.
pub(super) fn write(gossip_view: &GossipView, packet_path: &PacketPath, path: &Path) {
    let table = packet_path.shared.services.load();
    let identities = Arc::clone(&gossip_view.view.load().identities);
    let (mut text, mut left, mut lost) = (Vec::new(), MAX_LINES_PER_SECOND, 0);
    for frontend in table.all_frontends() {
        let (ended, dropped) = frontend.state.log.take();
        lost += dropped + ended.len().saturating_sub(left) as u64;
        for flow in ended.iter().take(left) {
            let written = serde_json::to_writer(&mut text, &line(frontend, flow, &identities));
            text.extend_from_slice(if written.is_ok() { b"\n" } else { b"" });
        }
        left = left.saturating_sub(ended.len());
    }
    if lost > 0 {
        text.extend_from_slice(format!("{{\"lost\":{lost}}}\n").as_bytes());
    }
    if text.is_empty() {
        return;
    }
    let file = std::fs::OpenOptions::new().create(true).append(true).open(path);
    if let Err(error) = file.and_then(|mut file| file.write_all(&text)) {
        tracing::warn!(path = %path.display(), cause = %error, "the log of flows is not written");
    }
}

fn line<'a>(frontend: &'a Frontend, flow: &EndedFlow, identities: &Identities) -> Line<'a> {
    let labels = |address: IpAddr| {
        let labels = identities.labels(address).unwrap_or_default();
        labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
    };
    Line {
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
