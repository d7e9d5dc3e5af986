//! The plan for the proxies of one Kubernetes Gateway: listeners with their keys, and the sites of each listener.
//!
//! The controller writes these as JSON, and the proxy and `overlayctl trace` read them. A site has the same rules as on plain hosts. Only
//! its backends are described apart from them, because in Kubernetes each Service has its own protocol and TLS settings.

mod client_certificates;
mod rules;

use std::borrow::Borrow;

use http::request::Parts;
use serde::{Deserialize, Serialize};

pub use self::client_certificates::{
    CLIENT_HEADERS, ClientCertificates, VerifyClient, is_open_over_http, revocation_lists,
};
pub use self::rules::{RouteRule, SiteRules, auth_target, covering_rule};
pub use crate::entry::{
    AuthSubrequest, AuthTextPart, BackendTrust, IngressLogin, RouteBackend, RuleEntry, ServiceTls, TlsCredential,
};
use crate::matching::RegexOrder;
use crate::normalise::{CheckedRequest, PathForm};
use crate::reason::Reason;
use crate::site::Site;
use crate::values::{CertificateList, ValidationError};

/// The name of a listener or a site that takes every host.
pub const ANY_HOST: &str = "*";
/// The port at which a proxy accepts connections once it has its routes. No listener can have it.
pub const READY_PORT: u16 = 9822;

/// One port and host name of a Gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedListener {
    /// Its name, which is unique among those of its proxies.
    pub name: String,
    /// Its port.
    pub port: u16,
    /// The hosts that it takes, written like the name of a site.
    pub hostname: String,
    /// Its protocol.
    pub mode: ListenerMode,
    /// Its certificates. The first serves the clients that fit no other.
    pub certificates: Vec<TlsCredential>,
    /// The certificates that clients must show.
    pub clients: Option<ClientCheck>,
}

impl PlannedListener {
    /// A listener without certificates.
    #[must_use]
    pub fn new(name: &str, port: u16, mode: ListenerMode, hostname: &str) -> Self {
        Self {
            name: name.to_owned(),
            port,
            hostname: hostname.to_owned(),
            mode,
            certificates: Vec::new(),
            clients: None,
        }
    }
}

/// The protocol of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ListenerMode {
    /// Plain HTTP.
    Http,
    /// HTTP over TLS.
    Https,
    /// TLS that the instances end.
    Passthrough,
    /// TLS that the proxy ends, with any protocol inside.
    Terminate,
    /// Any stream.
    Tcp,
    /// Datagrams.
    Udp,
}

impl ListenerMode {
    /// Whether its connections begin with a TLS hello. Such listeners can share a port.
    #[must_use]
    pub fn is_tls(self) -> bool {
        matches!(self, Self::Https | Self::Passthrough | Self::Terminate)
    }
}

/// The requirement for client certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientCheck {
    /// Their authorities, in PEM.
    pub ca: String,
    /// Whether clients without a valid one are served too.
    pub is_optional: bool,
}

/// Checks the PEM of authorities.
///
/// # Errors
/// When it is anything but certificates.
pub fn authorities(pem: &str) -> Result<CertificateList, &'static str> {
    let why = "it is not a PEM certificate bundle, or it also contains a private key";
    CertificateList::try_from(pem.to_owned()).map_err(|_| why)
}

/// [`SiteRules`] as they are sent to a proxy.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SitePlan {
    /// Whether a request that no rule matches goes on to the next wider name.
    pub falls_through: bool,
    /// The precedence among its regular expressions.
    pub order: RegexOrder,
    /// Its rules.
    pub entries: Vec<RuleEntry>,
    /// The certificates that the clients of all its rules must show.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clients: Option<Box<ClientCertificates>>,
}

impl SitePlan {
    /// Parses the text of a site, and builds the site that matches its requests.
    ///
    /// # Errors
    /// The first fault.
    pub fn parse(text: &str) -> Result<(Self, Site), ValidationError> {
        let mut plan: Self = serde_json::from_str(text).map_err(|error| ValidationError::new("", error.to_string()))?;
        for entry in &mut plan.entries {
            if let Some(real) = entry.wrapped.take() {
                *entry = *real;
            }
        }

        let rules = plan.entries.iter().map(RuleEntry::to_rule).collect::<Result<_, _>>()?;
        let site = Site::of_entries(rules, &plan.entries, plan.order);
        Ok((plan, site))
    }
}

/// Finds the site and the rule for a request, among the sites that cover its host, the narrowest first. `parts` gives a site's rules, and
/// whether it lets requests fall through.
///
/// Returns the last site that was tried, or `None` if there is none.
pub fn find<T>(
    sites: impl IntoIterator<Item = T>,
    parts: impl Fn(&T) -> (&Site, bool),
    head: &Parts,
) -> Option<(T, Result<usize, Reason>)> {
    try_in_order(sites, parts, &mut &*head, |site, head| site.find(head))
}

