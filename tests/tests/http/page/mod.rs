//! The status page in a real browser: what it shows of real daemons, and that text from other hosts stays text.

mod access;
mod browser;
mod picture;

use overlay_control::api::Request;
use overlay_netns_harness::{HostSpec, Lab, netns, wait_slowly};
use overlay_tests::{Overlay, SharedLab, can_use, udp_socket};
use serde_json::json;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::MutexGuard;
use std::time::Duration;

use browser::{Browser, ENTER, TAB, http, send};

static LAB: SharedLab<Overlay> = SharedLab::new();
/// The machine may be busy.
const LIMIT: Duration = Duration::from_secs(60);
/// Where every host serves.
const SERVER: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8500);
/// The programs of the browser, each with its Debian package.
const BROWSER: [(&str, &str); 2] =
    [("command -v chromium", "chromium"), ("command -v chromedriver", "chromium-driver")];
/// What a hostile host would like a browser to run.
const HOSTILE: &str = "<img src=x onerror=alert(1)>";

fn overlay() -> Option<MutexGuard<'static, Overlay>> {
    if !can_use("page", &BROWSER) {
        return None;
    }
    overlay_without_browser()
}

fn overlay_without_browser() -> Option<MutexGuard<'static, Overlay>> {
    let start = |name: &str, binaries| Overlay::start(name, binaries, &HostSpec::numbered(2), 0, "wireguard", |_| ());
    LAB.lease("page", start, |overlay| &overlay.lab)
}

/// A browser in a namespace with nothing but the page of `h1`, as on the machine of who runs `cargo lab up --page`.
fn open(lab: &Lab, namespace: &str) -> Browser {
    let view = lab.add_namespace(namespace).unwrap();
    let bind = || Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?);
    let listener = netns::within(view.namespace(), bind).unwrap();
    let address = lab.way_in(listener, "h1", SERVER).unwrap();
    let browser = Browser::start(&view, &lab.host("h1").unwrap().path("/run/").join(namespace));
    browser.go(&format!("http://{address}/"));
    browser
}

fn register(lab: &Lab, host: &str, body: &str) {
    let namespace = lab.host(host).unwrap().view().namespace();
    let answer = http(namespace, SERVER, "PUT", "/v1/agent/service/register", body).unwrap();
    assert!(answer.head.contains(" 200 "), "{answer:?}");
}

/// Goes to a view of the open page, and waits until it is drawn.
fn visit(browser: &Browser, view: &str) {
    browser.run(&format!("await new Promise((done) => {{ onhashchange = done; location.hash = '#/{view}'; }})"));
    wait_slowly(view, LIMIT, || (!browser.text("h1").is_empty()).then_some(())).unwrap();
}

