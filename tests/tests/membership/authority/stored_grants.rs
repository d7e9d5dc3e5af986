//! Route grants as definitions: certificates follow the store through partitions and trials.

use overlay_control::api::{
    BaseVersion, ChangeReport, ChangeSet, ChangeSource, DefinitionChange, DefinitionRequest, Request, Response,
};
use overlay_wire::definition::{DefinitionId, DefinitionKind};

use super::*;

/// Waits until every host goes by a certificate of `h3` with exactly these networks.
fn wait_networks(lab: &Certified, networks: &[&str]) {
    for host in ["h1", "h2", "h3"] {
        let agrees = || {
            let certificate = lab.lab.ctl_json(host, &["cert", "show", "h3"]).ok()?;
            let grants = certificate["grants"].as_array()?.iter().filter_map(|grant| grant.as_str());
            grants.filter(|grant| grant.starts_with("192.")).eq(networks.iter().copied()).then_some(())
        };
        wait_for(&format!("{networks:?} on {host}"), LIMIT, agrees).unwrap();
    }
}

/// Gives a grant on `h1`, as `apply` does.
fn apply(lab: &Certified, name: &str, trial_ms: Option<u64>) -> ChangeReport {
    let change = DefinitionChange {
        key: DefinitionId::new(DefinitionKind::GRANT, name),
        base: BaseVersion::Any,
        text: Some("{}".to_owned()),
    };
    let changes = ChangeSet { changes: vec![change], trial_ms, source: ChangeSource::File, named_keys: None };
    let mut client = lab.lab.control("h1").unwrap();
    client.set_timeout(LIMIT).unwrap();

    match client.call(Request::Definition(DefinitionRequest::Write(changes))).unwrap() {
        Response::DefinitionChanges(report) => report,
        other => panic!("{other:?}"),
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn changes_by_two_issuers_apart_all_count() {
    let Some(lab) = cluster("grapart", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    lab.lab.ctl_ok("h1", &["node", "promote", "h2"]).unwrap();
    lab.lab.ctl_ok("h1", &["route", "grant", "192.168.1.0/24", "h3"]).unwrap();
    wait_networks(&lab, &["192.168.1.0/24"]);

    lab.lab.cut("h2").unwrap();
    let said = lab.lab.ctl_ok("h1", &["route", "revoke", "192.168.1.0/24", "h3"]).unwrap();
    assert!(said.contains("h2"), "{said}");
    lab.lab.ctl_ok("h1", &["route", "grant", "192.168.2.0/24", "h3"]).unwrap();
    lab.lab.ctl_ok("h2", &["route", "grant", "192.168.3.0/24", "h3"]).unwrap();

    lab.lab.heal("h2").unwrap();
    wait_networks(&lab, &["192.168.2.0/24", "192.168.3.0/24"]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn wider_grant_from_a_file_ends_with_its_trial() {
    let Some(lab) = cluster("grtrial", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    assert!(apply(&lab, "192.168.9.0/24 to h9", None).notes[0].contains("h9 is not a member"));
    assert_eq!(apply(&lab, "10.42.9.0/24 to h3", None).faults.len(), 1);

    apply(&lab, "192.168.1.0/24 to h3", None);
    wait_networks(&lab, &["192.168.1.0/24"]);
    assert_eq!(apply(&lab, "192.168.1.0/24 to h3", None).changed, []);

    assert_eq!(apply(&lab, "192.168.0.0/16 to h3", Some(3000)).changed.len(), 2);
    wait_networks(&lab, &["192.168.1.0/24"]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn grants_on_trial_go_back_while_the_issuer_is_cut_off() {
    const FILE: &str = "/run/overlay/cluster.toml";
    let Some(lab) = cluster("grcut", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    lab.lab.expect_problems(&["CLAIM_REFUSED", "ROUTE_NOT_GRANTED"]);
    let wait_routed = |expected: &str| {
        let routes =
            || lab.status("h2").ok()?.peers.into_iter().find(|peer| peer.name == "h3").map(|peer| peer.subnets);
        let networks =
            || Some(routes()?.iter().map(ToString::to_string).filter(|it| it.starts_with("192.")).collect::<Vec<_>>());
        wait_for(&format!("{expected} alone"), LIMIT, || networks().filter(|networks| *networks == [expected]))
            .unwrap();
    };

    lab.lab.ctl_ok("h1", &["route", "grant", "192.168.7.0/24", "h3"]).unwrap();
    for network in ["192.168.7.0/24", "192.168.8.0/24"] {
        lab.lab.ctl_ok("h3", &["route", "add", network]).unwrap();
    }
    wait_routed("192.168.7.0/24");

    std::fs::write(lab.lab.host("h1").unwrap().path(FILE), "[[grant]]\nprefix = '192.168.8.0/24'\nmember = 'h3'")
        .unwrap();
    lab.lab.ctl_ok("h1", &["apply", FILE, "--prune", "--confirm", "10s"]).unwrap();
    wait_routed("192.168.8.0/24");
    lab.lab.cut("h1").unwrap();
    wait_routed("192.168.7.0/24");

    lab.lab.heal("h1").unwrap();
    wait_networks(&lab, &["192.168.7.0/24"]);
}
