//! A split project while its host changes: restarts, new networks and a new membership.

use anyhow::Result;
use overlay_netns_harness::machine::Machine;

use super::{Driver, sh, start, until};

/// Waits for a problem in `status`, and then for its end after a script.
#[track_caller]
fn cure(machine: &Machine, code: &str, script: &str) {
    until(machine, &format!("overlayctl --json status | grep {code}"));
    sh(machine, script);
    until(machine, &format!("! overlayctl --json status | grep {code}"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn names_outlast_restarts_and_local_containers_come_first() -> Result<()> {
    let Some(hosts) = start("prlast")? else { return Ok(()) };
    let [h1, h2] = &hosts.machines;
    let compose = Driver::Overlay.compose("twins", "p");
    sh(h2, &format!("{compose} up -d db"));
    sh(h1, &format!("{compose} up -d web"));
    let look_up = "docker exec p-web-1 resolve-musl";
    let far = until(h1, &format!("{look_up} db"));
    assert_eq!(sh(h1, "docker run --rm --network p_default box resolve-musl db"), far, "the very first query");

    sh(h1, "docker run -d --name asker --network p_default box sh -c 'while resolve-glibc db; do sleep 0.01; done'");
    for restart in [
        "systemctl restart overlay-docker",
        "systemctl kill -s KILL overlay-docker",
        "overlayctl upgrade",
        "systemctl restart overlayd",
    ] {
        sh(h1, restart);
        let before = sh(h1, "docker logs asker | wc -l");
        until(h1, &format!("echo {restart}; [ $(docker logs asker | wc -l) -gt $(({before} + 20)) ]"));
    }
    sh(h1, "docker rm -f asker");
    for unit in ["overlayd", "overlay-docker"] {
        sh(h1, &format!("systemctl stop {unit}; {look_up} www.example; {look_up} web; systemctl start {unit}"));
        assert_eq!(until(h1, &format!("{look_up} db")), far);
    }

    // The same project runs twice. Its `db` is the local one until that stops, and both changes are noted.
    // A daemon takes the names that it finds while it warms up as given, for ten seconds at most.
    sh(h1, &format!("sleep 10; {compose} up -d db"));
    let moves = "journalctl -u overlayd | grep name-moved | grep db.p_default";
    until(h1, &format!("{moves} | grep 'has it too'"));
    let near = sh(h1, &format!("{look_up} db"));
    assert!(near.starts_with("10.42.0.") && near.lines().count() == 1, "{near}");
    sh(h1, "docker stop -t 0 p-db-1");
    until(h1, &format!("{moves} | grep 'has ended'"));

    // A neighbour on a bridge comes first too. The bridge leads, and a new block of this host is reached all the same.
    sh(
        h1,
        "docker network create a; docker network connect a p-web-1; docker run -d --network a --network-alias db box",
    );
    until(h1, &format!("{look_up} db | grep ^172"));
    sh(h1, "for n in $(seq 32); do ip netns add n$n; overlayctl endpoint add n$n --network p_default; done");
    sh(h1, "docker run -d --name late --network p_default box");
    until(h1, "docker exec p-web-1 ping -c1 -W1 late");

    // A rule makes the short names of another network resolve, unless the LAN has them.
    sh(
        h2,
        "docker network create -d overlayd --ipam-driver overlayd mail; docker run -d --name smtp --hostname nas --network mail box",
    );
    until(h1, &format!("{look_up} nas.ctr.overlay.internal"));
    assert!(h1.sh(&format!("{look_up} smtp")).is_err());
    sh(h1, "echo 'allow tcp/80 from net:p_default to net:mail' >/srv/policy; overlayctl policy apply /srv/policy");
    until(h1, &format!("{look_up} smtp"));
    until(h1, "docker exec p-web-1 resolve-glibc nas | grep -x 192.0.2.3");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn status_names_what_is_stale_on_the_side_of_docker_and_its_advice_helps() -> Result<()> {
    let Some(hosts) = start("prside")? else { return Ok(()) };
    let [h1, h2] = &hosts.machines;
    assert!(!sh(h2, "cat /etc/docker/daemon.json").contains("dns"));
    sh(h2, "docker run -d --name outside --label overlay.service.name=web box");
    cure(h2, "LABELS_IGNORED", "overlayctl doctor | grep outside; docker rm -f outside");

    sh(h2, "overlayctl plugin docker install --dns");
    cure(h2, "DOCKER_RESTART", "systemctl restart docker");
    // A search list in Docker's settings is stale too.
    sh(h2, r#"sed -i 's/^ *"dns": /"dns-search": ["ctr.overlay.internal"], &/' /etc/docker/daemon.json*"#);
    cure(h2, "DOCKER_SEARCH", "overlayctl plugin docker install; systemctl restart docker");

    let compose = Driver::Overlay.compose("twins", "p");
    sh(h2, &format!("{compose} up -d"));
    until(h2, "overlayctl endpoint show web; overlayctl endpoint show db");
    sh(h2, "overlayctl endpoint rm web");
    cure(h2, "DOCKER_DETACHED", "docker restart -t 0 p-web-1");
    assert!(sh(h2, "overlayctl endpoint list").lines().all(|line| line.len() <= 100));

    assert!(sh(h2, "overlayctl leave 2>&1").contains("plugin docker remove"));
    sh(h1, "overlayctl node forget h2");
    let said = until(h2, &format!("overlayctl join {} --name h2 --timeout 20s", sh(h1, "overlayctl invite")));
    assert!(said.contains("docker network create"), "{said}");
    let refusal = h2.sh("docker run --rm --network p_default box sleep 0").unwrap_err().to_string();
    assert!(refusal.contains("earlier membership"), "{refusal}");
    cure(h2, "DOCKER_NETWORK_STALE", &format!("{compose} down -t 0"));
    cure(
        h2,
        "DOCKER_DNS",
        "overlayctl selftest | grep daemon.json; overlayctl plugin docker remove --no-units; systemctl reset-failed; systemctl restart docker",
    );
    sh(h2, &format!("docker run --rm box resolve-musl www.example; {compose} up -d"));
    until(h2, "docker exec p-web-1 resolve-musl h1.node.overlay.internal");
    Ok(())
}
