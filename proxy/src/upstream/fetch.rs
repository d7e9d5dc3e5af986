//! The proxy's own requests to servers outside: ACME authorities, issuers of tokens, and collectors of spans.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::header::{self, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Request, Response, Uri};
use overlay_control::ControlClient;
use overlay_control::api::call;
use overlay_routes::values::CertificateList;
use tokio::time::timeout;

use super::connect;
use super::http1::{Http1Connection, NameCase};
use super::upload::AttemptPayload;
use crate::socket::Socket;
use crate::stream::MaybeTlsStream;
use crate::tls;

const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_BODY_BYTES: usize = 1 << 20;
const MAX_REDIRECTS: usize = 3;
const USER_AGENT: &str = concat!("overlay-proxy/", env!("CARGO_PKG_VERSION"));

/// A client that has the daemon at this socket look names up. Without one it uses the system's resolver.
#[derive(Debug)]
pub(crate) struct HttpFetcher(pub(crate) Option<PathBuf>);

/// The servers that may answer a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FetchTrust {
    /// With TLS, the authorities in DER; those of the system if absent.
    authorities: Option<Vec<Vec<u8>>>,
    /// Without it, the hosts whose containers count; any if absent.
    hosts: Option<Vec<String>>,
}

impl FetchTrust {
    pub(crate) fn new(ca: Option<&CertificateList>, hosts: Option<&[String]>) -> Self {
        Self { authorities: ca.map(|ca| ca.0.clone()), hosts: hosts.map(<[_]>::to_vec) }
    }
}

impl HttpFetcher {
    /// Gets a document. Redirects are followed, but never from HTTPS to plain HTTP.
    pub(crate) async fn get(&self, mut url: Uri, trust: &FetchTrust) -> Result<Bytes> {
        for _ in 0..=MAX_REDIRECTS {
            let response = self.fetch(Request::get(&url).body(Bytes::new())?, trust).await?;
            if response.status().is_redirection()
                && let Some(location) = response.headers().get(header::LOCATION)
            {
                url = redirected(&url, location.to_str()?)?;
                continue;
            }

            ensure!(response.status().is_success(), "the server has answered {}", response.status());
            return Ok(response.into_body());
        }
        bail!("the server has redirected more than {MAX_REDIRECTS} times")
    }

    /// Sends one request on a connection of its own.
    pub(crate) async fn fetch(&self, request: Request<Bytes>, trust: &FetchTrust) -> Result<Response<Bytes>> {
        let authority = request.uri().authority().context("the URL has no host")?.clone();
        let result = timeout(TIMEOUT, self.exchange(request, trust))
            .await
            .unwrap_or_else(|_| Err(anyhow!("no answer within {TIMEOUT:?}")));
        result.map_err(|error| anyhow!("{authority}: {error:#}"))
    }

    async fn exchange(&self, mut request: Request<Bytes>, trust: &FetchTrust) -> Result<Response<Bytes>> {
        let uri = std::mem::take(request.uri_mut());
        let stream = self.open(&uri, trust).await?;

        *request.uri_mut() = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        request.headers_mut().insert(header::HOST, uri.authority().map_or("", Authority::as_str).try_into()?);
        request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));

        let mut connection = Http1Connection::open(stream, NameCase::Lower).await?;
        let request = connection.prepare(request.map(AttemptPayload::Whole));
        let (head, body) = connection.sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES).collect().await.map_err(|error| anyhow!("{error}"))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    async fn open(&self, uri: &Uri, trust: &FetchTrust) -> Result<MaybeTlsStream> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        if uri.scheme_str() != Some("https") {
            let addresses = self.locate(host, uri.port_u16().unwrap_or(80), trust.hosts.clone()).await?;
            return Ok(MaybeTlsStream::Plain(dial_any(addresses).await?, Bytes::new()));
        }

        // The certificate identifies the server, so it may run on any host.
        let addresses = self.locate(host, uri.port_u16().unwrap_or(443), None).await?;
        let socket = dial_any(addresses).await?;
        let ca = trust.authorities.clone().map(CertificateList);
        let config = tls::for_servers(ca.as_ref(), tls::HTTP1)?;
        let secured = connect::secure(socket, &config, host.to_owned().try_into()?).await;
        secured.map_err(|error| anyhow!(tls::TlsFailure::of_server(&error).explain(tls::TlsPeer::OutsideServer)))
    }

    async fn locate(&self, host: &str, port: u16, trusted: Option<Vec<String>>) -> Result<Vec<SocketAddr>> {
        let Some((socket, trusted)) = self.0.clone().zip(trusted) else {
            return Ok(self.lookup(host).await?.into_iter().map(|address| SocketAddr::new(address, port)).collect());
        };
        let query = call::proxy::Locate { host: host.to_owned(), port, trusted };
        let found = tokio::task::spawn_blocking(move || ControlClient::connect(&socket)?.call(query)).await?;
        found.map_err(|error| anyhow!("{error}: {}", error.to_api().why))
    }

    pub(crate) async fn lookup(&self, host: &str) -> Result<Vec<IpAddr>> {
        if let Ok(address) = host.parse() {
            return Ok(vec![address]);
        }
        let Some(socket) = self.0.clone() else {
            return Ok(tokio::net::lookup_host((host, 0)).await?.map(|found| found.ip()).collect());
        };
        let host = host.to_owned();
        let found =
            tokio::task::spawn_blocking(move || ControlClient::connect(&socket)?.call(call::proxy::Lookup { host }))
                .await?;
        found.map_err(|error| anyhow!("{error}: {}", error.to_api().why))
    }
}

/// Connects to the first address that accepts.
async fn dial_any(addresses: Vec<SocketAddr>) -> Result<Socket> {
    let mut last_error = anyhow!("the name has no address");
    for address in addresses {
        match connect::dial(address).await {
            Ok(socket) => return Ok(socket),
            Err(error) => last_error = error.into(),
        }
    }
    Err(last_error)
}

/// The URL that a `Location` stands for (RFC 3986, section 5.2).
fn redirected(from: &Uri, location: &str) -> Result<Uri> {
    let scheme = from.scheme_str().unwrap_or_default();
    let authority = from.authority().context("the URL has no host")?;
    let directory = from.path().rsplit_once('/').unwrap_or_default().0;
    let text = match location.as_bytes() {
        [b'/', b'/', ..] => format!("{scheme}:{location}"),
        [b'/', ..] => format!("{scheme}://{authority}{location}"),
        _ if location.contains("://") => location.to_owned(),
        _ => format!("{scheme}://{authority}{directory}/{location}"),
    };

    let to: Uri = text.parse()?;
    ensure!([Some(scheme), Some("https")].contains(&to.scheme_str()), "the server has redirected to a URL without TLS");
    Ok(to)
}
