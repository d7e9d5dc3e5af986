//! Three proxies get and renew certificates from Pebble, which runs on the machine outside.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{run_in, tools, wait_for, wait_slowly};
use serde_json::{Value, json};
use std::time::Duration;

use super::edge::{Edge, HOSTS, Helper, OUTSIDE, PUBLIC};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

const NAMES: [&str; 3] = ["h1", "h2", "h3"];
/// The life of the certificates that are renewed during the row.
const SHORT_S: u64 = 24;
/// The longest wait for certificates. A failed order is repeated after 10 s.
const ORDERED: Duration = Duration::from_secs(120);

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let edge = Edge::start(&lab_name("sa"), run.binaries.clone(), 3)?;
    let (lab, _logs) = (edge.lab(), edge.lab().logs_on_failure());
    lab.expect_problems(&["SITE_CERTIFICATE"]);
    let names = |kind: &str| (0..run.count(12, 4)).map(|number| format!("{kind}{number}.test")).collect::<Vec<_>>();
    let (lasting, short) = (names("long"), names("short"));
    let (pebble, root) = start_pebble(&edge, &[&lasting[..], &short].concat())?;
    let _backends = [edge.backend(0, "web")?, edge.backend(1, "web")?];
    let ca = edge.directory().join("pebble.crt");
    edge.ctl(&format!(
        "proxy set edge --set acme.directory=https://{OUTSIDE}:14000/dir --set acme.ca=@{} --set acme.profile=long",
        ca.display()
    ))?;
    let add = |names: &[String]| {
        edge.apply(&names.iter().map(|it| format!("[site.\"{it}\"]\nto = \"web\"\n")).collect::<String>())
    };
    let serves = |address: &str, name: &String| {
        edge.curl(address, &["--cacert", &root, &format!("https://{name}/")]).is_ok_and(|it| it.status() == 200)
    };
    let await_all = |names: &[String], addresses: &[&str]| {
        let pairs = names.iter().flat_map(|name| addresses.iter().map(move |address| (name, address)));
        pairs
            .map(|(name, at)| wait_slowly(&format!("{name} at {at}"), ORDERED, || serves(at, name).then_some(())))
            .try_for_each(|it| it.map(drop))
            .with_context(|| format!("{}\n{}", pebble.logged(), edge.proxies[0].logged()))
    };
    add(&lasting)?;
    await_all(&lasting, &HOSTS)?;
    // A restart takes the certificates from the disk.
    edge.proxies[0].replace_or_end(libc::SIGTERM)?;
    lab.spawn_proxy("h1", edge.proxies[0].view.clone(), &[])?;
    await_all(&lasting, &HOSTS[..1])?;
    let orders = pebble.logged().matches("Added order").count();
    let keys_in_gossip = keys_at_daemons(&edge)?;
    shows_a_failed_order(&edge)?;

    edge.ctl("proxy set edge --set acme.profile=short --set acme.challenge=tls-alpn-01")?;
    add(&short)?;
    await_all(&short, &HOSTS)?;
    let mut renewals = 0;
    for down in (0..3).rev().take(run.count(3, 1) as usize) {
        let up: Vec<usize> = (0..3).filter(|host| *host != down).collect();
        let fingerprint = |host: usize, name: &str| {
            Some(edge.show(NAMES[host], name).ok()?.certificates.remove(NAMES[host])?.fingerprint)
        };
        lab.cut(NAMES[down])?;
        edge.lan.isolate(NAMES[down])?;
        let before: Vec<Vec<_>> =
            short.iter().map(|name| (0..3).map(|host| fingerprint(host, name)).collect()).collect();
        for (name, before) in short.iter().zip(before) {
            let is_renewed = |host: &usize| fingerprint(*host, name).is_some_and(|now| !before.contains(&Some(now)));
            wait_slowly(&format!("the renewal of {name}"), ORDERED, || up.iter().all(is_renewed).then_some(()))
                .with_context(|| pebble.logged())?;
            renewals += 1;
        }
        await_all(&short, &[PUBLIC])?;
        lab.heal(NAMES[down])?;
        edge.lan.rejoin(NAMES[down])?;
        lab.wait_ready(ORDERED)?;
        await_all(&short, &[HOSTS[down]])?;
    }
    Ok(vec![
        Figure::new(
            format!("orders for each of {} names", lasting.len()),
            orders as f64 / lasting.len() as f64,
            "",
            Bound::AtMost(1.0),
        ),
        Figure::new("files of the daemons with a certificate's key", keys_in_gossip as f64, "", Bound::AtMost(0.0)),
        Figure::new("renewals while a host was down", renewals.into(), "", Bound::AtLeast(short.len() as f64)),
    ])
}

