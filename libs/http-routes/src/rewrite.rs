//! The filters that change a message or answer with a redirect.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use http::header::{HeaderMap, HeaderValue};
use http::{StatusCode, Uri};
use serde::{Deserialize, Deserializer, Serialize};

use crate::headers::remove_where;
use crate::names::is_host_name;
use crate::normalise::{self, has_dot_segment};
use crate::readings;
use crate::reason::Reason;
use crate::values::{AnchoredRegex, Field, FieldValue, parsed, quoted};

parsed! {
    /// A path in its normal form.
    Path(String), "a path that begins with /, without a query",
    |text| normalise::path(text).ok().filter(|_| !text.contains(['?', '#'])).map(Into::into)
}

parsed! {
    /// A path in which `$1` or `${name}` stands for a group of the rule's `regex`.
    Template(String), "a path that begins with /, in ASCII and without a query",
    |text| {
        let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#\\".contains(&byte));
        (text.starts_with('/') && is_plain).then(|| text.to_owned())
    }
}

impl Template {
    /// Parses the path of a redirect, which may end in a query and a fragment.
    pub(crate) fn for_redirect(text: &str) -> Result<Self, String> {
        let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
        if !text.starts_with('/') || !is_plain {
            return Err(format!("{} is not a path that begins with /, in ASCII", quoted(text)));
        }
        Ok(Self(text.to_owned()))
    }
}

fn redirect_path<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Template>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    text.as_deref().map(Template::for_redirect).transpose().map_err(serde::de::Error::custom)
}

parsed! {
    /// A host name.
    HostName(String), "a host name in lower case",
    |text| is_host_name(text).then(|| text.to_owned())
}

/// Reads a host name or an address, with an optional port.
fn authority<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<HostName>, D::Error> {
    let Some(text) = Option::<String>::deserialize(deserializer)? else { return Ok(None) };
    let (host, port) = split_port(&text);

    let is_ipv6 = host.strip_prefix('[').and_then(|it| it.strip_suffix(']')?.parse::<Ipv6Addr>().ok()).is_some();
    let is_host = is_host_name(&host.replace('_', "a")) || host.parse::<Ipv4Addr>().is_ok() || is_ipv6;
    if !is_host || port == Some(0) {
        let why = "is not a host in lower case, such as nas.lan, localhost:8080, 192.0.2.7 or [2001:db8::7]";
        return Err(serde::de::Error::custom(format!("{} {why}", quoted(&text))));
    }
    Ok(Some(HostName(text)))
}

pub(crate) fn split_port(authority: &str) -> (&str, Option<u16>) {
    let split = authority.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    split.and_then(|(host, port)| Some((host, Some(port.parse().ok()?)))).unwrap_or((authority, None))
}

/// The part of a rule that has matched the path.
#[derive(Debug, Clone, Copy)]
pub struct MatchedPath<'a> {
    /// Its prefix, without a final slash.
    pub prefix: &'a str,
    /// Its regular expression.
    pub regex: Option<&'a AnchoredRegex>,
}

impl MatchedPath<'_> {
    /// Fills the groups of a path into a template.
    fn expand(self, template: &str, path: &str) -> String {
        let Some(groups) = self.regex.and_then(|regex| regex.0.captures(path)) else { return template.to_owned() };

        let mut expanded = String::new();
        groups.expand(template, &mut expanded);
        expanded
    }

    fn replace_prefix(self, prefix: &str, path: &str) -> String {
        match path.strip_prefix(self.prefix).unwrap_or_default() {
            "" => prefix.to_owned(),
            rest => format!("{}{rest}", prefix.trim_end_matches('/')),
        }
    }
}

/// A change to the host and path that a backend gets.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UrlRewrite {
    /// The new host, which may be an address and have a port.
    #[serde(deserialize_with = "authority")]
    pub host: Option<HostName>,
    /// Whether a server at a URL gets the host and port of that URL instead.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_from_url: bool,
    /// Whether a `Location` that leads to the server itself is turned into one that leads through the proxy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub location: bool,
    /// The whole new path.
    pub path: Option<Template>,
    /// The replacement for the prefix that has matched.
    pub prefix: Option<Path>,
}

impl UrlRewrite {
    /// The target that the backend gets.
    ///
    /// # Errors
    /// When the client's part of it would climb out of the new path.
    pub fn apply(&self, matched: MatchedPath<'_>, uri: &Uri) -> Result<Uri, Reason> {
        let path = match (&self.path, &self.prefix) {
            _ if !uri.path().starts_with('/') => return Ok(uri.clone()),
            (Some(template), _) => new_path(uri.path(), |path| matched.expand(&template.0, path))?,
            (None, Some(prefix)) => new_path(uri.path(), |path| matched.replace_prefix(&prefix.0, path))?,
            (None, None) => return Ok(uri.clone()),
        };
        normalise::with_path(uri, &path)
    }
}

