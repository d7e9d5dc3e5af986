//! A real Prometheus finds instances in two ways, and loses those that go. Debian builds it without the discovery by Consul,
//! whose requests are replayed in [`crate::discovery::replay`].

use overlay_netns_harness::{Lab, netns, wait_for};
use overlay_tests::can_use;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::discovery::{LIMIT, deregister, get, overlay, register};

const LISTEN: &str = "127.0.0.1:9092";
const CONFIG: &str = r#"
global: {scrape_interval: 1s, scrape_timeout: 1s}
scrape_configs:
  - job_name: http
    http_sd_configs: [{url: "http://127.0.0.1:8500/v1/sd/prometheus?service=scraped", refresh_interval: 1s}]
    relabel_configs: [{source_labels: [__meta_overlay_instance], target_label: instance}]
  - job_name: eureka
    eureka_sd_configs: [{server: "http://127.0.0.1:8500/eureka", refresh_interval: 1s}]
    relabel_configs:
      - {source_labels: [__meta_eureka_app_name], regex: SCRAPED, action: keep}
      - {source_labels: [__meta_eureka_app_instance_id], target_label: instance}
  - job_name: overlayd
    static_configs: [{targets: ["127.0.0.1:8500"]}]
"#;

struct Prometheus {
    child: Child,
    _directory: tempfile::TempDir,
}

impl Prometheus {
    fn start(lab: &Lab) -> Prometheus {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::write(path("prometheus.yml"), CONFIG).unwrap();
        let arguments = [
            "prometheus".to_owned(),
            format!("--config.file={}", path("prometheus.yml").display()),
            format!("--storage.tsdb.path={}", path("data").display()),
            format!("--web.listen-address={LISTEN}"),
        ];
        let argv: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let log = fs::File::create(path("log")).unwrap();
        let mut command = lab.command("h1", &argv).unwrap();
        let child = command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        Prometheus { child, _directory: directory }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Jobs with the instances that each has found, and whether they were read.
fn targets(lab: &Lab) -> Option<BTreeSet<(String, String, bool)>> {
    let address: SocketAddr = LISTEN.parse().unwrap();
    let connect = || Ok(TcpStream::connect_timeout(&address, Duration::from_secs(5))?);
    let mut stream = netns::within(lab.host("h1").unwrap().view().namespace(), connect).ok()?;
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    write!(stream, "GET /api/v1/targets?state=active HTTP/1.0\r\nHost: {LISTEN}\r\n\r\n").ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    let value: Value = serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()?;
    let one = |target: &Value| {
        let label = |name: &str| target["labels"][name].as_str().unwrap_or_default().to_owned();
        (label("job"), label("instance"), target["health"] == "up")
    };
    Some(value["data"]["activeTargets"].as_array()?.iter().map(one).collect())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn figures_are_clean_for_the_checker_of_prometheus() {
    if !can_use("discovery", &[("command -v promtool", "prometheus")]) {
        return;
    }
    let Some(overlay) = overlay() else { return };
    let page = get(&overlay.lab, "h1", "/v1/agent/metrics?format=prometheus").body;
    let check = |page: &str| {
        let mut command = Command::new("promtool");
        command.args(["check", "metrics"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(page.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    assert_eq!(check(&page), (true, String::new()));
    assert!(!check("# TYPE a counter\na 1\n").0, "the control");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn prometheus_finds_exactly_what_is_registered() {
    if !can_use("discovery", &[("command -v prometheus", "prometheus")]) {
        return;
    }
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    for (id, port) in [("one", 9001), ("two", 9002)] {
        register(lab, &format!(r#"{{"Name":"scraped","ID":"{id}","Port":{port}}}"#));
    }
    let _prometheus = Prometheus::start(lab);
    let jobs = ["http", "eureka"];
    let expected = |ids: &[&str]| {
        let own = ("overlayd".to_owned(), "127.0.0.1:8500".to_owned(), true);
        let found = jobs.iter().flat_map(|job| ids.iter().map(|id| ((*job).to_owned(), (*id).to_owned(), false)));
        found.chain([own]).collect::<BTreeSet<_>>()
    };
    let wait = |ids: &[&str]| {
        let mut last = None;
        let same = || {
            last = targets(lab);
            (last.as_ref() == Some(&expected(ids))).then_some(())
        };
        let waited = wait_for("the targets", crate::discovery::site::START_TIMEOUT, same);
        waited.unwrap_or_else(|error| panic!("{error}: {last:?}")).1
    };
    wait(&["one", "two"]);
    deregister(lab, "one");
    println!("followed after {:?}", wait(&["two"]));
    deregister(lab, "two");
    wait(&[]);
    assert_eq!(get(lab, "h1", "/v1/sd/prometheus?service=scraped").body, "[]");
}
