//! The shadow policy and the recording on plain hosts: what they say of real packets, across a restart, and when they are large.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Output;
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{Binaries, wait_for};
use overlay_tests::{Certified, Conversation, Echo, can_make_namespaces, http, is_published, lab_name};
use overlay_wire::policy::recorded::{
    RecordedEnd, RecordedEndKind, RecordedFlow, RecordedOutcome, RecordingCoverage, RecordingData,
};
use overlay_wire::policy::{PolicySet, RuleFault};
use rand_chacha::ChaCha20Rng;
use rand_core::{Rng as _, SeedableRng as _};
use serde_json::{Value, json};

const FILE: &str = "/run/overlay/rules.txt";
const CONTAINERS: [&str; 2] = ["h1c1", "h2c1"];
const PORTS: [u16; 2] = [7001, 7002];

fn with_file(cluster: &Certified, verb: &str, rules: &str) -> Result<Output> {
    std::fs::write(cluster.lab.host("h1")?.path(FILE), rules)?;
    cluster.lab.ctl("h1", &["--json", "policy", verb, FILE])
}

/// The flows in the answer of `try` or `shadow`, as `FROM TRAFFIC`.
fn listed(output: &Output) -> BTreeSet<String> {
    let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let line = |flow: &Value| format!("{} {}", flow["from"].as_str().unwrap(), flow["traffic"].as_str().unwrap());
    answer["flows"].as_array().unwrap().iter().map(line).collect()
}

fn findings(cluster: &Certified) -> Output {
    cluster.lab.ctl("h1", &["--json", "policy", "shadow"]).unwrap()
}

/// Two labelled containers, each with a server on both ports.
struct World {
    _servers: Vec<Echo>,
    namespaces: Vec<String>,
    cluster: Certified,
}

impl World {
    fn start(subject: &str) -> Result<Self> {
        let cluster = Certified::cluster(&lab_name(subject), Binaries::for_tests()?, 2)?;
        let (mut servers, mut namespaces) = (Vec::new(), Vec::new());
        for name in CONTAINERS {
            let namespace = cluster.lab.view(name)?.namespace().to_owned();
            cluster.lab.ctl_ok(&name[..2], &["endpoint", "label", &namespace, &format!("role={name}")])?;
            for port in PORTS {
                servers.push(Echo::start(&namespace, SocketAddr::new(cluster.address(name)?, port))?);
            }
            namespaces.push(namespace);
        }
        Ok(Self { _servers: servers, namespaces, cluster })
    }

    /// Has each container call the other's ports, and returns the calls that `fails` says are refused.
    fn refused(&self, fails: impl Fn(usize, SocketAddr) -> bool) -> BTreeSet<String> {
        let calls = [0, 1].into_iter().flat_map(|from| PORTS.map(|port| (from, port)));
        let failing = calls
            .filter(|(from, port)| fails(*from, (self.cluster.address(CONTAINERS[1 - from]).unwrap(), *port).into()));
        failing.map(|(from, port)| format!("role={} tcp/{port}", CONTAINERS[from])).collect()
    }

    fn call_all(&self) -> BTreeSet<String> {
        self.refused(|from, to| Conversation::open(&self.namespaces[from], to, MAX_WAIT).is_err())
    }

    fn start_shadow(&self, rules: &str) -> Result<()> {
        assert!(with_file(&self.cluster, "shadow", rules)?.status.success());
        let has_arrived = || !String::from_utf8_lossy(&findings(&self.cluster).stdout).contains("No record");
        wait_for("the shadow policy", MAX_WAIT, || has_arrived().then_some(()))?;
        Ok(())
    }

