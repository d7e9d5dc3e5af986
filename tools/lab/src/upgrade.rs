//! `overlay-lab soak upgrade --from REV`: a cluster of an older release is upgraded host by host while it is used.
//!
//! Hosts of both releases work in one cluster meanwhile. Each step ends with the same questions: do all containers reach
//! each other, is all that was set still there, does a change made on either release arrive on the other, and do programs
//! written against the older release find every field of JSON that they knew.

mod docker;
mod plain;
mod recorded;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::figure::Figure;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Pings, Profile, Topology, older, ping, wait_for};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::measurement::measured;

const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
/// In this order: first a plain member, then the issuer.
const ORDER: [&str; 3] = ["h2", "h1", "h3"];
/// Joins with the newer program while the others run the older one.
const EARLY: &str = "h4";
/// Joins with the older program after the others were upgraded.
const LATE: &str = "h5";
/// From the start of a new daemon until every container reaches every other.
const BACK: f64 = 5.0;
const LIMIT: Duration = Duration::from_secs(30);

/// Settings made before the first upgrade, as a user would make them.
const SETTINGS: [(&str, &[&str]); 10] = [
    ("h1", &["network", "create", "front"]),
    ("h1", &["endpoint", "label", "c1", "role=web"]),
    ("h2", &["dns", "name", "c1", "db"]),
    ("h1", &["service", "add", "web", "-p", "80"]),
    ("h2", &["nat", "publish", "8080", "c1:80"]),
    ("h2", &["limit", "set", "c1", "--rate", "1gbit"]),
    ("h3", &["ipam", "reserve", "10.42.2.77"]),
    ("h3", &["peer", "set", "h1", "encapsulation=wireguard"]),
    ("h1", &["invite", "--uses", "5", "--expires", "24h"]),
    ("h1", &["token", "list"]),
];

/// Listings that programs read.
const LISTINGS: [&[&str]; 10] = [
    &["status"],
    &["peer", "list"],
    &["endpoint", "list"],
    &["network", "list"],
    &["service", "list"],
    &["nat", "list"],
    &["limit", "list"],
    &["ipam", "show"],
    &["cert", "list"],
    &["policy", "status"],
];

/// Records the state files of a release's hosts.
pub(crate) fn record(from: &str, directory: &Path) -> Result<()> {
    recorded::write(&found(older::build(from)?)?, directory)
}

/// Upgrades a cluster host by host.
pub(crate) fn run(from: &str) -> Result<Vec<Figure>> {
    let old = older::build(from)?;
    let new = Binaries::build(Profile::Dev)?;
    let mut all = Vec::new();
    for kind in ["ipip", "gre"] {
        let what = format!("{kind} between the releases, every byte compared: packets on the fast path");
        all.push(measured(what, "", || plain::exchange(&old, &new, kind)));
    }
    let lab = found(old)?;
    lab.install(EARLY, new.clone())?;
    all.push(measured("a newer host joins a cluster of the older release".to_owned(), "s", || join(&lab, EARLY, "h1")));
    let before: BTreeMap<&str, Vec<Value>> =
        HOSTS.iter().map(|host| Ok((*host, listings(&lab, host)?))).collect::<Result<_>>()?;
    for host in ORDER {
        lab.install(host, new.clone())?;
        all.push(measured(format!("{host} upgraded: pings lost at the take-over"), "", || take_over(&lab, host)));
        all.push(measured(
            format!("{host} upgraded and restarted: all containers reach each other again after"),
            "s",
            || {
                lab.stop_daemon(host)?;
                let start = Instant::now();
                lab.start_daemon(host)?;
                all_reach(&lab)?;
                let took = start.elapsed().as_secs_f64();
                ensure!(took <= BACK, "{took:.1} s, {BACK} s is the limit");
                Ok(took)
            },
        ));
        all.push(measured(format!("{host} upgraded: fields and entries of JSON that are missing"), "", || {
            let missing = missing(&before[host], &listings(&lab, host)?);
            ensure!(missing.is_empty(), "missing: {}", missing.join(", "));
            Ok(0.0)
        }));
        all.push(measured(format!("{host} upgraded: a change on either release is known to all after"), "s", || {
            let start = Instant::now();
            for from in [host, ORDER[2], EARLY] {
                change(&lab, from)?;
            }
            Ok(start.elapsed().as_secs_f64())
        }));
    }
    all.push(measured("an older host joins the upgraded cluster".to_owned(), "s", || join(&lab, LATE, "h1")));
    for (holder, release) in [("h2", "a newer"), (LATE, "an older")] {
        let what = format!("a network behind {release} host is granted and revoked, on hosts of both releases");
        all.push(measured(what, "s", || grant(&lab, holder)));
    }
    Ok(all)
}

