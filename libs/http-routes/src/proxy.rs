//! The definition of a proxy: the hosts that run it, and the settings that all its sites share.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use overlay_wire::service::{TimeSpan, is_service_name};
use serde::Deserialize;
use serde_json::Value;

use crate::names::is_below;
use crate::normalise::PathForm;
use crate::rewrite::HostName;
use crate::site::{KeyTable, make_lists, table};
use crate::values::{CertificateList, Range, Size, Url, ValidationError, read};

/// The directory of Let's Encrypt.
const DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// The most hosts of a proxy: as many as an edge address can name.
const MAX_HOSTS: usize = overlay_wire::edge::MAX_HOSTS;
/// The highest limit on connections.
const MAX_CONNECTIONS: u32 = 200_000;
/// The longest wait for the record of a DNS challenge.
const MAX_DNS_WAIT: TimeSpan = TimeSpan::from_secs(3600);
const MAX_RESOLVERS: usize = 8;
const MAX_LOCAL_DOMAINS: usize = 16;
/// The start of the name under which the authority of a local domain is kept. No host name has a space.
pub const LOCAL_AUTHORITY: &str = "local ";
const SEND_TIMEOUTS: RangeInclusive<TimeSpan> = TimeSpan::from_secs(1)..=TimeSpan::from_secs(86_400);
/// Parts of the names under which people may try to give credentials. Only `key_type` has one.
const CREDENTIAL_KEYWORDS: [&str; 12] = [
    "token",
    "secret",
    "password",
    "key",
    "eab",
    "hmac",
    "provider",
    "cf_",
    "cloudflare",
    "rfc2136",
    "dnsupdate",
    "httpreq",
];

/// A checked definition. `docs/reference/sites.md` describes each key.
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProxyDefinition {
    /// The hosts that run it.
    pub hosts: Vec<String>,
    /// Its public addresses.
    pub public: Vec<IpAddr>,
    /// The authority from which it orders certificates.
    pub acme: Option<AcmeSettings>,
    /// The domains whose names its own authority signs.
    pub local_domains: Vec<HostName>,
    /// Whether its hosts replace an authority that is a root without an intermediate.
    pub replace_old_authorities: bool,
    /// The sets of settings that all its sites get.
    pub settings: Vec<String>,
    /// The proxies in front of it whose `X-Forwarded-For` and `X-Forwarded-Proto` count.
    pub trusted: Vec<Range>,
    /// Whether instances get their other `X-Forwarded-` headers.
    pub keep_forwarded: bool,
    /// The form in which instances get paths, unless their site sets it.
    pub normalise_paths: PathForm,
    /// The load balancers in front of it that send a PROXY header.
    pub proxy_protocol: Vec<Range>,
    /// The ports for HTTP and HTTPS on its hosts, to which the public addresses lead.
    pub ports: [u16; 2],
    /// The port in redirects to HTTPS.
    pub https_port: u16,
    /// Whether each request is logged.
    pub access_log: bool,
    /// The collector of spans.
    pub otlp: Option<Url>,
    /// The hosts whose instances may be that collector; its own and those with the `policy` permission if empty.
    pub otlp_hosts: Vec<String>,
    /// The share of requests without a sampled trace that begin one.
    pub sample_percent: f64,
    /// The memory of the cache.
    pub cache_size: Size,
    /// The most connections of clients. Twice as many requests may be under way.
    pub max_connections: u32,
    /// The same for one client. By default a client may use all the capacity that others leave.
    pub max_client_connections: u32,
    /// The time for which a client may stop reading a response.
    pub send_timeout: TimeSpan,
}

impl Default for ProxyDefinition {
    fn default() -> Self {
        Self {
            hosts: Vec::new(),
            public: Vec::new(),
            acme: None,
            local_domains: Vec::new(),
            replace_old_authorities: false,
            settings: Vec::new(),
            trusted: Vec::new(),
            keep_forwarded: false,
            normalise_paths: PathForm::AsSent,
            proxy_protocol: Vec::new(),
            ports: [80, 443],
            https_port: 443,
            access_log: false,
            otlp: None,
            otlp_hosts: Vec::new(),
            sample_percent: 1.0,
            cache_size: Size(64 << 20),
            max_connections: 8192,
            max_client_connections: MAX_CONNECTIONS,
            send_timeout: TimeSpan::from_secs(60),
        }
    }
}

