//! What containers see and do by HTTP at their host's address, users by the socket file, and the policy by both.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use overlay_netns_harness::{Binaries, Container, netns, wait_for};
use overlay_tests::silence::is_closed;
use overlay_tests::{Certified, Overlay, can_make_namespaces, http, lab_name};
use serde_json::json;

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

/// Every route that names instances. `NAME` is a service, and the id of its instance.
const INSTANCE_ROUTES: [&str; 24] = [
    "/v1/agent/services",
    "/v1/agent/service/NAME",
    "/v1/agent/checks",
    "/v1/agent/health/service/name/NAME",
    "/v1/agent/health/service/id/NAME",
    "/v1/catalog/services",
    "/v1/catalog/service/NAME",
    "/v1/catalog/node/h1",
    "/v1/catalog/node-services/h1",
    "/v1/health/service/NAME",
    "/v1/health/checks/NAME",
    "/v1/health/node/h1",
    "/v1/health/state/any",
    "/v1/sd/prometheus",
    "/v1/overlay/services",
    "/v1/overlay/services/NAME",
    "/v1/overlay/services/NAME/instances",
    "/v1/overlay/instances",
    "/v1/overlay/instances/NAME",
    "/eureka/apps",
    "/eureka/v2/apps/NAME",
    "/eureka/apps/NAME/NAME",
    "/eureka/instances/NAME",
    "/eureka/vips/NAME",
];

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_sees_only_the_instances_that_it_may_call() -> anyhow::Result<()> {
    if !can_make_namespaces("view") {
        return Ok(());
    }
    let cluster = Certified::cluster(&lab_name("view"), Binaries::for_tests()?, 2)?;
    let (lab, _logs) = (&cluster.lab, cluster.lab.logs_on_failure());
    lab.ctl_ok("h1", &["network", "create", "cellar", "--internal"])?;
    let cellar = lab.add_namespace("cellar")?;
    lab.ctl_ok("h1", &["endpoint", "add", "cellar", "--netns", cellar.namespace(), "--network", "cellar"])?;
    let (client, internal) = (lab.container("h1c1")?, lab.container("cellar")?);
    let (near, far) = (lab.add_container("h1", "c2")?, lab.container("h2c1")?);

    for (host, name, at) in
        [("h1", "mine", &client), ("h1", "ledger", &near), ("h1", "attic", &internal), ("h2", "faraway", &far)]
    {
        let meta = json!({ "overlay-http": "2", "version": "7" });
        let check = json!({ "TTL": "1h", "Status": "passing" });
        let body = json!({ "Name": name, "Address": at.v4, "Port": 5432, "Meta": meta, "Check": check });
        let answer = ask(lab, host, "PUT", "/v1/agent/service/register", &body.to_string());
        assert_eq!(answer.status, 200, "{}", answer.body);
    }
    wait_for("the other host's", LIMIT, || get(lab, "h1", "/v1/catalog/services").json().get("faraway").map(drop))?;

    let api = SocketAddr::new(cluster.status("h1")?.host.prefixes[0].host_address(), 8500);
    let read = |from: &Container, path: &str| ask_from(from, api, "GET", path, "").expect("an answer");
    let assert_sees = |from: &Container, visible: &[&str]| {
        for name in ["mine", "ledger", "attic"] {
            for path in INSTANCE_ROUTES.map(|route| route.replace("NAME", name)) {
                // The host's response is in the cache by the time the container asks.
                assert!(get(lab, "h1", &path).body.to_lowercase().contains(name), "{path}");
                let Answer { status, body, .. } = read(from, &path);
                let is_shown = status != 404 && body.to_lowercase().contains(name);
                assert_eq!(is_shown, visible.contains(&name), "{name} at {path}: {body}");
                assert!(!body.contains("overlay-http") && !body.contains("overlay_http"), "{path}: {body}");
            }
        }
        assert_eq!(read(from, "/v1/catalog/services").body.contains("faraway"), visible.contains(&"faraway"));
    };
    assert_sees(&client, &["mine", "ledger", "faraway"]);
    assert_sees(&internal, &["attic"]);
    assert_eq!(read(&client, "/v1/agent/service/ledger").json()["Meta"], json!({ "version": "7" }));
    assert!(get(lab, "h1", "/v1/agent/service/ledger").body.contains("overlay-http"), "the host sees it");

    let apply = |rules: &str, revision| {
        std::fs::write(lab.host("h1")?.path("/run/overlay/rules"), rules)?;
        lab.ctl("h1", &["policy", "apply", "/run/overlay/rules"])?;
        cluster.wait_in_force(&["h1", "h2"], revision)
    };
    let known = read(&client, "/v1/health/service/ledger").index;
    std::thread::scope(|scope| {
        let blocked = scope.spawn(|| read(&client, &format!("/v1/health/service/ledger?index={known}&wait=10m")));
        wait_for("the blocking query", LIMIT, || (http::waiting(lab, "h1").ok()? == 1).then_some(()))?;
        apply("allow tcp/5432 from any to service:faraway\nallow tcp/80 from any to any\ndefault deny", 1)?;
        let answer = blocked.join().expect("the policy ends it");
        assert!(answer.index > known && answer.body == "[]", "{answer:?}");
        anyhow::Ok(())
    })?;
    assert_sees(&client, &["mine", "faraway"]);

    apply("deny tcp/5432 from any to service:faraway\ndefault open", 2)?;
    assert_sees(&client, &["mine", "ledger"]);
    assert_sees(&internal, &["attic"]);
    Ok(())
}
