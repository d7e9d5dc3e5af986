//! `overlayctl capture`.

mod filter;

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_control::api::{ApiError, CaptureRequest, CaptureVerdict, CapturedPacket, KubernetesNames, call};
use overlay_control::codes::{Code, exit};
use overlay_control::{ControlClient, ControlError};

use super::{Context, names};
use crate::args::{CaptureArgs, CaptureVerdictArg};
use crate::output::{CliError, CliResult};
use crate::pcapng::{PcapngPacket, PcapngWriter};

/// How often to check whether the time is up.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn run(context: &mut Context<'_>, args: &CaptureArgs) -> CliResult {
    let request = CaptureRequest {
        filter: filter::with_addresses(&args.filter.join(" "), |name| names::all_addresses(context, name).ok()),
        peer: args.peer.clone(),
        container: args.container.clone(),
        verdict: args.verdict.map(|verdict| match verdict {
            CaptureVerdictArg::Allow => CaptureVerdict::Allow,
            CaptureVerdictArg::Deny => CaptureVerdict::Deny,
        }),
        back_ms: args.since.map(|since| since.as_millis() as u64),
        snaplen: args.snaplen,
    };
    let mut client = begin(context, request)?;
    let is_stdout = args.write == Path::new("-");
    let out: Box<dyn Write> = if is_stdout {
        Box::new(io::stdout())
    } else {
        Box::new(File::create(&args.write).map_err(|error| {
            let what = format!("cannot write {}", args.write.display());
            ApiError::new(Code::Io, what, error.to_string(), "check the path and the space on the disk")
        })?)
    };
    let mut writer = PcapngWriter::new(BufWriter::new(out), "overlay", args.snaplen)?;
    // A reader at the other end of a pipe needs the header right away.
    writer.flush()?;
    let end = args.duration.map(|duration| Instant::now() + duration);
    let (mut written, mut lost) = (0u64, 0);
    let done =
        |written: u64| args.count.is_some_and(|count| written >= count) || end.is_some_and(|end| Instant::now() >= end);
    let mut closed = None;
    while !done(written) {
        let wait = if end.is_some() { Some(POLL_INTERVAL) } else { None };
        let captured = match client.next_captured(wait) {
            Ok(Some(captured)) => captured,
            Ok(None) => continue,
            // The packets received so far still make a valid file.
            Err(error) => {
                closed = Some(error);
                break;
            }
        };
        lost = captured.lost;
        for packet in &captured.packets {
            if args.count.is_some_and(|count| written >= count) {
                break;
            }
            write(&mut writer, packet)?;
            written += 1;
        }
        writer.flush()?;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64);
    writer.finish(now, lost)?;
    if let Some(error) = closed.filter(|error| !matches!(error, ControlError::Closed)) {
        return Err(error.into());
    }
    if !is_stdout {
        let place = args.write.display();
        if context.output.json {
            let done = serde_json::json!({ "file": place.to_string(), "packets": written, "lost": lost });
            context.output.object("capture", &done)?;
        } else {
            context.output.note(&format!("{written} packets in {place}, {lost} lost"))?;
        }
    }
    Ok(exit::OK)
}

/// Starts a capture on a separate connection.
pub(super) fn begin(context: &mut Context<'_>, request: CaptureRequest) -> Result<ControlClient, CliError> {
    let mut client = context.new_client()?;
    client.call(call::Capture(request))?;
    Ok(client)
}

fn write(writer: &mut PcapngWriter<impl Write>, packet: &CapturedPacket) -> Result<(), CliError> {
    let bytes = STANDARD.decode(&packet.data).map_err(|error| {
        let what = "the daemon sent a packet that cannot be read";
        ApiError::new(Code::BadFrame, what, error.to_string(), "use the overlayctl that came with the daemon")
    })?;
    let comment = describe(packet);
    let CapturedPacket { at_us, outbound, length, .. } = *packet;
    Ok(writer.packet(&PcapngPacket { at_us, outbound, length, bytes: &bytes, comment: &comment })?)
}

/// Describes a packet in one line.
pub(super) fn describe(packet: &CapturedPacket) -> String {
    let mut args = packet.verdict.clone();
    if let Some(rule) = &packet.rule {
        args.push_str(&format!("; {rule}"));
    }
    if let Some(peer) = &packet.peer {
        args.push_str(&format!("; {} {peer}", if packet.outbound { "to peer" } else { "from peer" }));
    }
    if let Some(names) = describe_names(&packet.names) {
        args.push_str(&format!("; {names}"));
    }
    for (role, name) in
        [("from", &packet.containers.source_container), ("to", &packet.containers.destination_container)]
    {
        if let Some(name) = name {
            args.push_str(&format!("; {role} container {name}"));
        }
    }
    args
}

/// Describes the pods and the Service of a packet; `None` if it has none.
pub(super) fn describe_names(names: &KubernetesNames) -> Option<String> {
    let parts = [("from pod", &names.source_pod), ("to pod", &names.destination_pod), ("Service", &names.service)];
    let parts: Vec<_> = parts.iter().filter_map(|(role, name)| Some(format!("{role} {}", name.as_ref()?))).collect();
    (!parts.is_empty()).then(|| parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comment_names_pods_and_service_where_the_daemon_does() {
        let mut packet =
            serde_json::json!({"at_us": 1, "outbound": true, "length": 40, "verdict": "delivered", "data": ""});
        let comment = |packet: &serde_json::Value| describe(&serde_json::from_value(packet.clone()).unwrap());
        assert_eq!(comment(&packet), "delivered");
        (packet["source_pod"], packet["service"]) = ("shop/web".into(), "shop/db".into());
        assert_eq!(comment(&packet), "delivered; from pod shop/web, Service shop/db");
        packet["destination_container"] = "shop-db-1".into();
        assert!(comment(&packet).ends_with("; to container shop-db-1"));
    }
}