/// Changes a path. The client's part keeps its spelling, unless a server could then read it as lying outside the new path.
fn new_path(sent: &str, change: impl Fn(&str) -> String) -> Result<String, Reason> {
    let normal = normalise::path(sent);
    let changed = normal.as_deref().map(&change).map_err(|reason| *reason);
    let normalised = changed.as_deref().map_err(|reason| *reason).and_then(normalise_new_path);

    // A template such as `/files/$1` may rely on its slashes being merged.
    let needs_merging = changed.is_ok_and(|path| path.contains("//"));
    let was_normal = normal.is_ok_and(|normal| normal == sent);
    if needs_merging || was_normal && normalised.is_ok() {
        return normalised;
    }

    // To some servers a NUL ends the path, and with it the rest of a template.
    if sent.contains("%00") {
        return normalised;
    }

    let as_sent = change(sent);
    let can_escape = |reading: &String| reading.starts_with("//") || reading.split('/').any(|segment| segment == "..");
    match readings::of(&as_sent) {
        Some(readings) if !readings.iter().any(can_escape) => Ok(as_sent),
        _ => normalised,
    }
}

/// A group can end inside a segment or an escape, so the result may be a path that the client could not have sent.
fn normalise_new_path(path: &str) -> Result<String, Reason> {
    if has_dot_segment(&path.replace("%2E", ".").replace("%2e", ".")) {
        return Err(Reason::BadPath);
    }

    let normal = normalise::path(path)?;
    normalise::other_readings(&normal)?;
    Ok(normal.into_owned())
}

/// A scheme.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scheme {
    /// Plain HTTP.
    Http,
    /// HTTP over TLS.
    Https,
}

impl Scheme {
    /// Its name in a URL.
    #[must_use]
    pub fn name(self) -> &'static str {
        if self == Self::Https { "https" } else { "http" }
    }

    /// Its usual port.
    #[must_use]
    pub fn port(self) -> u16 {
        if self == Self::Https { 443 } else { 80 }
    }
}

/// A response that sends the client elsewhere. Whatever is not given stays as in the request.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Redirect {
    /// The new scheme. It brings its usual port.
    pub scheme: Option<Scheme>,
    /// The new host, which may be an address and have a port.
    #[serde(deserialize_with = "authority")]
    pub host: Option<HostName>,
    /// The new port.
    pub port: Option<u16>,
    /// The whole new path, which may end in a query and a fragment.
    #[serde(deserialize_with = "redirect_path")]
    pub path: Option<Template>,
    /// The replacement for the prefix that has matched.
    pub prefix: Option<Path>,
    /// The status; 302 if absent.
    pub status: Option<u16>,
}

impl Redirect {
    /// The status of the response.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        self.status.and_then(|code| StatusCode::from_u16(code).ok()).unwrap_or(StatusCode::FOUND)
    }

    /// The value of `Location` for a request.
    ///
    /// # Errors
    /// As [`UrlRewrite::apply`].
    pub fn location(
        &self,
        matched: MatchedPath<'_>,
        (scheme, checked): (Scheme, &normalise::CheckedRequest),
        uri: &Uri,
    ) -> Result<HeaderValue, Reason> {
        if self.host.is_none() {
            checked.require_host()?;
        }

        let target = self.target(matched, uri)?;
        let asked = checked.authority.to_str().ok().and_then(|it| it.get(checked.host().len() + 1..)?.parse().ok());
        let (host, given) = self.host.as_ref().map_or((checked.host(), None), |it| split_port(&it.0));
        let port = given.or(self.port).or(asked.filter(|_| self.scheme.is_none()));
        let scheme = self.scheme.unwrap_or(scheme);
        let port = port.filter(|port| *port != scheme.port()).map(|port| format!(":{port}")).unwrap_or_default();
        let location = format!("{}://{host}{port}{target}", scheme.name());
        HeaderValue::from_bytes(location.as_bytes()).map_err(|_| Reason::BadPath)
    }

    /// The new path, query and fragment. The client's query follows the redirect's own.
    fn target(&self, matched: MatchedPath<'_>, uri: &Uri) -> Result<String, Reason> {
        let sent = if uri.path().starts_with('/') { uri.path() } else { "/" };
        let template = self.path.as_ref().map_or("", |template| &template.0);
        let (template, fragment) = template.split_at(template.find('#').unwrap_or(template.len()));
        let (template, own_query) = template.split_at(template.find('?').unwrap_or(template.len()));

        let mut target = match (&self.path, &self.prefix) {
            (Some(_), _) => new_path(sent, |path| matched.expand(template, path))?,
            (None, Some(prefix)) => new_path(sent, |path| matched.replace_prefix(&prefix.0, path))?,
            (None, None) => sent.to_owned(),
        };

        target += &matched.expand(own_query, sent);
        if let Some(query) = uri.query() {
            target.push(if own_query.is_empty() { '?' } else { '&' });
            target += query;
        }
        Ok(target + &matched.expand(fragment, sent))
    }
}

