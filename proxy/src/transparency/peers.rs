//! The client's and the server's part in one exchange, over either version of HTTP.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use tokio::sync::RwLock;
use tokio::time::{Instant, timeout};

use super::script::{ExchangeScenario, Framing, MessageHead, ScriptedBody, ScriptedExchange, ScriptedMessage};
use super::transcript::{RecordedMessage, Transcript};
use super::transport::{BodyChunk, MessageReceiver, MessageSender, ReceiveFailure};
use crate::testing::{sleep_secs, until_idle};

/// Longer than all pauses of an exchange together.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(900);

/// Both ends of an exchange, with the transcript that they write together.
pub(super) struct ExchangePeers {
    pub(super) exchange: ScriptedExchange,
    pub(super) transcript: RefCell<Transcript>,
    started: Cell<Instant>,
    /// Locked for reading while the server plays its part.
    serving: RwLock<()>,
}

impl ExchangePeers {
    pub(super) fn new(exchange: ScriptedExchange) -> Self {
        Self { exchange, transcript: RefCell::default(), started: Cell::new(Instant::now()), serving: RwLock::new(()) }
    }

    pub(super) async fn play_client(&self, sender: &mut impl MessageSender, receiver: &mut impl MessageReceiver) {
        let request = &self.exchange.request;
        pause(request.pause_secs).await;
        self.started.set(Instant::now());
        sender.head(&request.head, request.body.framing).await;

        match self.exchange.scenario {
            ExchangeScenario::CutRequest | ExchangeScenario::FireAndForget => send_body(sender, &request.body).await,
            ExchangeScenario::HalfClose => {
                send_body(sender, &request.body).await;
                sender.close().await;
                self.receive_response(receiver).await;
            }
            ExchangeScenario::ExpectAccepted | ExchangeScenario::ExpectRefused => {
                let response = self.receive_head_with(receiver, |status| status == 100 || status >= 200).await;
                if response.head.status() == Some(100) {
                    self.transcript.borrow_mut().interim.push(response);
                    tokio::join!(send_body(sender, &request.body), self.receive_response(receiver));
                } else {
                    self.receive_response_body(receiver, response).await;
                }
            }
            ExchangeScenario::Upgrade => {
                let response = self.receive_head_with(receiver, |status| status == 101 || status >= 200).await;
                receiver.switch_protocols();
                tokio::join!(send_body(sender, &request.body), self.receive_response_body(receiver, response));
            }
            ExchangeScenario::Plain
            | ExchangeScenario::SlowReaders { .. }
            | ExchangeScenario::ExpectIgnored
            | ExchangeScenario::Duplex
            | ExchangeScenario::EarlyResponse
            | ExchangeScenario::CutResponse => {
                tokio::join!(send_body(sender, &request.body), self.receive_response(receiver));
            }
        }
    }

    /// Plays the server's part, from the moment at which it has read the request's head.
    pub(super) async fn play_server(
        &self,
        head: MessageHead,
        sender: &mut impl MessageSender,
        receiver: &mut impl MessageReceiver,
    ) {
        let _serving = self.serving.read().await;
        let ScriptedExchange { scenario, interim, response, .. } = &self.exchange;
        let mut request = self.note_head(Ok(head));

        for head in interim {
            sender.head(head, Framing::NoBody).await;
        }
        if *scenario == ExchangeScenario::ExpectAccepted {
            pause(response.pause_secs).await;
            sender.head(&MessageHead::new("100 Continue"), Framing::NoBody).await;
        }
        if *scenario == ExchangeScenario::Upgrade {
            receiver.switch_protocols();
        }

        match scenario {
            ExchangeScenario::ExpectRefused | ExchangeScenario::EarlyResponse => send_response(sender, response).await,
            ExchangeScenario::Duplex | ExchangeScenario::Upgrade => {
                tokio::join!(send_response(sender, response), self.receive_body(receiver, &mut request));
            }
            ExchangeScenario::CutRequest => self.receive_body(receiver, &mut request).await,
            ExchangeScenario::Plain
            | ExchangeScenario::SlowReaders { .. }
            | ExchangeScenario::ExpectAccepted
            | ExchangeScenario::ExpectIgnored
            | ExchangeScenario::CutResponse
            | ExchangeScenario::HalfClose
            | ExchangeScenario::FireAndForget => {
                self.receive_body(receiver, &mut request).await;
                send_response(sender, response).await;
            }
        }
        self.transcript.borrow_mut().requests.push(request);
    }