/// Like [`find`], for a request as it was sent. See [`Site::route`].
pub fn route<T>(
    sites: impl IntoIterator<Item = T>,
    parts: impl Fn(&T) -> (&Site, bool),
    head: &mut Parts,
    checked: &mut CheckedRequest,
    paths: PathForm,
) -> Option<(T, Result<usize, Reason>)> {
    try_in_order(sites, parts, head, |site, head| site.route(head, checked, paths))
}

fn try_in_order<T, Head: Borrow<Parts>>(
    sites: impl IntoIterator<Item = T>,
    parts: impl Fn(&T) -> (&Site, bool),
    head: &mut Head,
    mut find_rule: impl FnMut(&Site, &mut Head) -> Result<usize, Reason>,
) -> Option<(T, Result<usize, Reason>)> {
    let mut last = None;
    for candidate in sites {
        let (site, falls_through) = parts(&candidate);
        let found = match find_rule(site, head) {
            Err(Reason::NoRule) if falls_through && site.is_evaded_by(Head::borrow(head)) => Err(Reason::BadPath),
            found => found,
        };
        last = Some((candidate, found));
        if found != Err(Reason::NoRule) || !falls_through {
            break;
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::values::read;

    fn site(falls_through: bool, order: RegexOrder, rules: &[Value]) -> (SitePlan, Site) {
        let rules = rules.iter().map(|rule| RouteRule::new(read(rule.clone()).unwrap())).collect();
        let site = SiteRules::new(order, vec![rules]);
        let site = if falls_through { site.falling_through() } else { site };
        SitePlan::parse(site.text()).unwrap()
    }

    fn get(path: &str) -> Parts {
        http::Request::get(path).header("x-canary", "1").body(()).unwrap().into_parts().0
    }

    #[test]
    fn request_reaches_a_wider_name_only_if_its_own_lets_it() {
        for (falls_through, expected) in [(true, Ok(1)), (false, Err(Reason::NoRule))] {
            let sites = [
                site(falls_through, RegexOrder::Ranked, &[json!({ "path": "/a" })]),
                site(false, RegexOrder::Ranked, &[json!({ "path": "/a/b" }), json!({})]),
            ];
            let found = |path| find(&sites, |(plan, site)| (site, plan.falls_through), &get(path)).unwrap().1;
            assert_eq!((found("/a/b"), found("/c")), (Ok(0), expected));
        }
    }

    #[test]
    fn header_does_not_let_a_later_expression_win_in_written_order() {
        let rules = [json!({ "regex": "/a/b.*" }), json!({ "regex": "/a.*", "header": { "x-canary": "1" } })];
        let found = |order| site(false, order, &rules).1.find(&get("/a/b"));
        assert_eq!((found(RegexOrder::Written), found(RegexOrder::Ranked)), (Ok(0), Ok(1)));
    }

    #[test]
    fn authentication_without_its_service_is_no_rule() {
        let rule = json!({ "forward_auth": { "to": "auth", "path": "/" } }).as_object().unwrap().clone();
        assert_eq!(RuleEntry { rule, ..RuleEntry::default() }.to_rule().unwrap_err().key, "forward_auth");
    }

    #[test]
    fn redirect_keeps_its_fragment() {
        let (_, site) = site(false, RegexOrder::Ranked, &[json!({ "redirect": { "path": "/web/#/home" } })]);
        assert_eq!(site.rules[0].to_table()["redirect"]["path"], "/web/#/home");
    }

    #[test]
    fn plan_of_0_6_0_gives_its_real_rules() {
        let recorded: Value = include_str!("../../../tests/fixtures/0a85bc97/gateway-plan.json").parse().unwrap();
        let parse = |host: &str| SitePlan::parse(&recorded[host].to_string()).unwrap();

        for host in ["certificate.test", "login.test", "password.test", "snippet.test"] {
            assert_eq!(recorded[host]["entries"][0]["is_refused"], true, "{host} has a stand-in");
            let (plan, site) = parse(host);
            let entry = &plan.entries[site.find(&get("/")).unwrap()];
            assert_eq!((entry.refusal(), entry.backends[0].pool.as_deref()), (None, Some("default/app:80")), "{host}");
        }

        let rule_for = |host, path| {
            let (_, site) = parse(host);
            site.rules[site.find(&get(path)).unwrap()].to_table()
        };
        assert_eq!(rule_for("password.test", "/")["basic_auth"], json!(["a:$apr1$s1avf6ge$pF4A6tPX5Ly7Rxm1k/ltq/"]));
        assert_eq!(rule_for("login.test", "/")["forward_auth"]["path"], "/verify");
        assert_eq!(rule_for("snippet.test", "/private/a")["respond"]["status"], 403);
        assert_eq!(rule_for("redirect.test", "/")["redirect"]["path"], "/web/?lang=en#/home");
        assert!(parse("certificate.test").0.clients.unwrap().is_required());
    }
}
