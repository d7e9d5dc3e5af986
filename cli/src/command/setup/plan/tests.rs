//! Plans for fresh, finished and half-finished hosts.

use super::*;
use crate::args::{NewMember, Setup};
use crate::command::setup::firewall::Firewall;

fn prefixes(text: &str) -> Vec<Prefix> {
    pool::ranges_in(text).collect()
}

fn member() -> Survey {
    let member =
        Member { name: "h1".into(), cluster: "prod".into(), pool: prefixes("10.52.0.0/14"), ..Member::default() };
    Survey { member: Some(member), ..Survey::default() }
}

fn asking(args: Setup) -> Request {
    Request { args, ..Request::default() }
}

fn with_domain() -> Request {
    Request { domain: Some(Domain { name: "example.com".into(), acme: Default::default() }), ..Request::default() }
}

fn kinds(request: &Request, survey: &Survey) -> String {
    make(request, survey).unwrap().steps.iter().map(Step::kind).collect::<Vec<_>>().join(" ")
}

#[test]
fn fresh_host_gets_every_step_but_no_restart() {
    let docker = Some(Docker { is_running: true, ..Docker::default() });
    let engines = Engines { docker, podman: Some(Connection::Missing), containerd: Some(Connection::Missing) };
    let survey = Survey { engines: Some(engines), ..Survey::default() };
    assert_eq!(kinds(&with_domain(), &survey), "found docker podman cni sites");
}

#[test]
fn docker_is_restarted_only_while_it_runs_with_old_settings() {
    let connected = || Docker { has_plugin: true, is_running: true, ..Docker::default() };
    for (docker, expected) in [
        (connected(), ""),
        (Docker { lacks_dns: true, ..connected() }, "docker_dns restart_docker"),
        (Docker { awaits_restart: true, ..connected() }, "restart_docker"),
        (Docker { lacks_dns: true, is_running: false, ..connected() }, "docker_dns"),
    ] {
        let engines = Some(Engines { docker: Some(docker), ..Engines::default() });
        assert_eq!(kinds(&Request::default(), &Survey { engines, ..member() }), expected);
    }
}

#[test]
fn flags_must_agree_with_the_membership() {
    let same = || Setup {
        cluster: Some("prod".into()),
        member: NewMember { name: Some("h1".into()), force: false },
        pool: prefixes("10.52.0.0/14"),
        ..Setup::default()
    };
    assert_eq!(kinds(&asking(same()), &member()), "");

    for (flag, args) in [
        ("--cluster", Setup { cluster: Some("test".into()), ..same() }),
        ("--name", Setup { member: NewMember { name: Some("h2".into()), force: false }, ..same() }),
        ("--pool", Setup { pool: prefixes("10.52.0.0/16"), ..same() }),
    ] {
        assert!(make(&asking(args), &member()).unwrap_err().what.starts_with(flag));
    }
}

#[test]
fn pool_in_use_needs_force() {
    let survey = Survey { used_ranges: prefixes("10.42.7.0/24"), ..Survey::default() };
    let args = || Setup { pool: prefixes("10.42.0.0/16"), ..Setup::default() };
    assert!(make(&asking(args()), &survey).unwrap_err().why.contains("10.42.7.0/24"));
    assert_eq!(kinds(&asking(Setup { member: NewMember { name: None, force: true }, ..args() }), &survey), "found");
}

#[test]
fn kubernetes_node_is_not_made_a_member() {
    let kubernetes = Some("/var/lib/kubelet/pods");
    assert!(make(&Request::default(), &Survey { kubernetes, ..Survey::default() }).is_err());
    assert_eq!(kinds(&Request::default(), &Survey { kubernetes, ..member() }), "");
}

#[test]
fn web_ports_matter_only_with_a_proxy() {
    let busy = Survey { busy_web_ports: vec![443], ..Survey::default() };
    assert!(make(&with_domain(), &busy).unwrap_err().why.contains("443"));
    assert_eq!(kinds(&Request::default(), &busy), "found");

    let closed = Survey { firewalls: vec![Firewall::Other("inet filter input".into())], ..Survey::default() };
    let needs_https = |request| make(&request, &closed).unwrap().reminders.concat().contains("443/tcp");
    assert!(needs_https(with_domain()) && !needs_https(Request::default()));
}
