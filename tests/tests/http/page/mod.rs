//! The status page in a real browser: what it shows of real daemons, and that text from other hosts stays text.

mod browser;

use overlay_control::api::Request;
use overlay_netns_harness::{HostSpec, Lab, netns, wait_slowly};
use overlay_tests::{Overlay, SharedLab, can_use, udp_socket};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::MutexGuard;
use std::time::Duration;

use browser::{Browser, http, send};

static LAB: SharedLab<Overlay> = SharedLab::new();
/// The machine may be busy.
const LIMIT: Duration = Duration::from_secs(60);
/// Where every host serves.
const SERVER: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8500);
/// What a hostile host would like a browser to run.
const HOSTILE: &str = "<img src=x onerror=alert(1)>";

fn overlay() -> Option<MutexGuard<'static, Overlay>> {
    let needed = [("command -v chromium", "chromium"), ("command -v chromedriver", "chromium-driver")];
    if !can_use("page", &needed) {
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
    until(&browser, "[data-peer=h2]", &["control up, data up", "WireGuard", "ms", "0\u{a0}%\u{a0}lost"]);
    browser.run("window.opened = 'once'");
    // The hosts ping each other.
    for (words, shown) in [("icmp h2", "10.42.2.1"), ("tcp h2", "No flow fits the filter.")] {
        browser.run(&format!("filter.value = '{words}'; filter.dispatchEvent(new Event('input'))"));
        until(&browser, "#flows", &[shown]);
    }
    lab.cut("h2").unwrap();
    until(&browser, "[data-peer=h2]", &["control down", "seen ", " ago"]);
    until(&browser, "#problems", &["h2", "Next:"]);
    lab.heal("h2").unwrap();
    until(&browser, "[data-peer=h2]", &["control up, data up"]);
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
    let ill = serde_json::json!({
        "Name": "shop", "ID": "ill", "Port": 81, "Tags": [HOSTILE], "Meta": { "note": HOSTILE },
        "Check": { "Name": HOSTILE, "TCP": "127.0.0.1:1", "Interval": "1s" },
    });
    register(lab, "h2", &ill.to_string());
    let browser = open(lab, "b2");
    until(&browser, "[data-service=shop] summary", &["10.96.", "1 of 2 healthy"]);
    until(&browser, "[data-key='h1/well']", &["passing", "10.42.1.1:80"]);
    until(&browser, "[data-key='h2/ill']", &["critical", "10.42.2.1:81", HOSTILE, &format!("note={HOSTILE}")]);
    // Only h2 has the check's output.
    until(&browser, "[data-key='h2/ill']", &["refused"]);
    assert_eq!(browser.run("return document.querySelectorAll('img, main script').length"), 0);
    assert_eq!(browser.complaints(), [""; 0]);
    // The same as markup: the policy stops it, and the browser says so.
    browser.run(&format!("document.querySelector('footer').innerHTML = '{HOSTILE}'"));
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
    apply(Some(serde_json::from_value(serde_json::json!({ "default": "members", "rules": [rule] })).unwrap()));
    let browser = open(lab, "b6");
    until(&browser, "#containers", &[from, to, &server.v4.to_string()]);
    until(&browser, "#networks", &["default", "2 containers"]);
    let socket = udp_socket(from, (Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
    for port in [5000, 6000] {
        socket.send_to(b"x", (server.v4, port)).unwrap();
    }
    until(&browser, "#refusals", &[from, to, "udp/6000", rule]);
    until(&browser, "#map", &[from, to, "udp/5000", "udp/6000"]);
    assert_eq!(
        browser.run("return ['good', 'bad'].map((it) => document.querySelectorAll(`.map path.${it}`).length)"),
        serde_json::json!([1, 1])
    );
    until(&browser, "#flows tbody tr", &[from, to]);
    let trace = |to: &str| {
        let fields = serde_json::json!({ "from": from, "to": to, "port": 6000, "protocol": 17 });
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
fn sites_are_shown_with_their_faults() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    lab.ctl_ok("h2", &["site", "add", "shop.example.com", "--to", "nothing"]).unwrap();
    let browser = open(lab, "b9");
    until(&browser, "#sites", &["shop.example.com", "nothing", "no proxy serves it"]);
    assert_eq!(browser.complaints(), [""; 0]);
    lab.ctl_ok("h2", &["site", "rm", "shop.example.com"]).unwrap();
}

/// Draws two readings of a pair's counters that are ten seconds apart.
const TWO_READINGS: &str = "
    const reading = (at, statuses, waits) => {
        state.mesh.pairs = [{ side: 'client', client: 'web', counts: { service: 'api', statuses, waits } }];
        rememberPairs(at);
    };
    state.readings = [];
    reading(0, [0, 500, 0, 0, 0], [500, 0, 0, 0]);
    reading(10000, [0, 670, 0, 10, 20], [500, 190, 0, 10]);
    draw();
    return [...document.querySelectorAll('#mesh td')].map((cell) => cell.textContent).join('|');";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn mesh_is_shown_with_the_rates_of_its_pairs() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let browser = open(lab, "b10");
    until(&browser, "#live", &["Live"]);
    assert_eq!(browser.run("return document.getElementById('mesh-section').hidden"), true);
    let mesh = "state.status.mesh = { proxy: 'running', connections: 1, services: [] };
        state.mesh = { wait_bounds_ms: [1, 2, 5, 10] };";
    let cells = "web|api|client|20.0|5\u{a0}%|10\u{a0}%|< 2 ms|< 10 ms|700";
    assert_eq!(browser.run(&format!("{mesh}{TWO_READINGS}")), cells);
    assert_eq!(browser.complaints(), [""; 0]);
}

/// Draws 19 copies of the real peer with long names, and 30 services, of which one has lost an instance and one all.
const LARGE_CLUSTER: &str = "
    const many = (length, make) => Array.from({ length }, (_, index) => make(index));
    const instance = (id, reachable) => ({
        id, reachable, host: 'h2', address: '10.42.2.4', port: 80, health: 'passing', active: 0, tags: [], meta: {}, checks: [],
    });
    const [peer] = state.status.peers;
    state.status.peers = many(19, (n) => ({ ...peer, name: `ip-10-128-200-117-eu-west-central-${n}` }));
    state.services = many(30, (n) => ({
        name: `s${n}`, vips: ['10.96.0.1', 'fd96:6f76:6c00::1'], ports: [], conflicts: [], active: 0,
        instances: many(3, (id) => instance(id, n !== 29 && !(n === 20 && id === 0))),
    }));
    state.status.problems = [{ code: 'NO_BACKUP', what: 'no backup' }];
    state.status.peers[5] = { ...state.status.peers[5], control: 'down', problems: [{ code: 'PEER_DOWN', what: 'is down' }] };
    const end = (n) => ({ address: '10.42.2.4', port: 80, kind: 'container', name: `a-long-name-of-a-project-and-service${n % 60}-${n}` });
    const line = (n) => ({ time: new Date().toISOString(), count: 1, protocol: 6, why: 'rule 1', verdict: n % 9 ? 'allowed' : 'denied' });
    rememberLines({ gaps: [], cursors: [], lines: many(300, (n) => ({ ...line(n), first: n, source: end(n), destination: end(7 * n) })) });
    draw();
    const all = (selector) => [...document.querySelectorAll(selector)];
    return {
        first: all('.service').slice(0, 3).map((one) => [one.dataset.service, one.open]),
        worst: all('#problems > .problem > code')[0].textContent,
        drawn: all('.map path').length,
        cut: all('.peer b').filter((name) => name.scrollWidth > name.clientWidth).length,
        tall: all('.service:not([open])').filter((one) => one.offsetHeight > 50).length,
        sideways: document.documentElement.scrollWidth > innerWidth,
        links: all('nav a').filter((link) => document.querySelector(link.hash)).length,
    };";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn large_cluster_shows_trouble_first_and_fits_a_narrow_window() {
    let Some(overlay) = overlay() else { return };
    let browser = open(&overlay.lab, "b4");
    until(&browser, "[data-peer=h2]", &["WireGuard"]);
    let first = serde_json::json!([["s29", true], ["s20", false], ["s0", false]]);
    let wanted = serde_json::json!({ "first": first, "worst": "PEER_DOWN", "drawn": 40, "cut": 0, "tall": 0, "sideways": false, "links": 7 });
    for (width, is_narrow) in [(1280, false), (375, true)] {
        browser.resize(width);
        wait_slowly("the new width", LIMIT, || (browser.run("return innerWidth <= 560") == is_narrow).then_some(()))
            .unwrap();
        assert_eq!(browser.run(LARGE_CLUSTER), wanted, "{width} pixels");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn edge_addresses_are_shown_only_while_there_are_some() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let browser = open(lab, "b5");
    let is_hidden = || browser.run("return document.getElementById('edge-section').hidden") == true;
    until(&browser, "#live", &["Live"]);
    assert!(is_hidden());
    let own = lab.host("h2").unwrap().underlay_v4().to_string();
    lab.ctl_ok("h1", &["egress", "add", "mail", "--label", "a=b", "--address", &own, "--via", "h2"]).unwrap();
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
    until(&browser, "[data-peer=h2]", &["control up"]);
    wait_slowly("a page without problems", LIMIT, || browser.text("#problems").is_empty().then_some(())).unwrap();
    lab.stop_daemon("h1").unwrap();
    until(&browser, "#problems", &["h1 does not answer", "What you see is from", "Next:"]);
    lab.start_daemon("h1").unwrap();
    lab.wait_ready(LIMIT).unwrap();
    wait_slowly("the page to go on", LIMIT, || browser.text("#problems").is_empty().then_some(())).unwrap();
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
