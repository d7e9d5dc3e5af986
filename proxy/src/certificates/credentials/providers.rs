//! The settings of the DNS provider, which the variables in the file choose.

use std::net::IpAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use domain::tsig::Key;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{HeaderMap, Uri};
use zeroize::Zeroizing;

use super::fault::CredentialsFault;
use super::tsig_key;
use super::variables::{EnvValue, EnvVariables};

const CLOUDFLARE_API: &str = "https://api.cloudflare.com/client/v4";
/// The default of lego, which every plan of Cloudflare accepts.
const DEFAULT_TTL_S: u32 = 120;
const MAX_SECONDS: u32 = 3600;

pub(crate) struct DnsProvider {
    pub(crate) api: ProviderApi,
    pub(crate) ttl_s: u32,
    pub(crate) propagation_timeout: Option<Duration>,
    pub(crate) follows_cnames: bool,
}

pub(crate) enum ProviderApi {
    Cloudflare(Cloudflare),
    Rfc2136(Rfc2136),
    Webhook(Webhook),
}

pub(crate) struct Cloudflare {
    pub(crate) base_url: Uri,
    /// The token, and then the global key. A file may have both, of which lego uses only the key.
    pub(crate) logins: Vec<CloudflareLogin>,
}

/// The headers that authenticate requests.
pub(crate) struct CloudflareLogin {
    pub(crate) records: HeaderMap,
    pub(crate) zones: HeaderMap,
}

pub(crate) struct Rfc2136 {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) key: Box<Key>,
}

pub(crate) struct Webhook {
    pub(crate) endpoint: Uri,
    pub(crate) mode: WebhookMode,
    pub(crate) login: HeaderMap,
}

#[derive(Clone, Copy)]
pub(crate) enum WebhookMode {
    /// The webhook gets the record's name and value.
    Record,
    /// It gets the challenge, and derives them itself.
    Raw,
}

impl DnsProvider {
    pub(super) fn new(variables: &EnvVariables) -> Result<Self, CredentialsFault> {
        let cloudflare = variables.get("CF_DNS_API_TOKEN").or(variables.get("CF_API_KEY"));
        let (prefix, api) = match (cloudflare, variables.get("RFC2136_NAMESERVER"), variables.get("HTTPREQ_ENDPOINT")) {
            (Some(_), None, None) => ("CF", ProviderApi::Cloudflare(Cloudflare::new(variables)?)),
            (None, Some(server), None) => ("RFC2136", ProviderApi::Rfc2136(Rfc2136::new(server, variables)?)),
            (None, None, Some(endpoint)) => ("HTTPREQ", ProviderApi::Webhook(Webhook::new(endpoint, variables)?)),
            (None, None, None) => return Err(CredentialsFault::NoProvider),
            _ => return Err(CredentialsFault::SeveralProviders),
        };

        let seconds_of = |name: &str| variables.get(&format!("{prefix}_{name}")).map(seconds).transpose();
        Ok(Self {
            api,
            ttl_s: seconds_of("TTL")?.unwrap_or(DEFAULT_TTL_S),
            propagation_timeout: seconds_of("PROPAGATION_TIMEOUT")?.map(|seconds| Duration::from_secs(seconds.into())),
            follows_cnames: !variables.get("LEGO_DISABLE_CNAME_SUPPORT").map_or(Ok(false), boolean)?,
        })
    }
}

impl Cloudflare {
    fn new(variables: &EnvVariables) -> Result<Self, CredentialsFault> {
        let bearer = |token| header("Bearer ", token).map(|value| HeaderMap::from_iter([(AUTHORIZATION, value)]));

        let global_key = || -> Result<HeaderMap, CredentialsFault> {
            let mut headers = HeaderMap::new();
            headers.insert("x-auth-email", header("", variables.require("CF_API_EMAIL")?)?);
            headers.insert("x-auth-key", header("", variables.require("CF_API_KEY")?)?);
            Ok(headers)
        };

        let token = variables.get("CF_DNS_API_TOKEN");
        let records = token.map_or_else(global_key, bearer)?;
        let zones = variables.get("CF_ZONE_API_TOKEN").map_or(Ok(records.clone()), bearer)?;
        let mut logins = vec![CloudflareLogin { records, zones }];

        let spare = token.and_then(|_| global_key().ok());
        logins.extend(spare.map(|key| CloudflareLogin { records: key.clone(), zones: key }));

        let base_url = variables.get("CF_BASE_URL").map_or(Ok(Uri::from_static(CLOUDFLARE_API)), reachable_url)?;
        Ok(Self { base_url, logins })
    }
}

