//! The servers behind the proxies: nginx for responses, and a sink for uploads.
//!
//! nginx cannot be the sink, because it sends a fixed response before it has read the request's body.

use anyhow::{Context as _, Result, ensure};
use getrandom::SysRng;
use overlay_netns_harness::netns::{self, View};
use rand_core::{Rng as _, UnwrapErr};
use serde_json::json;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::{self, BufRead, BufReader, Read as _, Write};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::Path;
use std::{fs, thread};

use crate::placement::{self, FAR};
use crate::servers;

pub(super) const SMALL_PATH: &str = "/api/items";
pub(super) const LARGE_PATH: &str = "/api/archive";
/// The only path whose responses the proxies compress.
pub(super) const JSON_PATH: &str = "/orders";
/// The only path that leads to the sink.
pub(super) const UPLOAD_PATH: &str = "/upload";

pub(super) const LARGE_FILE: &str = "archive.bin";
pub(super) const LARGE_BYTES: usize = 1024 * 1024;
const JSON_FILE: &str = "orders.json";
/// The JSON document ends with the record that reaches this length.
pub(super) const JSON_BYTES: usize = 100 * 1024;

#[derive(Debug, Clone, Copy)]
pub(super) struct Backend {
    pub(super) web: SocketAddr,
    pub(super) sink: SocketAddr,
}

impl Backend {
    /// Starts both servers in a namespace, on the load generator's processor.
    pub(super) fn start(view: &View, name: &str, address: IpAddr, directory: &Path) -> Result<Self> {
        let web = SocketAddr::new(address, 9000);
        let sink = SocketAddr::new(address, 9001);

        let mut archive = vec![0; LARGE_BYTES];
        UnwrapErr(SysRng).fill_bytes(&mut archive);
        fs::write(directory.join(LARGE_FILE), archive)?;
        fs::write(directory.join(JSON_FILE), json_document())?;

        let small_response = servers::small_response();
        let server = format!(
            "server {{ listen {web} backlog=4096; sendfile on;
                location = {SMALL_PATH} {{ {small_response} }}
                location = {LARGE_PATH} {{ alias {LARGE_FILE}; default_type application/octet-stream; }}
                location = {JSON_PATH} {{ alias {JSON_FILE}; default_type application/json; }} }}"
        );
        servers::spawn(view, name, &servers::nginx(directory, name, &server)?, FAR, directory)?;

        let listener = netns::within(view.namespace(), || Ok(TcpListener::bind(sink)?))?;
        thread::spawn(move || run_sink(&listener));
        Ok(Self { web, sink })
    }
}

/// A list of records as an API would send it, with repeated keys and varied values. Every run gets the same one.
fn json_document() -> String {
    const STATES: [&str; 4] = ["open", "paid", "shipped", "returned"];
    let mut records = Vec::new();
    let mut length = 0;

    while length < JSON_BYTES {
        let random = BuildHasherDefault::<DefaultHasher>::default().hash_one(records.len());
        let record = json!({
            "order": records.len(),
            "reference": format!("{:08x}", random >> 32),
            "customer": format!("customer{}@example.com", random % 997),
            "state": STATES[random as usize % STATES.len()],
            "total_cents": random % 49_999,
        })
        .to_string();
        length += record.len() + 1;
        records.push(record);
    }

    format!("[{}]", records.join(","))
}

fn run_sink(listener: &TcpListener) {
    // The threads of the connections inherit the processor.
    placement::pin(FAR);

    for stream in listener.incoming().map_while(Result::ok) {
        // An error closes the connection, and h2load then reports the failed request.
        thread::spawn(move || discard_uploads(BufReader::with_capacity(LARGE_BYTES, &stream), &stream));
    }
}

/// Answers each request of a connection once its whole body has arrived.
fn discard_uploads(mut reader: impl BufRead, mut writer: impl Write) -> Result<()> {
    while !reader.fill_buf()?.is_empty() {
        let length = read_content_length(&mut reader)?;
        let received = io::copy(&mut reader.by_ref().take(length), &mut io::sink())?;
        ensure!(received == length, "the upload has ended early");

        writer.write_all(b"HTTP/1.1 204 No Content\r\n\r\n")?;
    }
    Ok(())
}

/// Reads the head of a request to its end.
fn read_content_length(reader: impl BufRead) -> Result<u64> {
    let mut length = None;

    for line in reader.lines() {
        let line = line?.to_ascii_lowercase();
        if line.is_empty() {
            break;
        }
        if let Some(value) = line.strip_prefix("content-length:") {
            length = Some(value.trim().parse()?);
        }
    }

    length.context("the upload has no Content-Length")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn responses_to(requests: &str) -> usize {
        let mut responses = Vec::new();
        let _ = discard_uploads(requests.as_bytes(), &mut responses);
        String::from_utf8(responses).unwrap().matches("HTTP/1.1 204").count()
    }

    #[test]
    fn only_whole_uploads_are_answered() {
        let upload = "POST /upload HTTP/1.1\r\nContent-Length: 4\r\nHost: a.test\r\n\r\nbody";

        assert_eq!(responses_to(&upload.repeat(2)), 2);
        assert_eq!(responses_to(&upload.replace("body", "bod")), 0);
        assert_eq!(responses_to(&upload.replace("Content-Length", "Age")), 0);
    }

    #[test]
    fn json_document_is_valid_and_has_its_length() {
        let document = json_document();

        assert!(serde_json::from_str::<serde_json::Value>(&document).is_ok());
        assert!((JSON_BYTES..JSON_BYTES + 200).contains(&document.len()));
    }
}