/// Has a new daemon take a host over, while the other hosts' containers ping its own.
fn take_over(lab: &Lab, host: &str) -> Result<f64> {
    let to = lab.container(&format!("{host}c1"))?.v4.to_string();
    let start = |other| Pings::start(&lab.view(&format!("{other}c1"))?, "-i 0.002 -W 2", &to);
    let pings = HOSTS.iter().filter(|other| **other != host).map(start).collect::<Result<Vec<_>>>()?;
    lab.take_over(host)?;
    for report in pings.into_iter().map(Pings::stop).collect::<Result<Vec<_>>>()? {
        ensure!(report.is_lossless(), "{} of {} were lost", report.lost.len(), report.sent);
    }
    Ok(0.0)
}

/// Grants a network to a host and ends the grant; every other host has to follow.
fn grant(lab: &Lab, holder: &str) -> Result<f64> {
    let (start, prefix) = (Instant::now(), "192.168.7.0/24");
    lab.ctl_ok(holder, &["route", "add", prefix])?;
    for (verb, is_routed) in [("grant", true), ("revoke", false)] {
        lab.ctl_ok(EARLY, &["route", verb, prefix, holder])?;
        for host in lab.hosts().iter().map(|host| host.name()).filter(|host| *host != holder) {
            wait_for(&format!("{host} to follow the {verb}"), LIMIT, || {
                (lab.ctl(host, &["route", "get", "192.168.7.9"]).ok()?.status.success() == is_routed).then_some(())
            })?;
        }
        lab.ctl_ok(holder, &["cert", "renew"])?;
        let is_granted = lab.ctl_ok(holder, &["cert", "show"])?.contains(prefix);
        ensure!(is_granted == is_routed, "the certificate of {holder} does not follow the {verb}");
    }
    lab.ctl_ok(holder, &["route", "rm", prefix])?;
    Ok(start.elapsed().as_secs_f64())
}

/// A certified cluster of the older release with settings of every kind.
fn found(programs: Binaries) -> Result<Lab> {
    let lab = Lab::create(&format!("up{}", std::process::id()), Topology::Routed, &HostSpec::numbered(5), programs)?;
    HOSTS.iter().try_for_each(|host| lab.start_daemon(host).map(drop))?;
    lab.ctl_ok("h1", &["init", "lab", "--pool", "10.42.0.0/16,fd42::/48", "--name", "h1"])?;
    for host in &HOSTS[1..] {
        let token = lab.ctl_ok("h1", &["invite", "--allow-policy"])?;
        lab.ctl_ok(host, &["join", token.trim(), "--name", host, "--timeout", "20s"])?;
    }
    for host in HOSTS {
        lab.add_container(host, "c1")?;
    }
    for (host, words) in SETTINGS {
        let container = lab.view(&format!("{host}c1"))?.namespace().to_owned();
        let words: Vec<String> = words.iter().map(|word| word.replace("c1", &container)).collect();
        lab.ctl_ok(host, &words.iter().map(String::as_str).collect::<Vec<_>>())?;
    }
    std::fs::write(
        lab.host("h2")?.path("/run/rules"),
        "default members\nreject tcp/5002 from any to any name closed\n",
    )?;
    lab.ctl("h2", &["policy", "apply", "/run/rules"])?;
    wait_for("the cluster's policy on every host", LIMIT, || {
        HOSTS
            .iter()
            .all(|host| lab.ctl_json(host, &["policy", "status"]).is_ok_and(|status| status["in_force"] != 0))
            .then_some(())
    })?;
    all_reach(&lab)?;
    Ok(lab)
}

