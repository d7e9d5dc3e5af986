//! Services by HTTP, asked by real clients: py-consul, Spring, Nomad, Prometheus, and many at once.

mod consul;
mod containers;
mod forms;
mod hashicorp;
mod nomad_cni;
mod on_host;
mod prometheus;
mod refusals;
mod replay;
mod site;
mod spring;
mod watch;

use overlay_netns_harness::{HostSpec, Lab};
use overlay_tests::http::{self, Answer, SERVER, connect, send};
use overlay_tests::{Overlay, SharedLab};
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::MutexGuard;
use std::time::Duration;

static LAB: SharedLab<Overlay> = SharedLab::new();
/// The machine may be busy.
const LIMIT: Duration = Duration::from_secs(30);
fn overlay() -> Option<MutexGuard<'static, Overlay>> {
    let start = |name: &str, binaries| {
        Overlay::start(name, binaries, &HostSpec::numbered(2), 1, "wireguard", |cluster| {
            cluster.extra.insert("h2".to_owned(), "[services]\ncontainers = \"register\"\n".to_owned());
        })
    };
    LAB.lease("discovery", start, |overlay| &overlay.lab)
}

/// A request as clients make it.
fn ask(lab: &Lab, host: &str, method: &str, path: &str, body: &str) -> Answer {
    http::request(lab, host, method, path, body).unwrap()
}

fn get(lab: &Lab, host: &str, path: &str) -> Answer {
    ask(lab, host, "GET", path, "")
}

/// Changes something that can be changed.
fn put(lab: &Lab, path: &str, body: &str) {
    let answer = ask(lab, "h1", "PUT", path, body);
    assert_eq!(answer.status, 200, "{path}: {}", answer.body);
}

/// Asks h1 by its socket file, where everything may be changed.
fn by_file(lab: &Lab, method: &str, path: &str, body: &str) -> Answer {
    let socket = lab.host("h1").unwrap().path("/run/overlay/http.sock");
    let mut stream = UnixStream::connect(socket).unwrap();
    let length = body.len();
    let head = format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close");
    write!(stream, "{head}\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    Answer::parse(&answer).unwrap()
}

fn register(lab: &Lab, body: &str) {
    put(lab, "/v1/agent/service/register", body);
}

fn deregister(lab: &Lab, id: &str) {
    put(lab, &format!("/v1/agent/service/deregister/{id}"), "");
}
