//! Translates the snippets that change headers, close, redirect or rewrite paths, or only tune nginx. Any other directive may protect, so it is an error.

mod error;
mod path_override;

use http::HeaderValue;

pub(super) use self::error::SnippetError;
pub(super) use self::path_override::{OverrideAction, OverridePrecedence, PathOverlap, PathOverride};
use super::directives::Directive;
use crate::nginx::{HeaderEdit, HeaderOperation};
use crate::values::{Field, FieldValue};
use crate::variables::NginxText;

/// The most headers and closed paths, which bounds the work for each request.
pub(super) const MAX_EFFECTS: usize = 256;
/// The most faults that are reported for one snippet.
pub(super) const MAX_FAULTS: usize = 16;

/// The block of nginx's configuration into which a snippet goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SnippetScope {
    /// A whole host.
    Server,
    /// One path.
    Location,
}

/// The effects of snippets.
#[derive(Debug, Clone, Default)]
pub(crate) struct Snippet {
    /// The changes to a request before it is authenticated.
    pub(super) input_headers: Vec<HeaderEdit>,
    pub(super) request_headers: Vec<HeaderEdit>,
    pub(super) response_headers: Vec<HeaderEdit>,
    /// The backend's headers that clients do not get.
    pub(super) hidden_headers: Vec<Field>,
    pub(super) host: Option<NginxText>,
    pub(super) path_overrides: Vec<PathOverride>,
}

impl Snippet {
    /// Adds the effect of one directive.
    pub(super) fn add(&mut self, directive: &Directive, scope: SnippetScope) -> Result<(), SnippetError> {
        let arguments: Vec<&str> = directive.arguments.iter().map(String::as_str).collect();
        match (directive.name.as_str(), &directive.block) {
            ("location", Some(body)) => {
                self.path_overrides.push(PathOverride::of_location(directive, &arguments, body)?)
            }
            ("if", Some(body)) => self.path_overrides.push(PathOverride::of_condition(directive, body, scope)?),
            ("rewrite", None) => self.path_overrides.push(PathOverride::of_rewrite(directive, &arguments, scope)?),
            (_, None) if only_tunes(directive) => {}
            ("return", None) => self.path_overrides.push(PathOverride::of_everything(directive)?),
            ("deny", None) if scope == SnippetScope::Location => {
                self.path_overrides.push(PathOverride::of_everything(directive)?)
            }
            // nginx does not inherit these, because ingress-nginx gives every location its own.
            ("proxy_set_header", None) if scope == SnippetScope::Server => {}
            (name, None) => self.add_headers(name, &arguments)?,
            (name, Some(_)) => return Err(SnippetError::Directive(name.to_owned())),
        }

        // Even a refused Ingress gets its headers, and one directive can have thousands.
        let checked = self.check_size();
        self.input_headers.truncate(MAX_EFFECTS);
        self.response_headers.truncate(MAX_EFFECTS);
        checked
    }

    /// Adds the effects of another server snippet that it does not have yet.
    pub(super) fn merge(&mut self, other: &Self) -> Result<(), SnippetError> {
        add_missing(&mut self.input_headers, &other.input_headers);
        add_missing(&mut self.response_headers, &other.response_headers);
        add_missing(&mut self.hidden_headers, &other.hidden_headers);
        add_missing(&mut self.path_overrides, &other.path_overrides);
        self.check_size().map_err(|_| SnippetError::TooLongTogether(MAX_EFFECTS))
    }

    /// Whether any of its path overrides matches a path.
    pub(super) fn closes(&self, path: &str) -> bool {
        self.path_overrides.iter().any(|path_override| path_override.matches(path))
    }

    /// All its changes to the headers of a request, in the order in which they are made.
    pub(super) fn request_edits(&self) -> impl Iterator<Item = &HeaderEdit> {
        self.input_headers.iter().chain(&self.request_headers)
    }

    fn check_size(&self) -> Result<(), SnippetError> {
        let edits = self.input_headers.len() + self.request_headers.len() + self.response_headers.len();
        if edits + self.hidden_headers.len() + self.path_overrides.len() > MAX_EFFECTS {
            return Err(SnippetError::TooLong(MAX_EFFECTS));
        }
        Ok(())
    }