/// A script that runs Pebble at an address, with profiles of these lives in seconds. The names lead to the public address. It needs a
/// mount namespace of its own, and leaves the certificate of the directory in `pebble.crt`.
pub fn pebble_script(address: &str, names: &str, profiles: &[(&str, u64)]) -> Result<String> {
    let profiles: Value =
        profiles.iter().map(|(name, life)| (*name, json!({ "description": "", "validityPeriod": life }))).collect();
    let config = json!({ "pebble": {
        "listenAddress": "0.0.0.0:14000", "managementListenAddress": "127.0.0.1:15000", "httpPort": 80, "tlsPort": 443,
        "certificate": "pebble.crt", "privateKey": "pebble.key", "retryAfter": { "authz": 1, "order": 1 }, "profiles": profiles,
    }});
    Ok(format!(
        "echo '{config}' > pebble.json
         [ -e pebble.key ] || openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble -addext basicConstraints=CA:FALSE \
         -addext subjectAltName=IP:{address} -keyout pebble.key -out pebble.crt
         printf '%s\\n' '{PUBLIC} {names}' '127.0.0.1 localhost elsewhere.test' > hosts
         mount --bind hosts /etc/hosts
         PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 PEBBLE_AUTHZREUSE=0 exec {} -config pebble.json",
        tools::pebble()?.display()
    ))
}

/// Starts Pebble outside. Also returns the file of its root certificate.
pub fn start_pebble(edge: &Edge, names: &[String]) -> Result<(Helper, String)> {
    let script = pebble_script(OUTSIDE, &names.join(" "), &[("long", 90 * 86_400), ("short", SHORT_S)])?;
    let pebble = edge.spawn(&edge.outside, &["unshare", "--mount", "sh", "-ec", &script])?;
    let root = || run_in(&edge.outside, &["curl", "-sSfk", "--noproxy", "*", "https://127.0.0.1:15000/roots/0"]).ok();
    let (root, _) = wait_for("Pebble", MAX_WAIT, root).with_context(|| pebble.logged())?;
    Ok((pebble, edge.write("root.crt", &root)?))
}

/// Counts the daemons' files that hold a key in PEM. They store everything that gossip has carried about sites.
fn keys_at_daemons(edge: &Edge) -> Result<usize> {
    let grep = |host: &str, directory: &str| {
        let found = edge.lab().exec(host, &["grep", "-rl", "PRIVATE KEY", directory])?;
        anyhow::Ok(String::from_utf8_lossy(&found.stdout).lines().count())
    };
    ensure!(grep("h1", "/var/lib/overlay-proxy")? > 0, "the search would not find a key");
    NAMES.iter().map(|host| grep(host, "/var/lib/overlay")).sum()
}

/// Adds a name that does not lead to the proxies, and waits for the authority's reason in a status and for the metric.
fn shows_a_failed_order(edge: &Edge) -> Result<()> {
    edge.site("elsewhere.test", "to = \"web\"")?;
    let shows = |host: &&str| {
        let problems = edge.lab().status(host).map(|it| it.problems).unwrap_or_default();
        problems.iter().any(|it| it.what.contains("elsewhere.test has failed") && it.why.contains("connection refused"))
            && edge
                .metric(host, &["overlay_proxy_certificate_failures", "elsewhere.test"])
                .is_ok_and(|count| count > 0.0)
    };
    wait_slowly("the failed order to be shown", ORDERED, || NAMES.into_iter().find(shows))?;
    ensure!(
        edge.metric("h1", &["overlay_proxy_certificate_expiry", "long0.test"])? > 0.0,
        "the expiry is not in the metrics"
    );
    edge.ctl("site rm elsewhere.test").map(drop)
}
