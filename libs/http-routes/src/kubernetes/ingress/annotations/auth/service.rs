//! `auth-url` and the annotations that go with it.

use std::net::Ipv4Addr;

use http::{HeaderName, Uri};

use super::snippet::{self, AuthCaptures};
use crate::gateway::{AuthSubrequest, auth_target};
use crate::kubernetes::fields::{parse, parse_list};
use crate::kubernetes::ingress::IngressRefusal;
use crate::kubernetes::ingress::annotations::reader::AnnotationReader;
use crate::kubernetes::ingress::logins::AuthUrlService;
use crate::names::is_host_name;
use crate::rule::{ForwardAuth, SignIn};
use crate::values::{Field, Method, ValidationError};
use crate::variables::NginxText;

/// A placeholder for the request's own host, which lets a URL with `$host` be parsed.
const OWN_HOST: &str = "own-host.invalid";
/// The annotations that describe the exchange. They come either all from the Ingress or all from its class.
const EXCHANGE: [&str; 9] = [
    "auth-url",
    "auth-method",
    "auth-signin",
    "auth-signin-redirect-param",
    "auth-response-headers",
    "auth-request-redirect",
    "auth-proxy-set-headers",
    "auth-snippet",
    "auth-always-set-cookie",
];
/// The proxy always keeps its connections, and asks about every request.
const TUNING: [&str; 6] = [
    "auth-cache-key",
    "auth-cache-duration",
    "auth-keepalive",
    "auth-keepalive-requests",
    "auth-keepalive-share-vars",
    "auth-keepalive-timeout",
];
/// The headers that ingress-nginx sends beyond those of any `forward_auth`.
const USUAL_HEADERS: [(&str, &str); 3] =
    [("x-sent-from", "nginx-ingress-controller"), ("x-scheme", "$scheme"), (REDIRECT_HEADER, "$request_uri")];
const REDIRECT_HEADER: &str = "x-auth-request-redirect";
const RETURN_URL: &str = "$pass_access_scheme://$http_host$escaped_request_uri";

pub(super) fn read(reader: &mut AnnotationReader<'_>) -> Option<AuthUrlService> {
    choose_source(reader);
    for name in TUNING {
        reader.harmless(name);
    }

    // An Ingress cannot weaken the service of its class.
    if !reader.is_own("auth-url") {
        reader.ignore_own("auth-url-verify");
    }
    let verify = reader.flag("auth-url-verify");
    reader.text("auth-url")?;

    let snippet = reader.text("configuration-snippet").unwrap_or_default();
    let mut captures = AuthCaptures::of(snippet);
    let url = reader.parsed("auth-url", "a URL with variables only as its host and in its query", auth_url);
    let mut subrequest = subrequest(reader, &mut captures);
    let plain_sign_in = sign_in(reader, &captures, &mut subrequest);
    let copied_headers = reader.list("auth-response-headers", "");
    let header_map = reader.reference("auth-proxy-set-headers");

    let url = url?;
    let target = url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
    if target.contains('$') {
        subrequest.target =
            reader.accept(NginxText::parse(&target).map_err(|why| IngressRefusal::login("auth-url", why)));
    }

    let is_secure = url.scheme_str() == Some("https");
    Some(AuthUrlService {
        host: url.host().filter(|host| *host != OWN_HOST).map(str::to_ascii_lowercase),
        port: url.port_u16().unwrap_or(if is_secure { 443 } else { 80 }),
        is_secure,
        verify,
        path: url.path().to_owned(),
        rule: reader.accept(forward_auth(&target, &copied_headers, plain_sign_in))?,
        subrequest,
        snippet: snippet.to_owned(),
        header_map,
    })
}

/// Leaves either the Ingress's service or its class's, as `global-auth-url` does.
fn choose_source(reader: &mut AnnotationReader<'_>) {
    let is_global_enabled = reader.guard("enable-global-auth", true) != Some(false);
    if reader.is_own("auth-url") || !is_global_enabled {
        for name in EXCHANGE.into_iter().chain(TUNING) {
            reader.take_default(name);
        }
    } else if reader.text("auth-url").is_some() {
        for name in EXCHANGE {
            reader.ignore_own(name);
        }
    }
}

