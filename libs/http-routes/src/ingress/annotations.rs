//! The annotations of ingress-nginx, with its defaults.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use http::Uri;
use overlay_wire::Prefix;
use serde_json::{Value, json};

use crate::gateway::Entry;
use crate::names::is_host_name;
use crate::rule::Protocol;
use crate::site::Table;
use crate::values::quoted;

const PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// The prefixes of its older releases and of other controllers. Their protections are refused too.
const OTHER_PREFIXES: [&str; 3] = ["ingress.kubernetes.io/", "nginx.org/", "nginx.com/"];
/// Parts of the names of annotations that may protect a backend.
const PROTECTIONS: [&str; 7] = ["snippet", "auth-", "-auth", "jwt", "modsecurity", "owasp", "source-range"];
/// Parts of the prefixes of further controllers, whose Ingresses are served with a warning.
const FOREIGN_CONTROLLERS: [&str; 12] = [
    "ingress",
    "traefik",
    "haproxy",
    "konghq",
    "projectcontour",
    "apisix",
    "zalando",
    "higress",
    "gke.io",
    "openshift",
    "ngrok",
    "bunkerweb",
];
/// Parts of the names by which those protect a backend, beside [`PROTECTIONS`].
const FOREIGN_PROTECTIONS: [&str; 22] = [
    "auth",
    "middleware",
    "plugin",
    "filter",
    "allow",
    "deny",
    "whitelist",
    "blacklist",
    "block",
    "cidr",
    "waf",
    "security",
    "policy",
    "oidc",
    "client-ca",
    "tls.options",
    "entrypoints",
    "scheme",
    "private",
    "limit",
    "config",
    "subnet",
];
/// The defaults of ingress-nginx.
const MAX_BODY: &str = "1m";
const BURST_MULTIPLIER: u32 = 5;
const COOKIE: &str = "INGRESSCOOKIE";
const CORS_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const CORS_HEADERS: &str =
    "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
const CORS_MAX_AGE_SECONDS: u32 = 1_728_000;
/// The longest timeout that a rule can have.
const MAX_SECONDS: u32 = 30 * 86_400;

/// The annotations of one Ingress.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// The keys that all its rules get.
    pub rule: Table,
    /// The path that backends get, in which `${1}` stands for a group of the Ingress's path.
    pub rewrite_target: Option<String>,
    /// The path to which `/` is redirected.
    pub app_root: Option<String>,
    /// Whether hosts with a certificate redirect plain HTTP.
    pub redirects_with_tls: bool,
    /// Whether all hosts do.
    pub redirects_always: bool,
    /// Whether each host with or without `www.` redirects to the other.
    pub redirects_www: bool,
    /// Whether the backend ends TLS.
    pub is_passthrough: bool,
    /// The protocol of the backends.
    pub protocol: Protocol,
    /// TLS to them.
    pub tls: Option<UpstreamTls>,
    /// The Secret with the users of basic authentication.
    pub users: Option<String>,
    /// The service that decides about each request.
    pub auth: Option<AuthService>,
    /// The requests that it takes from another Ingress with the same paths.
    pub canary: Option<Canary>,
}

/// TLS to the backends of an Ingress.
#[derive(Debug, Clone, Default)]
pub struct UpstreamTls {
    /// The Secret with the proxy's certificate and the backend's authorities.
    pub secret: Option<String>,
    /// The name that the backend's certificate must have; it is not checked if absent.
    pub verified_name: Option<String>,
    /// The server name that is sent.
    pub server_name: Option<String>,
}

/// The service of `auth-url`.
#[derive(Debug, Clone)]
pub struct AuthService {
    /// Its host; `None` for the request's own.
    pub host: Option<String>,
    /// Its port.
    pub port: u16,
    /// Whether it speaks TLS.
    pub is_secure: bool,
    /// The path that is asked for.
    pub path: String,
    /// The value of a rule's `forward_auth`.
    pub rule: Value,
}

/// The requests of a canary.
#[derive(Debug, Clone, Default)]
pub struct Canary {
    /// Values of a rule's `header`, in their order of precedence. With each goes whether it leads to the canary or away from it.
    pub headers: Vec<(Value, bool)>,
    /// The shares of the canary and of the main backend in all other requests.
    pub weights: (u32, u32),
}

