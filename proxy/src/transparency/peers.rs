//! The client's and the server's part in one exchange, over either version of HTTP.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use tokio::sync::RwLock;
use tokio::time::{Instant, timeout};

use super::script::{Body, Course, Exchange, Framing, Head, Message};
use super::transcript::{Received, Transcript};
use super::transport::{BodyChunk, Failure, Receiver, Sender};
use crate::testing::{sleep_secs, until_idle};

/// Longer than all pauses of an exchange together.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(900);

/// Both ends of an exchange, with the transcript that they write together.
pub(super) struct Peers {
    pub(super) exchange: Exchange,
    pub(super) transcript: RefCell<Transcript>,
    started: Cell<Instant>,
    /// Locked for reading while the server plays its part.
    serving: RwLock<()>,
}

impl Peers {
    pub(super) fn new(exchange: Exchange) -> Self {
        Self { exchange, transcript: RefCell::default(), started: Cell::new(Instant::now()), serving: RwLock::new(()) }
    }

    pub(super) async fn play_client(&self, sender: &mut impl Sender, receiver: &mut impl Receiver) {
        let request = &self.exchange.request;
        pause(request.pause_secs).await;
        self.started.set(Instant::now());
        sender.head(&request.head, request.body.framing).await;

        match self.exchange.scenario {
            Course::CutRequest | Course::FireAndForget => send_body(sender, &request.body).await,
            Course::HalfClose => {
                send_body(sender, &request.body).await;
                sender.close().await;
                self.receive_response(receiver).await;
            }
            Course::ExpectAccepted | Course::ExpectRefused => {
                let response = self.receive_head_with(receiver, |status| status == 100 || status >= 200).await;
                if response.head.status() == Some(100) {
                    self.transcript.borrow_mut().interim.push(response);
                    tokio::join!(send_body(sender, &request.body), self.receive_response(receiver));
                } else {
                    self.receive_response_body(receiver, response).await;
                }
            }
            Course::Upgrade => {
                let response = self.receive_head_with(receiver, |status| status == 101 || status >= 200).await;
                receiver.switch_protocols();
                tokio::join!(send_body(sender, &request.body), self.receive_response_body(receiver, response));
            }
            Course::Plain
            | Course::SlowReaders { .. }
            | Course::ExpectIgnored
            | Course::Duplex
            | Course::EarlyResponse
            | Course::CutResponse => {
                tokio::join!(send_body(sender, &request.body), self.receive_response(receiver));
            }
        }
    }

    /// Plays the server's part, from the moment at which it has read the request's head.
    pub(super) async fn play_server(&self, head: Head, sender: &mut impl Sender, receiver: &mut impl Receiver) {
        let _serving = self.serving.read().await;
        let Exchange { scenario, interim, response, .. } = &self.exchange;
        let mut request = self.note_head(Ok(head));

        for head in interim {
            sender.head(head, Framing::NoBody).await;
        }
        if *scenario == Course::ExpectAccepted {
            pause(response.pause_secs).await;
            sender.head(&Head::new("100 Continue"), Framing::NoBody).await;
        }
        if *scenario == Course::Upgrade {
            receiver.switch_protocols();
        }

        match scenario {
            Course::ExpectRefused | Course::EarlyResponse => send_response(sender, response).await,
            Course::Duplex | Course::Upgrade => {
                tokio::join!(send_response(sender, response), self.receive_body(receiver, &mut request));
            }
            Course::CutRequest => self.receive_body(receiver, &mut request).await,
            Course::Plain
            | Course::SlowReaders { .. }
            | Course::ExpectAccepted
            | Course::ExpectIgnored
            | Course::CutResponse
            | Course::HalfClose
            | Course::FireAndForget => {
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

    async fn receive_response(&self, receiver: &mut impl Receiver) {
        let response = self.receive_head_with(receiver, |status| status >= 200).await;
        self.receive_response_body(receiver, response).await;
    }

    /// Waits for a response with an awaited status, and notes those before it as interim.
    async fn receive_head_with(&self, receiver: &mut impl Receiver, is_awaited: fn(u16) -> bool) -> Received {
        loop {
            let response = self.note_head(with_timeout(receiver.head()).await);
            if response.head.status().is_none_or(is_awaited) {
                return response;
            }
            self.transcript.borrow_mut().interim.push(response);
        }
    }

    async fn receive_response_body(&self, receiver: &mut impl Receiver, mut response: Received) {
        if response.failure.is_none() {
            self.receive_body(receiver, &mut response).await;
        }
        self.transcript.borrow_mut().response = Some(response);
    }

    async fn receive_body(&self, receiver: &mut impl Receiver, message: &mut Received) {
        if let Course::SlowReaders { pause_secs } = self.exchange.scenario {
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

    fn note_head(&self, head: Result<Head, Failure>) -> Received {
        let now = Received { head_secs: self.elapsed_secs(), end_secs: self.elapsed_secs(), ..Received::default() };
        match head {
            Ok(head) => Received { head, ..now },
            Err(failure) => Received { failure: Some(failure), ..now },
        }
    }

    fn elapsed_secs(&self) -> u64 {
        self.started.get().elapsed().as_secs()
    }
}

async fn send_response(sender: &mut impl Sender, response: &Message) {
    pause(response.pause_secs).await;
    sender.head(&response.head, response.body.framing).await;
    send_body(sender, &response.body).await;
}

async fn send_body(sender: &mut impl Sender, body: &Body) {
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

async fn with_timeout<T>(receiving: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    timeout(EXCHANGE_TIMEOUT, receiving).await.unwrap_or(Err(Failure::Stalled))
}
