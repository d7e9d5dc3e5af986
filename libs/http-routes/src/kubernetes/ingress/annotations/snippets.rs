//! The annotations with snippets and with lists of headers. An Ingress's own add to those of its class.

use super::auth::snippet::other_directives;
use super::reader::{AnnotationReader, items};
use crate::kubernetes::ingress::directives::{self, Directive};
use crate::kubernetes::ingress::settings::IngressSettings;
use crate::kubernetes::ingress::snippet::{MAX_FAULTS, Snippet, SnippetError, SnippetScope, header_line, only_tunes};
use crate::kubernetes::ingress::{IngressRefusal, IngressWarning};
use crate::values::{Field, quoted};

/// The most lines in a list of headers.
const MAX_LINES: usize = 128;
/// The status with which nginx closes the connection and sends nothing.
const NO_RESPONSE: u16 = 444;

pub(super) fn read(reader: &mut AnnotationReader<'_>, settings: &mut IngressSettings) {
    const LINES: &str = "lines of `Name: value` with known variables";
    let lines = |text: &str| {
        let lines = text.lines().filter(|line| !line.trim().is_empty());
        let edits: Vec<_> = lines.map(|line| header_line(line).ok()).collect::<Option<_>>()?;
        (edits.len() <= MAX_LINES).then_some(edits)
    };
    let names = |text: &str| {
        let fields: Vec<_> = items(text).map(|name| Field::try_from(name.to_owned()).ok()).collect::<Option<_>>()?;
        (fields.len() <= MAX_LINES).then_some(fields)
    };
    settings.location.request_headers = both_lists(reader, "request-headers", LINES, lines);
    settings.extras.response_headers = both_lists(reader, "response-headers", LINES, lines);
    settings.custom_headers = reader.text("custom-headers").map(str::to_owned);
    settings.location.hidden_headers = both_lists(reader, "hide-headers", "a list of header names", names);

    for (scope, name, global_name) in [
        (SnippetScope::Location, "configuration-snippet", "location-snippet"),
        (SnippetScope::Server, "server-snippet", "global-server-snippet"),
    ] {
        let default = reader.take_default(name);
        let own = reader.text(name).filter(|text| *text != "false");
        let global = reader.take_default(global_name);
        for (name, text) in [(name, default), (name, own), (global_name, global)] {
            if let Some(text) = text {
                add_snippet(reader, settings, name, text, scope);
            }
        }

        if scope == SnippetScope::Server {
            settings.server_snippet = own.map(str::to_owned);
        }
    }
}

fn both_lists<T>(
    reader: &mut AnnotationReader<'_>,
    name: &str,
    expected: &'static str,
    parse: impl Fn(&str) -> Option<Vec<T>>,
) -> Vec<T> {
    let default = reader.take_default(name).unwrap_or_default();
    let parsed = parse(default).ok_or_else(|| IngressRefusal::malformed(name, default, expected));

    let mut list = reader.accept(parsed).unwrap_or_default();
    list.extend(reader.parsed_or_ignored(name, expected, parse).unwrap_or_default());
    list
}

fn add_snippet(
    reader: &mut AnnotationReader<'_>,
    settings: &mut IngressSettings,
    name: &str,
    text: &str,
    scope: SnippetScope,
) {
    let has_other_access_rules = !settings.rule.sources.is_empty() || reader.has("satisfy");
    let snippet = if scope == SnippetScope::Server { &mut settings.server } else { &mut settings.location };
    let known_overrides = snippet.path_overrides.len();

    let mut add = |directive: &Directive| match directive.name.as_str() {
        "deny" if has_other_access_rules || scope == SnippetScope::Server => Err(SnippetError::AmbiguousDenial),
        _ => snippet.add(directive, scope),
    };
    let has_logins = name == "configuration-snippet" && settings.logins.reads_snippet(text);
    let parsed = if has_logins { other_directives(text) } else { directives::parse(text) };
    for directive in parsed.iter().flatten().filter(|directive| only_tunes(directive)).take(MAX_FAULTS) {
        reader.warn(IngressWarning::IgnoredDirective(quoted(&directive.name).to_string()));
    }
    let mut faults: Vec<SnippetError> = match parsed {
        Ok(directives) => directives.iter().filter_map(|directive| add(directive).err()).take(MAX_FAULTS).collect(),
        Err(error) => vec![error.into()],
    };

    if settings.is_passthrough && reader.is_own(name) && snippet.path_overrides.len() > known_overrides {
        faults.push(SnippetError::Passthrough);
    }
    if drops_connections(snippet, known_overrides) {
        let consequence = "returns 444, so clients get that status and their connection stays open";
        reader.warn(IngressWarning::Differs { name: name.to_owned(), consequence });
    }
    if scope == SnippetScope::Server && !faults.is_empty() {
        settings.guards_hosts = Some(name.to_owned());
    }
    for fault in faults {
        reader.refuse(IngressRefusal::UntranslatableSnippet { annotation: name.to_owned(), why: fault.to_string() });
    }
}

fn drops_connections(snippet: &Snippet, from: usize) -> bool {
    let mut responses = snippet.path_overrides[from..].iter().filter_map(|path_override| path_override.rule().respond);
    responses.any(|response| response.status == NO_RESPONSE)
}
