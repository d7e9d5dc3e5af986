//! An instance that a test plays step by step.

use bytes::Bytes;
use h2::server::SendResponse;
use tokio::io::DuplexStream;
use tokio::sync::mpsc::{self, UnboundedReceiver};

use super::{Proxy, Wire};
use crate::socket::memory;

pub(crate) struct Listener(UnboundedReceiver<DuplexStream>);

impl Proxy {
    pub(crate) fn add_listener(&mut self, service: &str) -> Listener {
        Listener(memory::listen(self.add_backend(service).address))
    }
}

impl Listener {
    pub(crate) async fn accept(&mut self) -> Wire {
        match self.0.recv().await {
            Some(pipe) => Wire::new(pipe),
            // The test has moved on to another network.
            None => std::future::pending().await,
        }
    }

    /// Accepts connections of HTTP/2, and returns the streams of all of them.
    pub(crate) fn speak_http2(mut self, max_streams: u32) -> UnboundedReceiver<SendResponse<Bytes>> {
        let (sender, streams) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(pipe) = self.0.recv().await {
                let sender = sender.clone();
                let handshake = h2::server::Builder::new().max_concurrent_streams(max_streams).handshake(pipe);
                tokio::spawn(async move {
                    let mut connection = handshake.await.unwrap();
                    while let Some(Ok((_, responder))) = connection.accept().await {
                        let _ = sender.send(responder);
                    }
                });
            }
        });
        streams
    }
}
