//! The command line of h2load, and the checks on its output.

use anyhow::{Context as _, Result, ensure};
use std::path::Path;

use crate::placement::FAR;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    /// HTTP/1.1 without TLS.
    Plain,
    /// HTTP/1.1 over TLS.
    Http1,
    /// HTTP/2 over TLS, with so many requests in flight on each connection.
    Http2 { streams: u32 },
}

/// A kind of request, and the connections that carry it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    protocol: Protocol,
    connections: u32,
    path: &'static str,
    headers: &'static [&'static str],
    /// The file with the body of a POST.
    body: Option<&'static str>,
}

impl Load {
    pub(super) const fn new(protocol: Protocol, connections: u32, path: &'static str) -> Self {
        Self { protocol, connections, path, headers: &[], body: None }
    }

    pub(super) const fn with_headers(self, headers: &'static [&'static str]) -> Self {
        Self { headers, ..self }
    }

    pub(super) const fn with_body(self, file: &'static str) -> Self {
        Self { body: Some(file), ..self }
    }

    /// The command that sends so many requests to the ports for HTTP and HTTPS on loopback. The directory has the body's file.
    pub(super) fn command(&self, count: u32, site: &str, ports: [u16; 2], directory: &Path) -> Vec<String> {
        let Self { connections, path, .. } = self;
        let [http, https] = ports;
        let target = match self.protocol {
            Protocol::Plain => format!("--h1 --connect-to=127.0.0.1:{http} http://{site}{path}"),
            Protocol::Http1 => format!("--h1 --connect-to=127.0.0.1:{https} https://{site}{path}"),
            Protocol::Http2 { streams } => format!("-m{streams} --connect-to=127.0.0.1:{https} https://{site}{path}"),
        };
        let line = format!(
            "taskset -c {FAR} h2load -n{count} -c{connections} --connection-inactivity-timeout=30 \
             --tls13-ciphers=TLS_AES_128_GCM_SHA256 --groups=X25519:P-256:P-384 {target}"
        );

        let mut argv: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        argv.extend(self.headers.iter().map(|header| format!("--header={header}")));
        argv.extend(self.body.map(|file| format!("--data={}", directory.join(file).display())));
        argv
    }

    /// Checks that all requests have succeeded over the intended protocol, and returns the mean length of a response's body.
    pub(super) fn parse_body_bytes(&self, count: u32, output: &str) -> Result<f64> {
        ensure!(output.contains(&format!("status codes: {count} 2xx")), "not every status was 2xx");
        ensure!(output.contains(&format!(" {count} succeeded")), "not every response was complete");

        let wants_http2 = matches!(self.protocol, Protocol::Http2 { .. });
        ensure!(output.contains("protocol: h2") == wants_http2, "another protocol was negotiated");

        let total = total_body_bytes(output).context("h2load has not counted the bodies")?;
        Ok(total / f64::from(count))
    }
}

fn total_body_bytes(output: &str) -> Option<f64> {
    let traffic = output.lines().find_map(|line| line.strip_prefix("traffic:"))?;
    let (_, bytes) = traffic.strip_suffix(") data")?.rsplit_once('(')?;
    bytes.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOAD: Load = Load::new(Protocol::Http2 { streams: 2 }, 4, "/");
    const OUTPUT: &str = "Application protocol: h2
requests: 8 total, 8 started, 8 done, 8 succeeded, 0 failed, 0 errored, 0 timeout
status codes: 8 2xx, 0 3xx, 0 4xx, 0 5xx
traffic: 8.79KB (9004) total, 472B (472) headers (space savings 42.16%), 8.00KB (8192) data
";

    #[test]
    fn clean_run_gives_the_length_of_a_body() {
        assert_eq!(LOAD.parse_body_bytes(8, OUTPUT).unwrap(), 1024.0);
    }

    #[test]
    fn failed_request_or_other_protocol_is_refused() {
        for (right, wrong) in [("8 2xx", "7 2xx"), ("8 succeeded", "7 succeeded"), ("h2", "http/1.1"), ("(8192)", "")] {
            assert!(LOAD.parse_body_bytes(8, &OUTPUT.replace(right, wrong)).is_err(), "{right}");
        }
    }
}
