//! Hosts go from the real programs of the last release to today's.

mod mixed;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{Binaries, Lab, older, wait_for};
use overlay_tests::restart::Relay;
use overlay_tests::sites::Backend;
use overlay_tests::{Certified, can_use, lab_name};

use super::checks::{NO_SITE, SERVED, await_output, await_verdict, ctl};
use super::fixture::{STATE, await_migrated, is_migrated, slot_versions, state_files};

/// A time after the switch at which the probation of ten seconds certainly lasts.
const WITHIN_PROBATION: Duration = Duration::from_secs(7);

/// Two hosts of the last release. h2 has a proxy, a site, a claimed name, and the guard of a container that has stopped.
struct Sites {
    _server: Backend,
    cluster: Certified,
}

impl Sites {
    fn start(subject: &str) -> Result<Option<Sites>> {
        if !can_use(subject, &[("command -v python3", "python3")]) {
            return Ok(None);
        }
        let cluster = Certified::cluster(&lab_name(subject), older::build(older::LAST_RELEASE)?, 2)?;
        let lab = &cluster.lab;
        lab.expect_problems(&["TAKE_OVER_FAILED", "ADDRESS_UNANNOUNCED"]);
        let container = lab.container("h2c1")?;
        let server = Backend::start(container.view.namespace(), (container.v4, 8080).into(), "web".to_owned())?;

        ctl(lab, "h1", "proxy add edge --hosts h2")?;
        lab.start_proxy("h2", &[])?;
        ctl(lab, "h1", "site allow *.apps.test --hosts h2 --set certificate=none")?;
        let add_instance = |name: &str, words: &str| {
            ctl(lab, "h2", &format!("instance add {name} {} --id {name} {words}", server.address))
        };
        add_instance("web", "--site host=claimed.apps.test")?;
        add_instance("notes", "--site host=notes.apps.test --site private=true")?;
        await_output(lab, "h1", "--json site show notes.apps.test", "is_private")?;
        for name in ["shop.test", "notes.apps.test"] {
            ctl(lab, "h1", &format!("site add {name} --to web --hosts h2 --set certificate=none"))?;
        }
        ctl(lab, "h2", "instance rm notes")?;
        ctl(lab, "h1", "egress add mail --label role=mail --address 192.0.2.90 --hosts h1")?;
        await_output(lab, "h2", "egress list", "mail")?;

        let sites = Sites { _server: server, cluster };
        sites.assert_served()?;
        Ok(Some(sites))
    }

    fn assert_served(&self) -> Result<()> {
        let lab = &self.cluster.lab;
        let (stranger, proxy) = (lab.switch(), (lab.host("h2")?.underlay_v4(), 80).into());
        await_verdict(&stranger, proxy, "GET shop.test", SERVED)?;
        await_verdict(&stranger, proxy, "GET claimed.apps.test", SERVED)?;
        await_output(lab, "h2", "status", "notes.apps.test keeps `private`")?;
        await_verdict(&stranger, proxy, "GET notes.apps.test", NO_SITE)
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn take_over_that_fails_on_probation_returns_the_host_with_its_state_whole() -> Result<()> {
    let Some(sites) = Sites::start("upfail")? else { return Ok(()) };
    let lab = &sites.cluster.lab;
    let state = lab.host("h2")?.path(STATE);
    let (versions, definitions) = (slot_versions(&state), ctl(lab, "h2", "export")?);
    let last_release = older::build(older::LAST_RELEASE)?;

    // The successor says `alive` twice a second, so the second failure comes after it has proven itself.
    for step in ["alive:1", "alive:10"] {
        lab.install("h2", Binaries::for_tests()?)?;
        Relay::fail(lab, "h2", "kill", step)?;
        lab.install("h2", last_release.clone())?;
        assert_eq!(slot_versions(&state), versions, "after {step}");
        sites.assert_served()?;
    }

    // Alone, it knows only what its disk has.
    lab.stop_daemon("h1")?;
    lab.stop_daemon("h2")?;
    lab.start_daemon("h2")?;
    sites.assert_served()?;
    assert_eq!(ctl(lab, "h2", "export")?, definitions);
    lab.start_daemon("h1").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_is_migrated_only_after_the_commit_and_the_last_release_then_refuses_it() -> Result<()> {
    let Some(sites) = Sites::start("upnewer")? else { return Ok(()) };
    let lab = &sites.cluster.lab;
    let state = lab.host("h2")?.path(STATE);
    let versions = slot_versions(&state);

    lab.install("h2", Binaries::for_tests()?)?;
    let mut successor = lab.spawn_successor("h2", &[])?;
    wait_for("the switch", MAX_WAIT, || has_logged(lab, "this daemon carries the packets").then_some(()))?;
    let switched = Instant::now();
    let on_probation = migrated_files(&state)?;
    assert_eq!(slot_versions(&state), versions);

    // Requests are served meanwhile. Only a change to a migrated file waits for the commit.
    sites.assert_served()?;
    let is_unchanged = migrated_files(&state)? == on_probation;
    if timing::in_time("requests during the probation", WITHIN_PROBATION, switched.elapsed()) {
        ensure!(is_unchanged, "a migrated file has changed before the commit");
    }
    ctl(lab, "h2", "instance add late 10.42.1.9:80 --id late")?;
    ensure!(is_migrated(&state), "a registration was acknowledged before it was on disk");

    lab.await_successor("h2", &mut successor)?;
    lab.adopt_successor("h2", successor)?;
    await_migrated(&state)?;
    sites.assert_served()?;

    lab.stop_daemon("h2")?;
    let migrated = state_files(&state)?;
    lab.install("h2", older::build(older::LAST_RELEASE)?)?;
    let refusal = lab.run_daemon_under("h2", &[], "", MAX_WAIT)?;
    let said = String::from_utf8_lossy(&refusal.stderr);
    ensure!(!refusal.status.success() && said.contains("STATE_NEWER"), "{said}");
    let now = state_files(&state)?;
    // Every start counts itself before it reads the state.
    let names = now.keys().chain(migrated.keys()).filter(|it| !it.ends_with("boot-epoch"));
    let changed: Vec<_> = names.filter(|it| now.get(*it) != migrated.get(*it)).collect();
    ensure!(changed.is_empty(), "the refused start has changed {changed:?}");

    lab.install("h2", Binaries::for_tests()?)?;
    lab.start_daemon("h2")?;
    sites.assert_served()
}

fn has_logged(lab: &Lab, words: &str) -> bool {
    lab.log("h2").is_ok_and(|log| log.contains(words))
}

/// The contents of the files that the migration rewrites or removes.
fn migrated_files(state: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let names = slot_versions(state);
    let mut files = state_files(state)?;
    files.retain(|path, _| path.to_str().is_some_and(|name| names.contains_key(name)));
    Ok(files)
}
