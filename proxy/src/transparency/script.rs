//! The exchanges that a client and a server play, in terms that fit both versions of HTTP.
//!
//! The transparency tests play them with and without the proxy, to check that it passes messages through.

use std::fmt;
use std::sync::LazyLock;

use bytes::Bytes;

/// The header by which the server finds a request's place in the script.
pub(super) const INDEX_HEADER: &str = "X-Exchange";

/// The bytes that bodies are taken from. They have no period, so a part in the wrong place shows.
static CONTENT: LazyLock<Bytes> = LazyLock::new(|| {
    let mut bytes = vec![0; 4 << 20];
    fastrand::Rng::with_seed(1).fill(&mut bytes);
    bytes.into()
});

#[derive(Debug, Clone)]
pub(super) struct ScriptedExchange {
    pub(super) scenario: ExchangeScenario,
    pub(super) request: ScriptedMessage,
    /// Responses with 102 or 103, which the server sends at once.
    pub(super) interim: Vec<MessageHead>,
    pub(super) response: ScriptedMessage,
}

/// The order of events in an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExchangeScenario {
    /// The server reads the whole request, and then responds.
    Plain,
    /// The same, but each end pauses before it reads a body.
    SlowReaders { pause_secs: u64 },
    /// The client sends its body once the server has answered `Expect` with 100.
    ExpectAccepted,
    /// The server answers `Expect` with a final status, so the client sends no body.
    ExpectRefused,
    /// The server ignores `Expect`, and the client sends its body anyway.
    ExpectIgnored,
    /// The server responds while it reads the body.
    Duplex,
    /// The server responds and closes, without reading the body.
    EarlyResponse,
    /// The request breaks off in its body.
    CutRequest,
    /// The response breaks off in its body.
    CutResponse,
    /// The client shuts its sending side down after the request.
    HalfClose,
    /// The client closes after the request, without reading.
    FireAndForget,
    /// The server responds with 101. The two bodies then pass through the tunnel, and each ends with a half-close.
    Upgrade,
}

#[derive(Debug, Clone, Default)]
pub(super) struct ScriptedMessage {
    /// The pause before the head.
    pub(super) pause_secs: u64,
    pub(super) head: MessageHead,
    pub(super) body: ScriptedBody,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MessageHead {
    /// The first line without the version, such as `GET /` or `200 OK`.
    pub(super) line: String,
    pub(super) fields: Vec<HeaderField>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct HeaderField {
    pub(super) name: String,
    pub(super) value: Vec<u8>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct ScriptedBody {
    pub(super) framing: Framing,
    pub(super) parts: Vec<BodyPart>,
    pub(super) trailers: Vec<HeaderField>,
    /// Whether the sender breaks off after the last part.
    pub(super) is_cut: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Framing {
    /// The message ends with its head.
    #[default]
    NoBody,
    Length,
    /// In HTTP/2, this and the next are a stream of unknown length.
    Chunked,
    UntilClose,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct BodyPart {
    /// The pause before it.
    pub(super) pause_secs: u64,
    pub(super) length: usize,
}

impl ScriptedExchange {
    /// The simplest first exchange of a script.
    pub(super) fn simple_get() -> Self {
        let mut request = MessageHead::new("GET /");
        request.add("Host", "web");
        request.add(INDEX_HEADER, "0");

        Self {
            scenario: ExchangeScenario::Plain,
            request: ScriptedMessage { head: request, ..ScriptedMessage::default() },
            interim: Vec::new(),
            response: ScriptedMessage { head: MessageHead::new("204 No Content"), ..ScriptedMessage::default() },
        }
    }

    /// Whether a connection of HTTP/1.1 can carry another exchange after this one.
    pub(super) fn keeps_connection(&self) -> bool {
        let ends_in_order = matches!(
            self.scenario,
            ExchangeScenario::Plain
                | ExchangeScenario::SlowReaders { .. }
                | ExchangeScenario::ExpectAccepted
                | ExchangeScenario::ExpectIgnored
                | ExchangeScenario::Duplex
        );
        ends_in_order && self.response.body.framing != Framing::UntilClose
    }
}

impl MessageHead {
    pub(super) fn new(line: &str) -> Self {
        Self { line: line.to_owned(), fields: Vec::new() }
    }

    /// The status; `None` for a request.
    pub(super) fn status(&self) -> Option<u16> {
        self.line.split(' ').next()?.parse().ok()
    }

    pub(super) fn is_interim(&self) -> bool {
        matches!(self.status(), Some(100 | 102..=199))
    }

    pub(super) fn is_head_request(&self) -> bool {
        self.line.starts_with("HEAD ")
    }

    pub(super) fn add(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.fields.push(HeaderField::new(name, value));
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.fields.retain(|field| !field.is(name));
    }

    pub(super) fn values(&self, name: &str) -> Vec<&[u8]> {
        self.fields.iter().filter(|field| field.is(name)).map(|field| &field.value[..]).collect()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        !self.values(name).is_empty()
    }

    /// The elements of a header that is a list, in lower case.
    pub(super) fn tokens(&self, name: &str) -> Vec<String> {
        let elements = self.values(name).into_iter().flat_map(|value| value.split(|byte| *byte == b','));
        elements.map(|element| String::from_utf8_lossy(element).trim().to_lowercase()).collect()
    }

    pub(super) fn has_token(&self, name: &str, token: &str) -> bool {
        self.tokens(name).iter().any(|found| found == token)
    }

    pub(super) fn number(&self, name: &str) -> Option<usize> {
        self.tokens(name).first()?.parse().ok()
    }
}

impl HeaderField {
    pub(super) fn new(name: &str, value: impl AsRef<[u8]>) -> Self {
        Self { name: name.to_owned(), value: value.as_ref().to_vec() }
    }

    pub(super) fn is(&self, name: &str) -> bool {
        self.name.eq_ignore_ascii_case(name)
    }
}

impl ScriptedBody {
    pub(super) fn length(&self) -> usize {
        self.parts.iter().map(|part| part.length).sum()
    }

    pub(super) fn content(&self) -> Bytes {
        CONTENT.slice(..self.length())
    }
}

/// Shortens a long value.
impl fmt::Debug for HeaderField {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {:.40}", self.name, self.value.escape_ascii().to_string())
    }
}

impl fmt::Display for HeaderField {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.name, self.value.escape_ascii())
    }
}

impl fmt::Display for ScriptedExchange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{:?}\n  > {}", self.scenario, self.request)?;
        for head in &self.interim {
            writeln!(formatter, "  < {} {:?}", head.line, head.fields)?;
        }
        write!(formatter, "  < {}", self.response)
    }
}

impl fmt::Display for ScriptedMessage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { pause_secs, head, body } = self;
        let fields = format!("{:?}", head.fields);
        write!(formatter, "after {pause_secs} s: {:.100} {fields:.300} {:?}", head.line, body.framing)?;

        for part in &body.parts {
            write!(formatter, ", {} bytes after {} s", part.length, part.pause_secs)?;
        }
        if !body.trailers.is_empty() {
            write!(formatter, ", trailers {:?}", body.trailers)?;
        }
        Ok(())
    }
}
