//! Serves `/healthz` and `/metrics`. Any pod can connect, so connections, their time and the work for them are bounded.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{poll_fn, ready};
use std::pin::Pin;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use crate::page::PrometheusPage;

/// One more connection closes the oldest, so idle clients cannot keep a probe out.
const MAX_CONNECTIONS: usize = 128;
/// Prometheus' default timeout for a scrape.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The least that hyper allows.
const BUFFER_BYTES: usize = 8192;
/// How long all clients get the same page.
const PAGE_LIFETIME: Duration = Duration::from_secs(1);
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Answers on the calling task, so `/healthz` fails when that task's thread hangs.
pub async fn serve(listener: TcpListener, render: impl Fn() -> PrometheusPage) -> Infallible {
    let responder = MonitoringHandler { render, cached: RefCell::default() };
    let mut connections = VecDeque::<Pin<Box<dyn Future<Output = ()> + '_>>>::new();
    loop {
        let accepted = poll_fn(|context| {
            connections.retain_mut(|connection| connection.as_mut().poll(context).is_pending());
            listener.poll_accept(context)
        });
        let Ok((stream, _)) = accepted.await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };

        if connections.len() == MAX_CONNECTIONS {
            connections.pop_front();
        }
        connections.push_back(Box::pin(responder.serve(stream)));
    }
}

struct MonitoringHandler<F> {
    render: F,
    cached: RefCell<Option<(Bytes, Instant)>>,
}

impl<F: Fn() -> PrometheusPage> MonitoringHandler<F> {
    async fn serve(&self, stream: TcpStream) {
        let service = service_fn(|request| ready(Ok::<_, Infallible>(self.respond(request.uri().path()))));
        let mut builder = http1::Builder::new();
        builder.keep_alive(false).half_close(true).max_buf_size(BUFFER_BYTES);

        // A client that is slow or gone needs no answer.
        let _ = timeout(CONNECTION_TIMEOUT, builder.serve_connection(TokioIo::new(stream), service)).await;
    }

    fn respond(&self, path: &str) -> Response<Full<Bytes>> {
        let (status, body) = match path {
            "/healthz" => (StatusCode::OK, "ok\n".into()),
            "/metrics" => (StatusCode::OK, self.page()),
            _ => (StatusCode::NOT_FOUND, "this port has only /healthz and /metrics\n".into()),
        };

        let mut response = Response::new(Full::new(body));
        *response.status_mut() = status;
        let content_type = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
        response.headers_mut().insert(CONTENT_TYPE, content_type);
        response
    }

    fn page(&self) -> Bytes {
        let mut cached = self.cached.borrow_mut();
        cached.take_if(|(_, rendered)| rendered.elapsed() >= PAGE_LIFETIME);
        let (page, _) = cached.get_or_insert_with(|| ((self.render)().into_text().into(), Instant::now()));
        page.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn idle_clients_keep_no_probe_or_scrape_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let value = Cell::new(1);
        let render = || {
            let mut page = PrometheusPage::default();
            page.gauge("a", "A.").sample(&[], value.get());
            page
        };
        let get = async |path: &str| {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            response
        };

        let clients = async {
            let mut idle = Vec::new();
            for _ in 0..MAX_CONNECTIONS {
                idle.push(TcpStream::connect(address).await.unwrap());
            }
            assert!(get("/healthz").await.starts_with("HTTP/1.1 200"));
            assert!(timeout(CONNECTION_TIMEOUT / 2, idle[0].read_u8()).await.unwrap().is_err());

            assert!(get("/").await.starts_with("HTTP/1.1 404"));
            assert!(get("/metrics?x").await.ends_with("\na 1\n"));
            value.set(2);
            sleep(PAGE_LIFETIME).await;
            assert!(get("/metrics").await.ends_with("\na 2\n"));
        };
        tokio::select! {
            never = serve(listener, render) => match never {},
            () = clients => {}
        }
    }
}
