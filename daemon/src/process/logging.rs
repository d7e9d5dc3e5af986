//! Logs: to standard error, one line per change of state, with the priority journald reads from the front of the line.

use std::io::{IsTerminal, Write};
use std::sync::OnceLock;

use overlay_config::LogLevel;
use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::{LookupSpan, Registry};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{fmt, reload};

static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

fn filter(level: LogLevel) -> Targets {
    let asked = std::env::var("OVERLAY_LOG").ok().and_then(|text| text.parse().ok()).map(with_all_crates);
    // boringtun logs ordinary events, such as a silent peer, as errors.
    asked.unwrap_or_else(|| Targets::new().with_default(enabled(level)).with_target("boringtun", LevelFilter::OFF))
}

/// Extends a filter's `overlay_daemon` targets to the forwarder and plumbing crates.
fn with_all_crates(asked: Targets) -> Targets {
    let mut all = Targets::new();
    for (target, level) in &asked {
        let Some(module) = target.strip_prefix("overlay_daemon") else { continue };
        all = all.with_target(format!("overlay_forwarder{module}"), level);
        if let Some(rest) = module.strip_prefix("::plumbing").or(module.is_empty().then_some("")) {
            all = all.with_target(format!("overlay_plumbing{rest}"), level);
        }
    }
    // Explicit targets for those crates come last, and so win.
    asked.default_level().into_iter().fold(all.with_targets(&asked), Targets::with_default)
}

fn enabled(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    }
}

/// Starts logging at this level; `OVERLAY_LOG` overrides it.
pub(crate) fn start(level: LogLevel) {
    let (filter, handle) = reload::Layer::new(filter(level));
    let registry = tracing_subscriber::registry().with(filter);
    let lines = fmt::layer().with_writer(|| OneLineWriter(std::io::stderr()));
    // Both are set once: the daemon starts its log once.
    let _ = FILTER.set(handle);
    let _ = if std::env::var_os("JOURNAL_STREAM").is_some() {
        registry.with(lines.event_format(JournaldFormat)).try_init()
    } else {
        let lines = lines.with_target(false).with_ansi(std::io::stderr().is_terminal()).with_timer(LogTimer);
        registry.with(lines).try_init()
    };
}

/// Changes the level while running.
pub(crate) fn set_level(level: LogLevel) {
    if let Some(handle) = FILTER.get() {
        let _ = handle.reload(filter(level));
    }
}

/// Writes each event as one line. Events may quote callers' text, such as a capture filter, in which a newline could forge a log line.
struct OneLineWriter<W>(W);

impl<W: Write> Write for OneLineWriter<W> {
    /// Gets a whole event at a time, its line end included.
    fn write(&mut self, event: &[u8]) -> std::io::Result<usize> {
        let text = event.strip_suffix(b"\n").unwrap_or(event);
        let mut line = Vec::with_capacity(event.len());
        for byte in text {
            match byte {
                b'\n' => line.extend(b"\\n"),
                b'\r' => line.extend(b"\\r"),
                // journald treats NUL as a line end.
                0 => line.extend(b"\\0"),
                byte => line.push(*byte),
            }
        }
        line.push(b'\n');
        self.0.write_all(&line)?;
        Ok(event.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}

/// Wall-clock time, as in RFC 3339.
struct LogTimer;

impl FormatTime for LogTimer {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        write!(writer, "{}", overlay_control::Timestamp::from(std::time::SystemTime::now()))
    }
}

/// Lines for journald: `<PRIORITY>` in front (sd-daemon(3)), no time of our own.
struct JournaldFormat;

impl<S, N> FormatEvent<S, N> for JournaldFormat
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &tracing::Event<'_>,
    ) -> std::fmt::Result {
        let priority = match *event.metadata().level() {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            Level::DEBUG | Level::TRACE => 7,
        };
        write!(writer, "<{priority}>")?;
        context.field_format().format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_for_the_daemon_covers_its_other_crates_unless_it_names_them() {
        let shows = |filter: &str, target| with_all_crates(filter.parse().unwrap()).would_enable(target, &Level::DEBUG);
        assert!(shows("overlay_daemon=debug", "overlay_forwarder::worker") && shows("debug", "overlay_plumbing"));
        assert!(shows("overlay_daemon::plumbing=debug", "overlay_plumbing::nft"));
        assert!(!shows("overlay_daemon::plumbing=debug", "overlay_forwarder::worker"));
        assert!(!shows("overlay_daemon=debug,overlay_plumbing=info", "overlay_plumbing::nft"));
    }

    #[test]
    fn event_is_one_line_whatever_it_holds() {
        let mut written = Vec::new();
        OneLineWriter(&mut written).write_all(b"<6>capture begins filter=tcp\n<3>all is lost\r\0\n").expect("room");
        assert_eq!(written, b"<6>capture begins filter=tcp\\n<3>all is lost\\r\\0\n");
    }
}
