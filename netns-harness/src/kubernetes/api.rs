//! Requests to the API server as its administrator, through a `kubectl proxy` on its own host.
//!
//! A request takes milliseconds, where starting `kubectl` takes a tenth of a second of processor time.

use anyhow::{Context as _, Result, bail};
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use crate::netns;

/// The proxy's port on the loopback address of the API server's host.
pub(super) const PROXY_PORT: u16 = 8001;
const TIMEOUT: Duration = Duration::from_secs(30);

/// A client of the API server.
#[derive(Debug, Clone)]
pub struct Api {
    pub(super) namespace: String,
}

impl Api {
    /// The object or list at a path.
    pub fn get(&self, path: &str) -> Result<Value> {
        self.expect_success("GET", path, None)
    }

    /// The items of the list at a path.
    pub fn list(&self, path: &str) -> Result<Vec<Value>> {
        match self.get(path)?["items"].take() {
            Value::Array(items) => Ok(items),
            _ => bail!("{path} is not a list"),
        }
    }

    /// Creates an object in the collection at a path, and returns it as it was stored.
    pub fn create(&self, path: &str, object: &Value) -> Result<Value> {
        self.expect_success("POST", path, Some(object))
    }

    /// Changes the object at a path by a JSON merge patch.
    pub fn patch(&self, path: &str, patch: &Value) -> Result<Value> {
        self.expect_success("PATCH", path, Some(patch))
    }

    /// Deletes the object or collection at a path, without waiting for its end.
    pub fn delete(&self, path: &str) -> Result<()> {
        self.expect_success("DELETE", path, None).map(drop)
    }

    /// The status and the body of the answer to one request.
    pub fn request(&self, method: &str, path: &str, body: Option<&Value>) -> Result<(u16, String)> {
        let mut stream = netns::within(&self.namespace, || Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, PROXY_PORT))?))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let kind = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let body = body.map(Value::to_string).unwrap_or_default();
        // HTTP/1.0, so that nothing comes in chunks.
        let head = format!("{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/{kind}");
        stream.write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).with_context(|| format!("{method} {path}"))?;
        let (head, body) = answer.split_once("\r\n\r\n").context("an answer without a head")?;
        Ok((head.split(' ').nth(1).context("an answer without a status")?.parse()?, body.to_owned()))
    }

    fn expect_success(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        match self.request(method, path, body)? {
            (200..=299, body) => Ok(serde_json::from_str(&body)?),
            (status, body) => bail!("{method} {path} was answered with {status}: {body}"),
        }
    }
}

/// Whether a Node or a Pod has the condition `Ready` and is not being deleted.
pub fn is_ready(object: &Value) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    object["metadata"]["deletionTimestamp"].is_null()
        && conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}
