//! Checks a request's password, its token and the verdict of its authentication service.

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use overlay_routes::gateway::{AuthSubrequest, AuthTextPart};
use overlay_routes::values::{Range, is_in};
use overlay_routes::variables::{NginxText, Variable};
use overlay_routes::{Reason, forwarded};

use crate::filters::forward_auth::{self, AuthHooks};
use crate::filters::{AuthPermission, AuthRefusal};
use crate::request::context::{MatchedRoute, RequestContext};
use crate::request::ingress::MAX_EXPANDED_BYTES;
use crate::request::variables;

/// The request must pass all checks that the rule has, unless its Ingress has `satisfy: any`.
pub(super) async fn authenticate(
    context: &RequestContext<'_>,
    route: &MatchedRoute,
) -> Result<AuthPermission, AuthRefusal> {
    if let Some(ranges) = route.plan().login.as_ref().and_then(|login| login.satisfy_any.as_ref()) {
        return satisfy_any(context, route, ranges).await;
    }

    let identity = check_credentials(context, route).await?;
    let mut permission = ask_service(context, route).await?;
    permission.identity.extend(identity);
    Ok(permission)
}

/// Tries the address, the password and the service, in the order of nginx.
async fn satisfy_any(
    context: &RequestContext<'_>,
    route: &MatchedRoute,
    ranges: &[Range],
) -> Result<AuthPermission, AuthRefusal> {
    let rule = route.rule();
    if is_in(ranges, context.client.address) {
        return Ok(AuthPermission::default());
    }
    if rule.basic_auth.is_empty() && rule.jwt.is_none() {
        return ask_service(context, route).await;
    }

    let challenge = match check_credentials(context, route).await {
        Ok(identity) => return Ok(AuthPermission { identity, ..AuthPermission::default() }),
        Err(challenge) if rule.forward_auth.is_none() => return Err(challenge),
        Err(challenge) => challenge,
    };
    ask_service(context, route).await.map_err(|AuthRefusal { response, cause }| {
        // A client that the service turns away may still have a password.
        let response = response.into_response();
        if response.status().is_client_error() { challenge } else { AuthRefusal { response: response.into(), cause } }
    })
}

/// Checks the password and the token, and returns the headers that name the user.
async fn check_credentials(context: &RequestContext<'_>, route: &MatchedRoute) -> Result<HeaderMap, AuthRefusal> {
    let RequestContext { shared, head, client, .. } = context;
    let rule = route.rule();
    let realm = route.plan().login.as_ref().and_then(|login| login.realm.as_ref()).unwrap_or(&route.compiled.name);
    let mut identity = HeaderMap::new();

    if !rule.basic_auth.is_empty() {
        let user = shared.passwords.check(&rule.basic_auth, realm, &head.headers, client.address).await?;
        identity.insert(forwarded::USER, user);
    }

    if let Some(jwt) = &rule.jwt {
        let key_hosts =
            shared.tables.load().can_check_server_hosts().then_some(&route.compiled.site.settings.hosts[..]);
        let claims = shared.token_issuers.check(jwt, realm, key_hosts, &head.headers, &shared.fetcher).await?;
        identity.extend(claims);
    }
    Ok(identity)
}

async fn ask_service(context: &RequestContext<'_>, route: &MatchedRoute) -> Result<AuthPermission, AuthRefusal> {
    let (Some(auth), Some(backend)) = (&route.rule().forward_auth, &route.plan().forward_auth) else {
        return Ok(AuthPermission::default());
    };

    let mut client_headers = context.caller.tls.as_ref().map(|tls| tls.client_cert_headers.clone()).unwrap_or_default();
    context.client.add_forwarded_headers(route, &mut client_headers);
    client_headers.extend(context.proxy_authorization.clone().map(|value| (header::PROXY_AUTHORIZATION, *value)));
    let custom = route.plan().subrequest().map(|settings| IngressExchange { settings, context, route });
    let downstream = context.downstream(route);
    forward_auth::ask(auth, route.rule().return_url, backend, &context.head, client_headers, downstream, custom).await
}

