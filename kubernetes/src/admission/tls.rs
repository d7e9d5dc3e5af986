//! The connection between a node and the issuer: one request and one response over TLS 1.3, each a length and JSON.
//!
//! The issuer makes a certificate at every start. A node trusts only that one, which it has from the API server.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{IssuerConfigMap, NodeJoinRequest, NodeJoinResponse};

/// The name in the issuer's certificate.
const SERVER_NAME: &str = "overlay-issuer";
/// The longest message. A token has about 1,300 bytes.
const MAX_MESSAGE_BYTES: u32 = 16 * 1024;
/// How long connecting, the handshake and the request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the response may take. It needs several requests to the API server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The most connections at a time, from all addresses of Nodes and from one address. Further ones are closed at once.
const MAX_CONNECTIONS: (usize, usize) = (128, 4);
/// The most connections at a time from all other addresses. A node behind a NAT or with several links may have one of those.
const MAX_NON_NODE_CONNECTIONS: usize = 32;
/// The minimum time that a connection holds its slot, which limits the token reviews that one address can cause.
const MIN_SLOT_HOLD: Duration = Duration::from_millis(250);

/// The issuer's end.
pub(crate) struct AdmissionServer {
    acceptor: TlsAcceptor,
    /// Its certificate, in DER.
    pub(crate) certificate: Vec<u8>,
}

impl AdmissionServer {
    /// Makes a key and a certificate.
    ///
    /// # Errors
    /// When the system gives no randomness.
    pub(crate) fn new() -> anyhow::Result<Self> {
        let made = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()])?;
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key.into())?;
        Ok(Self { acceptor: Arc::new(config).into(), certificate: made.cert.der().to_vec() })
    }

    /// Answers requests for ever. Some capacity is reserved for the addresses of Nodes.
    pub(crate) async fn serve<F>(
        &self,
        listener: TcpListener,
        is_node: impl Fn(IpAddr) -> bool,
        answer: impl Fn(NodeJoinRequest) -> F + Clone + Send + 'static,
    ) where
        F: Future<Output = NodeJoinResponse> + Send,
    {
        let mut connections = JoinSet::new();
        let mut sources: BTreeMap<tokio::task::Id, (IpAddr, bool)> = BTreeMap::new();
        loop {
            let accepted = listener.accept().await;
            while let Some(ended) = connections.try_join_next_with_id() {
                sources.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
            }
            let Ok((stream, from)) = accepted else {
                sleep(MIN_SLOT_HOLD).await;
                continue;
            };
            let address = from.ip().to_canonical();
            let is_known = is_node(address);
            let of_source = sources.values().filter(|(other, _)| *other == address).count();
            let of_kind = sources.values().filter(|(_, was_known)| *was_known == is_known).count();
            let capacity = if is_known { MAX_CONNECTIONS.0 } else { MAX_NON_NODE_CONNECTIONS };
            if of_kind >= capacity || of_source >= MAX_CONNECTIONS.1 {
                continue;
            }
            let (acceptor, answer) = (self.acceptor.clone(), answer.clone());
            let task = connections.spawn(async move {
                let stay = Instant::now() + MIN_SLOT_HOLD;
                if let Err(error) = serve_connection(acceptor, stream, answer).await {
                    tracing::debug!(%from, %error, "a connection ended early");
                }
                sleep_until(stay).await;
            });
            sources.insert(task.id(), (address, is_known));
        }
    }
}

/// Asks the issuer. The request is sent only to the owner of the published certificate.
///
/// # Errors
/// When the issuer cannot be reached, shows another certificate, or does not answer in time.
pub(crate) async fn ask(issuer: &IssuerConfigMap, request: &NodeJoinRequest) -> io::Result<NodeJoinResponse> {
    let mut roots = RootCertStore::empty();
    roots.add(issuer.certificate.clone().into()).map_err(io::Error::other)?;
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    let asking = async {
        let stream = TcpStream::connect(issuer.address).await?;
        stream.set_nodelay(true)?;
        let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        send(&mut stream, request).await.map(|()| stream)
    };
    let mut stream = timeout(REQUEST_TIMEOUT, asking).await??;
    timeout(RESPONSE_TIMEOUT, receive(&mut stream)).await?
}

