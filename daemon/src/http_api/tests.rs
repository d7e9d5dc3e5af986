//! The server below the routes, against what clients and attackers send.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Bytes;
use axum::routing::{get, put};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::caller::{ApiClient, HostUser, WriteScope};
use super::listener::{HttpListener, per_client};
use super::memory::MemoryBudget;
use super::server::{HttpServer, ListenerLimits, guarded};
use super::*;
use crate::control_socket::access::AccessLevel;
use crate::process::shutdown::ShutdownMode;

/// Memory for large bodies and answers: two at once are too many.
const MEMORY: usize = 1024 * 1024;
/// More than the kernel keeps for a connection.
const LARGE: usize = 64 * 1024 * 1024;
/// How long to wait for something that must happen.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A deadline that no test reaches.
const NEVER: Duration = Duration::from_secs(3600);

/// Serves a page, one that takes bodies, a large one and one that never answers; does some work, and ends.
fn with_server<T>(limits: ListenerLimits, work: impl AsyncFnOnce(SocketAddr, Arc<HttpMetrics>) -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let metrics = Arc::new(HttpMetrics::default());
        let never = {
            let metrics = Arc::clone(&metrics);
            async move || {
                metrics.waiting.fetch_add(1, Relaxed);
                let _end = Ending(metrics);
                std::future::pending::<()>().await;
            }
        };
        let router = Router::new()
            .route("/page", get(async || "page"))
            .route("/eureka/body", put(length).get(length).post(async || "taken"))
            .route("/large", get(async || vec![b'x'; LARGE]))
            .route("/never", get(never));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        let (stop, stopped) = watch::channel(ShutdownMode::NotRequested);
        let server = HttpServer {
            http_listener: HttpListener::Loopback(listener, per_client(usize::MAX), WriteScope::Registration),
            limits,
            metrics: Arc::clone(&metrics),
        };
        let running = tokio::spawn(server.run(guarded(router, address.ip(), MemoryBudget::new(MEMORY)), stopped));
        let outcome = work(address, metrics).await;
        let _ = stop.send(ShutdownMode::Immediate);
        running.await.expect("the server ends when it is told").expect("it served");
        outcome
    })
}

async fn length(body: Bytes) -> String {
    body.len().to_string()
}

/// Counts down when the request ends, however it does.
struct Ending(Arc<HttpMetrics>);

impl Drop for Ending {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Relaxed);
    }
}

async fn status(address: SocketAddr, text: &str) -> String {
    let mut stream = TcpStream::connect(address).await.expect("it listens");
    let _ = stream.write_all(text.as_bytes()).await;
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8_lossy(&answer).split(' ').nth(1).unwrap_or("nothing").to_owned()
}

fn request(line: &str, fields: &str, body: &str) -> String {
    let length = body.len();
    format!("{line} HTTP/1.1\r\nConnection: close\r\n{fields}Content-Length: {length}\r\n\r\n{body}")
}

const OURS: &str = "Host: localhost:8500\r\n";

#[test]
fn other_hosts_and_pages_of_other_servers_are_refused() {
    with_server(ListenerLimits::default(), async |address, _| {
        for (line, fields, expected) in [
            ("GET /page", OURS, "200"),
            ("HEAD /page", OURS, "200"),
            ("GET /page", "Host: 127.0.0.1:8500\r\n", "200"),
            ("GET /page", "Host: evil.example\r\n", "403"),
            ("GET /page", "", "400"),
            ("POST /eureka/body", OURS, "200"),
            ("POST /eureka/body", "Host: localhost:8500\r\nOrigin: http://localhost:8500\r\n", "200"),
            ("POST /eureka/body", "Host: localhost:8500\r\nOrigin: http://evil.example\r\n", "403"),
            ("POST /eureka/body", "Host: localhost:8500\r\nOrigin: null\r\n", "403"),
        ] {
            assert_eq!(status(address, &request(line, fields, "")).await, expected, "{line} {fields}");
        }
    });
}