/// The annotations that have not been used yet, without their prefix.
struct Unread<'a>(BTreeMap<&'a str, &'a str>);

fn unread(annotations: &Value) -> Unread<'_> {
    let all = annotations.as_object().into_iter().flatten();
    Unread(all.filter_map(|(name, value)| Some((name.strip_prefix(PREFIX)?, value.as_str()?.trim()))).collect())
}

pub(super) fn uses_regex(annotations: &Value) -> bool {
    let mut given = unread(annotations);
    given.text("rewrite-target").is_some() || given.flag("use-regex") == Ok(Some(true))
}

/// The annotation that ingress-nginx applies to a whole server, and that may protect it.
pub(super) fn guard_of_hosts(annotations: &Value) -> Option<String> {
    let mut given = unread(annotations);
    ["auth-tls-secret", "server-snippet"].into_iter().find(|name| given.text(name).is_some()).map(str::to_owned)
}

/// A warning for each annotation by which another controller may protect the backend. The Ingress is served without it.
#[must_use]
pub fn foreign_protections(annotations: &Value) -> Vec<String> {
    let may_protect = |annotation: &&String| {
        let Some((prefix, name)) = annotation.split_once('/') else { return false };
        !annotation.starts_with(PREFIX)
            && FOREIGN_CONTROLLERS.iter().any(|word| prefix.contains(word))
            && PROTECTIONS.iter().chain(&FOREIGN_PROTECTIONS).any(|word| name.contains(word))
    };
    let found = annotations.as_object().into_iter().flatten().map(|(name, _)| name).filter(may_protect);
    found
        .map(|name| {
            format!("the annotation {name} is another controller's, so any protection that it gives is missing")
        })
        .collect()
}

/// The settings or the reason for a refusal, and the annotations that have no effect.
pub(super) fn read(annotations: &Value) -> (Result<Settings, String>, Vec<String>) {
    let mut given = unread(annotations);
    let settings = match given.settings() {
        Ok(settings) => settings,
        Err(why) => return (Err(why), Vec::new()),
    };
    let names = annotations.as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let foreign = names.filter(|name| OTHER_PREFIXES.iter().any(|prefix| name.starts_with(prefix)));
    let set = given.0.iter().filter(|(_, value)| !matches!(**value, "" | "false")).map(|(name, _)| *name);
    let left: Vec<&str> = set.chain(foreign).collect();
    if let Some(name) = left.iter().find(|name| PROTECTIONS.iter().any(|word| name.contains(word))) {
        let why = if name.contains("snippet") {
            "is configuration for nginx, which may protect the backend; replace it with an HTTPRoute or a RoutePolicy"
        } else {
            "protects the backend in a way that is not supported; remove it, or use a Gateway with a RoutePolicy"
        };
        return (Err(format!("the annotation {name} {why}")), Vec::new());
    }
    (Ok(settings), left.into_iter().map(str::to_owned).collect())
}

fn items(text: &str) -> Vec<&str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
}

fn wrong(name: &str, value: &str, expected: &str) -> String {
    format!("the annotation {name} is {}, which is not {expected}", quoted(value))
}

