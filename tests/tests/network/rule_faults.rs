//! A rule that cannot do what it says is refused by the daemon itself, and loads as a problem where it is stored already.

use overlay_control::api::{PolicyRequest, Request};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, CONFIG_PATH};
use overlay_tests::{Certified, can_make_namespaces, lab_name};
use overlay_wire::policy::PolicySet;

const RULE: &str = "deny 22 from any to role=db";
const ADVICE: &str = "write tcp/22";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rule_that_cannot_work_is_refused_on_every_way_in_and_still_loads() -> anyhow::Result<()> {
    if !can_make_namespaces("rulefault") {
        return Ok(());
    }
    let cluster = Certified::cluster(&lab_name("rulefault"), Binaries::for_tests()?, 1)?;
    let lab = &cluster.lab;
    let _logs = lab.logs_on_failure();
    lab.expect_problems(&["POLICY_RULE"]);

    // An older `overlayctl` checks nothing before it sends these.
    let (policy, text) = (RULE.parse::<PolicySet>()?, RULE.to_owned());
    for request in [
        Request::PolicyCheck { policy: policy.clone() },
        Request::PolicyApply { policy: Some(policy) },
        Request::ClusterPolicy(PolicyRequest::Apply { text: text.clone(), confirm_s: None }),
        Request::ClusterPolicy(PolicyRequest::Shadow { text: Some(text) }),
    ] {
        let answer = format!("{:?}", lab.control("h1")?.call(request.clone()));
        assert!(answer.starts_with("Err") && answer.contains(ADVICE), "{request:?}: {answer}");
    }

    let (host, file) = (lab.host("h1")?, "/run/overlay/cluster.toml");
    for (text, advice) in [
        (format!("[policy]\nrules = '{RULE}'\n"), ADVICE),
        ("[policy]\nrules = 'deny any from any to 10.96.0.7'\n".to_owned(), "write `service:NAME`"),
        ("[mesh_service.api]\nsources = '10.0.0.0/8'\n".to_owned(), "cannot guard a service"),
    ] {
        std::fs::write(host.path(file), &text)?;
        let (_, said) = cluster.refused("h1", &["apply", file])?;
        assert!(said.contains(advice), "{text}: {said}");
    }
    let (_, said) = cluster.refused("h1", &["service", "set", "api", "--set", "deny_sources=10.0.0.0/8"])?;
    assert!(said.contains("cannot guard a service"), "{said}");

    let config = std::fs::read_to_string(host.path(CONFIG_PATH)).unwrap_or_default();
    std::fs::write(host.path(CONFIG_PATH), format!("{config}\n[policy]\nrules = ['{RULE}']\n"))?;
    assert!(cluster.refused("h1", &["config", "reload"])?.1.contains(ADVICE));
    let is_reported = || {
        let problems = cluster.status("h1")?.problems;
        anyhow::Ok(problems.iter().any(|problem| problem.code == "POLICY_RULE" && problem.why.contains(ADVICE)))
    };
    assert!(!is_reported()?);

    lab.stop_daemon("h1")?;
    lab.start_daemon("h1")?;
    lab.wait_ready(MAX_WAIT)?;
    assert!(is_reported()?);
    lab.ctl_ok("h1", &["config", "reload"])?;
    Ok(())
}
