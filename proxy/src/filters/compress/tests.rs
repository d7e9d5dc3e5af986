//! Conditional requests, checksums and trailers under compression.

use http_body_util::BodyExt as _;
use hyper::Request;

use super::*;
use crate::testing::{Kind, in_every_mode, serve};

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
    let body = Source::Memory("text".repeat(100).into()).with_trailers(std::future::ready(Some(Ok(trailers.clone()))));
    let builder = hyper::Response::builder().header("content-type", "text/plain").extension("spelling");
    let mut response = builder.body(Source::Filtered(Box::pin(body))).unwrap();

    compress(&request, &mut response);

    assert_eq!(response.headers()["content-encoding"], "gzip");
    assert_eq!(response.extensions().get(), Some(&"spelling"));
    assert_eq!(response.into_body().collect().await.unwrap().trailers(), Some(&trailers));
}