#[tokio::test]
async fn pages_of_other_servers_get_no_cors_headers() {
    let router = Router::new().route("/page", get(async || "page"));
    let service = TowerToHyperService::new(guarded(router, IpAddr::from([127, 0, 0, 1]), MemoryBudget::new(MEMORY)));
    for (method, is_answered) in [("GET", true), ("OPTIONS", false)] {
        let request = axum::http::Request::builder()
            .method(method)
            .uri("/page")
            .header("host", "localhost:8500")
            .header("origin", "http://evil.example")
            .header("access-control-request-method", "PUT")
            .extension(Arc::new(ApiClient::User(HostUser::with(AccessLevel::Change))))
            .body(axum::body::Body::empty())
            .expect("a request");
        let response = service.call(request).await.expect("a router never fails");
        assert_eq!(response.status().is_success(), is_answered, "{method}");
        let headers = response.headers();
        assert!(headers.keys().all(|name| !name.as_str().starts_with("access-control-")), "{method}: {headers:?}");
    }
}

#[test]
fn bodies_and_heads_are_bounded() {
    with_server(ListenerLimits::default(), async |address, _| {
        assert_eq!(status(address, &request("PUT /eureka/body", OURS, &"x".repeat(512 * 1024))).await, "200");
        assert_eq!(status(address, &request("PUT /eureka/body", OURS, &"x".repeat(512 * 1024 + 1))).await, "413");
        // Without a length it is counted as it comes.
        let chunk = format!("10000\r\n{}\r\n", "x".repeat(0x10000));
        let chunked =
            format!("PUT /eureka/body HTTP/1.1\r\n{OURS}Transfer-Encoding: chunked\r\n\r\n{}", chunk.repeat(9));
        assert_eq!(status(address, &chunked).await, "413");
        let long = format!("{OURS}X: {}\r\n", "x".repeat(40_000));
        assert_eq!(status(address, &request("GET /page", &long, "")).await, "431");
        assert_eq!(
            status(address, &request("GET /page", &format!("{OURS}{}", "X: y\r\n".repeat(80)), "")).await,
            "431"
        );
    });
}

#[test]
fn what_comes_with_a_question_is_thrown_away_and_the_next_one_is_answered() {
    with_server(ListenerLimits::default(), async |address, _| {
        let first = format!("GET /eureka/body HTTP/1.1\r\n{OURS}Content-Length: 300000\r\n\r\n{}", "x".repeat(300_000));
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        stream.write_all(first.as_bytes()).await.expect("written");
        stream.write_all(request("PUT /eureka/body", OURS, "four").as_bytes()).await.expect("written");
        let mut answers = String::new();
        stream.read_to_string(&mut answers).await.expect("two answers");
        let bodies: Vec<&str> = answers.split("\r\n\r\n").skip(1).map(|text| &text[..1]).collect();
        assert_eq!(bodies, ["0", "4"], "{answers}");
    });
}

#[test]
fn large_bodies_share_their_room_and_small_ones_need_none() {
    with_server(ListenerLimits::default(), async |address, _| {
        let large = request("PUT /eureka/body", OURS, &"x".repeat(100_000));
        let mut first = TcpStream::connect(address).await.expect("it listens");
        // The last byte comes later.
        let (begin, end) = large.as_bytes().split_at(large.len() - 1);
        first.write_all(begin).await.expect("written");
        assert_eq!(status(address, &request("PUT /eureka/body", OURS, "small")).await, "200");
        let until_full = async { while status(address, &large).await != "429" {} };
        tokio::time::timeout(TIMEOUT, until_full).await.expect("there is no room for two");
        first.write_all(end).await.expect("written");
        let mut answer = String::new();
        first.read_to_string(&mut answer).await.expect("an answer");
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("100000"), "{answer}");
        assert_eq!(status(address, &large).await, "200");
    });
}

#[test]
fn large_answer_in_memory_leaves_no_room_for_another() {
    with_server(ListenerLimits { answer: NEVER, ..ListenerLimits::default() }, async |address, _| {
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        stream.write_all(request("GET /large", OURS, "").as_bytes()).await.expect("written");
        stream.read_u8().await.expect("it begins");
        assert_eq!(status(address, &request("GET /large", OURS, "")).await, "429");
        // Only bodies above 16 KiB need a share of the budget.
        assert_eq!(status(address, &request("PUT /eureka/body", OURS, &"x".repeat(16 * 1024))).await, "200");
        assert_eq!(status(address, &request("PUT /eureka/body", OURS, &"x".repeat(16 * 1024 + 1))).await, "429");
    });
}