/// An ACME authority (RFC 8555).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AcmeSettings {
    /// Its directory.
    pub directory: Url,
    /// The contact address of the account.
    pub email: Option<String>,
    /// The authorities of the directory's own certificate; those of the system if absent.
    pub ca: Option<CertificateList>,
    /// The method by which the proxy proves that a name is its own.
    pub challenge: AcmeChallenge,
    /// The authority's profile for the certificates.
    pub profile: Option<String>,
    /// The type of the certificates' keys.
    pub key_type: KeyType,
    /// The resolvers that find the zone of a DNS challenge; the host's if empty.
    pub resolvers: Vec<ResolverAddress>,
    /// The longest wait until the zone's servers have the record.
    pub dns_timeout: Option<TimeSpan>,
    /// A fixed wait that replaces asking those servers.
    pub dns_delay: Option<TimeSpan>,
    /// Whether the names below a wildcard that keeps failing get certificates of their own.
    pub single_names: bool,
}

impl Default for AcmeSettings {
    fn default() -> Self {
        let directory = Url(http::Uri::from_static(DIRECTORY));
        Self {
            directory,
            email: None,
            ca: None,
            challenge: AcmeChallenge::Http,
            profile: None,
            key_type: KeyType::P384,
            resolvers: Vec::new(),
            dns_timeout: None,
            dns_delay: None,
            single_names: false,
        }
    }
}

impl AcmeSettings {
    fn check_dns_keys(&self) -> Result<(), ValidationError> {
        if self.resolvers.len() > MAX_RESOLVERS {
            return Err(ValidationError::new("acme.resolvers", format!("name at most {MAX_RESOLVERS}")));
        }
        if self.dns_timeout.is_some_and(|wait| wait < TimeSpan::from_secs(1) || wait > MAX_DNS_WAIT) {
            return Err(ValidationError::new("acme.dns_timeout", "write 1s to 1h"));
        }
        if self.dns_delay.is_some_and(|wait| wait > MAX_DNS_WAIT) {
            return Err(ValidationError::new("acme.dns_delay", "write at most 1h"));
        }
        Ok(())
    }
}

/// The address of a recursive DNS server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct ResolverAddress(pub SocketAddr);

impl TryFrom<String> for ResolverAddress {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let address = text.parse().or_else(|_| text.parse().map(|address| SocketAddr::new(address, 53)));
        match address {
            Ok(address) if address.ip().is_loopback() => {
                Err("the proxy has its own loopback interface; name another address")
            }
            Ok(address) if address.port() != 0 && !address.ip().is_unspecified() => Ok(Self(address)),
            _ => Err("write addresses with optional ports, as in [\"1.1.1.1\", \"9.9.9.9:53\"]"),
        }
    }
}

/// A kind of ACME challenge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum AcmeChallenge {
    /// A request at port 80.
    Http,
    /// A handshake at port 443 (RFC 8737).
    TlsAlpn,
    /// A TXT record in the name's zone.
    Dns,
}

impl TryFrom<String> for AcmeChallenge {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.as_str() {
            "http-01" => Ok(Self::Http),
            "tls-alpn-01" => Ok(Self::TlsAlpn),
            "dns-01" => Ok(Self::Dns),
            _ => Err("write `http-01`, `tls-alpn-01` or `dns-01`"),
        }
    }
}

/// The curve of an ordered certificate's ECDSA key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum KeyType {
    /// P-256, for clients or authorities that lack the other.
    P256,
    /// P-384.
    P384,
}

impl TryFrom<String> for KeyType {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.as_str() {
            "p256" => Ok(Self::P256),
            "p384" => Ok(Self::P384),
            _ => Err("write `p384` or `p256`"),
        }
    }
}

/// Checks that a proxy's table has no key that is named like a credential.
///
/// # Errors
/// The first such key. Its value is not quoted.
pub fn refuse_credentials(table: &KeyTable) -> Result<(), ValidationError> {
    for (key, value) in table {
        let name = key.to_ascii_lowercase();
        if name != "key_type" && CREDENTIAL_KEYWORDS.iter().any(|word| name.contains(word)) {
            let why = "every member stores a definition, so the DNS provider and all credentials belong in \
                       /etc/overlay-proxy/acme.env on the proxy's hosts";
            return Err(ValidationError::new(key, why));
        }
        if let Value::Object(inner) = value {
            refuse_credentials(inner).map_err(|fault| fault.below(key))?;
        }
    }
    Ok(())
}

/// The name that an authority would validate for a site. Only the DNS challenge lets a domain stand for its wildcard.
#[must_use]
pub fn validated_name<'a>(site: &'a str, acme: Option<&AcmeSettings>) -> &'a str {
    let has_dns_challenge = acme.is_some_and(|acme| acme.challenge == AcmeChallenge::Dns);
    site.strip_prefix("*.").filter(|_| has_dns_challenge).unwrap_or(site)
}

impl ProxyDefinition {
    /// Whether a name is one of its local domains, or lies below one.
    #[must_use]
    pub fn is_local(&self, name: &str) -> bool {
        self.local_authority(name).is_some()
    }

