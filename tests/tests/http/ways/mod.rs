//! Every caller on every way against every guard. The real request, `trace`, `exposure` and a model of the manual must agree.

mod cluster;
mod exposure;
mod model;
mod probe;

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_control::api::TraceOutcome;
use overlay_netns_harness::timing::{MAX_WAIT, is_quiet};
use overlay_netns_harness::{run_in, wait_at_most, wait_for};
use overlay_tests::can_use;
use overlay_tests::sites::Helper;

use self::cluster::{Cluster, HOSTS};
use self::model::{Caller, Case, Guard, Way};
use crate::sites::await_success;

const TOOLS: [(&str, &str); 3] = [
    ("command -v dig", "bind9-dnsutils"),
    ("command -v wg", "wireguard-tools"),
    ("command -v wireguard-go", "wireguard-go"),
];
const SAMPLE: usize = 300;
const THREADS: usize = 8;
const CASES_PER_THREAD: usize = 40;
/// The wait for a request that should fail. One that arrives later is still found in its server's log.
const SHORT_WAIT: Duration = Duration::from_millis(200);
const LONG_WAIT: Duration = Duration::from_secs(10);
/// The time for which a daemon that has started may not have heard from the members.
const LISTENING_TIME: Duration = Duration::from_secs(6);

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn sample_agrees_with_trace_and_the_manual() -> Result<()> {
    if !can_use("ways", &TOOLS) {
        return Ok(());
    }
    let cluster = Cluster::start("was")?;
    let cases = &shuffled()[..SAMPLE];
    compare(&cluster, cases)?;
    disrupt(&cluster, cases, &["h1"])
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn all_combinations_agree_with_trace_and_the_manual() -> Result<()> {
    if !can_use("ways", &TOOLS) || !is_quiet("its callers need all processors, and a starved take-over is called off") {
        return Ok(());
    }
    let cluster = Cluster::start("waa")?;
    let cases = shuffled();
    compare(&cluster, &cases)?;
    disrupt(&cluster, &cases, &HOSTS)
}

/// A caller from another network appears under its host's gateway address, so only that host can apply rules about its labels.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn public_addresses_stay_guarded_while_the_callers_host_restarts() -> Result<()> {
    const RESTARTS: usize = 4;
    if !can_use("ways", &TOOLS) {
        return Ok(());
    }
    let cluster = Cluster::start("war")?;
    await_ways(&cluster)?;

    let guards = [Guard::FromLabel, Guard::FromService, Guard::FromProject];
    let is_wanted = |case: &Case| case.caller.host() == "h2" && case.way == Way::Public && guards.contains(&case.guard);
    let forbidden: Vec<Case> = Case::all().into_iter().filter(is_wanted).filter(|case| !case.arrives()).collect();
    for round in 1..=RESTARTS {
        during(&cluster, &forbidden, 1, &format!("at restart {round}"), || {
            cluster.lab().stop_daemon("h2")?;
            cluster.lab().start_daemon("h2").map(drop)
        })?;
    }
    ensure_none_arrived(&cluster)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn tap_shows_the_mesh_on_a_host_that_also_serves_sites() -> Result<()> {
    if !can_use("ways", &TOOLS) {
        return Ok(());
    }
    let cluster = Cluster::start("wat")?;
    let is_wanted = |case: &Case| case.caller == Caller::Near && case.way == Way::Mesh && case.arrives();
    let case = Case::all().into_iter().find(is_wanted).unwrap();
    let program = cluster.lab().program(cluster.lab().host("h1")?, "overlayctl");
    let service = format!("{}-mesh", case.guard.name());
    let output = tempfile::NamedTempFile::new()?;
    let tap =
        Helper::spawn(&cluster.lab().view("h1")?, &[&program, "tap", "--service", &service], output.path().to_owned())?;

    wait_for("tap to show a request", MAX_WAIT, || {
        probe::send(&cluster, case, LONG_WAIT, "").ok()?;
        tap.logged().contains("/admin").then_some(())
    })?;
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn trace_names_the_commands_that_bring_a_foreign_network_in() -> Result<()> {
    const ADD: &str = "route add 10.99.0.0/24";
    const GRANT: &str = "route grant 10.99.0.0/24 h1";
    if !can_use("ways", &TOOLS) {
        return Ok(());
    }
    let cluster = Cluster::start("waf")?;
    let await_trace = |words: &str, text: &str| {
        await_success(&format!("`{text}` in the trace {words}"), || {
            let words: Vec<&str> = ["trace"].into_iter().chain(words.split(' ')).collect();
            let printed = String::from_utf8(cluster.lab().ctl("h1", &words)?.stdout)?;
            ensure!(printed.contains(text), "{printed}");
            Ok(())
        })
    };
    let query = "10.99.0.1 h1 -p udp --port 53";

    for words in ["10.99.0.1 far", "far 10.99.0.1", "10.99.0.1 none-mesh --port 80", query] {
        await_trace(words, &format!("`overlayctl {ADD}` on h1, and `overlayctl {GRANT}`"))?;
    }

    cluster.ctl("h1", ADD)?;
    await_trace("10.99.0.1 far", "refused source: by path on h2")?;
    await_trace("far 10.99.0.1", GRANT)?;
    await_trace(query, "to this host's DNS server")?;

    cluster.ctl("h1", GRANT)?;
    await_trace("10.99.0.1 far", "to the container far")?;
    await_trace("far 10.99.0.1", "denied: by policy on h1")?;
    await_trace("10.99.0.1 198.51.100.7", "(transit)")?;
    await_ways(&cluster)
}

/// All cases, in the order that `OVERLAY_SEED` chooses.
fn shuffled() -> Vec<Case> {
    let seed = std::env::var("OVERLAY_SEED").unwrap_or_default();
    let mut cases = Case::all();
    cases.sort_by_cached_key(|case| {
        let mut hasher = DefaultHasher::new();
        (&seed, probe::describe(*case)).hash(&mut hasher);
        hasher.finish()
    });
    cases
}

/// Waits until every way carries requests from every host.
fn await_ways(cluster: &Cluster) -> Result<()> {
    let callers = [Caller::Near, Caller::Far, Caller::OtherProxy, Caller::Outside];
    let guards = [Guard::Network, Guard::AllowedRequest, Guard::DenySources];
    for case in Case::all()
        .into_iter()
        .filter(|case| case.arrives() && callers.contains(&case.caller) && guards.contains(&case.guard))
    {
        wait_for(&probe::describe(case), MAX_WAIT, || probe::send(cluster, case, LONG_WAIT, "").ok())?;
    }
    Ok(())
}

/// Waits for the grants, and until the proxy has the rights of the devices.
fn await_spokes(cluster: &Cluster) -> Result<()> {
    let is_awaited = |case: &Case| case.caller >= Caller::Announced && case.way == Way::SiteAtProxy && case.arrives();
    for case in Case::all().into_iter().filter(is_awaited) {
        await_success(&probe::describe(case), || probe::send(cluster, case, LONG_WAIT, ""))?;
    }
    Ok(())
}

fn compare(cluster: &Cluster, cases: &[Case]) -> Result<()> {
    await_ways(cluster)?;
    await_spokes(cluster)?;
    let faults: BTreeSet<String> = std::thread::scope(|scope| {
        let fault = |case: &Case| Some(format!("{}: {:#}", probe::describe(*case), compare_one(cluster, *case).err()?));
        let shares = cases.chunks(cases.len().div_ceil(THREADS));
        let threads: Vec<_> =
            shares.map(|share| scope.spawn(move || Vec::from_iter(share.iter().filter_map(fault)))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    eprintln!(
        "{} combinations, {} of them forbidden",
        cases.len(),
        cases.iter().filter(|case| !case.arrives()).count()
    );
    ensure!(faults.is_empty(), "{} disagree:\n{}", faults.len(), Vec::from_iter(faults).join("\n"));
    exposure::compare(cluster)
}

fn compare_one(cluster: &Cluster, case: Case) -> Result<()> {
    if case.way == Way::Name {
        probe::resolve(cluster, case)?;
    }
    let expected = case.arrives();
    let sent = probe::send(cluster, case, if expected { LONG_WAIT } else { SHORT_WAIT }, "at rest");
    let trace = probe::trace(cluster, case)?;
    ensure!(
        sent.is_ok() == expected && (trace.outcome == TraceOutcome::Pass) == expected,
        "model {expected}, request {:?}, trace {:?} {:?}",
        sent.map_err(|error| format!("{error:#}")),
        trace.outcome,
        trace.steps.last().map(|step| &step.text)
    );
    Ok(())
}

/// Repeats the forbidden requests while daemons stop, crash and fail to take over.
fn disrupt(cluster: &Cluster, cases: &[Case], hosts: &[&str]) -> Result<()> {
    let lab = cluster.lab();
    lab.expect_problems(&["TAKE_OVER_FAILED"]);
    let forbidden: Vec<Case> = cases.iter().copied().filter(|case| !case.arrives()).collect();
    for host in hosts {
        during(cluster, &forbidden, CASES_PER_THREAD, &format!("at a restart of {host}"), || {
            lab.stop_daemon(host)?;
            lab.start_daemon(host).map(drop)
        })?;
        during(cluster, &forbidden, CASES_PER_THREAD, &format!("at a failed take-over on {host}"), || {
            let mut successor = lab.spawn_successor(host, &[])?;
            lab.await_successor(host, &mut successor).inspect_err(|_| lab.print_logs())?;
            successor.kill()?;
            Ok(successor.wait().map(drop)?)
        })?;
        ensure!(!lab.log(host)?.contains("flows-not-restored"), "the successor on {host} has lost flows");
    }
    during(cluster, &forbidden, CASES_PER_THREAD, "at a crash of all hosts", || {
        for host in HOSTS {
            lab.kill_daemon(host)?;
        }
        HOSTS.iter().rev().try_for_each(|host| lab.start_daemon(host).map(drop))
    })?;

    // Without nftables, only rules about requests hold between a host and its own containers.
    let holds =
        |case: &Case| case.guard == Guard::DeniedRequest || case.caller != Caller::OwnHost && !case.way.is_site();
    let holding: Vec<Case> = forbidden.into_iter().filter(holds).collect();
    during(cluster, &holding, CASES_PER_THREAD, "at a flush without a daemon", || {
        lab.kill_daemon("h1")?;
        run_in(&lab.view("h1")?, &["nft", "flush", "ruleset"])?;
        for case in Case::all()
            .into_iter()
            .filter(|case| case.caller == Caller::OwnHost && case.way == Way::Address)
            .filter(holds)
        {
            let _ = probe::send(cluster, case, SHORT_WAIT, "after a flush");
        }
        lab.start_daemon("h1").map(drop)
    })?;
    ensure_none_arrived(cluster)
}

fn ensure_none_arrived(cluster: &Cluster) -> Result<()> {
    let requests = cluster.servers.iter().flat_map(|server| server.kept());
    let marks: BTreeSet<String> =
        requests.map(|request| request.header(probe::FORBIDDEN).to_owned()).filter(|mark| !mark.is_empty()).collect();
    ensure!(marks.is_empty(), "forbidden requests have arrived:\n{}", Vec::from_iter(marks).join("\n"));
    Ok(())
}

/// Each caller has threads of its own, so that one whose packets vanish does not hold up the others.
fn during(
    cluster: &Cluster,
    cases: &[Case],
    cases_per_thread: usize,
    moment: &str,
    disruption: impl FnOnce() -> Result<()>,
) -> Result<()> {
    const PAUSE: Duration = Duration::from_millis(30);

    let mut cases = cases.to_vec();
    cases.sort_by_key(|case| (case.caller, case.way));
    let is_over = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        for share in
            cases.chunk_by(|one, other| one.caller == other.caller).flat_map(|own| own.chunks(cases_per_thread))
        {
            scope.spawn(move || {
                while !is_over.load(Relaxed) {
                    for case in share {
                        let _ = probe::send(cluster, *case, SHORT_WAIT / 2, moment);
                        std::thread::park_timeout(PAUSE);
                    }
                }
            });
        }
        let outcome = disruption();
        wait_at_most(LISTENING_TIME, || outcome.is_err());
        is_over.store(true, Relaxed);
        outcome
    })?;
    await_ways(cluster)
}