#[test]
fn client_that_takes_its_answer_too_slowly_is_hung_up_on() {
    let limits = ListenerLimits { answer: Duration::from_secs(2), ..ListenerLimits::default() };
    with_server(limits, async |address, _| {
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        stream.write_all(request("GET /large", OURS, "").as_bytes()).await.expect("written");
        let mut chunk = vec![0; 64 * 1024];
        let mut taken = stream.read(&mut chunk).await.expect("it begins");
        // The server's deadline is running by now.
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(3) {
            taken += stream.read(&mut chunk).await.unwrap_or(0);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest).await;
        assert!(taken + rest.len() < LARGE, "all of it was sent");
        let whole = async { while status(address, &request("GET /large", OURS, "")).await != "200" {} };
        tokio::time::timeout(TIMEOUT, whole).await.expect("the room is free again");
    });
}

/// Opens connections that never finish their head.
async fn silent_connections(address: SocketAddr) -> Vec<TcpStream> {
    let mut silent = Vec::new();
    for _ in 0..200 {
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        stream.write_all(b"GET /page HTTP/1.1\r\nHost: local").await.expect("written");
        silent.push(stream);
    }
    silent
}

#[test]
fn silent_connections_delay_nobody() {
    with_server(ListenerLimits { head: NEVER, ..ListenerLimits::default() }, async |address, _| {
        let _silent = silent_connections(address).await;
        let answer = tokio::time::timeout(TIMEOUT, status(address, &request("GET /page", OURS, ""))).await;
        assert_eq!(answer.expect("it is answered while they are open"), "200");
    });
}

#[test]
fn silent_connections_end() {
    with_server(ListenerLimits { head: Duration::from_secs(1), ..ListenerLimits::default() }, async |address, _| {
        for mut stream in silent_connections(address).await {
            let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await.expect("it ends");
        }
    });
}

#[test]
fn request_ends_with_its_client() {
    with_server(ListenerLimits::default(), async |address, metrics| {
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        stream.write_all(request("GET /never", OURS, "").as_bytes()).await.expect("written");
        let until = async |count| {
            while metrics.waiting() != count {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, until(1)).await.expect("it waits");
        drop(stream);
        tokio::time::timeout(TIMEOUT, until(0)).await.expect("its place is free again");
    });
}

#[test]
fn default_timeouts_are_those_of_the_manual() {
    let ListenerLimits { head, answer, .. } = ListenerLimits::default();
    assert_eq!([head, answer], [75, 30].map(Duration::from_secs));
}

#[test]
fn connections_are_those_of_the_manual_with_43_520_files_and_fewer_below() {
    let connections =
        |files| [ListenerLimits::within(files), ListenerLimits::reduced_within(files)].map(|limits| limits.connections);
    assert_eq!([1 << 20, 43_520, 43_519].map(connections), [[17_408, 4352], [17_408, 4352], [17_408, 4351]]);
}

#[test]
fn connection_beyond_the_limit_is_served_when_another_ends() {
    with_server(
        ListenerLimits { connections: 2, head: NEVER, ..ListenerLimits::default() },
        async |address, metrics| {
            let mut held = Vec::new();
            for _ in 0..3 {
                let mut stream = TcpStream::connect(address).await.expect("it listens");
                stream.write_all(request("GET /never", OURS, "").as_bytes()).await.expect("written");
                held.push(stream);
            }
            let asked = request("GET /page", OURS, "");
            let mut fourth = std::pin::pin!(status(address, &asked));
            let watch = async {
                for _ in 0..1000 {
                    tokio::task::yield_now().await;
                }
                while metrics.waiting() < 2 {
                    tokio::task::yield_now().await;
                }
            };
            tokio::select! {
                answer = &mut fourth => panic!("{answer} beyond the limit"),
                () = watch => assert_eq!(metrics.waiting(), 2),
            }
            held.drain(..2);
            assert_eq!(tokio::time::timeout(TIMEOUT, fourth).await.expect("an answer"), "200");
        },
    );
}