    /// Waits until the server has played its part, if the request has reached it.
    pub(super) async fn until_served(&self) {
        until_idle().await;
        drop(self.serving.write().await);
    }

    async fn receive_response(&self, receiver: &mut impl MessageReceiver) {
        let response = self.receive_head_with(receiver, |status| status >= 200).await;
        self.receive_response_body(receiver, response).await;
    }

    /// Waits for a response with an awaited status, and notes those before it as interim.
    async fn receive_head_with(
        &self,
        receiver: &mut impl MessageReceiver,
        is_awaited: fn(u16) -> bool,
    ) -> RecordedMessage {
        loop {
            let response = self.note_head(with_timeout(receiver.head()).await);
            if response.head.status().is_none_or(is_awaited) {
                return response;
            }
            self.transcript.borrow_mut().interim.push(response);
        }
    }

    async fn receive_response_body(&self, receiver: &mut impl MessageReceiver, mut response: RecordedMessage) {
        if response.failure.is_none() {
            self.receive_body(receiver, &mut response).await;
        }
        self.transcript.borrow_mut().response = Some(response);
    }

    async fn receive_body(&self, receiver: &mut impl MessageReceiver, message: &mut RecordedMessage) {
        if let ExchangeScenario::SlowReaders { pause_secs } = self.exchange.scenario {
            pause(pause_secs).await;
        }

        message.failure = loop {
            match with_timeout(receiver.next()).await {
                Ok(BodyChunk::Data(data)) if data.is_empty() => {}
                Ok(BodyChunk::Data(data)) => {
                    *message.arrivals.entry(self.elapsed_secs()).or_default() += data.len();
                    message.body.extend_from_slice(&data);
                }
                Ok(BodyChunk::End { trailers }) => {
                    message.trailers = trailers;
                    break None;
                }
                Err(failure) => break Some(failure),
            }
        };
        message.end_secs = self.elapsed_secs();
    }

    fn note_head(&self, head: Result<MessageHead, ReceiveFailure>) -> RecordedMessage {
        let now = RecordedMessage {
            head_secs: self.elapsed_secs(),
            end_secs: self.elapsed_secs(),
            ..RecordedMessage::default()
        };
        match head {
            Ok(head) => RecordedMessage { head, ..now },
            Err(failure) => RecordedMessage { failure: Some(failure), ..now },
        }
    }

    fn elapsed_secs(&self) -> u64 {
        self.started.get().elapsed().as_secs()
    }
}

async fn send_response(sender: &mut impl MessageSender, response: &ScriptedMessage) {
    pause(response.pause_secs).await;
    sender.head(&response.head, response.body.framing).await;
    send_body(sender, &response.body).await;
}

async fn send_body(sender: &mut impl MessageSender, body: &ScriptedBody) {
    let sending = async {
        let mut content = body.content();
        for part in &body.parts {
            pause(part.pause_secs).await;
            sender.data(content.split_to(part.length)).await;
        }

        if body.is_cut {
            // A reset discards the bytes that are still on their way, even without a proxy.
            pause(1).await;
            sender.close().await;
        } else if body.framing != Framing::NoBody {
            sender.finish(&body.trailers).await;
        }
    };
    let _ = timeout(EXCHANGE_TIMEOUT, sending).await;
}

/// Without a pause the task does not yield, so that the proxy gets two writes in one read.
async fn pause(seconds: u64) {
    if seconds > 0 {
        sleep_secs(seconds).await;
    }
}

async fn with_timeout<T>(receiving: impl Future<Output = Result<T, ReceiveFailure>>) -> Result<T, ReceiveFailure> {
    timeout(EXCHANGE_TIMEOUT, receiving).await.unwrap_or(Err(ReceiveFailure::Stalled))
}