    fn await_findings(&self, expected: &BTreeSet<String>) {
        let mut found = BTreeSet::new();
        let _ = wait_for("the findings", MAX_WAIT, || {
            assert_eq!(self.call_all(), BTreeSet::new(), "a shadow policy refuses nothing");
            found = listed(&findings(&self.cluster));
            found.is_superset(expected).then_some(())
        });
        assert_eq!(&found, expected);
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn shadow_policy_refuses_nothing_outlasts_a_restart_and_is_completed_and_enforced() -> Result<()> {
    if !can_make_namespaces("shadow") {
        return Ok(());
    }
    let world = World::start("shadow")?;
    let (cluster, lab) = (&world.cluster, &world.cluster.lab);
    let _logs = lab.logs_on_failure();
    assert_eq!(findings(cluster).status.code(), Some(4));
    let exported = lab.ctl_ok("h1", &["export"])?;

    world.start_shadow(
        "# Never\nreject tcp/7002 from role=h2c1 to any\nallow tcp/7001 from any to any\ndefault deny\n",
    )?;
    let expected = BTreeSet::from(["role=h1c1 tcp/7002", "role=h2c1 tcp/7002"].map(str::to_owned));
    world.await_findings(&expected);
    assert_eq!(findings(cluster).status.code(), Some(20));
    assert_eq!(lab.ctl_ok("h1", &["export"])?, exported);
    assert!(!lab.ctl("h2", &["policy", "shadow", "--stop"])?.status.success(), "h2 lacks the permission");

    for host in ["h1", "h2"] {
        lab.stop_daemon(host)?;
        lab.start_daemon(host)?;
    }
    lab.wait_ready(MAX_WAIT)?;
    assert_eq!(listed(&findings(cluster)), expected);

    let completed = lab.ctl_ok("h1", &["policy", "suggest", "--missing"])?;
    assert!(
        completed.starts_with("# Never\n") && completed.contains("\nallow tcp/7002 from role=h1c1 to role=h2c1\n"),
        "{completed}"
    );
    world.start_shadow(&completed)?;
    let still_refused = BTreeSet::from(["role=h2c1 tcp/7002".to_owned()]);
    world.await_findings(&still_refused);

    assert!(is_published(&lab.ctl("h1", &["policy", "shadow", "--enforce"])?));
    cluster.wait_in_force(&["h1", "h2"], 1)?;
    assert_eq!(world.call_all(), still_refused);
    let file = lab.host("h2")?.path("/var/lib/overlay/shadow-findings.json");
    wait_for("the findings to go", MAX_WAIT, || (!file.exists()).then_some(()))?;
    Ok(())
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn shadow_policy_is_not_enforced_over_a_newer_refusal() -> Result<()> {
    const ALLOW: &str = "allow tcp from any to any\ndefault deny\n";
    const REJECT: &str = "reject tcp/7002 from role=h2c1 to any";
    if !can_make_namespaces("outdated") {
        return Ok(());
    }
    let world = World::start("outdated")?;
    let (cluster, lab) = (&world.cluster, &world.cluster.lab);
    let _logs = lab.logs_on_failure();
    let refused = BTreeSet::from(["role=h2c1 tcp/7002".to_owned()]);

    world.start_shadow(ALLOW)?;
    assert_eq!(findings(cluster).status.code(), Some(0));
    with_file(cluster, "apply", REJECT)?;
    cluster.wait_in_force(&["h1", "h2"], 1)?;

    let listing = lab.ctl("h1", &["policy", "shadow"])?;
    assert!(listing.status.code() == Some(10) && stderr(&listing).contains(REJECT), "{listing:?}");
    assert!(stderr(&lab.ctl("h1", &["policy", "suggest", "--missing"])?).contains(REJECT));
    let enforced = lab.ctl("h1", &["policy", "shadow", "--enforce"])?;
    assert!(!enforced.status.success() && stderr(&enforced).contains(REJECT), "{enforced:?}");
    assert!(!with_file(cluster, "shadow", ALLOW)?.status.success(), "starting it again must not hide the change");
    assert_eq!(world.call_all(), refused);

    // A revision with the same rules is no change.
    world.start_shadow(&format!("{REJECT}\n{ALLOW}"))?;
    with_file(cluster, "apply", &format!("# Why\n{REJECT}"))?;
    let enforced = lab.ctl("h1", &["policy", "shadow", "--enforce", "--confirm", "5m"])?;
    assert!(is_published(&enforced), "{enforced:?}");
    assert!(is_published(&lab.ctl("h1", &["policy", "confirm"])?));
    cluster.wait_in_force(&["h1", "h2"], 4)?;
    assert_eq!(world.call_all(), refused);
    assert_eq!(findings(cluster).status.code(), Some(4));
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn shadow_policy_equal_to_the_active_one_has_no_finding() -> Result<()> {
    if !can_make_namespaces("equal") {
        return Ok(());
    }
    let world = World::start("equal")?;
    let (cluster, lab) = (&world.cluster, &world.cluster.lab);
    let _logs = lab.logs_on_failure();

    // A device that never connects, a health check, and a connection that the kernel still remembers.
    lab.ctl_ok("h1", &["device", "add", "laptop", "--network", "default"])?;
    let server = SocketAddr::new(cluster.address("h1c1")?, PORTS[0]);
    let check = json!({ "TCP": server, "Interval": "1m" });
    let instance = json!({ "Name": "db", "Address": server.ip(), "Port": server.port(), "Check": check });
    assert_eq!(http::request(lab, "h1", "PUT", "/v1/agent/service/register", &instance.to_string())?.status, 200);
    let _open = Conversation::open(lab.host("h1")?.view().namespace(), server, MAX_WAIT)?;

    let rules = "reject any from any to role=h1c1\n";
    world.start_shadow(rules)?;
    let found = listed(&findings(cluster));
    assert!(found.contains("h1 tcp/7001") && !found.contains("device:laptop any"), "{found:?}");
    lab.ctl_ok("h1", &["policy", "shadow", "--stop"])?;

    with_file(cluster, "apply", rules)?;
    cluster.wait_in_force(&["h1", "h2"], 1)?;
    world.start_shadow(rules)?;
    assert_eq!(world.call_all().len(), 2);
    let output = findings(cluster);
    assert_eq!((listed(&output), output.status.code()), (BTreeSet::new(), Some(0)), "{output:?}");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn shadow_policy_and_recording_keep_a_gap_for_a_host_that_has_left() -> Result<()> {
    const GAP: &str = "No record of runner: a host of this name has left";
    if !can_make_namespaces("departed") {
        return Ok(());
    }
    let cluster = Certified::standby(&lab_name("departed"), Binaries::for_tests()?, 3)?;
    let (lab, _logs) = (&cluster.lab, cluster.lab.logs_on_failure());
    let says = |words: &str| {
        let output = lab.ctl("h1", &words.split(' ').collect::<Vec<_>>()).unwrap();
        (output.status.code(), stderr(&output))
    };
    cluster.init("h1")?;
    cluster.join("h2", "h1")?;
    wait_for("the recording", MAX_WAIT, || lab.ctl_ok("h1", &["policy", "record", "1h"]).ok())?;
    assert!(with_file(&cluster, "shadow", "default deny")?.status.success());
    wait_for("a complete list", MAX_WAIT, || findings(&cluster).status.success().then_some(()))?;

    let token = cluster.invite("h1", &["--ephemeral", "10s"])?;
    lab.ctl_ok("h3", &["join", &token, "--name", "runner"])?;
    let has_runner = |words| says(words).1.contains("runner");
    wait_for("the runner", MAX_WAIT, || has_runner("policy suggest").then_some(()))?;
    says("policy shadow");
    lab.kill_daemon("h3")?;
    let is_removed = || cluster.peer("h1", "runner").is_none().then_some(());
    wait_for("its removal", MAX_WAIT + Duration::from_secs(70), is_removed)?;

    lab.ctl_ok("h1", &["policy", "record", "--stop"])?;
    lab.stop_daemon("h2")?;
    lab.stop_daemon("h1")?;
    lab.start_daemon("h1")?;
    wait_for("h1 to remember it alone", MAX_WAIT, || says("policy shadow").1.contains(GAP).then_some(()))?;

    // Only the other host knows of the runner now, as if this one had been down meanwhile.
    lab.stop_daemon("h1")?;
    for file in ["recording.json", "shadow-findings.json"] {
        std::fs::remove_file(lab.host("h1")?.path(&format!("/var/lib/overlay/{file}")))?;
    }
    lab.start_daemon("h1")?;
    lab.start_daemon("h2")?;
    wait_for("h2 to tell of it", MAX_WAIT, || says("policy shadow").1.contains(GAP).then_some(()))?;
    std::fs::write(lab.host("h1")?.path(FILE), "default deny")?;
    for (words, code) in [
        ("policy shadow", 10),
        (&*format!("policy try {FILE}"), 10),
        ("policy suggest", 0),
        ("policy suggest --missing", 0),
        ("policy shadow --enforce", 0),
    ] {
        let (exit, warnings) = says(words);
        assert!(exit == Some(code) && warnings.contains(GAP), "{words}: {exit:?} {warnings}");
    }

    lab.ctl_ok("h1", &["policy", "record", "1h"])?;
    assert!(!has_runner("policy suggest"), "a new recording is complete");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn try_shadow_trace_and_real_packets_agree_on_random_policies() -> Result<()> {
    if !can_make_namespaces("agree") {
        return Ok(());
    }
    let world = World::start("agree")?;
    let (cluster, lab) = (&world.cluster, &world.cluster.lab);
    let _logs = lab.logs_on_failure();
    lab.ctl_ok("h1", &["policy", "record", "1h"])?;
    wait_for("the recording", MAX_WAIT, || {
        world.call_all();
        (listed(&with_file(cluster, "try", "default deny").ok()?).len() == 4).then_some(())
    })?;
    lab.ctl_ok("h1", &["policy", "record", "--stop"])?;

    let mut random = ChaCha20Rng::seed_from_u64(overlay_tests::figures::seed());
    let mut pick = |words: &[&str]| words[random.next_u32() as usize % words.len()].to_owned();
    let address = cluster.address("h2c1")?.to_string();
    let ends = ["any", "role=h1c1", "role=h2c1", "host:h1", "net:default", &address];
    for round in 0..5 {
        let mut rule = || {
            format!(
                "{} {} from {} to {}\n",
                pick(&["allow", "reject"]),
                pick(&["any", "tcp/7001", "tcp/7002"]),
                pick(&ends),
                pick(&ends)
            )
        };
        let mut rules = String::new();
        while rules.lines().count() < 4 {
            // A `reject` that an earlier `allow` covers is not accepted.
            let longer = format!("{rules}{}", rule());
            if RuleFault::find_all(&longer.parse::<PolicySet>()?.rules).is_empty() {
                rules = longer;
            }
        }
        println!("{rules}");
        let tried = listed(&with_file(cluster, "try", &rules)?);
        world.start_shadow(&rules)?;
        world.await_findings(&tried);

        lab.ctl("h1", &["policy", "shadow", "--enforce"])?;
        cluster.wait_in_force(&["h1", "h2"], 2 * round + 1)?;
        let traced = world.refused(|from, to| {
            let (ip, port) = (to.ip().to_string(), to.port().to_string());
            !lab.ctl(&CONTAINERS[from][..2], &["trace", &world.namespaces[from], &ip, "--port", &port])
                .unwrap()
                .status
                .success()
        });
        assert_eq!((&traced, &world.call_all()), (&tried, &tried));
        with_file(cluster, "apply", "default members")?;
        cluster.wait_in_force(&["h1", "h2"], 2 * round + 2)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn large_recording_of_another_host_is_read_whole() -> Result<()> {
    if !can_make_namespaces("large") {
        return Ok(());
    }
    let cluster = Certified::cluster(&lab_name("large"), Binaries::for_tests()?, 2)?;
    let (lab, _logs) = (&cluster.lab, cluster.lab.logs_on_failure());

    // 200 services, each of which calls 500 of 10,000 servers.
    let mut random = ChaCha20Rng::seed_from_u64(1);
    let mut recorded = RecordingData {
        coverage: RecordingCoverage { since: 1, until: 2, is_detailed: true, ..RecordingCoverage::default() },
        ..RecordingData::default()
    };
    recorded.ends.extend((0..200).map(|number| {
        let labels = [("role".to_owned(), format!("service{number}"))].into();
        RecordedEnd { labels, ..RecordedEnd::at(RecordedEndKind::Container, [10, 42, 1, number].into()) }
    }));
    recorded.ends.extend((0..10_000).map(|_| {
        let domains = vec![format!("n{:x}.example", random.next_u64() >> 16)];
        RecordedEnd {
            domains,
            ..RecordedEnd::at(RecordedEndKind::Server, (random.next_u32() >> 8 | 11 << 24).to_be_bytes().into())
        }
    }));
    recorded.flows.extend((0..100_000).map(|number| {
        let (from, to) = (number % 200, 200 + number / 200 * 20 + random.next_u32() % 20);
        RecordedFlow {
            from,
            to,
            count: u64::from(random.next_u32() % 1000),
            ..RecordedFlow::new(6, 443, RecordedOutcome::Answered)
        }
    }));

    lab.stop_daemon("h2")?;
    std::fs::write(
        lab.host("h2")?.path("/var/lib/overlay/recording.json"),
        json!({ "version": 1, "recorded": recorded }).to_string(),
    )?;
    lab.start_daemon("h2")?;
    lab.wait_ready(MAX_WAIT)?;
    wait_for("h2 to have loaded it", MAX_WAIT, || lab.ctl_ok("h1", &["policy", "record"]).ok())?;

    let start = Instant::now();
    let suggestion = lab.ctl_json("h1", &["policy", "suggest"])?;
    println!("suggested in {:?}", start.elapsed());
    timing::within("the suggestion", Duration::from_secs(10), start.elapsed());
    assert_eq!(suggestion["allowed"], 100_000, "{}", suggestion["warnings"]);
    Ok(())
}
