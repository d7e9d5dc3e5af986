//! Logs in overlayd's format: one line on standard error for each change of state.

use std::io::Write;
use std::time::SystemTime;

use overlay_control::Timestamp;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Starts logging. `OVERLAY_LOG` replaces the filter, as it does for overlayd.
pub(crate) fn start() {
    let asked = std::env::var("OVERLAY_LOG").ok().filter(|text| !text.is_empty()).and_then(|text| text.parse().ok());
    // The client library logs every failed attempt, and whole objects with it. We report each failure once.
    let filter: Targets = asked.unwrap_or_else(|| Targets::new().with_target("overlay_kubernetes", LevelFilter::INFO));
    let lines = fmt::layer()
        .with_writer(|| SingleLineWriter(std::io::stderr()))
        .with_target(false)
        .with_ansi(false)
        .with_timer(LogTimestamp);
    // It fails only if a log has been started already.
    let _ = tracing_subscriber::registry().with(filter).with(lines).try_init();
}

/// Writes each event as one line, so that text from an object cannot pass for a line of ours.
struct SingleLineWriter<W>(W);

impl<W: Write> Write for SingleLineWriter<W> {
    /// Gets a whole event at a time, its line end included.
    fn write(&mut self, event: &[u8]) -> std::io::Result<usize> {
        let text = String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event));
        let line = text.replace('\n', "\\n").replace('\r', "\\r") + "\n";
        self.0.write_all(line.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}

/// Wall-clock time, as in RFC 3339.
struct LogTimestamp;

impl FormatTime for LogTimestamp {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        write!(writer, "{}", Timestamp::from(SystemTime::now()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_with_line_ends_is_one_line() {
        let mut written = Vec::new();
        SingleLineWriter(&mut written).write_all(b"WARN a\nERROR b\r\n").unwrap();
        assert_eq!(written, b"WARN a\\nERROR b\\r\n");
    }
}
