//! What containers see and do by HTTP at their host's address, users by the socket file, and the policy by both.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use overlay_netns_harness::{Container, netns, wait_for};
use overlay_tests::Overlay;
use overlay_tests::silence::is_closed;

use crate::discovery::{Answer, LIMIT, ask, by_file, get, overlay};

/// A request of a container to the address of a host.
fn ask_from(from: &Container, to: SocketAddr, method: &str, path: &str, body: &str) -> Option<Answer> {
    let stream = netns::within(from.view.namespace(), || Ok(TcpStream::connect_timeout(&to, LIMIT)?)).ok()?;
    exchange(stream, to, method, path, body)
}

fn exchange(mut stream: TcpStream, to: SocketAddr, method: &str, path: &str, body: &str) -> Option<Answer> {
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: {to}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    )
    .ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    Answer::parse(&answer)
}

fn status(from: &Container, to: SocketAddr, method: &str, path: &str, body: &str) -> Option<u16> {
    ask_from(from, to, method, path, body).map(|answer| answer.status)
}

fn gateway(overlay: &Overlay, host: &str) -> SocketAddr {
    (overlay.lab.host(host).unwrap().overlay_v4(), 8500).into()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn containers_find_services_and_register_themselves_where_they_may() {
    let Some(overlay) = overlay() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let (reader, writer) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let (h1, h2) = (gateway(&overlay, "h1"), gateway(&overlay, "h2"));

    // The usual: services can be found, and nothing of the host.
    for (path, expected) in [
        ("/v1/catalog/services", 200),
        ("/v1/health/service/web?passing", 200),
        ("/v1/sd/prometheus", 200),
        ("/v1/overlay/status", 403),
        ("/v1/overlay/flows", 403),
        ("/v1/overlay/policies", 403),
        ("/metrics", 403),
        ("/", 403),
    ] {
        assert_eq!(status(reader, h1, "GET", path, ""), Some(expected), "{path}");
    }
    // Users of the host may look by this address as well.
    let host = overlay.lab.host("h1").unwrap().view().namespace();
    let connect = || Ok(TcpStream::connect_timeout(&h1, LIMIT)?);
    let by_host = |method: &str, path: &str| exchange(netns::within(host, connect).unwrap(), h1, method, path, "");
    assert_eq!(by_host("GET", "/v1/overlay/status").unwrap().status, 200);
    assert_eq!(by_host("PUT", "/v1/agent/maintenance?enable=true").unwrap().status, 403);

    let web = r#"{"Name":"inside","Port":80}"#;
    assert_eq!(status(reader, h1, "PUT", "/v1/agent/service/register", web), Some(403), "only where it is allowed");
    // Another host's containers have no business here: its own port is closed to them.
    assert!(is_closed(lab, writer.view.namespace(), h1).unwrap());

    // Where it is allowed, a container can only register itself.
    let register = |body: &str| status(writer, h2, "PUT", "/v1/agent/service/register", body);
    assert_eq!(register(web), Some(200));
    let found = || {
        let told = get(lab, "h1", "/v1/health/service/inside?passing").json();
        (told[0]["Service"]["Address"] == writer.v4.to_string()).then_some(())
    };
    wait_for("the instance on the other host", LIMIT, found).unwrap();
    let more = |number: &u8| register(&format!(r#"{{"Name":"more-{number}","Port":80}}"#)) == Some(200);
    assert_eq!((0..20).filter(more).count(), 15, "a container has 16 instances at most");
    for number in 0..15 {
        let path = format!("/v1/agent/service/deregister/more-{number}");
        assert_eq!(status(writer, h2, "PUT", &path, ""), Some(200));
    }
    let gateway = h2.ip();
    for refused in [
        format!(r#"{{"Name":"other","Address":"{gateway}"}}"#),
        r#"{"Name":"other","Address":"192.0.2.2"}"#.to_owned(),
        r#"{"Name":"other","Check":{"HTTP":"http://h2:8500/v1/overlay/status","Interval":"1s"}}"#.to_owned(),
        r#"{"Name":"other","Check":{"TTL":"1m","CheckID":"_node:serfHealth"}}"#.to_owned(),
        format!(r#"{{"Name":"other","Check":{{"TCP":"{gateway}:22","Interval":"1s"}}}}"#),
    ] {
        assert_eq!(register(&refused), Some(403), "{refused}");
    }
    assert_eq!(status(writer, h2, "PUT", "/v1/agent/check/register", r#"{"Name":"all","TTL":"1m"}"#), Some(403));
    // By its name and by loopback it means itself, and never the host.
    for own in ["3f2a9c1b7d4e", "127.0.0.1"] {
        let check = format!(r#"{{"HTTP":"http://{own}:8500/healthz","Interval":"1m"}}"#);
        assert_eq!(register(&format!(r#"{{"Name":"inside","Address":"{own}","Check":{check}}}"#)), Some(200));
        let known = &get(lab, "h2", "/v1/overlay/instances/inside").json()["registration"];
        assert_eq!(known["address"], writer.v4.to_string());
        assert_eq!(known["check"][0]["http"], format!("http://{}:8500/healthz", writer.v4));
    }
    assert_eq!(ask(lab, "h2", "PUT", "/v1/agent/service/register", r#"{"Name":"of-host","Port":1}"#).status, 200);
    for path in ["/v1/agent/service/deregister/of-host", "/v1/agent/service/maintenance/of-host?enable=true"] {
        assert_eq!(status(writer, h2, "PUT", path, ""), Some(403), "{path}");
    }
    assert_eq!(register(r#"{"Name":"mine","ID":"of-host"}"#), Some(403), "an id that is taken");
    assert_eq!(status(writer, h2, "PUT", "/v1/agent/maintenance?enable=true", ""), Some(403));
    assert_eq!(status(writer, h2, "PUT", "/v1/agent/service/deregister/inside", ""), Some(200));
    assert_eq!(ask(lab, "h2", "PUT", "/v1/agent/service/deregister/of-host", "").status, 200);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn instance_ends_with_its_container_and_comes_back_with_it() {
    let Some(overlay) = overlay() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let (view, h2) = (lab.add_namespace("again").unwrap(), gateway(&overlay, "h2"));
    let known = || get(lab, "h2", "/v1/agent/services").json()["again"]["Address"].clone();
    let start = || {
        lab.ctl_ok("h2", &["endpoint", "add", "again", "--netns", view.namespace()]).unwrap();
        let container = lab.container("again").unwrap();
        let body = r#"{"Name":"again","Port":80}"#;
        assert_eq!(status(&container, h2, "PUT", "/v1/agent/service/register", body), Some(200));
        assert_eq!(known(), container.v4.to_string());
        container.v4
    };
    let end = || {
        lab.ctl_ok("h2", &["endpoint", "rm", "again"]).unwrap();
        assert!(known().is_null(), "its instance is still there");
    };
    let first = start();
    end();
    assert_eq!(start(), first);
    end();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn socket_file_serves_the_users_of_the_host() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let ask = |method: &str, path: &str, body: &str| by_file(lab, method, path, body);
    assert_eq!(ask("GET", "/v1/overlay/status", "").json()["host"]["name"], "h1");
    assert_eq!(ask("PUT", "/v1/agent/service/register", r#"{"Name":"by-file","Port":1}"#).status, 200);
    assert_eq!(ask("PUT", "/v1/agent/service/deregister/by-file", "").status, 200);
    // A container with the host's network and root as its user reaches loopback, and not the file.
    for (method, path) in [
        ("PUT", "/v1/agent/maintenance?enable=true"),
        ("PUT", "/v1/overlay/services/shop"),
        ("DELETE", "/v1/overlay/policies"),
    ] {
        let refused = super::ask(lab, "h1", method, path, "");
        assert_eq!(refused.status, 403, "{path}: {}", refused.body);
        assert!(refused.body.contains("--unix-socket"), "{}", refused.body);
    }
    assert_eq!(ask("PUT", "/v1/agent/service/register", r#"{"Name":"by-file","Port":1}"#).status, 200);
    for (enable, health) in [("true", 503), ("false", 200)] {
        assert_eq!(ask("PUT", &format!("/v1/agent/maintenance?enable={enable}"), "").status, 200);
        assert_eq!(ask("GET", "/v1/agent/health/service/id/by-file", "").status, health);
    }
    assert_eq!(ask("PUT", "/v1/agent/service/deregister/by-file", "").status, 200);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn policy_is_read_tried_and_published() {
    let Some(overlay) = overlay() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let test = r#"{"from":"10.42.1.4","to":"10.42.2.4","protocol":6,"port":5432}"#;
    let verdict = || ask(lab, "h1", "POST", "/v1/overlay/policies/test", test).json()["verdict"].clone();
    assert_eq!(verdict(), "allow");
    assert_eq!(get(lab, "h1", "/v1/overlay/policies").json()["origin"], "file");
    // Members of a file have nobody who may publish for all.
    let refused = by_file(lab, "PUT", "/v1/overlay/policies", "deny tcp/5432 from any to any\n");
    assert_eq!(refused.status, 501, "{}", refused.body);
    assert!(refused.json()["error"]["message"].as_str().unwrap().contains("policy"), "{}", refused.body);
    assert_eq!(get(lab, "h1", "/v1/overlay/policies/cluster").status, 501);
    assert_eq!(ask(lab, "h1", "POST", "/v1/overlay/policies/test", r#"{"from":"x"}"#).status, 400);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_learns_neither_url_nor_notes_of_the_hosts_checks() {
    let Some(overlay) = overlay() else { return };
    let (lab, h1) = (&overlay.lab, gateway(&overlay, "h1"));
    let body = r#"{"Name":"vault","Port":1,"Check":{"HTTP":"http://127.0.0.1:1/up?key=hidden","Interval":"9s","Notes":"hidden"}}"#;
    assert_eq!(ask(lab, "h1", "PUT", "/v1/agent/service/register", body).status, 200);
    assert_eq!(ask(lab, "h1", "PUT", "/v1/agent/service/maintenance/vault?enable=true&reason=hidden", "").status, 200);
    assert!(get(lab, "h1", "/v1/overlay/instances/vault").body.contains("key=hidden"), "the host sees it");
    for path in ["/v1/overlay/instances/vault", "/v1/overlay/instances", "/v1/agent/checks", "/v1/health/service/vault"]
    {
        let told = ask_from(overlay.container("h1c1"), h1, "GET", path, "").unwrap().body;
        assert!(told.contains("vault") && !told.contains("hidden"), "{path}: {told}");
    }
    assert_eq!(ask(lab, "h1", "PUT", "/v1/agent/service/deregister/vault", "").status, 200);
}
