//! The definition of a proxy: the hosts that run it, and the settings that all its sites share.

use std::net::IpAddr;

use serde::Deserialize;
use serde_json::Value;

use crate::normalise::Paths;
use crate::site::{make_lists, table};
use crate::values::{Certificates, Invalid, Range, Size, Url, read};

/// The directory of Let's Encrypt.
const DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// The most hosts of a proxy: as many as an edge address can name.
const MAX_HOSTS: usize = overlay_wire::edge::MAX_HOSTS;
/// The highest limit on connections.
const MAX_CONNECTIONS: u32 = 200_000;

/// A checked definition. `docs/reference/sites.md` describes each key.
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProxyDefinition {
    /// The hosts that run it.
    pub hosts: Vec<String>,
    /// Its public addresses.
    pub public: Vec<IpAddr>,
    /// The authority from which it orders certificates.
    pub acme: Option<Acme>,
    /// The proxies in front of it whose `X-Forwarded-For` and `X-Forwarded-Proto` count.
    pub trusted: Vec<Range>,
    /// Whether instances get their other `X-Forwarded-` headers.
    pub keep_forwarded: bool,
    /// The form in which instances get paths, unless their site sets it.
    pub normalise_paths: Paths,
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
    /// The hosts whose instances may be that collector; its own and those with the right `policy` if empty.
    pub otlp_hosts: Vec<String>,
    /// The share of requests without a sampled trace that begin one.
    pub sample_percent: f64,
    /// The memory of the cache.
    pub cache_size: Size,
    /// The most connections of clients. Twice as many requests may be under way.
    pub max_connections: u32,
    /// The same for one client. By default a client may use all the room that others leave.
    pub max_client_connections: u32,
}

impl Default for ProxyDefinition {
    fn default() -> Self {
        Self {
            hosts: Vec::new(),
            public: Vec::new(),
            acme: None,
            trusted: Vec::new(),
            keep_forwarded: false,
            normalise_paths: Paths::AsSent,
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
        }
    }
}

/// An ACME authority (RFC 8555).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Acme {
    /// Its directory.
    pub directory: Url,
    /// The contact address of the account.
    pub email: Option<String>,
    /// The authorities of the directory's own certificate; those of the system if absent.
    pub ca: Option<Certificates>,
    /// The way in which the proxy proves that a name is its own.
    pub challenge: Challenge,
    /// The authority's profile for the certificates.
    pub profile: Option<String>,
}

impl Default for Acme {
    fn default() -> Self {
        let directory = Url(http::Uri::from_static(DIRECTORY));
        Self { directory, email: None, ca: None, challenge: Challenge::Http, profile: None }
    }
}

/// A kind of ACME challenge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Challenge {
    /// A request at port 80.
    #[serde(rename = "http-01")]
    Http,
    /// A handshake at port 443 (RFC 8737).
    #[serde(rename = "tls-alpn-01")]
    TlsAlpn,
}

impl ProxyDefinition {
    /// Parses and checks a definition.
    ///
    /// # Errors
    /// The first fault, with its key.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        let mut table = table(text)?;
        make_lists(&mut table, &["hosts", "otlp_hosts", "public", "trusted", "proxy_protocol"])?;
        if let Some(acme @ Value::Bool(_)) = table.get_mut("acme") {
            *acme = if *acme == true { serde_json::json!({}) } else { Value::Null };
        }
        let proxy: Self = read(Value::Object(table))?;
        let is_repeated = |(at, host): (usize, &String)| proxy.hosts[..at].contains(host);
        let acme = proxy.acme.as_ref();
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
                "this is no mail address",
            ),
            (!(0.0..=100.0).contains(&proxy.sample_percent), "sample_percent", "write 0 to 100"),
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
            .map_or(Ok(proxy.clone()), |(_, key, why)| Err(Invalid::new(key, why)))
    }
}
