//! The list of all hosts' containers, the name of one replica, and the event for a name that has moved.

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, Lab, wait_for};
use overlay_tests::{Certified, can_use, lab_name};
use serde_json::{Value, json};

use super::short;

/// The exit code of a list that is incomplete.
const INCOMPLETE: i32 = 10;

/// Starts hosts with one container each, and waits until all have heard from each other.
fn cluster(subject: &str, hosts: usize) -> Result<Option<Certified>> {
    if !can_use(subject, &[("command -v dig", "bind9-dnsutils")]) {
        return Ok(None);
    }
    let cluster = Certified::cluster(&lab_name(subject), Binaries::for_tests()?, hosts)?;
    for host in cluster.lab.hosts() {
        wait_for("a complete list", MAX_WAIT, || cluster.lab.ctl_ok(host.name(), &["container", "list"]).ok())?;
    }
    Ok(Some(cluster))
}

fn run(lab: &Lab, host: &str, line: &str) -> Result<String> {
    lab.ctl_ok(host, &line.split(' ').collect::<Vec<_>>())
}

/// Gives a container names, and returns the name of its endpoint.
fn name(lab: &Lab, host: &str, container: &str, names: &str) -> Result<String> {
    let endpoint = lab.view(container)?.namespace().to_owned();
    run(lab, host, &format!("dns name {endpoint} {names}"))?;
    Ok(endpoint)
}

fn list(lab: &Lab, host: &str) -> (Option<i32>, Value) {
    let output = lab.ctl(host, &["--json", "container", "list"]).unwrap();
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap())
}

/// Waits until a host lists the one container of h2 with these fields, and returns the whole list with its exit code.
fn await_fields(lab: &Lab, host: &str, fields: &Value) -> (Option<i32>, Value) {
    let has_fields = |(_, list): &(Option<i32>, Value)| {
        let of_h2: Vec<&Value> =
            list["containers"].as_array().unwrap().iter().filter(|it| it["host"] == "h2").collect();
        of_h2.len() == 1 && fields.as_object().unwrap().iter().all(|(key, value)| of_h2[0][key] == *value)
    };
    let found = wait_for("the container", MAX_WAIT, || Some(list(lab, host)).filter(has_fields));
    found.unwrap_or_else(|_| panic!("{host} does not list {fields}: {:#}", list(lab, host).1)).0
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn every_host_lists_all_containers_and_says_what_it_cannot_know() -> Result<()> {
    let Some(Certified { lab }) = &cluster("listed", 3)? else { return Ok(()) };
    let _logs = lab.logs_on_failure();
    lab.expect_problems(&["MEMBER_DOWN", "DATA_DOWN", "SITE_UNSERVED"]);
    let (endpoint, container) = (name(lab, "h2", "h2c1", "web")?, lab.container("h2c1")?);

    let mut names = [endpoint.as_str(), "web"];
    names.sort_unstable();
    let plain = json!({
        "name": endpoint, "names": names, "addresses": [container.v4, container.v6], "networks": ["default"],
        "sites": [], "health": "unchecked",
    });
    // h3 has no right to ask other hosts, and h2 knows its own container from the plumbing.
    for host in ["h3", "h2"] {
        let (code, list) = await_fields(lab, host, &plain);
        assert_eq!((code, &list["complete"]), (Some(0), &json!(true)), "{list:#}");
    }

    run(lab, "h1", "site add shop.example.com --to shop --hosts h2")?;
    run(
        lab,
        "h2",
        &format!("instance add shop {}:80 --id one --check-ttl 1h --site host=not.allowed.test", container.v4),
    )?;
    let unserved = ["not.allowed.test", "shop.example.com"];
    await_fields(
        lab,
        "h3",
        &json!({ "health": "critical", "services": ["shop"], "sites": [], "unserved_sites": unserved }),
    );

    run(lab, "h2", "check pass service:one")?;
    await_fields(lab, "h3", &json!({ "health": "passing", "sites": [unserved[1]], "unserved_sites": [unserved[0]] }));

    lab.stop_daemon("h2")?;
    let (code, list) = await_fields(lab, "h3", &json!({ "name": endpoint, "health": "unknown" }));
    assert_eq!((code, &list["complete"]), (Some(INCOMPLETE), &json!(false)));
    assert!(list["hosts"][1]["incomplete"].as_str().unwrap().contains("it is down"), "{list:#}");
    run(lab, "h3", "container list --hosts h1,h3")?;

    // A daemon that has never heard from h2 does not take it for a host without containers.
    lab.stop_daemon("h1")?;
    lab.stop_daemon("h3")?;
    lab.start_daemon("h3")?;
    let shown = lab.ctl("h3", &["container", "list", "--hosts", "h2"])?;
    assert_eq!(shown.status.code(), Some(INCOMPLETE));
    assert!(String::from_utf8_lossy(&shown.stdout).contains("incomplete for h2"), "{shown:?}");
    lab.stop_daemon("h3").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn second_database_is_an_event_and_each_has_a_name_of_its_own() -> Result<()> {
    let Some(Certified { lab }) = &cluster("moved", 2)? else { return Ok(()) };
    let _logs = lab.logs_on_failure();
    let h1 = lab.host("h1")?;
    let look_up = |name: &str| short(h1.view(), &format!("@10.42.0.1 {name}.overlay.internal"));
    let moves = |host: &str| -> Vec<String> {
        run(lab, host, "events")
            .unwrap()
            .lines()
            .filter(|line| line.contains("name-moved"))
            .map(str::to_owned)
            .collect()
    };

    // The first database is recreated, with another address and endpoint.
    let first = name(lab, "h2", "h2c1", "db")?;
    wait_for("the name", MAX_WAIT, || (!look_up("db.h2.node").is_empty()).then_some(()))?;
    run(lab, "h2", &format!("endpoint rm {first}"))?;
    wait_for("its end", MAX_WAIT, || look_up("db.h2.node").is_empty().then_some(()))?;
    let recreated = lab.add_container("h2", "c2")?.v4.to_string();
    name(lab, "h2", "h2c2", "db")?;
    wait_for("its return", MAX_WAIT, || (look_up("db.h2.node") == [recreated.as_str()]).then_some(()))?;

    name(lab, "h1", "h1c1", "db")?;
    for host in ["h1", "h2"] {
        let (events, _) = wait_for("the event", MAX_WAIT, || Some(moves(host)).filter(|events| !events.is_empty()))?;
        assert!(events.len() == 1 && events[0].contains("db.default"), "{events:?}");
    }
    assert_eq!(look_up("db.ctr").len(), 2);
    assert_eq!(look_up("db.h1.node"), [lab.container("h1c1")?.v4.to_string()]);
    assert_eq!(look_up("db.h2.node"), [recreated.as_str()]);
    assert!(run(lab, "h1", "trace db.h1.node.overlay.internal db.h2.node.overlay.internal")?.contains(&recreated));
    Ok(())
}
