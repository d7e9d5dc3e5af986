//! A web server that sends each request back as the body of its response, and misbehaves on demand.
//!
//! A request's `X-Respond` headers become headers of the response. Its `X-Do` header, or else [`Backend::behave`], can be:
//!
//! | Value | Effect |
//! | --- | --- |
//! | a status | Responds with it. |
//! | `close`, `garbage` | Closes without a response, or after an invalid one. |
//! | `hold` | Responds after [`Backend::release`]. |
//! | `events` | Sends one event at once, and another after [`Backend::release`]. |
//!
//! Over HTTP/2 it knows only `hold`, and the body is the request's URL. It also speaks TLS, as `backend.test`.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::io::AsyncBufReadExt as _;
use tokio::sync::Notify;
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use super::{Message, Wire, until_idle};
use crate::socket::memory;
use crate::tls;

/// The certificate and the key of all backends.
pub(crate) static IDENTITY: LazyLock<rcgen::CertifiedKey<rcgen::KeyPair>> =
    LazyLock::new(|| rcgen::generate_simple_self_signed(["backend.test".to_owned()]).unwrap());

/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 22;

/// Makes a response's status and headers from the requests of its connection, of which the last is the current one.
type Script = fn(&[Message]) -> String;

pub(crate) struct Backend {
    /// Its instance id, which is also the `X-Instance` header of its responses.
    pub(crate) id: String,
    pub(crate) address: SocketAddr,
    server: Arc<Server>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Server {
    id: String,
    state: Mutex<State>,
    released: Notify,
}

#[derive(Default)]
struct State {
    behaviour: String,
    body: Option<String>,
    script: Option<Script>,
    requests: Vec<Message>,
    accepted: usize,
    closed: usize,
    server_name: Option<String>,
}

impl Backend {
    pub(crate) fn start(address: SocketAddr, id: String) -> Self {
        let server = Arc::new(Server { id: id.clone(), ..Server::default() });
        let mut listener = memory::listen(address);

        let accepting = Arc::clone(&server);
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Some(pipe) = listener.recv().await {
                connections.spawn(Arc::clone(&accepting).serve(Wire::new(pipe)));
            }
        });
        Self { id, address, server, task }
    }

    /// Treats all requests as if they had this `X-Do`.
    pub(crate) fn behave(&self, behaviour: &str) {
        self.server.state.lock().behaviour = behaviour.to_owned();
    }

    pub(crate) fn set_body(&self, body: String) {
        self.server.state.lock().body = Some(body);
    }

    pub(crate) fn set_script(&self, script: Script) {
        self.server.state.lock().script = Some(script);
    }

    pub(crate) fn release(&self) {
        self.server.released.notify_waiters();
    }

    /// Closes its port and its connections.
    pub(crate) async fn kill(&self) {
        self.task.abort();
        until_idle().await;
    }

    /// The number of requests that it has read whole.
    pub(crate) fn requests(&self) -> usize {
        self.server.state.lock().requests.len()
    }

    pub(crate) fn last_request(&self) -> Message {
        self.server.state.lock().requests.last().unwrap().clone()
    }

    /// The server name of its last TLS connection, which is empty if the client sent none.
    pub(crate) fn server_name(&self) -> Option<String> {
        self.server.state.lock().server_name.clone()
    }

    pub(crate) fn accepted_connections(&self) -> usize {
        self.server.state.lock().accepted
    }

    pub(crate) fn closed_connections(&self) -> usize {
        self.server.state.lock().closed
    }
}

impl Server {
    async fn serve(self: Arc<Self>, mut wire: Wire) {
        self.state.lock().accepted += 1;
        if wire.0.fill_buf().await.unwrap().starts_with(&[TLS_HANDSHAKE]) {
            let Some(secure) = self.accept_tls(wire).await else { return };
            wire = secure;
        }
        if wire.0.fill_buf().await.is_ok_and(|start| start.starts_with(b"PRI")) {
            self.serve_http2(wire).await;
        } else {
            self.serve_http1(wire).await;
        }
        self.state.lock().closed += 1;
    }

    async fn accept_tls(&self, wire: Wire) -> Option<Wire> {
        let key = IDENTITY.signing_key.serialize_der().try_into().unwrap();
        let config =
            tls::server_builder().with_no_client_auth().with_single_cert(vec![IDENTITY.cert.der().clone()], key);
        let mut config = config.unwrap();
        config.alpn_protocols = vec![tls::HTTP2.to_vec(), tls::HTTP1.to_vec()];

        let stream = TlsAcceptor::from(Arc::new(config)).accept(wire.0).await.ok()?;
        self.state.lock().server_name = Some(stream.get_ref().1.server_name().unwrap_or_default().to_owned());
        Some(Wire::new(stream))
    }

    async fn serve_http1(&self, mut wire: Wire) {
        let mut history = Vec::new();
        while let Some(request) = wire.read().await {
            self.state.lock().requests.push(request.clone());
            history.push(request.clone());
            let behaviour = match request.header("x-do") {
                "" => self.state.lock().behaviour.clone(),
                given => given.to_owned(),
            };

            match behaviour.as_str() {
                "close" => return,
                "garbage" => return wire.write("this is not HTTP\r\n\r\n").await,
                "" if request.header("upgrade") == "websocket" => return echo_websocket(wire).await,
                "events" => self.send_events(&mut wire, &request).await,
                "hold" => {
                    self.released.notified().await;
                    wire.write(self.response(200, &history)).await;
                }
                status => wire.write(self.response(status.parse().unwrap_or(200), &history)).await,
            }
        }
    }

    async fn serve_http2(self: &Arc<Self>, wire: Wire) {
        let service = service_fn(|request: Request<_>| {
            let server = Arc::clone(self);
            async move {
                if request.headers().get("x-do").is_some_and(|behaviour| behaviour == "hold") {
                    server.released.notified().await;
                }
                Ok::<_, Infallible>(Response::new(request.uri().to_string()))
            }
        });
        let _ = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(wire.0), service).await;
    }

    async fn send_events(&self, wire: &mut Wire, request: &Message) {
        wire.write("HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n").await;
        wire.write(format!("{}\r\n9\r\ndata: 1\n\n\r\n", self.headers(request))).await;
        self.released.notified().await;
        wire.write("9\r\ndata: 2\n\n\r\n0\r\n\r\n").await;
    }

    fn response(&self, status: u16, history: &[Message]) -> String {
        let state = self.state.lock();
        if let Some(script) = state.script {
            return format!("HTTP/1.1 {}\r\nContent-Length: 0\r\n\r\n", script(history));
        }

        let request = history.last().unwrap();
        let body = match &state.body {
            _ if status == 304 => String::new(),
            Some(body) => body.clone(),
            None => format!("{}{}", request.head, String::from_utf8_lossy(&request.body)),
        };
        format!("HTTP/1.1 {status} Any\r\nContent-Length: {}\r\n{}\r\n{body}", body.len(), self.headers(request))
    }

    fn headers(&self, request: &Message) -> String {
        let expected: String = request.headers("x-respond").into_iter().flat_map(|header| [header, "\r\n"]).collect();
        format!("X-Instance: {}\r\n{expected}", self.id)
    }
}

async fn echo_websocket(mut wire: Wire) {
    wire.write("HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n").await;
    let (mut reader, mut writer) = tokio::io::split(wire.0);
    let _ = tokio::io::copy(&mut reader, &mut writer).await;
}