/// Changes to the headers of a message.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HeaderChanges {
    /// Headers that replace those of their name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub set: BTreeMap<Field, FieldValue>,
    /// Headers that join those of their name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub add: BTreeMap<Field, FieldValue>,
    /// Headers that are removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remove: Vec<Field>,
}

impl HeaderChanges {
    /// The headers whose value seems to have a variable of another proxy, such as `$remote_addr` or `{remote_host}`.
    pub fn with_variables(&self) -> impl Iterator<Item = &Field> {
        let is_variable = |start: &[u8]| matches!(start, [b'$' | b'{', b'a'..=b'z'] | [b'%', b'{' | b'[']);
        let all = self.set.iter().chain(&self.add);
        all.filter(move |(_, value)| value.0.as_bytes().windows(2).any(is_variable)).map(|(name, _)| name)
    }

    /// Removes, sets and adds, in this order.
    pub fn apply(&self, headers: &mut HeaderMap) {
        if !self.remove.is_empty() {
            remove_where(headers, |name| self.remove.iter().any(|removed| removed.0 == name));
        }
        self.set.iter().for_each(|(name, value)| _ = headers.insert(&name.0, value.0.clone()));
        self.add.iter().for_each(|(name, value)| _ = headers.append(&name.0, value.0.clone()));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::normalise::tests::head;
    use crate::values::read;

    #[test]
    fn prefix_is_replaced_as_in_the_gateway_api() {
        for (path, prefix, with, expected) in [
            ("/foo/bar?q", "/foo", "/xyz", "/xyz/bar?q"),
            ("/foo/bar", "/foo", "/xyz/", "/xyz/bar"),
            ("/foo", "/foo", "/xyz", "/xyz"),
            ("/foo/", "/foo", "/xyz", "/xyz/"),
            ("/foo/bar", "/foo", "/", "/bar"),
            ("/foo", "/foo", "/", "/"),
            ("/bar", "", "/xyz", "/xyz/bar"),
        ] {
            let rewrite: UrlRewrite = read(json!({ "prefix": with })).unwrap();
            assert_eq!(rewrite.apply(MatchedPath { prefix, regex: None }, &path.parse().unwrap()).unwrap(), expected);
        }
    }

    #[test]
    fn group_cannot_climb_out_of_the_new_path() {
        let (rewrite, regex): (UrlRewrite, AnchoredRegex) =
            (read(json!({ "path": "/files/$1" })).unwrap(), read(json!("/f(.*)")).unwrap());
        let apply = |path: &str| rewrite.apply(MatchedPath { prefix: "", regex: Some(&regex) }, &path.parse().unwrap());
        assert_eq!(apply("/f/a").unwrap(), "/files/a");
        assert_eq!([apply("/f../secret"), apply("/f..%2Fsecret")], [Err(Reason::BadPath), Err(Reason::BadPath)]);
    }

    #[test]
    fn redirect_keeps_the_port_unless_the_scheme_changes() {
        let mut sent = head("GET /a?b", &[("host", "shop:8080")]);
        let checked = normalise::request(&mut sent).unwrap();
        let location = |redirect| {
            let redirect: Redirect = read(redirect).unwrap();
            redirect.location(MatchedPath { prefix: "", regex: None }, (Scheme::Http, &checked), &sent.uri).unwrap()
        };
        assert_eq!(location(json!({ "host": "new" })), "http://new:8080/a?b");
        assert_eq!(location(json!({ "scheme": "https" })), "https://shop/a?b");
        assert_eq!(location(json!({ "scheme": "https", "port": 8443, "path": "/" })), "https://shop:8443/?b");
    }

    #[test]
    fn host_may_be_an_address_and_have_a_port() {
        let is_taken = |host: &str| read::<UrlRewrite>(json!({ "host": host })).is_ok();
        for host in ["192.0.2.7", "localhost:11434", "[2001:db8::7]:80", "[::1]", "my_app"] {
            assert!(is_taken(host), "{host}");
        }
        for host in ["", "a:", "a:0", "a:+1", "a:65536", "2001:db8::7", "u@a", "a/b", "A", "a\r\nb: c", "1.2.3"] {
            assert!(!is_taken(host), "{host}");
        }

        let mut sent = head("GET /", &[("host", "shop:8080")]);
        let checked = normalise::request(&mut sent).unwrap();
        let redirect: Redirect = read(json!({ "host": "192.0.2.7:81" })).unwrap();
        let location = redirect.location(MatchedPath { prefix: "", regex: None }, (Scheme::Http, &checked), &sent.uri);
        assert_eq!(location.unwrap(), "http://192.0.2.7:81/");
    }

    #[test]
    fn variables_of_other_proxies_are_recognised() {
        let values = json!({ "a": "$remote_addr", "b": "{remote_host}", "c": "$5", "d": r#"{"a":1}"# });
        let changes: HeaderChanges = read(json!({ "set": values })).unwrap();
        assert_eq!(changes.with_variables().map(|name| name.0.as_str()).collect::<Vec<_>>(), ["a", "b"]);
    }
}
