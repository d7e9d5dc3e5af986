//! Uploads of unknown length, which an Ingress buffers by default.

use super::*;
use crate::testing::sleep_secs;

const CHUNKED: &str = "Transfer-Encoding: chunked";

fn buffering(max_body: &str) -> Class {
    let settings = json!({ "annotations": { "proxy-body-size": max_body } });
    Class::new(settings, &[ingress("a.test/", &[])])
}

async fn begin(class: &Class, headers: &[&str]) -> Wire {
    let mut wire = class.proxy.connect_to(ListenerKind::Gateway { port: 80 }, CLIENT);
    wire.begin("POST a.test/", headers).await;
    wire
}

async fn write_chunk(wire: &mut Wire, data: &[u8]) {
    wire.write([format!("{:x}\r\n", data.len()).as_bytes(), data, b"\r\n"].concat()).await;
}

fn requests(class: &Class) -> usize {
    class.backends.iter().map(Backend::requests).sum()
}

#[tokio::test(start_paused = true)]
async fn upload_arrives_whole_and_with_its_length_from_memory_or_from_disk() {
    let class = buffering("0");
    for length in [0, 11, 65_536, 65_537, 700_001] {
        let body: Vec<u8> = (0..length).map(|index: usize| b'a' + (index % 23) as u8).collect();
        let mut wire = begin(&class, &[CHUNKED]).await;
        for chunk in body.chunks(9_973) {
            write_chunk(&mut wire, chunk).await;
        }

        let received = wire.send("0\r\n\r\n").await.echoed();
        assert_eq!(received.headers("content-length"), [length.to_string()]);
        assert!(received.headers("transfer-encoding").is_empty() && received.body == body, "{length}");
    }
}

#[tokio::test(start_paused = true)]
async fn upload_that_is_too_large_or_stalls_never_reaches_the_backend() {
    let class = buffering("100k");
    let mut wire = begin(&class, &[CHUNKED]).await;
    write_chunk(&mut wire, &[0; 102_401]).await;
    assert_eq!(wire.response().await.verdict(), (413, "body_too_large"));

    let mut wire = begin(&class, &[CHUNKED]).await;
    write_chunk(&mut wire, b"start").await;
    assert_eq!(wire.response().await.verdict(), (408, "client_slow"));
    assert_eq!(requests(&class), 0);
}

#[tokio::test(start_paused = true)]
async fn slow_client_is_invited_and_its_time_is_not_the_backends() {
    let class = buffering("1m");
    let mut wire = begin(&class, &[CHUNKED, "Expect: 100-continue"]).await;
    assert_eq!(wire.read_head().await.unwrap().status(), 100);
    for _ in 0..4 {
        sleep_secs(40).await;
        write_chunk(&mut wire, b"x").await;
    }

    let received = wire.send("0\r\n\r\n").await.echoed();
    assert_eq!((received.body.as_slice(), received.header("expect")), (&b"xxxx"[..], ""));
}