fn subrequest(reader: &mut AnnotationReader<'_>, captures: &mut AuthCaptures) -> AuthSubrequest {
    let field = |name| Field(HeaderName::from_static(name));
    let usual =
        USUAL_HEADERS.map(|(name, value)| (field(name), NginxText::parse(value).expect("the variables are known")));
    let mut subrequest = AuthSubrequest {
        method: reader.parsed("auth-method", "a method such as GET or POST", method),
        headers: usual.into(),
        identity: std::mem::take(&mut captures.identity),
        always_sets_cookies: reader.is_on("auth-always-set-cookie") || captures.always_sets_cookies,
        ..AuthSubrequest::default()
    };

    if let Some(url) =
        reader.parsed("auth-request-redirect", "a URL with known variables", |url| NginxText::parse(url).ok())
    {
        subrequest.headers.push((field(REDIRECT_HEADER), url));
    }
    if let Some(text) = reader.text("auth-snippet") {
        for fault in snippet::apply(text, &mut subrequest, captures) {
            reader.refuse(IngressRefusal::login("auth-snippet", fault));
        }
    }
    subrequest
}

fn method(value: &str) -> Option<Method> {
    let is_known = matches!(value, "GET" | "HEAD" | "POST" | "PUT" | "PATCH" | "DELETE" | "OPTIONS");
    value.parse().ok().filter(|_| is_known).map(Method)
}

fn forward_auth(
    target: &str,
    copied_headers: &[&str],
    sign_in: Option<SignIn>,
) -> Result<ForwardAuth, ValidationError> {
    Ok(ForwardAuth {
        to: auth_target(),
        copy: parse_list("auth-response-headers", copied_headers)?,
        path: parse("auth-url", target)?,
        sign_in,
    })
}

/// Replaces the variables for the scheme and the host at the start of a URL.
fn with_fixed_origin(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let scheme = if matches!(scheme, "$scheme" | "$pass_access_scheme") { "https" } else { scheme };

    let own_hosts = ["$host", "${host}", "$http_host", "$best_http_host", "$server_name"];
    match own_hosts.into_iter().find_map(|variable| rest.strip_prefix(variable)) {
        Some(rest) => format!("{scheme}://{OWN_HOST}{rest}"),
        None => format!("{scheme}://{rest}"),
    }
}

/// With a variable in the path, a client could choose a page that admits everybody.
fn auth_url(value: &str) -> Option<Uri> {
    let url: Uri = with_fixed_origin(value).parse().ok()?;
    if url.authority()?.as_str().contains(['$', '@']) || url.path().contains('$') {
        return None;
    }

    let host = url.host()?.to_ascii_lowercase();
    let is_valid_host = is_host_name(host.strip_suffix('.').unwrap_or(&host)) || host.parse::<Ipv4Addr>().is_ok();
    (is_valid_host && matches!(url.scheme_str(), Some("http" | "https"))).then_some(url)
}

/// Sets the sign-in URL. It returns the nearest value for a rule's `sign_in`, which applies if the URL has unknown variables.
fn sign_in(
    reader: &mut AnnotationReader<'_>,
    captures: &AuthCaptures,
    subrequest: &mut AuthSubrequest,
) -> Option<SignIn> {
    let parameter = reader.text("auth-signin-redirect-param").unwrap_or("rd");
    let is_url = |value: &str| value.starts_with(['/', '$']) || value.contains("://");
    let page = reader.parsed("auth-signin", "a URL or a path", |value| is_url(value).then_some(value))?;

    let plain = plain_sign_in(page, parameter);
    match captures.text_parts(&with_return_url(page, parameter)) {
        Ok(parts) => subrequest.sign_in = Some(parts),
        Err(_) if plain.is_some() => {
            reader.differs("auth-signin", "has an unknown variable in its way back, so the page gets the client's URL");
        }
        Err(why) => reader.refuse(IngressRefusal::login("auth-signin", why)),
    }
    plain
}

/// Appends the client's URL, unless the parameter for it has a value.
fn with_return_url(page: &str, parameter: &str) -> String {
    let query = page.split_once('?').map_or("", |(_, query)| query);
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    if pairs.any(|(name, value)| name == parameter && !value.is_empty()) {
        return page.to_owned();
    }

    // An empty parameter at the end is filled, because most pages read only the first of two.
    if query.rsplit('&').next() == Some(&format!("{parameter}=")) {
        return format!("{page}{RETURN_URL}");
    }
    let separator = if page.contains('?') { '&' } else { '?' };
    format!("{page}{separator}{parameter}={RETURN_URL}")
}

/// The URL up to the parameter after which the proxy appends the return URL, if it has no other variables.
fn plain_sign_in(page: &str, parameter: &str) -> Option<SignIn> {
    let mut url = with_fixed_origin(page);
    for scheme in ["https", "http"] {
        url = url.replacen(&format!("{scheme}://{OWN_HOST}"), "", 1);
    }
    if let Some(start) = ['?', '&'].into_iter().find_map(|mark| url.find(&format!("{mark}{parameter}="))) {
        url.truncate(start);
    }

    let separator = if url.contains('?') { '&' } else { '?' };
    format!("{url}{separator}{parameter}=").try_into().ok().filter(|_| !url.contains('$'))
}
