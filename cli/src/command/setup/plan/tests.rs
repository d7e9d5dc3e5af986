//! Plans for fresh, finished and half-finished hosts.

use super::*;
use crate::args::{NewMemberArgs, SetupArgs};
use crate::command::setup::firewall::Firewall;

fn prefixes(text: &str) -> Vec<Prefix> {
    pool::ranges_in(text).collect()
}

fn member() -> HostSurvey {
    let member = MemberSurvey {
        name: "h1".into(),
        cluster: "prod".into(),
        pool: prefixes("10.52.0.0/14"),
        ..MemberSurvey::default()
    };
    HostSurvey { member: Some(member), ..HostSurvey::default() }
}

fn asking(args: SetupArgs) -> SetupRequest {
    SetupRequest { args, ..SetupRequest::default() }
}

fn with_domain() -> SetupRequest {
    SetupRequest {
        domain: Some(DelegatedDomain { name: "example.com".into(), acme: Default::default() }),
        ..SetupRequest::default()
    }
}

fn kinds(request: &SetupRequest, survey: &HostSurvey) -> String {
    make(request, survey).unwrap().steps.iter().map(PlanStep::kind).collect::<Vec<_>>().join(" ")
}

#[test]
fn fresh_host_gets_every_step_but_no_restart() {
    let docker = Some(DockerSurvey { is_running: true, ..DockerSurvey::default() });
    let engines = InstalledEngines {
        docker,
        podman: Some(EngineConnection::Missing),
        containerd: Some(EngineConnection::Missing),
    };
    let survey = HostSurvey { engines: Some(engines), ..HostSurvey::default() };
    assert_eq!(kinds(&with_domain(), &survey), "found docker podman cni sites");
}

#[test]
fn docker_is_restarted_only_while_it_runs_with_old_settings() {
    let connected = || DockerSurvey { has_plugin: true, is_running: true, ..DockerSurvey::default() };
    for (docker, expected) in [
        (connected(), ""),
        (DockerSurvey { lacks_dns: true, ..connected() }, "docker_dns restart_docker"),
        (DockerSurvey { awaits_restart: true, ..connected() }, "restart_docker"),
        (DockerSurvey { lacks_dns: true, is_running: false, ..connected() }, "docker_dns"),
    ] {
        let engines = Some(InstalledEngines { docker: Some(docker), ..InstalledEngines::default() });
        assert_eq!(kinds(&SetupRequest::default(), &HostSurvey { engines, ..member() }), expected);
    }
}

#[test]
fn flags_must_agree_with_the_membership() {
    let same = || SetupArgs {
        cluster: Some("prod".into()),
        member: NewMemberArgs { name: Some("h1".into()), force: false },
        pool: prefixes("10.52.0.0/14"),
        ..SetupArgs::default()
    };
    assert_eq!(kinds(&asking(same()), &member()), "");

    for (flag, args) in [
        ("--cluster", SetupArgs { cluster: Some("test".into()), ..same() }),
        ("--name", SetupArgs { member: NewMemberArgs { name: Some("h2".into()), force: false }, ..same() }),
        ("--pool", SetupArgs { pool: prefixes("10.52.0.0/16"), ..same() }),
    ] {
        assert!(make(&asking(args), &member()).unwrap_err().what.starts_with(flag));
    }
}

#[test]
fn pool_in_use_needs_force() {
    let survey = HostSurvey { used_ranges: prefixes("10.42.7.0/24"), ..HostSurvey::default() };
    let args = || SetupArgs { pool: prefixes("10.42.0.0/16"), ..SetupArgs::default() };
    assert!(make(&asking(args()), &survey).unwrap_err().why.contains("10.42.7.0/24"));
    assert_eq!(
        kinds(&asking(SetupArgs { member: NewMemberArgs { name: None, force: true }, ..args() }), &survey),
        "found"
    );
}

#[test]
fn kubernetes_node_is_not_made_a_member() {
    let kubernetes = Some("/var/lib/kubelet/pods");
    assert!(make(&SetupRequest::default(), &HostSurvey { kubernetes, ..HostSurvey::default() }).is_err());
    assert_eq!(kinds(&SetupRequest::default(), &HostSurvey { kubernetes, ..member() }), "");
}

#[test]
fn web_ports_matter_only_with_a_proxy() {
    let busy = HostSurvey { busy_web_ports: vec![443], ..HostSurvey::default() };
    assert!(make(&with_domain(), &busy).unwrap_err().why.contains("443"));
    assert_eq!(kinds(&SetupRequest::default(), &busy), "found");

    let closed = HostSurvey { firewalls: vec![Firewall::Other("inet filter input".into())], ..HostSurvey::default() };
    let needs_https = |request| make(&request, &closed).unwrap().reminders.concat().contains("443/tcp");
    assert!(needs_https(with_domain()) && !needs_https(SetupRequest::default()));
}
