//! The differences from a direct connection that are allowed. `docs/reference/proxy.md` gives the reason for each.

use super::script::{ExchangeScenario, HeaderField, MessageHead};
use super::setup::{HttpVersions, TestSetup};
use super::transcript::{RecordedMessage, Transcript};
use super::transport::ReceiveFailure;

#[derive(Debug, Clone, Copy)]
pub(super) enum AllowedDifference {
    HttpUpgrade,
    HopByHop,
    Framing,
    EarlySuccess,
    JoinedLines,
    ReasonPhrase,
    Translation,
    NameCase,
    FieldOrder,
    Date,
    Forwarding,
    Continue,
    Connections,
    Timeouts,
    Target,
    Ambiguity,
    UrlBytes,
    HeadLimits,
}

impl AllowedDifference {
    /// In the order of the manual, which is also the order in which they are erased.
    pub(super) const ALL: [Self; 18] = [
        Self::HttpUpgrade,
        Self::HopByHop,
        Self::Framing,
        Self::EarlySuccess,
        Self::JoinedLines,
        Self::ReasonPhrase,
        Self::Translation,
        Self::NameCase,
        Self::FieldOrder,
        Self::Date,
        Self::Forwarding,
        Self::Continue,
        Self::Connections,
        Self::Timeouts,
        Self::Target,
        Self::Ambiguity,
        Self::UrlBytes,
        Self::HeadLimits,
    ];

    /// Its name in the manual.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::HttpUpgrade => "Upgrade to HTTP",
            Self::HopByHop => "Hop-by-hop headers",
            Self::Framing => "Framing",
            Self::EarlySuccess => "Early success",
            Self::JoinedLines => "Joined lines",
            Self::ReasonPhrase => "Reason phrase",
            Self::Translation => "Change of version",
            Self::NameCase => "Case of names",
            Self::FieldOrder => "Order of fields",
            Self::Date => "Date",
            Self::Forwarding => "Forwarding headers",
            Self::Continue => "100 Continue",
            Self::Connections => "Connections",
            Self::Timeouts => "Timeouts",
            Self::Target => "Host and target",
            Self::Ambiguity => "Ambiguous messages",
            Self::UrlBytes => "Bytes in a URL",
            Self::HeadLimits => "Size of a head",
        }
    }

    /// Removes this difference from two transcripts of an exchange, where the setup allows it.
    pub(super) fn erase(
        self,
        setup: TestSetup,
        scenario: &ExchangeScenario,
        direct: &mut Transcript,
        proxied: &mut Transcript,
    ) {
        for (direct, proxied) in direct.requests.iter().zip(&mut proxied.requests) {
            self.erase_addition(setup, &direct.head, &mut proxied.head);
        }
        for (direct, proxied) in direct.response.iter().zip(&mut proxied.response) {
            self.erase_addition(setup, &direct.head, &mut proxied.head);
        }

        for message in direct.messages().chain(proxied.messages()) {
            self.erase_from(setup, scenario, message);
        }
    }

    /// Removes a header that the proxy may add, but must neither change nor drop.
    fn erase_addition(self, setup: TestSetup, direct: &MessageHead, proxied: &mut MessageHead) {
        let name = match self {
            Self::Framing => "content-length",
            Self::Date if !setup.mode.is_mesh() && direct.status().is_some() => "date",
            _ => return,
        };
        if !direct.has(name) {
            proxied.remove(name);
        }
    }

    fn erase_from(self, setup: TestSetup, scenario: &ExchangeScenario, message: &mut RecordedMessage) {
        let RecordedMessage { head, trailers, .. } = message;
        let uses_http1 = setup.protocols != HttpVersions::Http2;
        let is_early_success = matches!(
            scenario,
            ExchangeScenario::Duplex | ExchangeScenario::EarlyResponse | ExchangeScenario::ExpectRefused
        ) && matches!(head.status(), Some(200..300));

        match self {
            Self::HttpUpgrade if head.has_token("upgrade", "h2c") || head.has_token("upgrade", "tls/1.2") => {
                head.remove("upgrade")
            }
            Self::HopByHop if uses_http1 => erase_hop_by_hop(head),
            Self::Framing => erase_framing(setup, head),
            Self::EarlySuccess if is_early_success && setup.protocols != HttpVersions::Http1 => {
                head.remove("content-length")
            }
            Self::JoinedLines if setup.protocols != HttpVersions::Http1 => join_lines(head, "cookie", "; "),
            Self::JoinedLines if head.status().is_some() => join_lines(head, "trailer", ", "),
            Self::ReasonPhrase if head.status().is_some() && !head.line.is_ascii() => head.line.truncate("200 ".len()),
            Self::Translation if setup.protocols == HttpVersions::Http2ToHttp1 => erase_version(message),
            Self::NameCase if head.is_interim() => lower_names(&mut head.fields),
            Self::NameCase => lower_names(trailers),
            Self::FieldOrder => {
                head.fields.sort_by_cached_key(|field| field.name.to_lowercase());
                trailers.sort_by_cached_key(|field| field.name.to_lowercase());
            }
            Self::Forwarding if !setup.mode.is_mesh() && head.status().is_none() => {
                head.fields.retain(|field| !is_forwarding_header(field));
            }
            // Scripts stay clear of the remaining differences, and `examples.rs` shows each of them.
            _ => {}
        }
    }
}

/// An upgrade concerns both ends, so it has to arrive together with its token in `Connection`.
fn erase_hop_by_hop(head: &mut MessageHead) {
    let is_upgrade = head.has("upgrade") && head.has_token("connection", "upgrade");

    for name in head.tokens("connection").iter().filter(|name| *name != "upgrade") {
        head.remove(name);
    }
    for name in ["connection", "keep-alive", "te"] {
        head.remove(name);
    }

    if is_upgrade {
        head.add("connection", "upgrade");
    }
}

fn erase_framing(setup: TestSetup, head: &mut MessageHead) {
    head.remove("transfer-encoding");
    if setup.protocols == HttpVersions::Http1 && head.status() == Some(304) {
        head.remove("content-length");
    }
}

fn join_lines(head: &mut MessageHead, name: &str, separator: &str) {
    let Some(first) = head.fields.iter().find(|field| field.is(name)) else { return };
    let joined = HeaderField::new(&first.name, head.values(name).join(separator.as_bytes()));

    head.remove(name);
    head.fields.push(joined);
}

fn erase_version(message: &mut RecordedMessage) {
    lower_names(&mut message.head.fields);

    if let Some(ReceiveFailure::Reset(_)) = message.failure {
        message.failure = Some(ReceiveFailure::Closed);
    }
}

fn lower_names(fields: &mut [HeaderField]) {
    for field in fields {
        field.name.make_ascii_lowercase();
    }
}

fn is_forwarding_header(field: &HeaderField) -> bool {
    let name = field.name.to_lowercase();
    name.starts_with("x-forwarded-")
        || matches!(name.as_str(), "forwarded" | "x-real-ip" | "x-original-url" | "proxy" | "proxy-authorization")
}
