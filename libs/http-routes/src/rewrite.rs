//! The filters that change a message or answer with a redirect.

use std::collections::BTreeMap;

use http::header::{HeaderMap, HeaderValue};
use http::{StatusCode, Uri};
use serde::{Deserialize, Serialize};

use crate::names::is_host_name;
use crate::normalise::{self, has_dot_segment};
use crate::reason::Reason;
use crate::values::{Field, FieldValue, Pattern, parsed};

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

parsed! {
    /// A host name.
    HostName(String), "a host name in lower case",
    |text| is_host_name(text).then(|| text.to_owned())
}

/// The part of a rule that has matched the path.
#[derive(Debug, Clone, Copy)]
pub struct Matched<'a> {
    /// Its prefix, without a final slash.
    pub prefix: &'a str,
    /// Its regular expression.
    pub regex: Option<&'a Pattern>,
}

/// A change to the host and path that a backend gets.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rewrite {
    /// The new host.
    pub host: Option<HostName>,
    /// The whole new path.
    pub path: Option<Template>,
    /// The replacement for the prefix that has matched.
    pub prefix: Option<Path>,
}

impl Rewrite {
    /// The target that the backend gets.
    ///
    /// # Errors
    /// When the client's part of it would climb out of the new path.
    pub fn apply(&self, matched: Matched<'_>, uri: &Uri) -> Result<Uri, Reason> {
        new_target((self.path.as_ref(), self.prefix.as_ref()), matched, uri)
    }
}

fn new_target(change: (Option<&Template>, Option<&Path>), matched: Matched<'_>, uri: &Uri) -> Result<Uri, Reason> {
    let path = match change {
        (Some(Template(whole)), _) => match matched.regex.and_then(|regex| regex.0.captures(uri.path())) {
            Some(groups) => {
                let mut path = String::new();
                groups.expand(whole, &mut path);
                path
            }
            None => whole.clone(),
        },
        (None, Some(Path(prefix))) => match uri.path().strip_prefix(matched.prefix).unwrap_or_default() {
            "" => prefix.clone(),
            rest => format!("{}{rest}", prefix.trim_end_matches('/')),
        },
        (None, None) => return Ok(uri.clone()),
    };
    // A group can end inside a segment or an escape, so the result may be a path that the client could not have sent.
    let is_climbing = has_dot_segment(&path.replace("%2E", ".").replace("%2e", "."));
    let path = normalise::path(&path).ok().filter(|_| !is_climbing).ok_or(Reason::BadPath)?;
    normalise::other_readings(&path)?;
    normalise::with_path(uri, &path)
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

/// An answer that sends the client elsewhere. Whatever is not given stays as in the request.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Redirect {
    /// The new scheme. It brings its usual port.
    pub scheme: Option<Scheme>,
    /// The new host.
    pub host: Option<HostName>,
    /// The new port.
    pub port: Option<u16>,
    /// The whole new path.
    pub path: Option<Template>,
    /// The replacement for the prefix that has matched.
    pub prefix: Option<Path>,
    /// The status; 302 if absent.
    pub status: Option<u16>,
}

impl Redirect {
    /// The status of the answer.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        self.status.and_then(|code| StatusCode::from_u16(code).ok()).unwrap_or(StatusCode::FOUND)
    }

    /// The value of `Location` for a request.
    ///
    /// # Errors
    /// As [`Rewrite::apply`].
    pub fn location(
        &self,
        matched: Matched<'_>,
        (scheme, checked): (Scheme, &normalise::Checked),
        uri: &Uri,
    ) -> Result<HeaderValue, Reason> {
        let target = new_target((self.path.as_ref(), self.prefix.as_ref()), matched, uri)?;
        let asked = checked.authority.to_str().ok().and_then(|it| it.get(checked.host().len() + 1..)?.parse().ok());
        let port = self.port.or(asked.filter(|_| self.scheme.is_none()));
        let (scheme, host) = (self.scheme.unwrap_or(scheme), self.host.as_ref().map_or(checked.host(), |it| &it.0));
        let port = port.filter(|port| *port != scheme.port()).map(|port| format!(":{port}")).unwrap_or_default();
        let location = format!("{}://{host}{port}{target}", scheme.name());
        HeaderValue::from_bytes(location.as_bytes()).map_err(|_| Reason::BadPath)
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
    /// Removes, sets and adds, in this order.
    pub fn apply(&self, headers: &mut HeaderMap) {
        self.remove.iter().for_each(|name| _ = headers.remove(&name.0));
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
            let rewrite: Rewrite = read(json!({ "prefix": with })).unwrap();
            assert_eq!(rewrite.apply(Matched { prefix, regex: None }, &path.parse().unwrap()).unwrap(), expected);
        }
    }

    #[test]
    fn group_cannot_climb_out_of_the_new_path() {
        let (rewrite, regex): (Rewrite, Pattern) =
            (read(json!({ "path": "/files/$1" })).unwrap(), read(json!("/f(.*)")).unwrap());
        let apply = |path: &str| rewrite.apply(Matched { prefix: "", regex: Some(&regex) }, &path.parse().unwrap());
        assert_eq!(apply("/f/a").unwrap(), "/files/a");
        assert_eq!([apply("/f../secret"), apply("/f..%2Fsecret")], [Err(Reason::BadPath), Err(Reason::BadPath)]);
    }

    #[test]
    fn redirect_keeps_the_port_unless_the_scheme_changes() {
        let mut sent = head("GET /a?b", &[("host", "shop:8080")]);
        let checked = normalise::request(&mut sent).unwrap();
        let location = |redirect| {
            let redirect: Redirect = read(redirect).unwrap();
            redirect.location(Matched { prefix: "", regex: None }, (Scheme::Http, &checked), &sent.uri).unwrap()
        };
        assert_eq!(location(json!({ "host": "new" })), "http://new:8080/a?b");
        assert_eq!(location(json!({ "scheme": "https" })), "https://shop/a?b");
        assert_eq!(location(json!({ "scheme": "https", "port": 8443, "path": "/" })), "https://shop:8443/?b");
    }
}