impl Rfc2136 {
    fn new(server: &EnvValue, variables: &EnvVariables) -> Result<Self, CredentialsFault> {
        let (host, port) = split_port(server.text()).ok_or(server.fault("write HOST or HOST:PORT"))?;
        refuse_loopback(&host, server)?;

        Ok(Self { host, port: port.unwrap_or(53), key: Box::new(tsig_key::read(variables)?) })
    }
}

impl Webhook {
    fn new(endpoint: &EnvValue, variables: &EnvVariables) -> Result<Self, CredentialsFault> {
        let mode = match variables.get("HTTPREQ_MODE") {
            None => WebhookMode::Record,
            Some(mode) if mode.text().eq_ignore_ascii_case("default") => WebhookMode::Record,
            Some(mode) if mode.text().eq_ignore_ascii_case("raw") => WebhookMode::Raw,
            Some(mode) => return Err(mode.fault("write RAW, or leave the mode out")),
        };

        let mut login = HeaderMap::new();
        if let Some((user, password)) = variables.pair("HTTPREQ_USERNAME", "HTTPREQ_PASSWORD")? {
            let encoded = Zeroizing::new(STANDARD.encode(Zeroizing::new([user.text(), password.text()].join(":"))));
            login.insert(AUTHORIZATION, header("Basic ", &password.part(&encoded))?);
        }
        Ok(Self { endpoint: reachable_url(endpoint)?, mode, login })
    }
}

fn header(scheme: &str, value: &EnvValue) -> Result<HeaderValue, CredentialsFault> {
    if !value.text().bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(value.fault("the value has a space, a line break or a character outside ASCII"));
    }

    let mut header = HeaderValue::try_from([scheme, value.text()].concat()).expect("a header may have visible ASCII");
    header.set_sensitive(true);
    Ok(header)
}

fn split_port(text: &str) -> Option<(String, Option<u16>)> {
    if text.parse::<IpAddr>().is_ok() {
        return Some((text.to_owned(), None));
    }

    let authority: Authority = text.parse().ok()?;
    let port = match text.strip_prefix(authority.host())? {
        "" => None,
        rest => Some(rest.strip_prefix(':')?.parse().ok()?),
    };
    Some((authority.host().trim_matches(['[', ']']).to_owned(), port))
}

fn reachable_url(value: &EnvValue) -> Result<Uri, CredentialsFault> {
    let url = value.url()?;
    let parts = url.authority().and_then(|authority| split_port(authority.as_str()));
    let (host, _) = parts.ok_or(value.fault("the URL's port is not valid"))?;

    refuse_loopback(&host, value)?;
    Ok(url)
}

fn refuse_loopback(host: &str, value: &EnvValue) -> Result<(), CredentialsFault> {
    if host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|address: IpAddr| address.is_loopback()) {
        return Err(value.fault("the proxy has its own loopback interface; name another address of the server"));
    }
    Ok(())
}

fn seconds(value: &EnvValue) -> Result<u32, CredentialsFault> {
    match value.text().trim_end_matches('s').parse() {
        Ok(seconds @ 1..=MAX_SECONDS) => Ok(seconds),
        _ => Err(value.fault("write 1 to 3600 seconds")),
    }
}

fn boolean(value: &EnvValue) -> Result<bool, CredentialsFault> {
    match value.text().to_ascii_lowercase().as_str() {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(value.fault("write true or false")),
    }
}
