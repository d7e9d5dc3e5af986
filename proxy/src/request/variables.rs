//! The values of nginx's variables for a request. They are those of its head as it is now, so expand before a rewrite.

use std::borrow::Cow;
use std::time::UNIX_EPOCH;

use hyper::header::{self, HeaderName};
use overlay_routes::matching::field;
use overlay_routes::variables::{NginxText, Variable, escape};

use super::context::{MatchedRoute, RequestContext};

pub(super) fn expand(text: &NginxText, context: &RequestContext<'_>, route: &MatchedRoute) -> Vec<u8> {
    text.expand(|variable, expanded| expanded.extend_from_slice(&value(variable, context, route).unwrap_or_default()))
}

pub(super) fn value<'a>(
    variable: &Variable,
    context: &'a RequestContext<'_>,
    route: &'a MatchedRoute,
) -> Option<Cow<'a, [u8]>> {
    let RequestContext { head, client, .. } = context;
    let origin = route.plan().nginx.as_ref().map(|extras| &extras.origin);
    let borrowed = |text: &'a str| Some(Cow::Borrowed(text.as_bytes()));
    let owned = |text: String| Some(Cow::Owned(text.into_bytes()));

    match variable {
        Variable::Scheme => borrowed(client.scheme.name()),
        Variable::Host => borrowed(route.checked.host()),
        Variable::Authority => Some(route.checked.authority.as_bytes().into()),
        Variable::Port => owned(client.scheme.port().to_string()),
        Variable::Method => borrowed(head.method.as_str()),
        Variable::RequestUri => borrowed(head.uri.path_and_query()?.as_str()),
        Variable::EscapedRequestUri => owned(escape(head.uri.path_and_query()?.as_str())),
        Variable::Path => borrowed(head.uri.path()),
        Variable::Query => borrowed(head.uri.query()?),
        Variable::QueryMark => head.uri.query().filter(|query| !query.is_empty()).and(borrowed("?")),
        Variable::Client => owned(client.address.to_string()),
        Variable::ForwardedFor => Some(client.forwarded_for.as_bytes().into()),
        Variable::Time => owned(format!("{:.3}", UNIX_EPOCH.elapsed().ok()?.as_secs_f64())),
        Variable::Header(name) => field(&head.headers, &HeaderName::try_from(name).ok()?),
        Variable::Cookie(name) => {
            head.headers.get_all(header::COOKIE).iter().find_map(|line| find_pair(line.as_bytes(), b';', name))
        }
        Variable::Parameter(name) => find_pair(head.uri.query()?.as_bytes(), b'&', name),
        Variable::Namespace => borrowed(&origin?.namespace),
        Variable::IngressName => borrowed(&origin?.ingress),
        Variable::ServiceName => borrowed(&origin?.service),
        Variable::ServicePort => borrowed(&origin?.port),
    }
}

/// The first value of a name in a list of `name=value`. nginx ignores the name's case.
fn find_pair<'a>(list: &'a [u8], separator: u8, name: &str) -> Option<Cow<'a, [u8]>> {
    list.split(|byte| *byte == separator).find_map(|pair| {
        let (start, rest) = pair.trim_ascii().split_at_checked(name.len())?;
        rest.strip_prefix(b"=").filter(|_| start.eq_ignore_ascii_case(name.as_bytes())).map(Cow::Borrowed)
    })
}
