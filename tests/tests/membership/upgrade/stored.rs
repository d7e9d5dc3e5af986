//! Today's programs open the fixtures, and what the hosts then say and do is what it was.

mod cluster;

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::{Request, call};
use overlay_netns_harness::{Lab, nft, run, run_in};
use overlay_tests::Certified;
use overlay_tests::refusal::{Denial, POLICY_DROPS};
use overlay_tests::sites::{Backend, await_problem};
use serde_json::{Value, json};

use super::checks::{NO_SITE, SERVED, await_output, await_success, await_verdict, ctl};
use super::fixture::{STATE, programs_at};
use super::{GUARDED_0_3, RELEASE_0_1, RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, RELEASE_0_6};
use super::{NODE_0_2, RULE_NAMES_0_4, TRIAL_0_5};
use cluster::{HOSTS, check_docker_plugin, check_edge, check_leases, restore, restore_with_store, start_proxy};

/// The containers of the recorded instances, the sites' certificate files and the addresses' segment went with their lab.
const LOST_WITH_THE_LAB: [&str; 4] =
    ["INSTANCE_WITHOUT_CONTAINER", "SITE_UNSERVED", "SITE_CERTIFICATE", "ADDRESS_UNANNOUNCED"];

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_1_is_opened_whole() -> Result<()> {
    restore(RELEASE_0_1).map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_2_is_opened_with_its_edge_routes_leases_and_docker_plugin() -> Result<()> {
    let Some(Certified { lab }) = &restore(RELEASE_0_2)? else { return Ok(()) };
    for host in HOSTS {
        check_edge(lab, host)?;
        check_leases(lab, RELEASE_0_2, host)?;
    }
    // The route and the endpoint are in version 2 of `cli-layer.toml`.
    await_output(lab, "h3", "config show", "192.0.2.2:51821")?;
    await_output(lab, "h1", "route get 192.168.7.9", "h3")?;
    check_docker_plugin(lab, RELEASE_0_2, "h3")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_2_on_a_node_is_opened_with_its_network_policy_and_learned_names() -> Result<()> {
    let Some(Certified { lab }) = &NODE_0_2.lab("node", 1)? else { return Ok(()) };
    NODE_0_2.start(lab, "h1")?;
    let policies = lab.control("h1")?.call(call::kubernetes::Status)?.policies.context("the node has no policies")?;
    assert_eq!(policies.cluster_network_policies, 1);
    check_leases(lab, NODE_0_2, "h1")?;

    // The learned names are those of another boot, so they are only read. A damaged file is the control.
    let is_refused = || anyhow::Ok(lab.log("h1")?.contains("domain-names.json is not used"));
    ensure!(!is_refused()?, "{}", lab.log("h1")?);
    lab.stop_daemon("h1")?;
    let damaged = NODE_0_2.read("h1/domain-names.json")?.replace("entries", "others");
    fs::write(lab.host("h1")?.path(STATE).join("domain-names.json"), damaged)?;
    lab.start_daemon("h1")?;
    await_success("the warning", || is_refused()?.then_some(()).context("the file is not read"))?;
    lab.stop_daemon("h1").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_2_in_the_issuers_secret_is_lent_with_its_nodes() -> Result<()> {
    let Some(Certified { lab }) = &NODE_0_2.lab("secret", 1)? else { return Ok(()) };
    lab.start_daemon("h1")?;
    // These are the requests of the issuer's pod.
    let ask = |request: Value| {
        let request: Request = serde_json::from_value(json!({ "membership": { "custody": request } }))?;
        anyhow::Ok(serde_json::to_value(lab.control("h1")?.call(request)?)?["membership"]["custody"].take())
    };
    let mut state = json!(NODE_0_2.read("issuer-secret.base64")?.trim());
    assert_eq!(ask(json!({ "pod_ranges": { "state": state } }))?, json!({ "pod_ranges": ["10.244.0.0/16"] }));

    let node = json!({ "name": "n3", "label": "00112233445566ff", "subnets": ["10.244.2.0/24"] });
    let mut ledger = Value::Null;
    await_success("the loan", || {
        let loan = json!({ "session": 1, "state": state, "node": node, "addresses": ["192.0.2.1"], "seeds": [] });
        let answer = ask(json!({ "lend": loan }))?;
        if let Some(saved) = answer.pointer("/save/state") {
            state = saved.clone();
        }
        ensure!(answer == "lent", "{answer}");
        ledger = ask(json!("ledger"))?;
        Ok(())
    })?;

    let nodes = ledger["ledger"]["nodes"].as_array().with_context(|| ledger.to_string())?;
    for (name, subnet) in [("n1", "10.244.0.0/24"), ("n2", "10.244.1.0/24")] {
        let is_listed = nodes.iter().any(|it| it["node"]["name"] == name && it["node"]["subnets"][0] == subnet);
        ensure!(is_listed, "{name} is missing: {ledger}");
    }
    lab.stop_daemon("h1").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_3_is_opened_with_its_sites_mesh_and_proxy() -> Result<()> {
    let Some(Certified { lab }) = &restore(RELEASE_0_3)? else { return Ok(()) };
    for host in HOSTS {
        await_output(lab, host, "site show shop.example.com", "compress")?;
        await_output(lab, host, "site list", "*.apps.example.com")?;
        await_output(lab, host, "service show web", "503")?;
        lab.start_mesh_proxy(host)?;
    }
    await_output(lab, "h3", "cert show", "192.168.7.0/24")?;

    lab.expect_problems(&["OLD_AUTHORITY"]);
    start_proxy(lab, RELEASE_0_3, "h1")?;
    await_output(lab, "h1", "proxy ca", &RELEASE_0_3.read("inner-authority.crt")?)?;
    let state = lab.host("h1")?.path("/var/lib/overlay-proxy");
    assert_eq!(run(Command::new("find").arg(state).args(["-name", "*.unread"]))?, "");
    assert!(await_problem(lab, "h1", "SITE_CERTIFICATE")?.contains("the file that covered the name is gone"));
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_3_keeps_its_stream_edge_and_the_normal_form_of_paths() -> Result<()> {
    let Some(cluster) = &GUARDED_0_3.lab("guarded", 2)? else { return Ok(()) };
    let lab = &cluster.lab;
    lab.expect_problems(&LOST_WITH_THE_LAB);
    lab.expect_problems(&["OVER_TCP"]);

    // Only `stream.a` tells h2 where its listener is.
    let no_udp =
        "table inet no_udp { chain out { type filter hook output priority 0; oifname eth0 meta l4proto udp drop; }; }";
    nft(lab.host("h2")?.view().namespace(), no_udp)?;
    for host in ["h1", "h2"] {
        GUARDED_0_3.start(lab, host)?;
        lab.add_container(host, "c1")?;
        check_edge(lab, host)?;
        check_leases(lab, GUARDED_0_3, host)?;
    }
    await_success("the stream", || cluster.reaches("h1c1", "h2c1").then_some(()).context("no reply"))?;

    let server = serve(lab, "web", 8080)?;
    start_proxy(lab, GUARDED_0_3, "h2")?;
    ctl(lab, "h1", "site add today.example.com --to web --hosts h2 --set certificate=none")?;
    let check_paths = || {
        let (client, proxy) = (lab.switch(), entrance(lab, "h2")?);
        // An application that guards `/private` itself relies on the default of 0.3.0.
        for (site, path) in [("guarded", "/private/x"), ("today", "//private/x")] {
            await_verdict(&client, proxy, &format!("GET {site}.example.com//private/x"), SERVED)?;
            assert_eq!(server.last().target(), path, "{site}");
        }
        await_verdict(&client, proxy, "GET guarded.example.com//admin/x", (403, "source_denied"))
    };
    check_paths()?;

    // The next start has only the migrated files.
    for host in ["h1", "h2"] {
        lab.stop_daemon(host)?;
    }
    lab.start_daemons()?;
    await_output(lab, "h2", "export", "normalise_paths = true")?;
    await_output(lab, "h2", "proxy list", "running")?;
    check_paths()?;
    check_edge(lab, "h2")?;
    check_docker_plugin(lab, GUARDED_0_3, "h2")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_4_is_opened_with_its_store_device_leases_and_docker_plugin() -> Result<()> {
    let Some((Certified { lab }, _)) = &restore_with_store(RELEASE_0_4)? else { return Ok(()) };
    lab.expect_problems(&["OLD_AUTHORITY"]);
    await_problem(lab, "h1", "OLD_AUTHORITY").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_4_keeps_the_names_in_its_rules_and_the_contact_of_its_device() -> Result<()> {
    let Some(Certified { lab }) = &RULE_NAMES_0_4.lab("names", 1)? else { return Ok(()) };
    // h2, which has the instance and the network's block, stays away.
    RULE_NAMES_0_4.start(lab, "h1")?;
    lab.add_container("h1", "c1")?;
    await_success("the kernel's rules", || {
        let rules = run_in(lab.host("h1")?.view(), &["nft", "list", "ruleset"])?;
        let has =
            |addresses: &str, name: &str| rules.lines().any(|rule| rule.contains(addresses) && rule.contains(name));
        ensure!(has("10.42.1.224 ", "rule 1 store") && has("10.42.1.224/27", "rule 2 front"), "{rules}");
        Ok(())
    })?;
    await_output(lab, "h1", "--json device list", "192.0.2.77:40000")?;
    lab.stop_daemon("h1").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_5_is_opened_with_its_recording_and_local_authority() -> Result<()> {
    let Some((Certified { lab }, _)) = &restore_with_store(RELEASE_0_5)? else { return Ok(()) };
    await_output(lab, "h1", "proxy ca --local", &RELEASE_0_5.read("local-authority.crt")?)?;
    // That release left the user's own refusal out of a suggestion, and needed a line to close DNS.
    let suggested = RELEASE_0_5.read("suggested-rules.txt")?.replace(
        "# Other outside names get no answer, because DNS is a way out too.\ndeny any from any to domain:*",
        "# Everything else is refused, and other outside names get no answer.",
    );
    assert_eq!(
        ctl(lab, "h1", "policy suggest")?,
        format!("reject tcp/5002 from any to any name closed\n\n{suggested}")
    );

    await_problem(lab, "h1", "OLD_AUTHORITY")?;
    let said = ctl(lab, "h1", "proxy replace-ca edge")?;
    ensure!(said.contains("clients must install the new root"), "{said}");

    let roots = ctl(lab, "h1", "proxy ca")?;
    assert_eq!(roots.matches("BEGIN CERTIFICATE").count(), 2, "{roots}");
    for old in ["inner-authority.crt", "local-authority.crt"] {
        ensure!(!roots.contains(&RELEASE_0_5.read(old)?), "{old} is still in use");
    }
    await_success("the end of the problem", || {
        ensure!(lab.status("h1")?.problems.iter().all(|problem| problem.code != "OLD_AUTHORITY"));
        Ok(())
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_5_keeps_its_trial_until_that_ends() -> Result<()> {
    let Some(Certified { lab }) = &TRIAL_0_5.lab("trial", 1)? else { return Ok(()) };
    TRIAL_0_5.start(lab, "h1")?;
    await_output(lab, "h1", "changes", "the site shop.example.com")?;
    await_output(lab, "h1", "site show shop.example.com", "198.51.100.0/24")?;

    lab.stop_daemon("h1")?;
    lab.install("h1", programs_at(lab, "2027-01-09 12:00:00")?)?;
    lab.start_daemon("h1")?;
    await_output(lab, "h1", "site show shop.example.com", "192.0.2.0/24")?;
    lab.stop_daemon("h1").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_6_is_opened_with_its_guards_decisions_and_trial() -> Result<()> {
    let Some((Certified { lab }, laptop)) = &restore_with_store(RELEASE_0_6)? else { return Ok(()) };
    for host in HOSTS {
        check_edge(lab, host)?;
        await_output(lab, host, "changes", "the site shop.example.com")?;
        await_output(lab, host, "service show ledger", "7000")?;
        await_output(lab, host, "--json status", "28251a8ea48a0d87ee44a92f326de5ca")?;
    }
    await_output(lab, "h1", "proxy ca --local", &RELEASE_0_6.read("local-authority.crt")?)?;
    await_output(lab, "h1", "policy shadow", "tcp/9000")?;
    // This is the id of h4.
    await_output(lab, "h1", "node rm 0ba05769f70e19765f684d54aadcd2d0 --retired", "revoked already")?;
    assert_eq!(
        fs::read_to_string(lab.host("h1")?.path(STATE).join("absent-hosts"))?,
        RELEASE_0_6.read("h1/absent-hosts")?
    );

    // The rules about a device and about requests are stored in disguise.
    let (open, closed) = (serve(lab, "books", 5004)?, serve(lab, "other", 5003)?);
    await_verdict(&laptop.view, open.address, "GET any", SERVED)?;
    Denial::new(lab, &["h1", "h2"], POLICY_DROPS).of_connection(laptop.namespace(), closed.address)?;
    let web = serve(lab, "web", 80)?;
    let client = lab.view("h1c1")?;
    await_verdict(&client, web.address, "GET web/private", (403, "request_denied"))?;
    await_verdict(&client, web.address, "GET web/public/a", SERVED)?;

    // The proxy's tables have placeholders for these sites. Only h3 is on the lists.
    let _books = serve(lab, "books", 8082)?;
    let (visitor, stranger, proxy) = (lab.view("h3")?, lab.view("h2")?, entrance(lab, "h1")?);
    await_verdict(&visitor, proxy, "GET books.example.com", SERVED)?;
    await_output(lab, "h1", "trace 192.0.2.3 http://photos.apps.example.com/", "192.0.2.3 is on the list")?;
    for site in ["books", "photos.apps", "notes.apps"] {
        await_verdict(&stranger, proxy, &format!("GET {site}.example.com"), NO_SITE)?;
    }
    await_output(lab, "h1", "status", "notes.apps.example.com keeps `private`")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn state_of_0_6_keeps_a_device_expired_when_the_clock_goes_back() -> Result<()> {
    let Some(Certified { lab }) = &RELEASE_0_6.lab("floor", 1)? else { return Ok(()) };
    // The host's certificate is valid then, and the device `guest` has not expired yet.
    lab.install("h1", programs_at(lab, "2027-01-09 06:31:00")?)?;
    let state = lab.host("h1")?.path(STATE);
    let is_expired = || {
        lab.start_daemon("h1")?;
        await_output(lab, "h1", "device list", "guest")?;
        let devices = ctl(lab, "h1", "device list")?;
        lab.stop_daemon("h1")?;
        anyhow::Ok(devices.lines().any(|line| line.starts_with("guest") && line.contains("expired")))
    };

    RELEASE_0_6.copy("h1", &state)?;
    ensure!(is_expired()?, "the device is back");

    RELEASE_0_6.copy("h1", &state)?;
    fs::remove_file(state.join("time-floor"))?;
    ensure!(!is_expired()?, "the control: the device is expired without the file too");
    Ok(())
}

/// Starts an instance of a service in the container of h2.
fn serve(lab: &Lab, service: &str, port: u16) -> Result<Backend> {
    let (container, id) = (lab.container("h2c1")?, format!("{service}-{port}"));
    let server = Backend::start(container.view.namespace(), (container.v4, port).into(), id)?;
    ctl(lab, "h2", &format!("instance add {service} {} --id {}", server.address, server.id))?;
    Ok(server)
}

/// The address of a host's proxy for plain HTTP.
fn entrance(lab: &Lab, host: &str) -> Result<SocketAddr> {
    Ok((lab.host(host)?.underlay_v4(), 80).into())
}
