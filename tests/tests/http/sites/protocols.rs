//! The protocols towards clients and instances.

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{run_in, tools, wait_for};
use overlay_tests::sites::{HOSTS, OUTSIDE, connect};
use overlay_tests::tool;

use crate::sites::{edge, own_edge};

const GRPC: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/http/sites/echo_grpc.py");

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn large_bodies_pass_whole_in_both_versions() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let _backend = edge.backend(1, "bulk")?;
    edge.site("bulk.test", "to = 'bulk'")?;
    let (ca, text) = (edge.certify("bulk.test")?, (0..400_000).map(|n| format!("{n}\n")).collect::<String>());
    let file = format!("@{}", edge.write("bulk", &text)?);
    for (version, said) in [("--http1.1", "HTTP/1.1 200"), ("--http2", "HTTP/2 200")] {
        let answer = edge.curl(
            HOSTS[0],
            &[version, "--cacert", &ca, "-H", "Expect:", "--data-binary", &file, "https://bulk.test/"],
        )?;
        assert!(answer.head.starts_with(said) && answer.echoed().body == text.as_bytes(), "{}", answer.head);
        assert_eq!(answer.echoed().header("x-forwarded-proto"), "https");
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn grpc_streams_both_ways_and_keeps_its_status() -> Result<()> {
    let Some(python) = tool(tools::grpc) else { return Ok(()) };
    let (Some(edge), python) = (edge(), python.display().to_string()) else { return Ok(()) };
    let _server = edge.serve(1, ("orders", 50051), &[&python, GRPC, "serve"])?;
    edge.site("orders.test", "to = 'orders'\nprotocol = 'grpc'\ncompress = true")?;
    let said = run_in(&edge.outside, &[&python, GRPC, HOSTS[0], "orders.test", &edge.certify("orders.test")?])?;
    assert_eq!(said, "one two\nNOT_FOUND no such order\n");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn instances_can_speak_tls_end_it_themselves_and_expect_a_proxy_header() -> Result<()> {
    if !overlay_tests::can_use("sites", &[("command -v nginx", "nginx-light")]) {
        return Ok(());
    }
    let Some(edge) = edge() else { return Ok(()) };
    let certificate = edge.lab().add_certificate("h3", "vault", "vault.test")?;
    let (ca, key) = (certificate.display().to_string(), certificate.with_extension("key"));
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{ access_log off; ssl_certificate {ca}; ssl_certificate_key {}; client_body_temp_path body;
            server {{ listen 8443 ssl http2; listen 8444 ssl proxy_protocol; return 200 '$server_protocol $proxy_protocol_addr'; }} }}",
        key.display()
    );
    let _nginx = edge.serve(
        1,
        ("secure", 8443),
        &["nginx", "-e", "stderr", "-p", ".", "-c", &edge.write("nginx.conf", &config)?],
    )?;
    edge.register(1, "told", "told", (edge.overlay.containers[1].v4, 8444).into())?;
    let tls = |name: &str| format!("tls = {{ name = '{name}', ca = '''{}''' }}", std::fs::read_to_string(&ca).unwrap());
    let (right, wrong) = (tls("vault.test"), tls("other.test"));
    let rules = format!(
        "[[rule]]\npath = '/two'\nprotocol = 'http2'\n[[rule]]\npath = '/wrong'\n{wrong}\n[[rule]]\npath = '/told'\nto = 'told'\nproxy_protocol = true"
    );
    edge.site("secure.test", &format!("to = 'secure'\n{right}\n{rules}"))?;
    edge.site("vault.test", "to = 'told'\npassthrough = true\nproxy_protocol = true")?;
    for (path, body) in
        [("", "HTTP/1.1 ".to_owned()), ("two", "HTTP/2.0 ".to_owned()), ("told", format!("HTTP/1.1 {OUTSIDE}"))]
    {
        assert_eq!(String::from_utf8(edge.ask(&format!("GET secure.test/{path}"), &[])?.body)?, body);
    }
    assert_eq!(edge.ask("GET secure.test/wrong", &[])?.verdict(), (502, "backend_tls"));
    // Only the instance has this certificate.
    assert_eq!(
        edge.curl(HOSTS[0], &["--cacert", &ca, "https://vault.test/"])?.body,
        format!("HTTP/1.1 {OUTSIDE}").as_bytes()
    );
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn only_listed_balancers_and_proxies_may_name_the_client() -> Result<()> {
    let Some(edge) = own_edge("sp") else { return Ok(()) };
    let _backend = edge.backend(0, "web")?;
    edge.site("web.test", "to = 'web'")?;
    let from_h3 = || connect(edge.lab().host("h3")?.view(), HOSTS[0], 80);
    let request =
        "GET / HTTP/1.1\r\nHost: web.test\r\nX-Forwarded-For: 198.51.100.1\r\nX-Forwarded-Proto: https\r\n\r\n";
    let announced = format!("PROXY TCP4 203.0.113.9 192.0.2.80 4000 80\r\n{request}");
    assert_eq!(from_h3()?.send(&announced)?.status(), 400);
    edge.ctl(&format!("proxy set edge --set proxy_protocol={} --set trusted={OUTSIDE}", HOSTS[2]))?;
    let (answer, _) =
        wait_for("the setting", MAX_WAIT, || from_h3().ok()?.send(&announced).ok().filter(|it| it.status() == 200))?;
    assert_eq!(
        ["x-forwarded-for", "x-forwarded-proto"].map(|name| answer.echoed().header(name).to_owned()),
        ["203.0.113.9", "http"]
    );
    assert!(from_h3()?.send(request).is_err());
    let seen = edge.connect()?.send(request)?.echoed();
    assert_eq!(
        (seen.header("x-forwarded-for"), seen.header("x-forwarded-proto")),
        (&*format!("198.51.100.1, {OUTSIDE}"), "https")
    );
    Ok(())
}
