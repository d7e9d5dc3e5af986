//! Plays a script on a direct connection and through the proxy, and compares the transcripts.
//!
//! Over HTTP/1.1 the exchanges follow each other, on one connection where they can. Over HTTP/2 they overlap.

use std::rc::Rc;

use tokio::io::{AsyncBufReadExt as _, DuplexStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::{JoinSet, LocalSet, spawn_local};

use super::difference::AllowedDifference;
use super::peers::ExchangePeers;
use super::script::{ExchangeScenario, INDEX_HEADER, MessageHead, ScriptedExchange};
use super::setup::{HttpVersions, TestDeployment, TestSetup};
use super::transcript::Transcript;
use super::transport::MessageReceiver as _;
use super::{http1, http2};
use crate::socket::memory;
use crate::testing::{Wire, sleep_secs};

/// One proxy serves all scripts of a test, because a proxy is never freed.
pub(super) struct ScriptComparison {
    setup: TestSetup,
    deployment: TestDeployment,
    runtime: Runtime,
}

impl ScriptComparison {
    /// Starts the proxy, with further keys of its rule in TOML.
    pub(super) fn start(setup: TestSetup, keys: &str) -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let deployment = runtime.block_on(async { TestDeployment::start(setup, keys) });
        Self { setup, deployment, runtime }
    }

    /// Describes the first exchange that differs by more than is allowed; empty if there is none.
    pub(super) fn diff(&self, script: &[ScriptedExchange]) -> String {
        let address = self.deployment.backend.address;
        let all_direct = self.play(script, async || Wire::new(memory::connect(address).await.unwrap()));
        let all_proxied = self.play(script, async || self.deployment.connect());

        for (index, (mut direct, mut proxied)) in all_direct.into_iter().zip(all_proxied).enumerate() {
            assert_follows_script(&direct, &script[index]);
            for difference in AllowedDifference::ALL {
                difference.erase(self.setup, &script[index].scenario, &mut direct, &mut proxied);
            }

            let lines = direct.diff(&proxied);
            if !lines.is_empty() {
                return format!("exchange {index}\n{}", lines.join("\n"));
            }
        }
        String::new()
    }

    fn play(&self, script: &[ScriptedExchange], connect: impl AsyncFn() -> Wire) -> Vec<Transcript> {
        LocalSet::new().block_on(&self.runtime, async {
            // The proxy first notices that the connections of the last script are gone.
            sleep_secs(1).await;

            let all_peers: Rc<[ExchangePeers]> = script.iter().cloned().map(ExchangePeers::new).collect();
            spawn_local(accept(memory::listen(self.deployment.backend.address), Rc::clone(&all_peers)));

            match self.setup.protocols {
                HttpVersions::Http1 => call_http1(connect, &all_peers).await,
                HttpVersions::Http2 | HttpVersions::Http2ToHttp1 => call_http2(connect().await, &all_peers).await,
            }
            all_peers.iter().map(|peers| peers.transcript.take()).collect()
        })
    }
}

/// Checks the test's own client and server. Two transcripts would also be equal if nothing had arrived in either.
fn assert_follows_script(direct: &Transcript, exchange: &ScriptedExchange) {
    assert_eq!(direct.requests.len(), 1);
    let request = &direct.requests[0];
    assert_eq!(request.head.line, exchange.request.head.line);

    let mut bodies = Vec::new();
    if !matches!(exchange.scenario, ExchangeScenario::ExpectRefused | ExchangeScenario::EarlyResponse) {
        bodies.push((request, &exchange.request.body));
    }
    if !matches!(exchange.scenario, ExchangeScenario::CutRequest | ExchangeScenario::FireAndForget) {
        bodies.push((direct.response.as_ref().unwrap(), &exchange.response.body));
    }

    for (received, sent) in bodies {
        assert_eq!(received.failure.is_some(), sent.is_cut, "{:?} without a proxy", received.failure);
        assert_eq!(received.trailers.len(), sent.trailers.len());
        assert!(received.body == sent.content(), "a body has changed without a proxy");
    }
}

/// Like a simple client, this does not check whether a connection is still open before it uses it again.
async fn call_http1(connect: impl AsyncFn() -> Wire, all_peers: &[ExchangePeers]) {
    let mut idle = None;
    for peers in all_peers {
        let mut connection = match idle.take() {
            Some(connection) => connection,
            None => http1::RawHttp1::new(connect().await),
        };

        let request = &peers.exchange.request.head;
        connection.reader.follows_head_request = request.is_head_request();
        peers.play_client(&mut connection.writer, &mut connection.reader).await;

        let is_told_to_close = peers.transcript.borrow().response.iter().any(|response| says_close(&response.head));
        if peers.exchange.keeps_connection() && !says_close(request) && !is_told_to_close {
            idle = Some(connection);
        } else {
            drop(connection);
        }
        peers.until_served().await;
    }
}

async fn call_http2(wire: Wire, all_peers: &Rc<[ExchangePeers]>) {
    let mut builder = h2::client::Builder::new();
    builder.initial_connection_window_size(http2::CONNECTION_WINDOW_BYTES);
    let (requests, connection) = builder.handshake(wire.0).await.unwrap();
    spawn_local(connection);

    let mut streams = JoinSet::new();
    for index in 0..all_peers.len() {
        let all_peers = Rc::clone(all_peers);
        let (mut writer, mut reader) = http2::client_stream(requests.clone());
        streams.spawn_local(async move {
            all_peers[index].play_client(&mut writer, &mut reader).await;
            all_peers[index].until_served().await;
        });
    }
    streams.join_all().await;
}

async fn accept(mut listener: UnboundedReceiver<DuplexStream>, all_peers: Rc<[ExchangePeers]>) {
    while let Some(pipe) = listener.recv().await {
        spawn_local(serve(Wire::new(pipe), Rc::clone(&all_peers)));
    }
}

async fn serve(mut wire: Wire, all_peers: Rc<[ExchangePeers]>) {
    if wire.0.fill_buf().await.unwrap().starts_with(b"PRI ") {
        serve_http2(wire, all_peers).await;
    } else {
        serve_http1(wire, &all_peers).await;
    }
}

async fn serve_http1(wire: Wire, all_peers: &[ExchangePeers]) {
    let http1::RawHttp1 { mut reader, mut writer } = http1::RawHttp1::new(wire);
    while let Ok(head) = reader.head().await {
        let peers = &all_peers[head.number(INDEX_HEADER).unwrap()];
        let exchange = &peers.exchange;
        let is_last = says_close(&head)
            || says_close(&exchange.response.head)
            || matches!(
                exchange.scenario,
                ExchangeScenario::CutRequest | ExchangeScenario::CutResponse | ExchangeScenario::Upgrade
            );

        peers.play_server(head, &mut writer, &mut reader).await;
        if is_last {
            return;
        }
    }
}

async fn serve_http2(wire: Wire, all_peers: Rc<[ExchangePeers]>) {
    let mut builder = h2::server::Builder::new();
    builder.initial_connection_window_size(http2::CONNECTION_WINDOW_BYTES);
    let Ok(mut connection) = builder.handshake(wire.0).await else { return };

    while let Some(Ok((request, responder))) = connection.accept().await {
        let all_peers = Rc::clone(&all_peers);
        let (mut writer, mut reader) = http2::server_stream(request, responder);
        spawn_local(async move {
            let head = reader.head().await.unwrap();
            all_peers[head.number(INDEX_HEADER).unwrap()].play_server(head, &mut writer, &mut reader).await;
        });
    }
}

fn says_close(head: &MessageHead) -> bool {
    head.has_token("connection", "close")
}
