//! Pipelines and short-lived hosts together, on real daemons.

mod lasting;

use std::process::Output;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, http_get, wait_for};
use overlay_tests::{Certified, can_make_namespaces, can_use, lab_name, with_clock};
use serde_json::Value;

const LIMIT: Duration = MAX_WAIT.saturating_add(Duration::from_secs(70));
const FILE: &str = "/run/overlay/cluster.toml";

/// The issuer h1, the administrator h2, and further machines in standby.
struct Fleet(Certified);

impl Fleet {
    fn start(subject: &str, machines: usize) -> Result<Self> {
        let fleet = Self(Certified::standby(&lab_name(subject), Binaries::for_tests()?, machines)?);
        fleet.0.init("h1")?;
        let token = fleet.0.invite("h1", &["--allow-policy"])?;
        fleet.expect(0, "h2", &format!("join {token} --name h2"))?;
        Ok(fleet)
    }

    fn run(&self, host: &str, line: &str) -> Result<Output> {
        self.0.lab.ctl(host, &Vec::from_iter(line.split(' ').map(|word| if word == "FILE" { FILE } else { word })))
    }

    /// Runs a command, checks its exit code, and returns all that it prints.
    fn expect(&self, exit: i32, host: &str, line: &str) -> Result<String> {
        let output = self.run(host, line)?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.code() == Some(exit), "`{line}` on {host} ended with {}: {printed}", output.status);
        Ok(printed)
    }

    fn says(&self, exit: i32, host: &str, line: &str, words: &str) -> Result<()> {
        let printed = self.expect(exit, host, line)?;
        ensure!(printed.contains(words), "`{line}` on {host} does not say `{words}`: {printed}");
        Ok(())
    }

    fn save(&self, host: &str, text: &str) -> Result<()> {
        Ok(std::fs::write(self.0.lab.host(host)?.path(FILE), text)?)
    }

    /// Applies a file on trial, and returns the trial's id.
    fn try_out(&self, host: &str, text: &str, time: &str) -> Result<String> {
        self.save(host, text)?;
        let answer: Value =
            serde_json::from_str(&self.expect(0, host, &format!("--json apply FILE --confirm {time}"))?)?;
        Ok(answer["trial"].as_str().context("no id")?.to_owned())
    }

    fn await_export(&self, host: &str, what: &str, is_right: impl Fn(&str) -> bool) -> Result<()> {
        let export = || self.0.lab.ctl_ok(host, &["export"]).unwrap_or_default();
        wait_for(what, LIMIT, || is_right(&export()).then_some(())).with_context(export).map(drop)
    }

    fn await_members(&self, host: &str, count: usize) -> Result<()> {
        wait_for("the members", LIMIT, || self.0.status(host).ok().filter(|status| status.peers.len() == count))?;
        Ok(())
    }

    fn boot(&self, exit: i32, host: &str, token: &str) -> Result<String> {
        self.expect(exit, host, &format!("setup --no-engines --no-firewall --yes --name runner --join {token}"))
    }
}

