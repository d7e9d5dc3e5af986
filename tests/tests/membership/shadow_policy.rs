//! The shadow policy and the recording on plain hosts: what they say of real packets, across a restart, and when they are large.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Output;
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{Binaries, wait_for};
use overlay_tests::{Certified, Conversation, Echo, can_make_namespaces, is_published, lab_name};
use overlay_wire::policy::recorded::{
    RecordedEnd, RecordedEndKind, RecordedFlow, RecordedOutcome, RecordingCoverage, RecordingData,
};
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
        let rule = |_| {
            format!(
                "{} {} from {} to {}\n",
                pick(&["allow", "reject"]),
                pick(&["any", "tcp/7001", "tcp/7002"]),
                pick(&ends),
                pick(&ends)
            )
        };
        let rules = String::from_iter((0..4).map(rule));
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
