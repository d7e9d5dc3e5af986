//! Which responses a shared cache may store, and for how long they are fresh (RFC 9111, sections 3, 4.2 and 5).

use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use http::StatusCode;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};

use crate::normalise::{has_token, tokens};

/// The value of a number of seconds that is too large (section 1.2.2).
const MAX_SECONDS: u64 = 1 << 31;

/// Whom a request may have been answered for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheAudience {
    /// The request was anonymous.
    Anybody,
    /// The client has proved who it is, so the response is personal unless it says otherwise.
    User,
}

/// The directives of `Cache-Control`, with their arguments.
pub(super) struct CacheControl<'a>(Vec<(&'a str, Option<&'a str>)>);

impl<'a> CacheControl<'a> {
    pub(super) fn of(headers: &'a HeaderMap) -> Self {
        let mut directives = Vec::new();
        for line in headers.get_all(header::CACHE_CONTROL) {
            let (mut is_quoted, mut is_escaped) = (false, false);
            let ends = |c: char| {
                is_quoted ^= c == '"' && !is_escaped;
                is_escaped = is_quoted && c == '\\' && !is_escaped;
                c == ',' && !is_quoted
            };
            // A line that cannot be read may have forbidden storing.
            let parts = line.to_str().unwrap_or("no-store").split(ends).map(str::trim);
            directives
                .extend(parts.map(|it| it.split_once('=').map_or((it, None), |(name, value)| (name, Some(value)))));
        }
        Self(directives)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.seconds(name).is_some()
    }

    /// The argument of a directive; 0 if it is not a number.
    fn seconds(&self, name: &str) -> Option<u64> {
        let (_, value) = self.0.iter().find(|(known, _)| known.eq_ignore_ascii_case(name))?;
        Some(value.and_then(|value| seconds(value.trim_matches('"'))).unwrap_or(0))
    }
}

fn seconds(text: &str) -> Option<u64> {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| text.parse().unwrap_or(MAX_SECONDS).min(MAX_SECONDS))
}

/// The value of a header that is a date, in Unix seconds.
pub(super) fn date(headers: &HeaderMap, name: HeaderName) -> Option<u64> {
    let time = httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok()?;
    time.duration_since(UNIX_EPOCH).ok().map(|since| since.as_secs())
}

/// The age and the lifetime of a stored response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheFreshness {
    arrived_ms: u64,
    /// Its age at that time.
    age_ms: u64,
    lifetime_ms: u64,
}

impl CacheFreshness {
    /// The freshness of a response to GET, which was under way during `asked_ms`, in Unix time. `None` if it must not be stored.
    #[must_use]
    pub fn of(
        (status, headers): (StatusCode, &HeaderMap),
        audience: CacheAudience,
        asked_ms: Range<u64>,
    ) -> Option<Self> {
        let directives = CacheControl::of(headers);
        // RFC 9111 would also take `must-revalidate`, but personal pages often have that.
        let is_shared = directives.has("public") || directives.has("s-maxage");
        let is_unknown = directives.has("must-understand") && status.canonical_reason().is_none();
        let is_forbidden = directives.has("no-store") || directives.has("private") || is_unknown;
        let has_odd_vary = headers.get_all(header::VARY).iter().any(|line| line.to_str().is_err());
        // RFC 9111 would allow a cookie, but one user's session must never reach another.
        let is_personal = audience == CacheAudience::User && !is_shared || headers.contains_key(header::SET_COOKIE);
        if is_forbidden
            || is_personal
            || has_odd_vary
            || has_token(headers, header::VARY, "*")
            || matches!(status.as_u16(), ..200 | 206 | 304)
        {
            return None;
        }
        let sent = date(headers, header::DATE).unwrap_or(asked_ms.end / 1000);
        let expires = headers
            .contains_key(header::EXPIRES)
            .then(|| date(headers, header::EXPIRES).unwrap_or(0).saturating_sub(sent));
        let explicit = directives.seconds("s-maxage").or_else(|| directives.seconds("max-age")).or(expires);
        let lifetime = if directives.has("no-cache") { 0 } else { explicit? };
        let has_validator = headers.contains_key(header::ETAG) || headers.contains_key(header::LAST_MODIFIED);
        if lifetime == 0 && !(has_validator && status == StatusCode::OK) {
            return None;
        }
        let told = tokens(headers, header::AGE).next().map_or(0, |age| seconds(age).unwrap_or(MAX_SECONDS));
        let apparent = (asked_ms.end / 1000).saturating_sub(sent);
        let age_ms = (apparent * 1000).max(told * 1000 + asked_ms.end.saturating_sub(asked_ms.start));
        Some(Self { arrived_ms: asked_ms.end, age_ms, lifetime_ms: lifetime * 1000 })
    }

    pub(super) fn age(&self, now_ms: u64) -> u64 {
        (self.age_ms + now_ms.saturating_sub(self.arrived_ms)) / 1000
    }

    /// The time of its arrival, as the value of `Date`.
    pub(super) fn arrival(&self) -> HeaderValue {
        let text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(self.arrived_ms));
        HeaderValue::try_from(text).expect("a date is ASCII")
    }

    /// Whether the response is fresh enough for a request.
    pub(super) fn satisfies(&self, request: &HeaderMap, now_ms: u64) -> bool {
        let (wishes, age_ms) = (CacheControl::of(request), self.age_ms + now_ms.saturating_sub(self.arrived_ms));
        age_ms + wishes.seconds("min-fresh").unwrap_or(0) * 1000 < self.lifetime_ms
            && wishes.seconds("max-age").is_none_or(|most| age_ms < most * 1000)
            && !wishes.has("no-cache")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::normalise::tests::head;

    /// The seconds for which a response is served.
    fn fresh_for(audience: CacheAudience, fields: &[(&str, &str)]) -> Option<u64> {
        let freshness = CacheFreshness::of((StatusCode::OK, &head("GET /", fields).headers), audience, 0..0)?;
        (0..100).find(|second| !freshness.satisfies(&HeaderMap::new(), second * 1000))
    }

    #[test]
    fn lifetime_follows_the_order_of_the_rfc() {
        let (control, expires) = ("cache-control", ("expires", "Thu, 01 Jan 1970 00:00:30 GMT"));
        for (fields, expected) in [
            (&[][..], None),
            (&[expires], Some(30)),
            (&[(control, "MAX-AGE=20"), expires], Some(20)),
            (&[(control, "max-age=20, s-maxage=10")], Some(10)),
            (&[(control, "x=\"a, max-age=90\", max-age=20"), ("age", "15")], Some(5)),
            (&[(control, "max-age=20, no-cache"), ("etag", "\"a\"")], Some(0)),
            (&[(control, "max-age=-1")], None),
            (&[(control, "max-age=20, private")], None),
            (&[(control, "max-age=20"), ("set-cookie", "a=b")], None),
            (&[(control, "max-age=20"), ("vary", "a, *")], None),
        ] {
            assert_eq!(fresh_for(CacheAudience::Anybody, fields), expected, "{fields:?}");
        }
    }

    #[test]
    fn answer_for_a_user_is_stored_only_if_it_says_so() {
        assert_eq!(fresh_for(CacheAudience::User, &[("cache-control", "max-age=20")]), None);
        assert_eq!(fresh_for(CacheAudience::User, &[("cache-control", "max-age=20, public")]), Some(20));
    }
}
