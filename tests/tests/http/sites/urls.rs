//! Servers that sites name by URL: on the LAN, and on the hosts themselves.

use std::io::{Read as _, Write as _};

use anyhow::{Result, ensure};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::run_in;
use overlay_tests::sites::{Backend, Edge, HOSTS, OUTSIDE, connect};
use overlay_wire::loopback_relay;

use super::{LEFT_BEHIND, await_success, edge, own_edge};

const SERVED: (u16, &str) = (200, "");
const UNSERVED: (u16, &str) = (503, "no_instance");

fn listen(view: &View, address: &str) -> Result<Backend> {
    Backend::start(view.namespace(), address.parse()?, address.to_owned())
}

fn await_server(edge: &Edge, server: &Backend) -> Result<()> {
    await_success(&format!("an answer from {}", server.id), || {
        let response = edge.ask("GET url.test", &[])?;
        ensure!(response.header("x-instance") == server.id, "{}{}", response.head, edge.ctl("site show url.test")?);
        Ok(())
    })
}

/// Waits until a command prints a text, and returns all that it has printed.
fn await_output(edge: &Edge, host: &str, words: &str, text: &str) -> Result<String> {
    let mut printed = String::new();
    await_success(&format!("`{text}` from `{words}`"), || {
        let output = edge.lab().ctl(host, &words.split(' ').collect::<Vec<_>>())?;
        printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(printed.split_whitespace().collect::<Vec<_>>().join(" ").contains(text), "{printed}");
        Ok(())
    })?;
    Ok(printed)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn servers_on_hosts_open_to_the_proxy_alone_and_own_ports_stay_closed() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let [h1, _, h3] = edge.lab().hosts() else { panic!("the lab has three hosts") };
    let container = &edge.overlay.containers[0].view;

    for (view, address, is_closed) in [
        (&edge.outside, OUTSIDE, false),
        (&edge.outside, "[2001:db8:0:1::64]", false),
        (h3.view(), HOSTS[2], false),
        (h3.view(), &h3.overlay_v4().to_string(), true),
        (h1.view(), HOSTS[0], true),
        (h1.view(), "[2001:db8:0:1::41]", true),
        (h1.view(), &h1.overlay_v4().to_string(), true),
        (h1.view(), "127.0.0.1", false),
    ] {
        let server = listen(view, &format!("{address}:8123"))?;
        edge.ctl(&format!("site add url.test --to http://{}", server.address))?;
        await_server(&edge, &server)?;
        await_output(&edge, "h1", &format!("trace {OUTSIDE} http://url.test/"), "passes")?;
        ensure!(!is_closed || connect(container, &server.address.ip().to_string(), 8123).is_err(), "{address} is open");
    }

    let external = listen(h1.view(), &format!("{}:8124", HOSTS[0]))?;
    edge.ctl(&format!("instance add lan {} --external", external.address))?;
    edge.ctl("site add url.test --to lan")?;
    await_server(&edge, &external)?;
    ensure!(connect(container, HOSTS[0], 8124).is_err(), "the instance is open to containers");

    let server = listen(h1.view(), "[::1]:8125")?;
    edge.ctl("site add url.test --to http://localhost:8125")?;
    await_server(&edge, &server)?;

    for (host, cause) in [
        ("localhost:8500", "port of overlayd"),
        (&format!("{}:9821", h3.underlay_v4()), "port of overlayd"),
        ("192.0.2.66:443", "belongs to a proxy"),
        ("169.254.7.7", "link-local"),
        ("lan.svc.overlay.internal", "any member"),
        ("user:hunter2@nas.lan", "user or password"),
    ] {
        let file = edge.write("url.toml", &format!("[site.'url.test']\nto = 'http://{host}'"))?;
        for words in
            [format!("site set url.test --to http://{host}"), format!("site apply {file}"), format!("apply {file}")]
        {
            let printed = await_output(&edge, "h1", &words, cause)?;
            ensure!(!printed.contains("hunter2"), "{printed}");
        }
    }
    assert_eq!(edge.ask("GET url.test", &[])?.header("x-instance"), server.id);

    let mark = format!("CDN-Loop: {}", server.last().header("cdn-loop"));
    assert_eq!(connect(h3.view(), "127.0.0.1", 9821)?.ask("GET localhost/metrics", &[&mark])?.status(), 403);
    edge.ctl("site rm url.test").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn localhost_is_one_host_through_every_proxy() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let hosts = edge.lab().hosts();
    let start = |host: &overlay_netns_harness::Host| {
        Backend::start(host.view().namespace(), "127.0.0.1:8126".parse()?, host.name().to_owned())
    };
    let _servers = hosts.iter().map(start).collect::<Result<Vec<_>>>()?;
    let await_host = |host: &str| {
        await_success(&format!("answers from {host}"), || {
            for proxy in &HOSTS[..2] {
                let response = connect(&edge.outside, proxy, 80)?.ask("GET local.test", &[])?;
                ensure!(response.header("x-instance") == host, "through {proxy}: {}", response.head);
            }
            Ok(())
        })
    };

    let add = "site add local.test --to http://localhost:8126 --set http=serve --set certificate=none";
    await_output(&edge, "h1", add, "means h1")?;
    await_host("h1")?;

    // This host runs no proxy.
    edge.ctl("site set local.test --hosts h3")?;
    await_host("h3")?;
    await_output(&edge, "h1", &format!("trace {OUTSIDE} http://local.test/"), "overlayd on h3 relays")?;
    await_output(&edge, "h1", "site set local.test --hosts h1,h3", "name exactly that one")?;

    // No filter stands between a host and its own address, so the relay itself must refuse.
    let mut stranger = connect(hosts[2].view(), &hosts[2].overlay_v4().to_string(), loopback_relay::PORT)?;
    stranger.0.get_mut().write_all(&loopback_relay::emit_request("127.0.0.1:8126".parse()?))?;
    ensure!(stranger.0.read_exact(&mut [0]).is_err(), "the relay has answered a stranger");
    edge.ctl("site rm local.test").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn appliance_is_verified_unless_the_site_says_otherwise() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let script = format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=box \
         -addext subjectAltName=IP:{OUTSIDE},DNS:box.lan -keyout box.key -out box.crt
         exec openssl s_server -accept 5001 -key box.key -cert box.crt -www"
    );
    let _server = edge.spawn(&edge.outside, &["sh", "-ec", &script])?;
    let ca = edge.directory().join("box.crt").display().to_string();
    let refused = (502, "backend_tls");

    edge.ctl(&format!("site add box.test --to https://{OUTSIDE}:5001"))?;
    edge.await_verdict("GET box.test", refused)?;
    await_output(&edge, "h1", "status", "overlayctl site set box.test --set tls.verify=false")?;

    for (change, verdict) in [
        (format!("--set tls.ca=@{ca}").as_str(), SERVED),
        ("--to https://[2001:db8:0:1::64]:5001", refused),
        ("--set tls.name=box.lan", SERVED),
        ("--unset tls", refused),
        ("--set tls.verify=false", SERVED),
    ] {
        edge.ctl(&format!("site set box.test {change}"))?;
        edge.await_verdict("GET box.test", verdict)?;
    }
    await_output(&edge, "h3", &format!("trace {OUTSIDE} http://box.test/"), "TLS with any certificate")?;
    edge.ctl("site rm box.test")?;

    edge.site("box.lan", &format!("passthrough = true\nto = 'https://{OUTSIDE}:5001'"))?;
    assert_eq!(edge.curl(HOSTS[0], &["--cacert", &ca, "https://box.lan/"])?.status(), 200);
    edge.ctl("site rm box.lan").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn name_is_followed_but_not_to_a_link_local_address() -> Result<()> {
    let Some(edge) = own_edge("sun") else { return Ok(()) };
    let lab = edge.lab();
    lab.expect_problems(&LEFT_BEHIND);
    edge.ctl("proxy set edge --hosts h1")?;

    let h1 = lab.host("h1")?.view();
    run_in(h1, &["ip", "address", "add", "169.254.7.7/32", "dev", "lo"])?;
    let forbidden = listen(h1, "169.254.7.7:81")?;
    let local = listen(h1, "127.0.1.1:81")?;
    let outside = listen(&edge.outside, &format!("{OUTSIDE}:81"))?;

    let point_at = |server: &Backend| edge.write("hosts", &format!("{} nas.lan\n", server.address.ip()));
    let switch = edge.write("nsswitch.conf", "hosts: files\n")?;
    let hosts = point_at(&local)?;
    let mounts = format!("mount --bind {hosts} /etc/hosts; mount --bind {switch} /etc/nsswitch.conf; exec \"$@\"");
    let restart = || {
        lab.stop_daemon("h1")?;
        lab.start_daemon_under("h1", &["sh", "-ec", &mounts, "sh"])
    };
    restart()?;

    edge.ctl("site add url.test --to http://nas.lan:81")?;
    await_server(&edge, &local)?;
    await_output(&edge, "h3", "site show url.test", "127.0.1.1:81")?;
    let mut websocket = edge.connect()?;
    assert_eq!(websocket.open_websocket("url.test")?.status(), 101);

    edge.write("hosts", "")?;
    restart()?;
    await_output(&edge, "h1", "site show url.test", "its last addresses stay")?;
    await_server(&edge, &local)?;

    let rules = edge.write("rules", "deny tcp from proxy=edge to 127.0.0.1")?;
    edge.ctl(&format!("policy apply {rules} --local"))?;
    edge.await_verdict("GET url.test", UNSERVED)?;
    await_output(&edge, "h1", "status", "allow tcp/81 from proxy=edge to 127.0.0.1")?;

    point_at(&outside)?;
    await_server(&edge, &outside)?;
    assert!(websocket.echoes());

    point_at(&forbidden)?;
    await_output(&edge, "h1", "status", "link-local")?;
    edge.await_verdict("GET url.test", UNSERVED)?;
    assert_eq!(forbidden.requests(), 0);
    Ok(())
}