/// An Ingress's settings for its service, with the request that gives their variables a value.
struct IngressExchange<'a> {
    settings: &'a AuthSubrequest,
    context: &'a RequestContext<'a>,
    route: &'a MatchedRoute,
}

impl AuthHooks for IngressExchange<'_> {
    fn change_subrequest(&self, head: &mut Parts) -> Result<(), Reason> {
        let AuthSubrequest { method, target, host, headers, .. } = self.settings;
        let mut remaining_bytes = MAX_EXPANDED_BYTES;

        if let Some(method) = method {
            head.method = method.0.clone();
        }
        if let Some(target) = target {
            // A `#` from a client's header would cut the later parameters off.
            let target = String::from_utf8_lossy(&self.expand(target)).replace('#', "%23").replace(' ', "%20");
            head.uri = target.parse().map_err(|_| Reason::BadPath)?;
        }
        if let Some(host) = host {
            let host = header_value(&self.expand(host), &mut remaining_bytes)?;
            Authority::try_from(host.as_bytes()).map_err(|_| Reason::BadHost)?;
            head.headers.insert(header::HOST, host);
        }

        for (name, text) in headers {
            let value = header_value(&self.expand(text), &mut remaining_bytes)?;
            forwarded::remove_alike(&mut head.headers, &[&name.0]);
            if !value.is_empty() {
                head.headers.try_insert(&name.0, value).map_err(|_| Reason::Malformed)?;
            }
        }
        Ok(())
    }

    fn sign_in(&self, response: &HeaderMap) -> Option<Result<HeaderValue, Reason>> {
        let url = join(self.settings.sign_in.as_ref()?, response, |text| self.expand_in_url(text));
        Some(HeaderValue::from_bytes(&url).map_err(|_| Reason::BadPath))
    }

    fn identity(&self, response: &HeaderMap) -> Result<HeaderMap, Reason> {
        let mut remaining_bytes = MAX_EXPANDED_BYTES;
        let mut identity = HeaderMap::new();
        for (name, parts) in &self.settings.identity {
            let value = header_value(&join(parts, response, |text| self.expand(text)), &mut remaining_bytes)?;
            if !value.is_empty() {
                identity.try_insert(&name.0, value).map_err(|_| Reason::Malformed)?;
            }
        }
        Ok(identity)
    }
}

impl IngressExchange<'_> {
    fn expand(&self, text: &NginxText) -> Vec<u8> {
        variables::expand(text, self.context, self.route)
    }

    /// Puts the host before a return URL such as `//other.example`, which would send the client there after signing in.
    fn expand_in_url(&self, text: &NginxText) -> Vec<u8> {
        let value = |variable: &Variable| variables::value(variable, self.context, self.route).unwrap_or_default();
        let could_leave = !forward_auth::is_local_path(self.context.head.uri.path());

        text.expand(|variable, url| {
            let is_path = matches!(variable, Variable::RequestUri | Variable::EscapedRequestUri | Variable::Path);
            if is_path && could_leave && url.ends_with(b"=") {
                url.extend([&value(&Variable::Scheme)[..], b"://", &value(&Variable::Authority)].concat());
            }
            url.extend_from_slice(&value(variable));
        })
    }
}

fn join(parts: &[AuthTextPart], response: &HeaderMap, expand: impl Fn(&NginxText) -> Vec<u8>) -> Vec<u8> {
    let mut joined = Vec::new();
    for part in parts {
        match part {
            AuthTextPart::Request(text) => joined.extend(expand(text)),
            AuthTextPart::Response(name) => {
                let lines: Vec<_> = response.get_all(&name.0).iter().map(HeaderValue::as_bytes).collect();
                joined.extend(lines.join(&b", "[..]));
            }
        }
    }
    joined
}

/// `remaining_bytes` is the number of bytes that the values may still take.
fn header_value(bytes: &[u8], remaining_bytes: &mut usize) -> Result<HeaderValue, Reason> {
    *remaining_bytes = remaining_bytes.checked_sub(bytes.len()).ok_or(Reason::Malformed)?;
    HeaderValue::from_bytes(bytes.trim_ascii()).map_err(|_| Reason::Malformed)
}
