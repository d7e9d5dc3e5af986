//! The events that the metrics count. "Events" in `docs/reference/proxy.md` explains each.

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProxyEvent {
    Retry,
    Ejection,
    CacheHit,
    CacheMiss,
    MirrorSkipped,
    ResponseCut,
    Fault,
    Audited,
    ConnectionRefused,
    AcceptFailed,
    OpeningFailed,
    DatagramLost,
    NoCertificate,
    SlowClient,
    StreamRefused,
    LogLineLost,
    SpanLost,
}

impl ProxyEvent {
    /// Its label in the metrics.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Retry => "retry",
            Self::Ejection => "ejection",
            Self::CacheHit => "cache_hit",
            Self::CacheMiss => "cache_miss",
            Self::MirrorSkipped => "mirror_skipped",
            Self::ResponseCut => "answer_cut",
            Self::Fault => "fault",
            Self::Audited => "audited",
            Self::ConnectionRefused => "connection_refused",
            Self::AcceptFailed => "accept_failed",
            Self::OpeningFailed => "opening_failed",
            Self::DatagramLost => "datagram_lost",
            Self::NoCertificate => "no_certificate",
            Self::SlowClient => "slow_client",
            Self::StreamRefused => "stream_refused",
            Self::LogLineLost => "log_line_lost",
            Self::SpanLost => "span_lost",
        }
    }
}
