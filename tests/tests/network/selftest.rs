//! `overlayctl selftest` on a healthy host and with faults, and `overlayctl report`.

use anyhow::Result;
use overlay_control::api::{Finding, FindingStatus, call};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, CONFIG_PATH, Lab, nft, run, wait_for};
use overlay_tests::{Certified, can_make_namespaces, lab_name};
use std::fs;
use std::process::{Command, Stdio};

fn cluster(subject: &str) -> Option<Certified> {
    can_make_namespaces(subject)
        .then(|| Certified::cluster(&lab_name(subject), Binaries::for_tests().unwrap(), 2).unwrap())
}

/// Repeats the selftest of h1 until these checks end so, because a busy machine can make any of them late. Returns their texts.
fn await_findings(lab: &Lab, wanted: &[(&str, FindingStatus)]) -> Vec<String> {
    let mut last = String::new();
    let attempt = || {
        let output = lab.ctl("h1", &["--json", "selftest"]).unwrap();
        last = String::from_utf8([&output.stdout[..], &output.stderr].concat()).unwrap();
        let mut said: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
        let findings: Vec<Finding> = serde_json::from_value(said["findings"].take()).ok()?;
        assert_eq!(output.status.success(), findings.iter().all(|it| it.status != FindingStatus::Bad), "{last}");
        let why = |(check, status): &(&str, _)| {
            Some(findings.iter().find(|it| it.check == *check && it.status == *status)?.why.clone())
        };
        wanted.iter().map(why).collect()
    };
    wait_for("the findings", 3 * MAX_WAIT, attempt).map(|it| it.0).unwrap_or_else(|_| panic!("{wanted:?}: {last}"))
}

fn scratch_count(lab: &Lab) -> usize {
    let endpoints = lab.control("h1").unwrap().call(call::EndpointList).unwrap();
    endpoints.iter().filter(|it| it.name.starts_with("selftest")).count()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn selftest_passes_names_the_cause_of_each_fault_and_cleans_up_when_killed() -> Result<()> {
    use FindingStatus::{Bad, Ok as Good, Skipped};
    let Some(cluster) = cluster("self") else { return Ok(()) };
    let (lab, _logs) = (&cluster.lab, cluster.lab.logs_on_failure());
    let h1 = lab.view("h1")?;
    let mut healthy = ["container", "names", "service", "peers", "policy"].map(|it| (it, Good)).to_vec();
    // A user namespace has no eBPF.
    healthy.push(("fast-path", if overlay_netns_harness::rootless::is_inside() { Skipped } else { Good }));
    let why = await_findings(lab, &healthy);
    assert!(!why.concat().contains("turned off"), "{why:?}");
    assert_eq!(scratch_count(lab), 0);

    nft(
        h1.namespace(),
        "table inet other { chain in { type filter hook prerouting priority -400; udp dport 53 drop; }; }",
    )?;
    let why = await_findings(lab, &[("names", Bad), ("service", Good)]);
    // The first host has no backup, which is not a cause of anything.
    assert!(why[0].contains("no answer") && !why[0].contains("authority"), "{why:?}");
    nft(lab.switch().namespace(), "table inet cut { chain f { type filter hook forward priority -1; drop; }; }")?;
    let why = await_findings(lab, &[("peers", Bad)]);
    assert!(why[0].contains("h2 does not answer packets of"), "{why:?}");

    let program = lab.program(lab.host("h1")?, "overlayctl");
    let weak = ["env", "LC_ALL=C", "setpriv", "--bounding-set", "-sys_admin", &program, "selftest"];
    let said = String::from_utf8(lab.command("h1", &weak)?.output()?.stderr)?;
    assert!(said.contains("Operation not permitted"), "{said}");

    // The unanswered queries keep it busy.
    let mut killed = lab.command("h1", &[&program, "selftest"])?.stdout(Stdio::null()).spawn()?;
    wait_for("the scratch containers", MAX_WAIT, || (scratch_count(lab) == 2).then_some(()))?;
    killed.kill()?;
    killed.wait()?;
    let is_gone = || scratch_count(lab) == 0 && !lab.ctl_ok("h1", &["instance", "list"]).unwrap().contains("selftest");
    wait_for("them to go", MAX_WAIT, || is_gone().then_some(()))?;
    nft(h1.namespace(), "delete table inet other")?;
    nft(lab.switch().namespace(), "delete table inet cut")?;

    fs::write(lab.host("h1")?.path(CONFIG_PATH), "[policy]\nrules = ['reject tcp/7007 from any to any']\n")?;
    lab.ctl_ok("h1", &["config", "reload"])?;
    let why = await_findings(lab, &[("service", Skipped), ("names", Good), ("peers", Good)]);
    assert!(why[0].contains("reject tcp/7007"), "{why:?}");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn report_has_the_state_of_the_host_and_none_of_its_secrets() -> Result<()> {
    let Some(cluster) = cluster("report") else { return Ok(()) };
    let (lab, directory) = (&cluster.lab, tempfile::tempdir()?);
    let (h1, file) = (lab.host("h1")?, directory.path().join("report.tar.gz"));
    let token = cluster.invite("h1", &[])?;
    let keys = ["/run/overlay/private", "/run/overlay/preshared", "/var/lib/overlay/identity.key"];
    keys[..2]
        .iter()
        .try_for_each(|file| lab.ctl_ok("h1", &["key", "generate", "--kind", "wireguard", "--out", file]).map(drop))?;
    let peer = format!(
        "name = 'site'\nencapsulation = 'wireguard'\npublic_key = '{}='\nallowed_ips = ['10.99.0.0/24']",
        "Q".repeat(43)
    );
    let config = format!(
        "[overlay]\nprivate_key_file = '{}'\n[relay]\nproxy = 'http://ann:hunter2@192.0.2.9:3128'\n\
         [[peer]]\n{peer}\npreshared_key_file = '{}'\n",
        keys[0], keys[1]
    );
    fs::write(h1.path(CONFIG_PATH), config)?;
    lab.stop_daemon("h1")?;
    lab.start_daemon("h1")?;
    let endpoint = lab.control("h1")?.call(call::EndpointList)?.remove(0).name;
    lab.ctl_ok("h1", &["endpoint", "label", &endpoint, &format!("note={:.40}", token)])?;

    let words = ["report", file.to_str().unwrap()];
    lab.ctl_ok("h1", &words)?;
    let text = run(Command::new("tar").arg("-xzOf").arg(&file))?;
    for shown in ["in cluster", "overlay0", "table inet overlay", "192.0.2.9:3128", "note=OVL1-***"] {
        assert!(text.contains(shown), "{shown}");
    }
    let mut secrets = vec![token[5..40].to_owned(), token[token.len() - 30..].to_owned(), "hunter2".to_owned()];
    secrets.extend(keys.map(|file| fs::read_to_string(h1.path(file)).unwrap().trim().to_owned()));
    assert!(secrets.iter().all(|secret| !text.contains(secret)), "{secrets:?}");
    assert!(cluster.refused("h1", &words)?.1.contains("File exists"));

    lab.stop_daemon("h1")?;
    fs::remove_file(&file)?;
    lab.ctl_ok("h1", &words)?;
    assert!(run(Command::new("tar").arg("-xzOf").arg(&file))?.contains("[exit status: 3]"));
    lab.start_daemon("h1").map(drop)
}
