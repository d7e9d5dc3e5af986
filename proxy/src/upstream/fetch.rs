//! The proxy's own requests to servers outside: ACME authorities, issuers of tokens, and collectors of spans.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::header::{self, HeaderValue};
use hyper::{Request, Response, Uri};
use overlay_control::Client;
use overlay_control::api::call;
use overlay_routes::values::Certificates;
use tokio::time::timeout;

use super::connect;
use super::upload::Payload;
use crate::stream::Stream;
use crate::tls;

const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_BODY_BYTES: usize = 1 << 20;
const USER_AGENT: &str = concat!("overlay-proxy/", env!("CARGO_PKG_VERSION"));

/// A client that has the daemon at this socket look names up. Without one it uses the system's resolver.
#[derive(Debug)]
pub(crate) struct Fetcher(pub(crate) Option<PathBuf>);

impl Fetcher {
    /// Sends one request on a connection of its own.
    pub(crate) async fn fetch(&self, request: Request<Bytes>, ca: Option<&Certificates>) -> Result<Response<Bytes>> {
        let authority = request.uri().authority().context("the URL has no host")?.clone();
        let answer = timeout(TIMEOUT, self.exchange(request, ca))
            .await
            .unwrap_or_else(|_| Err(anyhow!("no answer within {TIMEOUT:?}")));
        answer.map_err(|error| anyhow!("{authority}: {error:#}"))
    }

    async fn exchange(&self, mut request: Request<Bytes>, ca: Option<&Certificates>) -> Result<Response<Bytes>> {
        let uri = std::mem::take(request.uri_mut());
        let (host, is_secure) =
            (uri.host().unwrap_or_default().trim_matches(['[', ']']), uri.scheme_str() == Some("https"));
        let mut connected = Err(anyhow!("the name has no address"));
        for address in self.lookup(host).await? {
            connected = connect::dial((address, uri.port_u16().unwrap_or(if is_secure { 443 } else { 80 })).into())
                .await
                .map_err(Into::into);
            if connected.is_ok() {
                break;
            }
        }
        let stream = match is_secure {
            true => {
                connect::secure(connected?, &tls::for_servers(ca, tls::HTTP1)?, host.to_owned().try_into()?).await?
            }
            false => Stream::Plain(connected?, Bytes::new()),
        };
        *request.uri_mut() = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        request.headers_mut().insert(header::HOST, uri.authority().map_or("", |it| it.as_str()).try_into()?);
        request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
        let mut sender = connect::speak_http1(stream).await?;
        let (head, body) = sender.send_request(request.map(Payload::Whole)).await?.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES).collect().await.map_err(|error| anyhow!("{error}"))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    async fn lookup(&self, host: &str) -> Result<Vec<IpAddr>> {
        if let Ok(address) = host.parse() {
            return Ok(vec![address]);
        }
        let Some(socket) = self.0.clone() else {
            return Ok(tokio::net::lookup_host((host, 0)).await?.map(|found| found.ip()).collect());
        };
        let host = host.to_owned();
        let found =
            tokio::task::spawn_blocking(move || Client::connect(&socket)?.call(call::proxy::Lookup { host })).await?;
        found.map_err(|error| anyhow!("{error}: {}", error.to_api().why))
    }
}