/// Makes a host a member, with a container that reaches the others.
fn join(lab: &Lab, host: &str, issuer: &str) -> Result<f64> {
    let start = Instant::now();
    lab.start_daemon(host)?;
    let token = lab.ctl_ok(issuer, &["invite", "--allow-policy"])?;
    lab.ctl_ok(host, &["join", token.trim(), "--name", host, "--timeout", "20s"])?;
    lab.add_container(host, "c1")?;
    all_reach(lab)?;
    Ok(start.elapsed().as_secs_f64())
}

/// Waits until every container reaches every other in both families.
fn all_reach(lab: &Lab) -> Result<()> {
    let containers = lab.containers().iter().map(|(_, name)| lab.container(name)).collect::<Result<Vec<_>>>()?;
    for from in &containers {
        for to in containers.iter().filter(|to| to.name != from.name) {
            for address in [to.v4.to_string(), to.v6.to_string()] {
                wait_for(&format!("{} to reach {address} of {}", from.name, to.name), LIMIT, || {
                    ping(&from.view, "-c 1 -W 0.3", &address).is_ok_and(|report| report.is_lossless()).then_some(())
                })?;
            }
        }
    }
    Ok(())
}

/// A new policy from one host, in effect on all.
fn change(lab: &Lab, from: &str) -> Result<()> {
    let members: Vec<String> = lab
        .hosts()
        .iter()
        .filter(|host| lab.daemon_pid(host.name()).is_ok())
        .map(|host| host.name().to_owned())
        .collect();
    let before = lab.ctl_json(from, &["policy", "status"])?["in_force"].clone();
    let rules = format!("default members\nreject tcp/5002 from any to any name after-{before}\n");
    std::fs::write(lab.host(from)?.path("/run/rules"), rules)?;
    // The command exits with 10 if a host has not answered in time; the real check is below.
    lab.ctl(from, &["policy", "apply", "/run/rules"])?;
    let revision = lab.ctl_json(from, &["policy", "status"])?["in_force"].clone();
    ensure!(revision.as_u64() > before.as_u64(), "{from} has no new revision of the active policy");
    for host in members {
        wait_for(&format!("revision {revision} on {host}"), LIMIT, || {
            let status = lab.ctl_json(&host, &["policy", "status"]).ok()?;
            (status["in_force"].as_u64() >= revision.as_u64()).then_some(())
        })?;
    }
    Ok(())
}

fn listings(lab: &Lab, host: &str) -> Result<Vec<Value>> {
    LISTINGS.iter().map(|words| lab.ctl_json(host, words).context(words.join(" "))).collect()
}

/// The differences that would break an older client: removed fields, and entries without a counterpart.
fn missing(before: &[Value], after: &[Value]) -> Vec<String> {
    let mut missing = Vec::new();
    for (words, (before, after)) in LISTINGS.iter().zip(before.iter().zip(after)) {
        compare(&words.join(" "), before, after, &mut missing);
    }
    missing
}

fn compare(place: &str, before: &Value, after: &Value, missing: &mut Vec<String>) {
    match (before, after) {
        (Value::Object(before), Value::Object(after)) => {
            for (name, value) in before {
                let place = format!("{place}.{name}");
                // Only non-zero counters are listed, and they differ from run to run.
                if place.starts_with("status.drops.") {
                    continue;
                }
                match after.get(name) {
                    Some(now) => compare(&place, value, now, missing),
                    None => missing.push(place),
                }
            }
        }
        (Value::Array(before), Value::Array(after)) => {
            for (number, value) in before.iter().enumerate() {
                match after.get(number) {
                    Some(now) => compare(&format!("{place}[{number}]"), value, now, missing),
                    None => missing.push(format!("{place}[{number}]")),
                }
            }
        }
        _ => {}
    }
}