impl<'a> Unread<'a> {
    fn text(&mut self, name: &str) -> Option<&'a str> {
        self.0.remove(name).filter(|value| !value.is_empty())
    }

    fn parsed<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Result<Option<T>, String> {
        self.text(name).map(|value| parse(value).ok_or_else(|| wrong(name, value, expected))).transpose()
    }

    fn flag(&mut self, name: &str) -> Result<Option<bool>, String> {
        self.parsed(name, "true or false", |value| match value.to_ascii_lowercase().as_str() {
            "true" | "t" | "1" | "on" => Some(true),
            "false" | "f" | "0" | "off" => Some(false),
            _ => None,
        })
    }

    fn is_on(&mut self, name: &str) -> Result<bool, String> {
        Ok(self.flag(name)? == Some(true))
    }

    fn number(&mut self, name: &str) -> Result<Option<u32>, String> {
        self.parsed(name, "a whole number", |value| value.parse().ok())
    }

    fn settings(&mut self) -> Result<Settings, String> {
        self.flag("use-regex")?;
        let (protocol, is_secure) = self
            .parsed("backend-protocol", "HTTP, HTTPS, GRPC or GRPCS", |value| {
                match value.to_ascii_uppercase().as_str() {
                    "HTTP" | "AUTO_HTTP" => Some((Protocol::Http1, false)),
                    "HTTPS" => Some((Protocol::Http1, true)),
                    "GRPC" => Some((Protocol::Http2, false)),
                    "GRPCS" => Some((Protocol::Http2, true)),
                    _ => None,
                }
            })?
            .unwrap_or_default();
        let mut settings = Settings {
            rule: self.rule()?,
            rewrite_target: self.parsed("rewrite-target", "a path in which only $1 to $9 are variables", template)?,
            app_root: self.parsed("app-root", "a path", |value| template(value).filter(|it| it == value))?,
            redirects_with_tls: self.flag("ssl-redirect")?.unwrap_or(true),
            redirects_always: self.is_on("force-ssl-redirect")?,
            redirects_www: self.is_on("from-to-www-redirect")?,
            is_passthrough: self.is_on("ssl-passthrough")?,
            protocol,
            tls: is_secure.then(|| self.upstream_tls()).transpose()?,
            users: self.users()?,
            auth: self.auth()?,
            canary: self.is_on("canary")?.then(|| self.canary()).transpose()?,
        };
        // ingress-nginx keeps the password from the backend, unless the authentication service replaces it.
        let mut copied =
            settings.auth.iter().filter_map(|auth| auth.rule["copy"].as_array()).flatten().filter_map(Value::as_str);
        if settings.users.is_some() && !copied.any(|name| name.eq_ignore_ascii_case("authorization")) {
            settings.rule.entry("request_headers").or_insert(json!({}))["remove"] = json!(["authorization"]);
        }
        if settings.is_passthrough && (settings.users.is_some() || settings.auth.is_some()) {
            return Err("with ssl-passthrough the proxy sees no requests, so it cannot authenticate them".to_owned());
        }
        if settings.is_passthrough && settings.rule.contains_key("rate_limit") {
            self.0.insert("limit-rps or limit-rpm", "true");
        }
        let checked = Entry { rule: settings.rule.clone(), ..Entry::default() }.to_rule();
        checked.map(|_| settings).map_err(|fault| format!("an annotation is not valid: {fault}"))
    }

    fn rule(&mut self) -> Result<Table, String> {
        self.0.entry("proxy-body-size").or_insert(MAX_BODY);
        let max_body = self.parsed("proxy-body-size", "a size such as 8m", size)?.filter(|bytes| *bytes > 0);
        let seconds = |value: &str| value.trim_end_matches('s').parse::<u32>().ok().filter(|it| *it > 0);
        let mut timeout = |name| self.parsed(name, "a number of seconds", seconds);
        let timeout = timeout("proxy-read-timeout")?.max(timeout("proxy-send-timeout")?);
        let timeout = timeout.map(|seconds| format!("{}s", seconds.min(MAX_SECONDS)));
        let allowed = [self.ranges("whitelist-source-range")?, self.ranges("allowlist-source-range")?];
        let is_sticky = self.parsed("affinity", "cookie", |value| (value == "cookie").then_some(()))?;
        let keys = [
            ("max_body", json!(max_body.map(|bytes| format!("{bytes}B")))),
            ("timeout", json!(timeout)),
            ("idle_timeout", json!(timeout)),
            ("sources", json!(allowed.into_iter().flatten().next_back())),
            ("deny_sources", json!(self.ranges("denylist-source-range")?)),
            ("rate_limit", self.limits()?),
            ("cors", json!(self.is_on("enable-cors")?.then(|| self.cors()).transpose()?)),
            ("redirect", json!(self.redirect("temporal-redirect", 302)?.or(self.redirect("permanent-redirect", 301)?))),
            ("affinity", json!(is_sticky.map(|()| self.text("session-cookie-name").unwrap_or(COOKIE)))),
            ("rewrite", json!(self.text("upstream-vhost").map(|host| json!({ "host": host.split(':').next() })))),
            (
                "request_headers",
                json!(self.text("x-forwarded-prefix").map(|it| json!({ "set": { "x-forwarded-prefix": it } }))),
            ),
        ];
        Ok(keys.into_iter().filter(|(_, value)| !value.is_null()).map(|(key, value)| (key.to_owned(), value)).collect())
    }

    fn ranges(&mut self, name: &str) -> Result<Option<Vec<String>>, String> {
        let range = |item: &str| match item.split_once('/') {
            Some((address, length)) => Prefix::truncating(address.parse().ok()?, length.parse().ok()?).ok(),
            None => item.parse().ok().map(Prefix::host),
        };
        self.parsed(name, "addresses and ranges with commas between", |value| {
            let all: Option<Vec<_>> = items(value).into_iter().map(|item| Some(range(item)?.to_string())).collect();
            all.filter(|all| !all.is_empty())
        })
    }

    fn limits(&mut self) -> Result<Value, String> {
        let multiplier = self.number("limit-burst-multiplier")?.filter(|it| *it > 0).unwrap_or(BURST_MULTIPLIER);
        let rates = [(self.number("limit-rps")?, "s"), (self.number("limit-rpm")?, "m")];
        let limit = |(count, unit): (Option<u32>, &str)| {
            let count = count.filter(|count| *count > 0)?;
            Some(json!({ "rate": format!("{count}/{unit}"), "burst": count.saturating_mul(multiplier) }))
        };
        let limits: Vec<Value> = rates.into_iter().filter_map(limit).collect();
        Ok(if limits.is_empty() { Value::Null } else { limits.into() })
    }

    fn cors(&mut self) -> Result<Value, String> {
        let origins = items(self.text("cors-allow-origin").unwrap_or("*"));
        // ingress-nginx answers `*` literally, and browsers then send no credentials.
        let credentials = self.flag("cors-allow-credentials")?.unwrap_or(true) && !origins.contains(&"*");
        Ok(json!({
            "origins": origins,
            "credentials": credentials,
            "methods": items(self.text("cors-allow-methods").unwrap_or(CORS_METHODS)),
            "headers": items(self.text("cors-allow-headers").unwrap_or(CORS_HEADERS)),
            "expose": items(self.text("cors-expose-headers").unwrap_or_default()),
            "max_age": format!("{}s", self.number("cors-max-age")?.unwrap_or(CORS_MAX_AGE_SECONDS).min(MAX_SECONDS)),
        }))
    }

    fn redirect(&mut self, name: &str, status: u32) -> Result<Option<Value>, String> {
        let status = self.number(&format!("{name}-code"))?.filter(|it| (300..=308).contains(it)).unwrap_or(status);
        self.parsed(name, "a URL without a query, in which only a final $request_uri is a variable", |value| {
            let start = value.strip_suffix("$request_uri");
            let uri: Uri = start.unwrap_or(value).parse().ok().filter(|uri: &Uri| uri.query().is_none())?;
            let path = (start.is_none() || uri.path() != "/").then(|| uri.path());
            let key = if start.is_none() { "path" } else { "prefix" };
            let redirect = json!({
                "scheme": uri.scheme_str()?, "host": uri.host()?.to_ascii_lowercase(), "port": uri.port_u16(),
                "status": status, key: path,
            });
            // A new prefix would replace the matched one, and not come before it.
            (!uri.to_string().contains('$') && (start.is_none() || path.is_none())).then_some(redirect)
        })
    }

    fn upstream_tls(&mut self) -> Result<UpstreamTls, String> {
        let (secret, name) = (self.text("proxy-ssl-secret"), self.text("proxy-ssl-name"));
        let verifies = self.is_on("proxy-ssl-verify")?;
        if verifies && (secret.is_none() || name.is_none()) {
            return Err("proxy-ssl-verify needs the annotations proxy-ssl-secret and proxy-ssl-name".to_owned());
        }
        let sends_name = self.is_on("proxy-ssl-server-name")?;
        let [verified_name, server_name] =
            [verifies, sends_name].map(|is_on| name.filter(|_| is_on).map(str::to_owned));
        Ok(UpstreamTls { secret: secret.map(str::to_owned), verified_name, server_name })
    }

    fn users(&mut self) -> Result<Option<String>, String> {
        if self.parsed("auth-type", "basic", |value| (value == "basic").then_some(()))?.is_none() {
            return Ok(None);
        }
        self.parsed("auth-secret-type", "auth-file", |value| (value == "auth-file").then_some(()))?;
        // Browsers no longer show the realm.
        self.text("auth-realm");
        let secret = self.text("auth-secret").ok_or("auth-type needs the annotation auth-secret")?;
        Ok(Some(secret.to_owned()))
    }

    fn auth(&mut self) -> Result<Option<AuthService>, String> {
        const OWN: &str = "own-host.invalid";
        let on_own_host = |value: &str| {
            let value = value.replacen("$scheme://", "https://", 1);
            value.replacen("://$host", &format!("://{OWN}"), 1).replacen("://$http_host", &format!("://{OWN}"), 1)
        };
        let url = self.parsed("auth-url", "a URL in which only $host is a variable", |value| {
            let uri: Uri = Some(on_own_host(value)).filter(|url| !url.contains(['$', '@']))?.parse().ok()?;
            let is_named = is_host_name(&uri.host()?.to_ascii_lowercase()) || uri.host()?.parse::<Ipv4Addr>().is_ok();
            (is_named && matches!(uri.scheme_str(), Some("http" | "https"))).then_some(uri)
        })?;
        let Some(url) = url else { return Ok(None) };
        self.parsed("auth-method", "GET", |value| (value == "GET").then_some(()))?;
        let sign_in = self.parsed("auth-signin", "a URL whose only variables are in a final rd=", |value| {
            let value = on_own_host(value).replacen(&format!("https://{OWN}"), "", 1);
            let value = value.replacen(&format!("http://{OWN}"), "", 1);
            let start = ["?rd=", "&rd="].iter().find_map(|key| value.split_once(key)).map_or(&*value, |it| it.0);
            (!start.contains('$')).then(|| format!("{start}{}rd=", if start.contains('?') { '&' } else { '?' }))
        })?;
        let (is_secure, path) = (url.scheme_str() == Some("https"), url.path_and_query().map_or("/", |it| it.as_str()));
        let copy = items(self.text("auth-response-headers").unwrap_or_default());
        Ok(Some(AuthService {
            host: url.host().filter(|host| *host != OWN).map(str::to_ascii_lowercase),
            port: url.port_u16().unwrap_or(if is_secure { 443 } else { 80 }),
            is_secure,
            path: url.path().to_owned(),
            rule: json!({ "to": "auth", "path": path, "copy": copy, "sign_in": sign_in }),
        }))
    }

    fn canary(&mut self) -> Result<Canary, String> {
        let mut headers = Vec::new();
        if let Some(name) = self.text("canary-by-header") {
            match (self.text("canary-by-header-value"), self.text("canary-by-header-pattern")) {
                (Some(value), _) => headers.push((json!({ name: value }), true)),
                (_, Some(pattern)) => headers.push((json!({ name: { "regex": format!(".*(?:{pattern}).*") } }), true)),
                _ => headers.extend([(json!({ name: "always" }), true), (json!({ name: "never" }), false)]),
            }
        }
        if let Some(name) = self.text("canary-by-cookie").map(regex_lite::escape) {
            let cookie = |value| json!({ "cookie": { "regex": format!("(?:.*; ?)?{name}={value}(?:;.*)?") } });
            headers.extend([(cookie("always"), true), (cookie("never"), false)]);
        }
        for (header, _) in &headers {
            let rule = Table::from_iter([("header".to_owned(), header.clone())]);
            Entry { rule, ..Entry::default() }.to_rule().map_err(|it| format!("the canary's header: {}", it.why))?;
        }
        let total = self.number("canary-weight-total")?.unwrap_or(100).clamp(100, 1_000_000);
        let weight = self.number("canary-weight")?.unwrap_or(0).min(total);
        Ok(Canary { headers, weights: (weight, total - weight) })
    }
}

/// The bytes in a size as nginx writes it.
fn size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let shift = ["", "k", "m", "g"].iter().position(|name| name.eq_ignore_ascii_case(unit))? * 10;
    number.parse::<u64>().ok()?.checked_mul(1 << shift)
}

/// A replacement of nginx as a rule's template. nginx takes only one digit after `$`.
fn template(text: &str) -> Option<String> {
    let mut parts = text.split('$');
    let mut path = format!("/{}", parts.next()?.trim_start_matches('/'));
    for part in parts {
        let (digit, rest) = part.split_at_checked(1).filter(|(digit, _)| matches!(digit.as_bytes(), [b'1'..=b'9']))?;
        path += &format!("${{{digit}}}{rest}");
    }
    crate::rewrite::Template::try_from(path).ok().map(|it| it.0).filter(|_| !text.contains("://"))
}
