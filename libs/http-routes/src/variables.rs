//! Texts with the variables of nginx, such as `$scheme://$host`. A text with an unknown variable cannot be parsed.

use serde::{Deserialize, Serialize};

use crate::values::quoted;

/// The most variables in one text, which bounds its expansion.
pub(crate) const MAX_VARIABLES: usize = 16;

/// One line of text with variables.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NginxText {
    source: String,
    parts: Vec<TextPart>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum TextPart {
    Literal(String),
    Variable(Variable),
}

/// A fact about a request or its Ingress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Variable {
    /// The scheme that the client used.
    Scheme,
    /// The host without its port.
    Host,
    /// The host with its port.
    Authority,
    /// The usual port of the scheme.
    Port,
    /// The method.
    Method,
    /// The path and the query.
    RequestUri,
    /// The same, escaped as the value of a parameter.
    EscapedRequestUri,
    /// The path. Unlike in nginx it is not decoded, so it cannot add a line to a header.
    Path,
    /// The query.
    Query,
    /// A question mark if there is a query.
    QueryMark,
    /// The client's address.
    Client,
    /// The addresses of the client and of the trusted proxies after it.
    ForwardedFor,
    /// The seconds since 1970, with three decimals.
    Time,
    /// A header, named in lower case and with dashes.
    Header(String),
    /// A cookie.
    Cookie(String),
    /// A query parameter.
    Parameter(String),
    /// The Ingress's namespace.
    Namespace,
    /// The Ingress's name.
    IngressName,
    /// The name of the path's Service.
    ServiceName,
    /// The number or the name of its port.
    ServicePort,
}

/// The reason why a text cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TextError {
    #[error("the variable {} is not supported", quoted(&format!("${}", .0)))]
    UnknownVariable(String),
    #[error("a value has a line break or another control character")]
    ControlCharacter,
    #[error("a value has more than {MAX_VARIABLES} variables")]
    TooManyVariables,
}

impl NginxText {
    /// Parses a text in which `$name` and `${name}` are variables.
    ///
    /// # Errors
    /// When a variable is unknown, or the text does not fit into a header.
    pub fn parse(source: &str) -> Result<Self, TextError> {
        if source.bytes().any(|byte| byte.is_ascii_control() && byte != b'\t') {
            return Err(TextError::ControlCharacter);
        }
        if source.matches('$').count() > MAX_VARIABLES {
            return Err(TextError::TooManyVariables);
        }

        let mut segments = source.split('$');
        let mut parts = vec![TextPart::Literal(segments.next().unwrap_or_default().to_owned())];
        for segment in segments {
            let name_end = segment.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(segment.len());
            let in_braces = segment.strip_prefix('{').and_then(|rest| rest.split_once('}'));
            let (name, rest) = in_braces.unwrap_or(segment.split_at(name_end));

            let variable = Variable::named(name).ok_or_else(|| TextError::UnknownVariable(name.to_owned()))?;
            parts.extend([TextPart::Variable(variable), TextPart::Literal(rest.to_owned())]);
        }
        Ok(Self { source: source.to_owned(), parts })
    }

    /// The text as it was written.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.source
    }

    /// Its variables, in their order.
    pub fn variables(&self) -> impl Iterator<Item = &Variable> {
        self.parts.iter().filter_map(|part| match part {
            TextPart::Variable(variable) => Some(variable),
            TextPart::Literal(_) => None,
        })
    }

    /// Fills it in. `append` adds the value of one variable.
    pub fn expand(&self, mut append: impl FnMut(&Variable, &mut Vec<u8>)) -> Vec<u8> {
        let mut expanded = Vec::new();
        for part in &self.parts {
            match part {
                TextPart::Literal(text) => expanded.extend(text.as_bytes()),
                TextPart::Variable(variable) => append(variable, &mut expanded),
            }
        }
        expanded
    }
}

impl TryFrom<String> for NginxText {
    type Error = TextError;

    fn try_from(source: String) -> Result<Self, TextError> {
        Self::parse(&source)
    }
}

impl From<NginxText> for String {
    fn from(text: NginxText) -> Self {
        text.source
    }
}

impl Variable {
    /// The headers that a client could forge stand for the values that the proxy has verified.
    fn named(name: &str) -> Option<Self> {
        Some(match name.to_ascii_lowercase().as_str() {
            "scheme" | "pass_access_scheme" | "http_x_forwarded_proto" => Self::Scheme,
            "host" | "server_name" => Self::Host,
            "http_host" | "best_http_host" | "http_x_forwarded_host" => Self::Authority,
            "server_port" | "pass_port" | "pass_server_port" | "http_x_forwarded_port" => Self::Port,
            "request_method" => Self::Method,
            "request_uri" => Self::RequestUri,
            "escaped_request_uri" => Self::EscapedRequestUri,
            "uri" | "document_uri" => Self::Path,
            "args" | "query_string" => Self::Query,
            "is_args" => Self::QueryMark,
            "remote_addr" | "binary_remote_addr" | "the_real_ip" | "http_x_real_ip" => Self::Client,
            "proxy_add_x_forwarded_for" | "full_x_forwarded_for" | "http_x_forwarded_for" => Self::ForwardedFor,
            "msec" => Self::Time,
            "req_id" | "request_id" => Self::Header("x-request-id".to_owned()),
            "namespace" => Self::Namespace,
            "ingress_name" => Self::IngressName,
            "service_name" => Self::ServiceName,
            "service_port" => Self::ServicePort,
            other => match other.split_once('_')? {
                (_, "") => return None,
                ("http", header) => Self::Header(header.replace('_', "-")),
                ("cookie", cookie) => Self::Cookie(cookie.to_owned()),
                ("arg", parameter) => Self::Parameter(parameter.to_owned()),
                _ => return None,
            },
        })
    }
}

/// Escapes a text as the value of a query parameter.
#[must_use]
pub fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        if crate::normalise::is_unreserved(byte) {
            escaped.push(byte.into());
        } else {
            escaped += &format!("%{byte:02X}");
        }
    }
    escaped
}
