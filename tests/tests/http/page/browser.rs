//! Headless Chromium in a namespace, driven by `chromedriver` through the WebDriver protocol (W3C).

use anyhow::{Context as _, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use overlay_netns_harness::{netns, netns::View, wait_slowly};
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

/// Where `chromedriver` listens, in a namespace of its own.
const DRIVER: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9515);
/// A browser starts slowly on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
/// It talks to nobody by itself.
const OPTIONS: [&str; 8] = [
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
];

/// WebDriver's codes for keys.
pub(crate) const TAB: char = '\u{e004}';
pub(crate) const ENTER: char = '\u{e007}';

/// An answer by HTTP.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) head: String,
    pub(crate) body: String,
}

/// A request inside a namespace.
pub(crate) fn http(namespace: &str, to: SocketAddr, method: &str, path: &str, body: &str) -> Result<Answer> {
    send(namespace, to, &format!("{method} {path} HTTP/1.1\r\nHost: {to}"), body)
}

/// A request with a head of one's own.
pub(crate) fn send(namespace: &str, to: SocketAddr, head: &str, body: &str) -> Result<Answer> {
    let mut stream = netns::within(namespace, || {
        TcpStream::connect_timeout(&to, LIMIT).with_context(|| format!("connecting to {to}"))
    })?;
    stream.set_read_timeout(Some(LIMIT))?;
    let length = body.len();
    write!(stream, "{head}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}")?;
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        anyhow::ensure!(reader.read_line(&mut head)? > 0, "the answer ends in its head: {head}");
    }
    let length = head.to_lowercase().lines().find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    Ok(Answer { head, body: String::from_utf8(body)? })
}

/// A browser with one page; it ends with this value.
#[derive(Debug)]
pub(crate) struct Browser {
    namespace: String,
    driver: Child,
    session: String,
}

impl Browser {
    /// Starts one that keeps its files in a directory of its own.
    pub(crate) fn start(view: &View, files: &Path) -> Browser {
        let argv = ["chromedriver", &format!("--port={}", DRIVER.port())];
        let mut command = netns::command(view, &argv).unwrap();
        let driver = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let mut browser = Browser { namespace: view.namespace().to_owned(), driver, session: String::new() };
        wait_slowly("chromedriver", LIMIT, || http(&browser.namespace, DRIVER, "GET", "/status", "").ok()).unwrap();
        let mut options: Vec<String> = OPTIONS.map(str::to_owned).into();
        options.push(format!("--user-data-dir={}", files.display()));
        let wanted = json!({ "capabilities": { "alwaysMatch": {
            "goog:loggingPrefs": { "browser": "ALL" },
            "goog:chromeOptions": { "args": options },
        } } });
        let session = browser.call("POST", "/session", &wanted).unwrap();
        browser.session = format!("/session/{}", session["sessionId"].as_str().unwrap());
        browser
    }

    fn call(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let answer = http(&self.namespace, DRIVER, method, path, &body)?;
        let mut value: Value = serde_json::from_str(&answer.body)?;
        anyhow::ensure!(answer.head.contains(" 200 "), "{path}: {value}");
        Ok(value["value"].take())
    }

    fn ask(&self, what: &str, body: &Value) -> Value {
        self.call("POST", &format!("{}/{what}", self.session), body).unwrap()
    }

    /// Opens an address.
    pub(crate) fn go(&self, address: &str) {
        self.ask("url", &json!({ "url": address }));
    }

    /// Sets the width of the window, in pixels.
    pub(crate) fn resize(&self, width: u32) {
        self.ask("window/rect", &json!({ "width": width, "height": 800 }));
    }

    /// Runs a script on the page, and gives what it returns. The script may use `await`.
    pub(crate) fn run(&self, script: &str) -> Value {
        let script = format!("return (async () => {{ {script} }})()");
        self.ask("execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Presses and releases each key in turn.
    pub(crate) fn press(&self, keys: &str) {
        let stroke = |key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key }));
        let actions: Vec<Value> = keys.chars().flat_map(stroke).collect();
        self.ask("actions", &json!({ "actions": [{ "type": "key", "id": "keyboard", "actions": actions }] }));
    }

    /// What a person reads in the first element that fits a selector; nothing where there is none.
    pub(crate) fn text(&self, selector: &str) -> String {
        let script = "return document.querySelector(arguments[0])?.innerText ?? ''";
        let told = self.ask("execute/sync", &json!({ "script": script, "args": [selector] }));
        told.as_str().unwrap_or_default().to_owned()
    }

    /// The page's body as a PNG.
    pub(crate) fn screenshot(&self) -> Vec<u8> {
        let found = self.ask("element", &json!({ "using": "tag name", "value": "body" }));
        let element = found.as_object().unwrap().values().next().unwrap().as_str().unwrap();
        let path = format!("{}/element/{element}/screenshot", self.session);
        BASE64_STANDARD.decode(self.call("GET", &path, &Value::Null).unwrap().as_str().unwrap()).unwrap()
    }

    /// Errors and warnings in the console since the last call, violations of the page's policy among them.
    pub(crate) fn complaints(&self) -> Vec<String> {
        let lines = self.ask("se/log", &json!({ "type": "browser" }));
        let lines = lines.as_array().unwrap().iter();
        let bad = lines.filter(|line| ["SEVERE", "WARNING"].contains(&line["level"].as_str().unwrap_or_default()));
        bad.map(|line| line["message"].as_str().unwrap_or_default().to_owned()).collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.call("DELETE", &self.session, &Value::Null);
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
