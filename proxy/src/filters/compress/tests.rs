//! Streaming, conditional requests, checksums and trailers under compression.

use std::io::Write as _;

use flate2::write::GzDecoder;
use http_body_util::BodyExt as _;
use hyper::Request;
use tokio::time::Instant;

use super::*;
use crate::testing::{Kind, Proxy, Wire, in_every_mode, serve};

const GZIP: &str = "Accept-Encoding: gzip";
const TEXT: &str = "X-Respond: Content-Type: text/plain";

#[tokio::test(start_paused = true)]
async fn tag_of_a_compressed_response_matches_at_the_instance() {
    in_every_mode("compress = true", async |proxy, backend| {
        backend.set_body("text".repeat(100));

        for tag in ["\"1\"", "W/\"1\""] {
            let response = proxy.request("GET web", &[GZIP, TEXT, &format!("X-Respond: ETag: {tag}")]).await;
            assert_eq!(response.header("content-encoding"), "gzip");

            proxy.request("PUT web", &[&format!("If-Match: {}", response.header("etag"))]).await;
            assert_eq!(backend.last_request().header("if-match"), tag);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn resumed_download_starts_again_only_if_it_may_have_been_compressed() {
    let (proxy, backend) = serve(Kind::Site, "compress = true");
    backend.set_script(|requests| {
        let request = requests.last().unwrap();
        let status = if request.header("range").is_empty() { 200 } else { 206 };
        format!("{status} Any\r\nContent-Type: {}", &request.target()[1..])
    });

    let range = "Range: bytes=9-";
    let condition = "If-Range: \"1\"";
    for (line, headers, status) in [
        ("GET web/text/plain", &[range, condition, GZIP][..], 200),
        ("GET web/text/plain", &[range, condition], 206),
        ("GET web/text/plain", &[range, GZIP], 206),
        ("GET web/video/mp4", &[range, condition, GZIP], 206),
    ] {
        assert_eq!(proxy.request(line, headers).await.status(), status, "{line} {headers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn response_with_a_checksum_is_not_compressed() {
    let (proxy, backend) = serve(Kind::Site, "compress = true");
    backend.set_body("text".repeat(100));

    let response = proxy.request("GET web", &[GZIP, TEXT, "X-Respond: Content-Digest: sha-256=:AA==:"]).await;
    assert_eq!(response.header("content-encoding"), "");
}

#[tokio::test]
async fn compressed_response_keeps_its_trailers_and_extensions() {
    let (request, ()) = Request::builder().header("accept-encoding", "gzip").body(()).unwrap().into_parts();
    let trailers = HeaderMap::from_iter([(header::WARNING, HeaderValue::from_static("late"))]);
    let body =
        BodySource::Memory("text".repeat(100).into()).with_trailers(std::future::ready(Some(Ok(trailers.clone()))));
    let builder = hyper::Response::builder().header("content-type", "text/plain").extension("spelling");
    let mut response = builder.body(BodySource::Filtered(Box::pin(body))).unwrap();

    compress(&request, &mut response);

    assert_eq!(response.headers()["content-encoding"], "gzip");
    assert_eq!(response.extensions().get(), Some(&"spelling"));
    assert_eq!(response.into_body().collect().await.unwrap().trailers(), Some(&trailers));
}

#[tokio::test(start_paused = true)]
async fn body_of_any_known_length_decodes_to_the_original() {
    let (proxy, backend) = serve(Kind::Site, "compress = true");
    let text: String = (0..30_000).map(|number| format!("{number} ")).collect();

    for length in [256, 762, 763, 4096, 16_122, 32_768, text.len()] {
        backend.set_body(text[..length].to_owned());
        let response = proxy.request("GET web", &[GZIP, TEXT]).await;

        let mut decoder = GzDecoder::new(Vec::new());
        decoder.write_all(&response.body).unwrap();
        assert!(decoder.finish().unwrap() == text.as_bytes()[..length]);
    }
}

/// Requests a compressed response, and returns the client's and the instance's end after its head.
async fn begin_stream(proxy: &mut Proxy) -> (Wire, Wire) {
    let mut listener = proxy.add_listener("web");
    proxy.define("web", "to = 'web'\ncompress = true");
    let mut client = proxy.connect();
    client.begin("GET web", &[GZIP]).await;

    let mut instance = listener.accept().await;
    instance.read_head().await.unwrap();
    instance.write("HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nTransfer-Encoding: chunked\r\n\r\n").await;
    client.read_head().await.unwrap();
    (client, instance)
}

fn chunk(bytes: &[u8]) -> Vec<u8> {
    [format!("{:x}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
}

/// Decodes the next chunk of a response.
async fn decode_chunk(client: &mut Wire, decoder: &mut GzDecoder<Vec<u8>>) {
    decoder.write_all(&client.read_chunk().await.unwrap()).unwrap();
    decoder.flush().unwrap();
}

#[tokio::test(start_paused = true)]
async fn pause_of_the_instance_delivers_everything_without_delay() {
    let mut proxy = Proxy::start(Kind::Site);
    let (mut client, mut instance) = begin_stream(&mut proxy).await;
    let mut decoder = GzDecoder::new(Vec::new());
    let mut random = fastrand::Rng::with_seed(1);
    let started = Instant::now();

    // Random bytes keep their length, so some of these parts end exactly with the encoder's buffer.
    for length in (4080..4100).chain([1, 50_000]) {
        let mut part = vec![0; length];
        random.fill(&mut part);
        instance.write(chunk(&part)).await;

        while decoder.get_ref().len() < length {
            decode_chunk(&mut client, &mut decoder).await;
        }
        assert!(std::mem::take(decoder.get_mut()) == part);
    }

    instance.write(chunk(b"")).await;
    decode_chunk(&mut client, &mut decoder).await;
    decoder.finish().expect("the checksum is right");
    assert_eq!(Instant::now(), started);
}

#[tokio::test(start_paused = true)]
async fn chunks_that_arrive_together_are_compressed_together() {
    let mut proxy = Proxy::start(Kind::Site);
    let (mut client, mut instance) = begin_stream(&mut proxy).await;
    let mut decoder = GzDecoder::new(Vec::new());

    instance.write(chunk(b"row").repeat(50)).await;

    decode_chunk(&mut client, &mut decoder).await;
    assert_eq!(*decoder.get_ref(), b"row".repeat(50));
}

#[tokio::test(start_paused = true)]
async fn cut_response_delivers_its_start_and_does_not_look_whole() {
    let mut proxy = Proxy::start(Kind::Site);
    let (mut client, mut instance) = begin_stream(&mut proxy).await;
    let mut decoder = GzDecoder::new(Vec::new());

    instance.write(chunk(b"start")).await;
    drop(instance);

    decode_chunk(&mut client, &mut decoder).await;
    assert_eq!(decoder.get_ref(), b"start");
    assert_eq!(client.read_chunk().await, None);
    assert!(decoder.finish().is_err());
}