#[expect(
    deprecated,
    reason = "it lacks post-quantum key exchange, but the tokens that it carries expire within minutes"
)]
pub(crate) fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

async fn serve_connection<F>(
    acceptor: TlsAcceptor,
    stream: TcpStream,
    answer: impl FnOnce(NodeJoinRequest) -> F,
) -> io::Result<()>
where
    F: Future<Output = NodeJoinResponse>,
{
    stream.set_nodelay(true)?;
    let asking = async {
        let mut stream = acceptor.accept(stream).await?;
        receive(&mut stream).await.map(|request| (stream, request))
    };
    let (mut stream, request) = timeout(REQUEST_TIMEOUT, asking).await??;
    let answering = async {
        send(&mut stream, &answer(request).await).await?;
        stream.shutdown().await
    };
    timeout(RESPONSE_TIMEOUT, answering).await?
}

/// Sends one message: a length and JSON.
pub(crate) async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let body = serde_json::to_vec(message)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &body].concat()).await?;
    stream.flush().await
}

/// Receives a short message.
pub(crate) async fn receive<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    receive_at_most(stream, MAX_MESSAGE_BYTES as usize).await
}

pub(crate) async fn receive_at_most<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    most_bytes: usize,
) -> io::Result<T> {
    let length = stream.read_u32().await? as usize;
    if length > most_bytes {
        return Err(io::Error::other(format!("a message of {length} bytes is too long")));
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    Ok(serde_json::from_slice(&body)?)
}

#[cfg(test)]
mod tests {
    use overlay_control::api::SecretText;

    use super::*;

    /// Starts an issuer on loopback that invites everybody with the token they sent. Only 127.0.0.1 is a Node.
    async fn issuer() -> IssuerConfigMap {
        let (server, listener) = (AdmissionServer::new().unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let (address, certificate) = (listener.local_addr().unwrap(), server.certificate.clone());
        let echo = |request: NodeJoinRequest| async {
            NodeJoinResponse::Invitation { token: request.token, subnets: Vec::new() }
        };
        tokio::spawn(async move { server.serve(listener, |source| source == address.ip(), echo).await });
        IssuerConfigMap { address, certificate, host: None, authorities: Vec::new() }
    }

    fn request(bytes: usize) -> NodeJoinRequest {
        NodeJoinRequest { token: SecretText::new("t".repeat(bytes)), host: None }
    }

    #[tokio::test]
    async fn only_the_published_certificate_is_trusted() {
        let issuer = issuer().await;
        let answer = ask(&issuer, &request(5)).await.unwrap();
        assert_eq!(answer, NodeJoinResponse::Invitation { token: request(5).token, subnets: Vec::new() });
        let other = IssuerConfigMap { certificate: AdmissionServer::new().unwrap().certificate, ..issuer };
        assert!(ask(&other, &request(5)).await.unwrap_err().to_string().contains("certificate"));
    }

    #[tokio::test]
    async fn long_question_gets_no_answer() {
        assert!(ask(&issuer().await, &request(MAX_MESSAGE_BYTES as usize)).await.is_err());
    }

    #[tokio::test]
    async fn address_with_too_many_connections_is_turned_away_until_they_end() {
        let issuer = issuer().await;
        let mut idle = Vec::new();
        for _ in 0..MAX_CONNECTIONS.1 {
            idle.push(TcpStream::connect(issuer.address).await.unwrap());
        }
        assert!(ask(&issuer, &request(5)).await.is_err());
        drop(idle);
        let again = async {
            while ask(&issuer, &request(5)).await.is_err() {
                sleep(MIN_SLOT_HOLD).await;
            }
        };
        timeout(RESPONSE_TIMEOUT, again).await.unwrap();
    }

    #[tokio::test]
    async fn strangers_leave_room_for_nodes() {
        let issuer = issuer().await;
        let mut idle = Vec::new();
        for n in 0..MAX_CONNECTIONS.0 {
            let (socket, last) =
                (tokio::net::TcpSocket::new_v4().unwrap(), u8::try_from(n / MAX_CONNECTIONS.1).unwrap());
            socket.bind(([127, 0, 1, last + 1], 0).into()).unwrap();
            idle.push(socket.connect(issuer.address).await.unwrap());
        }
        ask(&issuer, &request(5)).await.unwrap();
    }
}