/// Waits until a part of the page says something.
fn until(browser: &Browser, selector: &str, words: &[&str]) {
    let mut last = String::new();
    let waited = wait_slowly(&format!("{words:?} in {selector}"), LIMIT, || {
        last = browser.text(selector);
        words.iter().all(|word| last.contains(word)).then_some(())
    });
    assert!(waited.is_ok(), "{waited:?}: {last}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn peer_that_is_cut_off_turns_down_on_the_open_page_and_comes_back() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let browser = open(lab, "b1");
    until(&browser, "#host", &["h1", "Healthy"]);
    until(&browser, "[data-key=h2]", &["up", env!("CARGO_PKG_VERSION")]);
    browser.run("window.opened = 'once'");

    // The hosts ping each other.
    for (words, shown) in [("icmp+h2", "10.42.2.1"), ("sctp+h2", "Nothing matches the filter.")] {
        visit(&browser, &format!("flows?q={words}"));
        until(&browser, "main", &[shown]);
    }

    visit(&browser, "hosts/h2");
    until(&browser, "main", &["control up, data up", "WireGuard", "ms"]);
    lab.cut("h2").unwrap();
    until(&browser, "main", &["control down", "seen ", " ago"]);
    visit(&browser, "");
    until(&browser, "#problems", &["h2", "Next:"]);
    lab.heal("h2").unwrap();
    until(&browser, "[data-key=h2]", &["up"]);
    assert_eq!(browser.run("return window.opened"), "once", "the page was loaded anew");
    assert_eq!(browser.complaints(), [""; 0]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn services_of_both_hosts_are_shown_and_text_from_another_host_stays_text() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    register(lab, "h1", r#"{"Name":"shop","ID":"well","Port":80}"#);
    let ill = json!({
        "Name": "shop", "ID": "ill", "Port": 81, "Tags": [HOSTILE], "Meta": { "note": HOSTILE },
        "Check": { "Name": HOSTILE, "TCP": "127.0.0.1:1", "Interval": "1s" },
    });
    register(lab, "h2", &ill.to_string());
    let browser = open(lab, "b2");
    until(&browser, "#services", &["shop: 1 of 2 healthy"]);
    visit(&browser, "services/shop");
    until(&browser, "main", &["10.96.", "1 of 2 healthy"]);
    until(&browser, "[data-key='h1/well']", &["passing", "10.42.1.1:80"]);
    until(&browser, "[data-key='h2/ill']", &["critical", "10.42.2.1:81", HOSTILE, &format!("note={HOSTILE}")]);
    // Only h2 has the check's output.
    until(&browser, "[data-key='h2/ill']", &["refused"]);
    assert_eq!(browser.run("return document.images.length"), 0);
    // A link can carry such text too.
    visit(&browser, &format!("services/{HOSTILE}%"));
    visit(&browser, &format!("services/{HOSTILE}"));
    until(&browser, "h1", &[HOSTILE]);
    assert_eq!(browser.run("return document.querySelectorAll('img, main script').length"), 0);
    assert_eq!(browser.complaints(), [""; 0]);
    // The same as markup: the policy stops it, and the browser says so.
    browser.run(&format!("document.querySelector('#skip').innerHTML = '{HOSTILE}'"));
    wait_slowly("a complaint about the policy", LIMIT, || {
        browser.complaints().iter().any(|line| line.contains("Content Security Policy")).then_some(())
    })
    .unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn containers_are_listed_and_a_denied_one_is_on_the_map_with_its_rule_and_its_trace() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let [client, server] = ["h1", "h2"].map(|host| lab.add_container(host, "c1").unwrap());
    let (from, to, rule) = (client.view.namespace(), server.view.namespace(), "deny udp/6000 from any to any");
    let apply = |policy| overlay.ask("h1", Request::PolicyApply { policy }).unwrap();
    apply(Some(serde_json::from_value(json!({ "default": "members", "rules": [rule] })).unwrap()));
    let browser = open(lab, "b6");
    visit(&browser, "containers");
    until(&browser, "main", &[from, to, &server.v4.to_string()]);
    until(&browser, "#networks", &["default", "2 containers"]);
    let socket = udp_socket(from, (Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
    for port in [5000, 6000] {
        socket.send_to(b"x", (server.v4, port)).unwrap();
    }

    visit(&browser, "map");
    until(&browser, "#calls", &["Ports"]);
    browser.run("document.querySelector('#calls').open = true");
    until(&browser, "#calls", &[from, to, "udp/5000", "udp/6000"]);
    let arrows = "return ['allowed', 'denied'].map((kind) => document.querySelectorAll(`#map .${kind}`).length)";
    assert_eq!(browser.run(arrows), json!([1, 1]));

    socket.send_to(b"x", (server.v4, 5000)).unwrap();
    visit(&browser, "flows?q=5000");
    until(&browser, "tbody tr", &[from, to]);
    visit(&browser, "policy");
    until(&browser, "main", &[rule, "default members"]);
    visit(&browser, "drops");
    until(&browser, "#refusals", &[from, to, "udp/6000", rule]);
    browser.run("document.querySelector('#refusals a').click()");
    until(&browser, "#trace", &["Does not arrive (denied)", rule]);

    visit(&browser, "exposure");
    until(&browser, "#exposure", &["anybody with a key or token", "51821/udp", "Other firewalls may close more"]);
    visit(&browser, &format!("exposure?from={from}"));
    until(&browser, "#exposure", &["udp/1-5999", "udp/6001-65535", "the outside"]);

    visit(&browser, "trace");
    let trace = |to: &str| {
        let fields = json!({ "from": from, "to": to, "port": 6000, "protocol": 17 });
        browser.run(&format!(
            "const form = document.forms[0];
            for (const [name, value] of Object.entries({fields})) form.elements[name].value = value;
            form.requestSubmit();"
        ));
    };
    trace(to);
    until(&browser, "#trace", &["Does not arrive (denied)", rule]);
    assert_eq!(browser.complaints(), [""; 0]);
    trace(HOSTILE);
    until(&browser, "#trace", &[HOSTILE]);
    apply(None);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn site_leads_to_its_faults_rules_instances_and_the_errors_on_another_host() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let rule = r#"rule=[{ path = "/broken", respond = { status = 503 } }]"#;
    register(lab, "h2", r#"{"Name":"front","Port":8080}"#);
    lab.ctl_ok("h2", &["site", "add", "shop.example.com", "--to", "front", "--set", rule]).unwrap();

    let browser = open(lab, "b9");
    until(&browser, "#sites", &["shop.example.com"]);
    browser.run("document.querySelector('#sites td a').click()");
    until(&browser, "#rules", &["path /broken", "respond.status 503", "default", "front"]);
    until(&browser, "#problems", &["no proxy serves it"]);

    lab.ctl_ok("h2", &["proxy", "add", "edge", "--hosts", "h2"]).unwrap();
    let process = lab.start_proxy("h2", &[]).unwrap();
    let client = lab.host("h1").unwrap().view().namespace();
    let proxy = SocketAddr::from((lab.host("h2").unwrap().underlay_v4(), 80));
    let shows_errors = || {
        send(client, proxy, "GET /broken HTTP/1.1\r\nHost: shop.example.com", "").ok()?;
        browser.text("#requests [data-label='5xx']").contains("100%").then_some(())
    };
    wait_slowly("the rate of errors", LIMIT, shows_errors).unwrap();
    until(&browser, "#requests", &["fixed_response"]);
    until(&browser, "#instances", &["10.42.2.1:8080"]);
    until(&browser, "#certificate", &["plain HTTP"]);
    assert_eq!(browser.complaints(), [""; 0]);

    lab.ctl_ok("h2", &["site", "rm", "shop.example.com"]).unwrap();
    process.replace_or_end(libc::SIGTERM).unwrap();
    lab.ctl_ok("h2", &["proxy", "rm", "edge"]).unwrap();
    lab.ctl_ok("h2", &["proxy", "detach"]).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn keyboard_reaches_a_host_and_the_address_restores_the_view() {
    let Some(overlay) = overlay() else { return };
    let browser = open(&overlay.lab, "b7");
    visit(&browser, "hosts");

    browser.press(&format!("/h2{TAB}"));
    let before = browser.text("#live");
    wait_slowly("a refresh", LIMIT, || (browser.text("#live") != before).then_some(())).unwrap();
    let link = browser.run("return location.href");
    browser.press(&ENTER.to_string());
    until(&browser, "h1", &["h2"]);

    browser.go("about:blank");
    browser.go(link.as_str().unwrap());
    until(&browser, "tbody tr", &["h2"]);
    assert_eq!(browser.run("return document.querySelector('#filter').value"), "h2");
    assert_eq!(browser.complaints(), [""; 0]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn calls_between_instances_form_a_chain_of_services() {
    let Some(overlay) = overlay() else { return };
    let browser = open(&overlay.lab, "b8");
    assert_eq!(browser.run(include_str!("chain.js")), json!(["0 shop.example.com", "1 web", "2 api", "3 stock"]));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn five_projects_get_a_frame_each_and_names_fit_their_boxes() {
    let Some(overlay) = overlay() else { return };
    let browser = open(&overlay.lab, "b12");
    browser.resize(1280);
    browser.run(include_str!("projects.js"));

    visit(&browser, "map");
    until(&browser, "#map", &["80 visitors", "laptop", "pypi.example", "1 of 1 healthy"]);
    let map = browser.run(include_str!("frames.js"));
    assert_eq!(map["count"], 5);
    assert_eq!(map["frames"]["shop"], "api cache db queue web worker");
    assert_eq!(map["frames"]["blog"], "cron db nginx wordpress");
    assert_eq!(map["overflowing"], json!([]));

    visit(&browser, "map?q=blog");
    until(&browser, "#map", &["wordpress"]);
    let map = browser.run(include_str!("frames.js"));
    assert_eq!(map["frames"], json!({ "blog": "cron db nginx wordpress", "shop": "db" }));
    assert_eq!(browser.complaints(), [""; 0]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn recording_and_shadow_policy_are_mentioned_and_rules_keep_their_comments() {
    let Some(overlay) = overlay() else { return };
    let browser = open(&overlay.lab, "b13");
    browser.resize(1280);
    until(&browser, "#live", &["Live"]);
    assert_eq!(browser.text("#learning"), "");

    browser.run(include_str!("projects.js"));
    for view in ["map", "", "policy"] {
        visit(&browser, view);
        until(&browser, "#learning", &["A recording is running", "A shadow policy is running", "5 findings"]);
    }
    until(&browser, "#findings", &["project:shop/web", "domain:pypi.example", "rule 7", "3 more"]);
    until(&browser, "#rules tbody tr:nth-child(1)", &["# Health checks", "not counted"]);
    until(&browser, "#rules tbody tr:nth-child(2)", &["# Orders <img src=x>", "tcp/5432", "1,200"]);
    until(&browser, "#rules tbody tr:nth-child(3)", &["at least 7"]);
    assert_eq!(browser.complaints(), [""; 0]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rates_of_several_hosts_add_up() {
    let Some(overlay) = overlay() else { return };
    let browser = open(&overlay.lab, "b11");
    assert_eq!(browser.run(include_str!("rates.js")), json!(["20.0", "5%", "10%", "< 2 ms", "< 10 ms"]));
}

/// Gives the host a mesh with one pair, a tenth of whose requests fail.
const MESH: &str = "
    const status = await (await fetch('/v1/overlay/status')).json();
    status.mesh = { proxy: 'running', connections: 1, services: [] };
    let calls = 0;
    window.fetch = async (url) => {
        calls += 1;
        const counts = { service: 'api', statuses: [0, 9 * calls, 0, 0, calls], waits: [10 * calls, 0] };
        const mesh = { wait_bounds_ms: [5], pairs: [{ side: 'client', client: 'web', counts }] };
        return Response.json(url.endsWith('mesh') ? mesh : status);
    };";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn mesh_is_shown_with_the_rates_of_its_pairs() {
    let Some(overlay) = overlay() else { return };
    let browser = open(&overlay.lab, "b10");
    until(&browser, "#live", &["Live"]);
    assert!(!browser.text("nav").contains("Mesh"));

    visit(&browser, "mesh");
    browser.run(MESH);
    until(&browser, "tbody", &["web", "api", "client", "10%", "< 5 ms"]);
    assert_eq!(browser.complaints(), [""; 0]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn large_cluster_shows_trouble_first_and_fits_a_narrow_window() {
    let Some(overlay) = overlay() else { return };
    let browser = open(&overlay.lab, "b4");
    browser.resize(1280);
    browser.run(include_str!("large_cluster.js"));

    until(&browser, "#problems .problem", &["PEER_DOWN"]);
    until(&browser, "#hosts li:nth-child(2)", &["central-15", "down"]);
    until(&browser, "#services li", &["s29"]);
    let height = browser.run("return document.body.offsetHeight").as_u64().unwrap();
    assert!(height <= 720, "the first screen is {height} pixels high");

    visit(&browser, "map");
    until(&browser, "main", &["more are not drawn"]);
    assert_eq!(browser.run("return document.querySelectorAll('#map .call').length"), 60);

    browser.resize(375);
    wait_slowly("the new width", LIMIT, || (browser.run("return innerWidth <= 640") == true).then_some(())).unwrap();
    for view in
        ["", "problems", "hosts", "hosts/h1", "sites", "services", "services/s20", "map", "drops", "exposure", "trace"]
    {
        visit(&browser, view);
        assert_eq!(browser.run("return document.documentElement.scrollWidth > innerWidth"), false, "{view}");
    }
    assert_eq!(browser.complaints(), [""; 0]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn edge_addresses_are_shown_only_while_there_are_some() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let browser = open(lab, "b5");
    let is_hidden = || browser.text("#edge").is_empty();
    visit(&browser, "hosts");
    assert!(is_hidden());
    let own = lab.host("h2").unwrap().underlay_v4().to_string();
    lab.ctl_ok("h1", &["egress", "add", "mail", "--label", "a=b", "--address", &own, "--hosts", "h2"]).unwrap();
    until(&browser, "#edge", &[&own, "egress address of mail", "h2"]);
    assert!(!is_hidden());
    lab.ctl_ok("h1", &["egress", "rm", "mail"]).unwrap();
    wait_slowly("the section to go", LIMIT, || is_hidden().then_some(())).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn daemon_that_stops_is_named_and_the_page_goes_on_with_the_next_one() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let browser = open(lab, "b3");
    until(&browser, "[data-key=h2]", &["up"]);
    assert_eq!(browser.text("#outage"), "");
    lab.stop_daemon("h1").unwrap();
    until(&browser, "#outage", &["h1 does not answer", "What you see is from", "Next:"]);
    lab.start_daemon("h1").unwrap();
    lab.wait_ready(LIMIT).unwrap();
    wait_slowly("the page to go on", LIMIT, || browser.text("#outage").is_empty().then_some(())).unwrap();
    until(&browser, "#live", &["Live"]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn page_is_for_this_host_alone_and_begins_at_the_root() {
    let Some(overlay) = overlay_without_browser() else { return };
    let namespace = overlay.lab.host("h1").unwrap().view().namespace();
    let root = http(namespace, SERVER, "GET", "/", "").unwrap().head.to_lowercase();
    assert!(root.contains(" 307 ") && root.contains("location: /ui/\r\n"), "{root}");
    let page = http(namespace, SERVER, "GET", "/ui/", "").unwrap();
    let head = page.head.to_lowercase();
    for field in
        ["content-type: text/html; charset=utf-8", "content-security-policy: default-src 'none'; script-src 'self'"]
    {
        assert!(head.contains(field), "{head}");
    }
    let other = send(namespace, SERVER, "GET /ui/ HTTP/1.1\r\nHost: rebound.example", "").unwrap();
    assert!(other.head.contains(" 403 ") && !other.body.contains("<html"), "{other:?}");
}
