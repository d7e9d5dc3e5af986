//! Turns a server's redirects to itself into ones that lead through the proxy.

use http::HeaderValue;
use overlay_wire::service::claim::is_within;

use crate::Rule;
use crate::rewrite::{Scheme, split_port};

/// The two views of one request.
#[derive(Debug, Clone, Copy)]
pub struct LocationRewrite<'a> {
    /// The rule that has rewritten it.
    pub rule: &'a Rule,
    /// The scheme that the client has used.
    pub scheme: Scheme,
    /// The host that the client has asked for.
    pub authority: &'a str,
    /// The hosts and ports by which the server may know itself, beside that one.
    pub aliases: &'a [&'a str],
}

impl LocationRewrite<'_> {
    /// Returns the value of `Location` for the client, unless it leads elsewhere or needs no change.
    #[must_use]
    pub fn apply(&self, location: &HeaderValue) -> Option<HeaderValue> {
        let location = std::str::from_utf8(location.as_bytes()).ok()?;
        let (scheme, rest) = location.split_at(location.find("//").unwrap_or(0));
        let is_http = ["", "http:", "https:"].iter().any(|known| scheme.eq_ignore_ascii_case(known));

        let target = match rest.strip_prefix("//").filter(|_| is_http) {
            Some(rest) => {
                let (authority, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
                self.is_own(authority).then_some(target)?
            }
            None if location.starts_with('/') => location,
            None => return None,
        };

        let (path, query) = target.split_at(target.find(['?', '#']).unwrap_or(target.len()));
        let path = self.client_path(if path.is_empty() { "/" } else { path });
        format!("{}://{}{path}{query}", self.scheme.name(), self.authority).try_into().ok()
    }

    /// Servers often put the client's host before their own port. Any other port belongs to another server.
    fn is_own(&self, authority: &str) -> bool {
        let (host, port) = split_port(authority);
        let known = || self.aliases.iter().chain([&self.authority]).map(|alias| split_port(alias));

        known().any(|(known, _)| known.eq_ignore_ascii_case(host))
            && (matches!(port, None | Some(80 | 443)) || known().any(|(_, known)| known == port))
    }

    /// Undoes the rule's new prefix.
    fn client_path(&self, path: &str) -> String {
        let rewrite = self.rule.rewrite.as_deref();
        let (from, to) = match (&self.rule.exact, rewrite.and_then(|it| it.path.as_ref())) {
            (Some(exact), Some(to)) => (exact.0.as_str(), to.0.as_str()),
            _ => match rewrite.and_then(|it| it.prefix.as_ref()) {
                Some(to) => (self.rule.prefix(), to.0.as_str()),
                None => return path.to_owned(),
            },
        };

        // A rule for `/app/admin` that leads to `/admin` is a part of one that strips `/app`.
        let (mut from, mut to) = (from.trim_end_matches('/'), to.trim_end_matches('/'));
        while let (Some(one), Some(other)) = (from.rsplit_once('/'), to.rsplit_once('/'))
            && one.1 == other.1
        {
            (from, to) = (one.0, other.0);
        }

        // A server that reads `X-Forwarded-Prefix` has added it already.
        if !is_within(path, to) || !from.is_empty() && is_within(path, from) {
            return path.to_owned();
        }
        format!("{from}{}", &path[to.len()..])
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::values::read;

    #[test]
    fn only_redirects_to_the_server_itself_are_changed() {
        let rule = read(json!({ "path": "/nas/admin", "rewrite": { "prefix": "/admin", "location": true } })).unwrap();
        let aliases = ["nas.lan:5000", "192.0.2.7:5000"];
        let location_rewrite =
            LocationRewrite { rule: &rule, scheme: Scheme::Https, authority: "a.test", aliases: &aliases };

        for (location, expected) in [
            ("http://192.0.2.7:5000/login?to=/x#y", Some("https://a.test/nas/login?to=/x#y")),
            ("HTTP://NAS.lan", Some("https://a.test/nas/")),
            ("//a.test:5000/nas/x", Some("https://a.test/nas/x")),
            ("/login?rd=http://b.test/", Some("https://a.test/nas/login?rd=http://b.test/")),
            ("http://nas.lan:8096/", None),
            ("http://nas.lan:5000@evil.test/", None),
            ("https://login.test/?rd=http://nas.lan:5000/", None),
            ("app://nas.lan:5000/", None),
            ("next", None),
        ] {
            let changed = location_rewrite.apply(&HeaderValue::from_static(location));
            assert_eq!(changed.as_ref().map(|value| value.to_str().unwrap()), expected, "{location}");
        }
    }
}