    /// The name among a proxy's certificates of the authority for a local name. The first domain that has the name counts, so a
    /// later one changes nothing for clients.
    #[must_use]
    pub fn local_authority(&self, name: &str) -> Option<String> {
        let domain = self.local_domains.iter().find(|domain| name == domain.0 || is_below(name, &domain.0))?;
        Some(format!("{LOCAL_AUTHORITY}{}", domain.0))
    }

    /// The names of the authorities for all its local domains.
    #[must_use]
    pub fn local_authorities(&self) -> BTreeSet<String> {
        self.local_domains.iter().filter_map(|domain| self.local_authority(&domain.0)).collect()
    }

    /// Parses and checks a definition.
    ///
    /// # Errors
    /// The first fault, with its key.
    pub fn parse(text: &str) -> Result<Self, ValidationError> {
        let mut table = table(text)?;
        refuse_credentials(&table)?;
        make_lists(&mut table, &["hosts", "otlp_hosts", "public", "trusted", "proxy_protocol"])?;
        make_lists(&mut table, &["local_domains", "settings"])?;
        if let Some(acme @ Value::Bool(_)) = table.get_mut("acme") {
            *acme = if *acme == true { serde_json::json!({}) } else { Value::Null };
        }
        if let Some(Value::Object(acme)) = table.get_mut("acme") {
            make_lists(acme, &["resolvers"]).map_err(|fault| fault.below("acme"))?;
        }
        let proxy: Self = read(Value::Object(table))?;
        let is_repeated = |(at, host): (usize, &String)| proxy.hosts[..at].contains(host);
        let acme = proxy.acme.as_ref();
        acme.map_or(Ok(()), AcmeSettings::check_dns_keys)?;
        let faults = [
            (
                !(1..=MAX_HOSTS).contains(&proxy.hosts.len()) || proxy.hosts.iter().enumerate().any(is_repeated),
                "hosts",
                "name 1 to 8 different hosts",
            ),
            (
                acme.is_some_and(|it| it.directory.0.scheme_str() != Some("https")),
                "acme.directory",
                "it must begin with https://",
            ),
            (
                acme.and_then(|it| it.email.as_ref()).is_some_and(|it| !it.contains('@')),
                "acme.email",
                "this is not an email address",
            ),
            (!(0.0..=100.0).contains(&proxy.sample_percent), "sample_percent", "write 0 to 100"),
            (proxy.local_domains.len() > MAX_LOCAL_DOMAINS, "local_domains", "name at most 16"),
            (
                !proxy.settings.iter().all(|name| is_service_name(name)),
                "settings",
                "write the names of sets, as in [\"login\"]",
            ),
            (!SEND_TIMEOUTS.contains(&proxy.send_timeout), "send_timeout", "write 1s to 24h"),
            (proxy.https_port == 0, "https_port", "write 1 to 65535"),
            (!(1..=MAX_CONNECTIONS).contains(&proxy.max_connections), "max_connections", "write 1 to 200,000"),
            (
                !(1..=MAX_CONNECTIONS).contains(&proxy.max_client_connections),
                "max_client_connections",
                "write 1 to 200,000",
            ),
        ];
        faults
            .into_iter()
            .find(|(is_fault, ..)| *is_fault)
            .map_or(Ok(proxy.clone()), |(_, key, why)| Err(ValidationError::new(key, why)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(acme: Value) -> Result<AcmeSettings, ValidationError> {
        ProxyDefinition::parse(&json!({ "hosts": "h1", "acme": acme }).to_string()).map(|proxy| proxy.acme.unwrap())
    }

    #[test]
    fn resolver_needs_no_port_or_brackets() {
        let acme = parse(json!({ "challenge": "dns-01", "resolvers": "2001:db8::1" })).unwrap();
        assert_eq!(acme.resolvers, [ResolverAddress("[2001:db8::1]:53".parse().unwrap())]);
    }

    #[test]
    fn bad_values_and_pasted_tokens_are_refused_without_a_quote() {
        for (acme, key) in [
            (json!({ "challenge": "s3cret" }), "acme.challenge"),
            (json!({ "resolvers": "s3cret" }), "acme.resolvers[0]"),
            (json!({ "resolvers": "127.0.0.53" }), "acme.resolvers[0]"),
            (json!({ "dns_timeout": "0s" }), "acme.dns_timeout"),
            (json!({ "dns_delay": "2h" }), "acme.dns_delay"),
            (json!({ "key_type": "s3cret" }), "acme.key_type"),
            (json!({ "dns": { "CF_DNS_API_TOKEN": "s3cret" } }), "acme.dns.CF_DNS_API_TOKEN"),
        ] {
            let fault = parse(acme).unwrap_err();
            assert_eq!(fault.key, key);
            assert!(!fault.why.contains("s3cret"));
        }
    }
}