    fn add_headers(&mut self, directive: &str, arguments: &[&str]) -> Result<(), SnippetError> {
        let set_all = || arguments.iter().map(|line| header_line(line)).collect::<Result<Vec<_>, _>>();
        let cleared = |edit| HeaderEdit { value: NginxText::default(), ..edit };

        match (directive, arguments) {
            ("more_set_headers", _) => self.response_headers.extend(set_all()?),
            ("more_clear_headers", _) => self.response_headers.extend(set_all()?.into_iter().map(cleared)),
            ("more_set_input_headers", _) => self.input_headers.extend(set_all()?),
            ("more_clear_input_headers", _) => self.input_headers.extend(set_all()?.into_iter().map(cleared)),
            ("add_header", [name, value]) => {
                self.response_headers.push(edit(name, value, HeaderOperation::AddOnSuccess)?)
            }
            ("add_header", [name, value, "always"]) => {
                self.response_headers.push(edit(name, value, HeaderOperation::Add)?)
            }
            ("proxy_hide_header" | "grpc_hide_header", [name]) => self.hidden_headers.push(field(name)?),
            ("proxy_set_header" | "grpc_set_header", [name, value]) => self.set_request_header(name, value)?,
            _ => return Err(SnippetError::Directive(directive.to_owned())),
        }
        Ok(())
    }

    fn set_request_header(&mut self, name: &str, value: &str) -> Result<(), SnippetError> {
        match (name.to_ascii_lowercase().as_str(), value.to_ascii_lowercase().as_str()) {
            ("host", _) => self.host = Some(NginxText::parse(value)?),
            // These are the usual lines for WebSockets, which work without them.
            ("upgrade", "$http_upgrade" | "websocket") => {}
            ("connection", "" | "upgrade" | "keep-alive" | "$connection_upgrade" | "$http_connection") => {}
            _ => self.request_headers.push(edit(name, value, HeaderOperation::Set)?),
        }
        Ok(())
    }
}

/// Whether a directive changes only nginx's speed, memory or caches. Limits and timeouts of requests are not among these.
pub(super) fn only_tunes(directive: &Directive) -> bool {
    const STARTS: &str = "brotli client_body_buffer_size client_header_buffer_size fastcgi_buffer gzip keepalive_ \
        large_client_header_buffers lingering_ log_not_found proxy_buffer proxy_busy_buffers_size proxy_cache proxy_connect_timeout \
        proxy_force_ranges proxy_max_temp_file_size proxy_no_cache sendfile server_tokens tcp_no";
    directive.block.is_none() && STARTS.split_whitespace().any(|start| directive.name.starts_with(start))
}

/// Parses `Name: value`. A name alone removes its header.
pub(super) fn header_line(line: &str) -> Result<HeaderEdit, SnippetError> {
    let (name, value) = line.split_once(':').unwrap_or((line, ""));
    edit(name.trim(), value, HeaderOperation::Set)
}

/// The value of an edit, if it is the same for all requests and not empty.
pub(super) fn fixed_value(edit: &HeaderEdit) -> Option<FieldValue> {
    let text = edit.value.as_str();
    if text.is_empty() || edit.value.variables().next().is_some() {
        return None;
    }
    HeaderValue::from_bytes(text.as_bytes()).ok().map(FieldValue)
}

/// A long value, such as a content security policy, is often folded over several lines.
fn edit(name: &str, value: &str, operation: HeaderOperation) -> Result<HeaderEdit, SnippetError> {
    let lines: Vec<&str> = value.trim().lines().map(str::trim).collect();
    Ok(HeaderEdit { name: field(name)?, value: NginxText::parse(&lines.join(" "))?, operation })
}

/// Options, wildcards and variables would pass for names, and then change nothing.
fn field(name: &str) -> Result<Field, SnippetError> {
    let is_plain = !name.starts_with('-') && !name.contains(['*', '$']);
    Field::try_from(name.to_owned()).ok().filter(|_| is_plain).ok_or_else(|| SnippetError::Header(name.to_owned()))
}

fn add_missing<T: Clone + PartialEq>(list: &mut Vec<T>, others: &[T]) {
    for other in others {
        if !list.contains(other) {
            list.push(other.clone());
        }
    }
}