fn policy(port: u16) -> String {
    format!("[policy]\nrules = 'deny tcp/{port} from any to any'\n")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn trials_overlap_without_tearing_and_a_lapsed_one_fails_its_pipeline() -> Result<()> {
    if !can_make_namespaces("overlap") {
        return Ok(());
    }
    let fleet = Fleet::start("overlap", 2)?;
    let _logs = fleet.0.lab.logs_on_failure();

    let long = fleet.try_out("h1", &(policy(1) + "[network.a]"), "10m")?;
    let short = fleet.try_out("h2", &policy(2), "2s")?;
    fleet.await_export("h2", "the first trial's policy", |file| file.contains("tcp/1 "))?;
    wait_for("the filter", LIMIT, || {
        fleet.0.lab.ctl_ok("h2", &["policy", "show"]).ok().filter(|it| it.contains("tcp/1 "))
    })?;
    fleet.says(0, "h2", "changes list", &long)?;

    // Without an id it keeps the other pipeline's trial, but fails for its own.
    fleet.says(5, "h2", "changes confirm", "confirmed: the network a, the policy")?;
    fleet.says(5, "h2", &format!("changes confirm {short}"), "was rolled back")?;
    fleet.says(0, "h1", &format!("changes confirm {long}"), "confirmed already")?;
    fleet.await_export("h1", "both parts", |file| file.contains("tcp/1 ") && file.contains("[network.a]"))?;

    // A trial is confirmed beneath another, and is active once that is rolled back.
    let lower = fleet.try_out("h1", &policy(3), "10m")?;
    let upper = fleet.try_out("h2", &policy(4), "10m")?;
    fleet.expect(0, "h1", &format!("changes confirm {lower}"))?;
    fleet.says(0, "h1", "export", "tcp/4 ")?;
    fleet.expect(0, "h2", &format!("changes rollback {upper}"))?;
    fleet.await_export("h1", "the confirmed policy", |file| file.contains("tcp/3 ") && !file.contains("On trial"))?;

    ensure!(fleet.try_out("h1", &policy(3), "10m")? == "none");
    fleet.expect(0, "h1", "changes confirm none")?;
    fleet.says(0, "h1", "changes lost", "no change was lost")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn lapsed_trial_on_a_host_that_was_cut_off_brings_nothing_back() -> Result<()> {
    if !can_make_namespaces("trace") {
        return Ok(());
    }
    let fleet = Fleet::start("trace", 2)?;
    let _logs = fleet.0.lab.logs_on_failure();
    fleet.expect(0, "h1", "device add phone --network default")?;
    let changed =
        fleet.0.lab.ctl_ok("h1", &["export"])?.replace("[device.phone]", "[device.phone]\nexpires = '2099-01-01'");

    fleet.0.lab.cut("h1")?;
    fleet.expect(0, "h2", "device rm phone")?;
    fleet.try_out("h1", &(changed + &policy(1)), "1s")?;
    fleet.await_export("h1", "the lapse", |file| !file.contains("On trial"))?;
    fleet.0.lab.heal("h1")?;

    fleet.await_export("h1", "the removal", |file| !file.contains("[device.phone]"))?;
    for host in ["h1", "h2"] {
        wait_for("health", LIMIT, || fleet.0.lab.ctl_ok(host, &["status", "--check"]).ok())?;
        ensure!(!fleet.expect(0, host, "export")?.contains("[device.phone]"));
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn two_pipelines_deploy_while_runners_join_and_leave() -> Result<()> {
    if !can_make_namespaces("deploy") {
        return Ok(());
    }
    let fleet = Fleet::start("deploy", 4)?;
    let lab = &fleet.0.lab;
    let _logs = lab.logs_on_failure();
    fleet.save("h1", "[host.db]\nsubnets = ['10.42.2.0/24']\n[host.twin]\nsubnets = ['10.42.2.0/24']")?;
    fleet.says(0, "h1", "apply FILE", "these subnets overlap")?;
    fleet.says(0, "h1", "export", "does not grant: policy")?;
    let token = fleet.0.invite("h1", &["--ephemeral", "10s", "--uses", "100", "--expires", "20h"])?;

    let deploy = |host: &str, first_port: u16| -> Result<()> {
        for port in first_port..first_port + 4 {
            let file = policy(port) + &format!("[network.n{port}]");
            fleet.save(host, &file)?;
            fleet.expect(1, host, "diff FILE")?;
            let id = fleet.try_out(host, &file, "5m")?;
            fleet.says(0, host, "network list", &format!("n{port}"))?;
            // Every other check fails.
            fleet.expect(0, host, &format!("changes {} {id}", if port % 2 == 0 { "confirm" } else { "rollback" }))?;
        }
        Ok(())
    };
    let run = |runner: &str| -> Result<()> {
        fleet.expect(0, runner, &format!("join {token} --name runner"))?;
        let subnets = fleet.0.status(runner)?.host.prefixes;
        ensure!(subnets.iter().all(|subnet| subnet.to_string() != "10.42.2.0/24"), "{subnets:?}");
        lab.stop_daemon(runner).map(drop)
    };
    std::thread::scope(|scope| {
        let pipelines = [("h1", 10), ("h2", 20)].map(|(host, port)| scope.spawn(move || deploy(host, port)));
        ["h3", "h4"].into_iter().try_for_each(run)?;
        pipelines.into_iter().try_for_each(|pipeline| pipeline.join().expect("no panic"))
    })?;

    for host in ["h1", "h2"] {
        let file = lab.ctl_ok(host, &["export"])?;
        let networks = Vec::from_iter(file.lines().filter(|line| line.starts_with("[network.")));
        ensure!(networks == ["[network.n10]", "[network.n12]", "[network.n20]", "[network.n22]"], "{file}");
        ensure!(!file.contains("On trial") && (file.contains("tcp/12 ") || file.contains("tcp/22 ")), "{file}");
    }

    fleet.await_members("h1", 1)?;
    wait_for("health", LIMIT, || lab.ctl_ok("h1", &["status", "--check"]).ok())?;
    fleet.says(0, "h1", "status", "TOKEN_ENDING")?;
    let metrics = http_get(lab.view("h1")?.namespace(), "127.0.0.1:9821", "/metrics")?;
    ensure!(metrics.contains("overlay_issuer_tokens_ending 1"), "{metrics}");
    fleet.says(0, "h1", "ca rotate", "`--finish` ends these tokens")?;
    fleet.expect(0, "h2", "cert renew")?;
    let (finished, _) = wait_for("the rotation", LIMIT, || lab.ctl_ok("h1", &["ca", "rotate", "--finish"]).ok())?;
    ensure!(finished.contains("admit no more hosts"), "{finished}");
    ensure!(!fleet.expect(0, "h1", "token list")?.contains("open"));
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn boot_command_joins_again_after_a_removal_but_not_after_a_revocation() -> Result<()> {
    if !can_make_namespaces("boot") {
        return Ok(());
    }
    let fleet = Fleet(Certified::standby(&lab_name("boot"), Binaries::for_tests()?, 3)?);
    let lab = &fleet.0.lab;
    let _logs = lab.logs_on_failure();
    lab.expect_error("an authority revoked this host");
    fleet.0.init("h1")?;
    let token = fleet.0.invite("h1", &["--ephemeral", "10s", "--uses", "100"])?;

    // The second gets another name, which a second run accepts.
    for runner in ["h2", "h3", "h3"] {
        fleet.boot(0, runner, &token)?;
    }
    ensure!(fleet.0.status("h3")?.host.name.starts_with("runner-"));

    // The only lasting host forgets that both have left, unless it has saved that.
    for runner in ["h2", "h3"] {
        lab.stop_daemon(runner)?;
    }
    let saved = lab.host("h1")?.path("/var/lib/overlay/absent-hosts");
    wait_for("the file", LIMIT, || std::fs::read_to_string(&saved).ok().filter(|ids| ids.lines().count() == 2))?;
    lab.stop_daemon("h1")?;
    lab.start_daemon("h1")?;
    fleet.await_members("h1", 0)?;

    for runner in ["h2", "h3"] {
        lab.start_daemon(runner)?;
        ensure!(fleet.boot(0, runner, &token)?.contains("give up the membership"));
    }
    fleet.await_members("h1", 2)?;

    // A later removal spans the revoked host's serial, so that host hears only that it was removed.
    lab.stop_daemon("h2")?;
    fleet.expect(0, "h1", "node rm runner")?;
    lab.stop_daemon("h3")?;
    fleet.await_members("h1", 0)?;
    lab.start_daemon("h2")?;
    for _ in 0..2 {
        let output = fleet.run("h2", &format!("setup --no-engines --no-firewall --yes --join {token}"))?;
        ensure!(!output.status.success(), "{output:?}");
    }
    ensure!(fleet.0.status("h1")?.peers.is_empty());
    lab.stop_daemon("h2").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn trial_is_always_named_and_is_refused_where_others_would_not_run_it() -> Result<()> {
    if !can_use("lateclock", &[("command -v faketime", "faketime")]) {
        return Ok(());
    }
    let fleet = Fleet::start("lateclock", 2)?;
    let lab = &fleet.0.lab;
    let _logs = lab.logs_on_failure();

    fleet.expect(0, "h1", "service add web --port 80")?;
    fleet.expect(0, "h1", "service set web --set timeout=7s --confirm 1h")?;
    fleet.says(0, "h1", "service set web --set timeout=7s --confirm 2h", "overlayctl changes confirm")?;
    fleet.expect(0, "h1", "changes rollback")?;

    let quiet = fleet.expect(0, "h1", "--quiet service set web --set timeout=8s --confirm 1h")?;
    let answer: Value =
        serde_json::from_str(&fleet.expect(0, "h1", "--json service set web --set timeout=8s --confirm 2h")?)?;
    ensure!(quiet.contains("overlayctl changes confirm") && answer["trial"].is_string(), "{quiet} {answer}");
    fleet.expect(0, "h1", "changes rollback")?;

    lab.stop_daemon("h2")?;
    lab.start_daemon_under("h2", &with_clock("-3m"))?;
    lab.wait_ready(LIMIT)?;

    fleet.save("h2", &policy(7001))?;
    fleet.says(1, "h2", "apply FILE --confirm 2m", "CLOCK")?;
    ensure!(!fleet.expect(0, "h2", "export")?.contains("7001"), "the refused trial is active");
    // A wrong clock must not keep anybody from closing a port.
    fleet.expect(0, "h2", "apply FILE")?;
    fleet.await_export("h1", "the policy", |export| export.contains("7001"))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn what_has_expired_stays_expired_when_the_clock_goes_back() -> Result<()> {
    if !can_use("expired", &[("command -v faketime", "faketime")]) {
        return Ok(());
    }
    let fleet = Fleet(Certified::standby(&lab_name("expired"), Binaries::for_tests()?, 2)?);
    let lab = &fleet.0.lab;
    let _logs = lab.logs_on_failure();
    lab.expect_error("this host's clock must be wrong");
    lab.expect_problems(&["CLOCK"]);
    fleet.0.init("h1")?;
    fleet.expect(0, "h1", "device add guest --network default --expires 1h")?;
    fleet.expect(0, "h1", "device add staff --network default --expires 20d")?;
    let token = fleet.0.invite("h1", &["--expires", "1h"])?;

    let states_at = |clock: &str| -> Result<[Value; 2]> {
        lab.stop_daemon("h1")?;
        lab.start_daemon_under("h1", &with_clock(clock))?;
        let state = |name| lab.ctl_json("h1", &["device", "show", name]).map(|device| device["state"].clone());
        Ok([state("guest")?, state("staff")?])
    };
    ensure!(states_at("@1970-01-02 00:00:00")? == ["expired", "expired"], "the time is unknown");
    ensure!(states_at("+2d")? == ["expired", "idle"]);
    ensure!(states_at("+0")? == ["expired", "idle"]);
    ensure!(fleet.0.status("h1")?.problems.iter().any(|problem| problem.what.contains("has gone back")));
    fleet.says(0, "h1", "token list", "expired")?;
    fleet.says(5, "h2", &format!("join {token}"), "token has expired")?;

    // An administrator who knows that the clock was ahead says so.
    fleet.expect(0, "h1", "cert renew")?;
    wait_for("the device", LIMIT, || {
        lab.ctl_json("h1", &["device", "show", "guest"]).ok().filter(|it| it["state"] == "idle")
    })?;
    Ok(())
}
