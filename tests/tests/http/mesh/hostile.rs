//! Requests that are written to get around a rule.

use anyhow::Result;
use overlay_netns_harness::run_in;
use overlay_tests::allocated_kib;
use overlay_tests::mesh::{HOSTS, call};
use overlay_tests::sites::Message;
use overlay_tests::sites::http2::check_floods;

use crate::mesh::{DENIED, PASSED, mesh, own_mesh};

const CHUNKS: &str = "\r\n1\r\nx\r\n0\r\n\r\n";
const HIDDEN: &str = "DELETE /admin HTTP/1.1\r\nHost: a\r\n\r\n";

/// Requests that must reach no instance, each with its status.
fn refused() -> Vec<(String, u16)> {
    let (get, post) = ("GET /items HTTP/1.1\r\nHost: a\r\n", "POST /items HTTP/1.1\r\nHost: a\r\n");
    let mut all = vec![
        ("GET /items HTTP/1.1\r\n\r\n".to_owned(), 400),
        (format!("{get}Host: b\r\n\r\n"), 400),
        ("GET /items HTTP/1.1\r\nHost: a/../admin b\r\n\r\n".to_owned(), 400),
        (format!("{post}Content-Length: 1\r\nContent-Length: 2\r\n\r\nxy"), 400),
        (format!("{post}Content-Length: +1\r\n\r\nx"), 400),
        (format!("{post}Transfer-Encoding: gzip, chunked\r\n{CHUNKS}"), 400),
        (format!("{post}Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n{CHUNKS}"), 400),
        (format!("POST /items HTTP/1.0\r\nHost: a\r\nTransfer-Encoding: chunked\r\n{CHUNKS}"), 400),
        (format!("{get}X-A: b\r\n c\r\n\r\n"), 400),
        (format!("{get}X-A: {}\r\n\r\n", "x".repeat(70_000)), 431),
        (format!("PROXY TCP4 10.42.1.9 10.42.2.9 4000 80\r\n{get}\r\n"), 400),
        ("delete /items HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), 400),
        ("DELETE /items HTTP/1.1\r\nHost: A\r\n\r\n".to_owned(), 403),
        ("CONNECT a:80 HTTP/1.1\r\nHost: a:80\r\n\r\n".to_owned(), 405),
        (format!("POST /admin HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{get}\r\n", get.len() + 2), 403),
    ];
    let to = |target: &str| format!("GET {target} HTTP/1.1\r\nHost: a\r\n\r\n");
    let spellings = ["//admin", "/ADMIN", "/%61dmin", "/admin#/items", "/admin?/items", "/admin;x", "http://a/admin"];
    all.extend(spellings.into_iter().chain(["/items/../admin", "/items/%2e%2e/admin"]).map(|it| (to(it), 403)));
    let ambiguous =
        ["/items/..%2Fadmin", "/items/..%5cadmin", "/items/..\\admin", "/items/..;/admin", "/items/%252e%252e/admin"];
    all.extend(ambiguous.into_iter().chain(["/items/a/%2e%2e/..//admin/b%2Fc"]).map(|it| (to(it), 400)));
    all
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn no_spelling_or_framing_gets_a_forbidden_request_to_the_instance() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, _], [server, _]] = &mesh.containers;
    let ([vip, _], backend) = (mesh.service("strict")?, mesh.backend(server, "strict")?);
    mesh.route("strict", "protocol = 'http1'")?;
    backend.kept();
    let covered = format!("tcp/{} from any to service:strict http", backend.address.port());
    let curl = |url: &str, more: &[&str]| {
        let argv =
            ["curl", "-sSi", "--max-time", "30", "--noproxy", "*", "--http2-prior-knowledge", "--path-as-is", url];
        run_in(&client.view, &[&argv, more].concat()).map(|said| Message::split(said.as_bytes()))
    };
    for rules in
        [format!("allow {covered} GET,POST /items"), format!("deny {covered} any /admin\ndeny {covered} DELETE")]
    {
        mesh.own_policy(&HOSTS, &rules)?;
        // The first way passes only the instance's proxy, and the second the client's too.
        for to in [backend.address, vip] {
            let (connect, before) = (|| call(&client.view, to), backend.requests());
            for (request, status) in refused() {
                assert_eq!(connect()?.send(&request)?.status(), status, "{rules}, to {to}: {request:.200}");
            }
            assert_eq!(curl(&format!("http://{to}/items/..//admin"), &[])?.verdict(), DENIED);
            assert_eq!(backend.requests(), before, "{rules}, to {to}: {:?}", backend.last());

            let overrides =
                ["Connection: host", "X-HTTP-Method-Override: DELETE", "X_Original_Url: /admin", "Upgrade: h2c"];
            let seen = connect()?.ask("GET A/admin/%2e%2e//items/./%61#b", &overrides)?.echoed();
            assert_eq!(seen.head.to_lowercase(), "get /items/a http/1.1\r\nhost: a\r\n\r\n");
            let chunked = format!("Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{HIDDEN}\r\n0\r\n\r\n", HIDDEN.len());
            let in_body = connect()?.send(format!("GET /items HTTP/1.1\r\nHost: a\r\n{chunked}"))?;
            assert_eq!(in_body.echoed().body, HIDDEN.as_bytes());
            let both = connect()?.send(format!("POST /items HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n{chunked}"))?;
            assert!(both.status() == 400 || both.echoed().body == HIDDEN.as_bytes(), "{both:?}");
            // Neither a request right behind another nor one after a refused upgrade goes unchecked.
            for more in ["", "Connection: Upgrade\r\nUpgrade: websocket\r\nX-Do: 200\r\n"] {
                let mut wire = connect()?;
                assert_eq!(
                    wire.send(format!("GET /items HTTP/1.1\r\nHost: a\r\n{more}\r\n{HIDDEN}"))?.verdict(),
                    PASSED
                );
                assert_eq!(wire.read()?.verdict(), DENIED);
            }
            assert_eq!(connect()?.ask("GET a/items", &["X-Do: 101"])?.verdict(), (502, "backend_invalid"));
            assert!(backend.kept().iter().all(|it| it.target().starts_with("/items")));
        }
    }
    let joined = curl(&format!("http://{vip}/items"), &["-H", "cookie: a=1", "-H", "cookie: b=2"])?;
    assert_eq!(joined.echoed().headers("cookie"), ["a=1; b=2"]);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn floods_of_http2_are_cut_off_on_both_sides_and_no_header_names_the_client() -> Result<()> {
    let Some(mut mesh) = own_mesh("mf", "gre") else { return Ok(()) };
    mesh.start_proxies()?;
    let [[client, flooder], [server, _]] = &mesh.containers;
    let ([vip, _], backend) = (mesh.service("api")?, mesh.backend(server, "api")?);
    mesh.route("api", "protocol = 'http1'")?;
    let (port, trusted) = (backend.address.port(), client.v4);
    let rules = format!(
        "allow tcp/{port} from {trusted} to service:api http any\ndeny tcp/{port} from any to service:api http POST"
    );
    mesh.own_policy(&HOSTS, &rules)?;
    let claims = [format!("X-Forwarded-For: {trusted}"), format!("Forwarded: for={trusted}")];
    for (proxy, to) in mesh.proxies.iter().zip([vip, backend.address]) {
        let memory_kib = || allocated_kib(proxy.pids()[0]).unwrap();
        let before = memory_kib();
        assert_eq!(call(&flooder.view, to)?.ask("POST api", &[&claims[0], &claims[1]])?.verdict(), DENIED);
        check_floods(|| call(&flooder.view, to), "api")?;
        assert_eq!(call(&client.view, to)?.ask("POST api", &[])?.verdict(), PASSED);
        assert!(memory_kib() < before + 64 * 1024, "from {before} to {} KiB", memory_kib());
    }
    Ok(())
}
