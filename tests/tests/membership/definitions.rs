//! No acknowledged change of a definition is lost without a word: concurrent commands, a partition, and bad disks.

use std::thread;

use overlay_control::ProblemCode;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, Lab, wait_slowly};
use overlay_tests::{Certified, Disk, can_make_namespaces, is_published, lab_name};

const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
const SITES: [&str; 2] = ["a.test", "b.test"];
const SOURCES: &str = "203.0.113.0/24";

fn standby(subject: &str) -> Option<Certified> {
    if !can_make_namespaces(subject) {
        return None;
    }
    Some(Certified::standby(&lab_name(subject), Binaries::for_tests().unwrap(), HOSTS.len()).unwrap())
}

/// Makes all hosts members with the `policy` permission, and defines two sites and a service.
fn found(cluster: &Certified) {
    let lab = &cluster.lab;
    cluster.init("h1").unwrap();
    for host in &HOSTS[1..] {
        let token = cluster.invite("h1", &["--allow-policy"]).unwrap();
        run(lab, host, &format!("join {token} --name {host} --timeout 20s"));
    }
    wait_for_contact(lab);

    run(lab, "h1", "service add web --port 80");
    for site in SITES {
        run(lab, "h1", &format!("site add {site} --to web"));
    }
    wait_everywhere(lab, "site export", |text| SITES.iter().all(|site| text.contains(site)));
}

fn run(lab: &Lab, host: &str, command: &str) -> String {
    lab.ctl_ok(host, &command.split(' ').collect::<Vec<_>>()).unwrap()
}

fn wait_for_contact(lab: &Lab) {
    for host in HOSTS {
        for peer in HOSTS.into_iter().filter(|peer| *peer != host) {
            let ping = || lab.ctl_ok(host, &["ping", peer, "-c", "1"]).ok();
            wait_slowly(&format!("{host} to reach {peer}"), MAX_WAIT, ping).unwrap();
        }
    }
}

/// Waits until the output of a command is right on every host.
fn wait_everywhere(lab: &Lab, command: &str, is_right: impl Fn(&str) -> bool) {
    let words: Vec<_> = command.split(' ').collect();
    for host in HOSTS {
        let outcome = wait_slowly(command, MAX_WAIT, || lab.ctl_ok(host, &words).ok().filter(|text| is_right(text)));
        assert!(outcome.is_ok(), "`{command}` on {host}: {:?}", lab.ctl_ok(host, &words));
    }
}

/// Waits until `status` reports the loss of exactly these definitions.
fn wait_for_losses(lab: &Lab, hosts: &[&str], names: &[&str]) {
    for host in hosts {
        wait_slowly(&format!("{host} to report the losses {names:?}"), MAX_WAIT, || {
            let mut losses = lab.status(host).ok()?.problems;
            losses.retain(|problem| problem.code == ProblemCode::DefinitionLost.name());
            let are_named = names.iter().all(|name| losses.iter().any(|loss| loss.what.contains(name)));
            (are_named && losses.len() == names.len()).then_some(())
        })
        .unwrap();
    }
}

/// Runs commands all at once, on the hosts in turn. Each sets another key of a site or of the service.
fn concurrent_commands_all_count(subject: &str, hosts: &[&str], count: usize) {
    let Some(cluster) = standby(subject) else { return };
    let lab = &cluster.lab;
    let _logs = lab.logs_on_failure();
    // The service gets rules for requests, but no proxy runs.
    lab.expect_problems(&["MESH_DOWN", "MESH_UNSERVED"]);
    found(&cluster);

    let options = ["--max-connections 4711", "--connects-per-sec 4712", "--lb maglev"];
    let mut commands = options.map(|option| format!("service set web {option}")).to_vec();
    let headers: Vec<String> = (commands.len()..count).map(|number| format!("x-key-{number:03}")).collect();
    let starts = ["site set a.test --set", "site set a.test --set", "site set b.test --set", "service set web --set"];
    for (header, start) in headers.iter().zip(starts.iter().cycle()) {
        commands.push(format!("{start} response_headers.set.{header}=yes"));
    }

    thread::scope(|scope| {
        for (command, host) in commands.iter().zip(hosts.iter().cycle()) {
            scope.spawn(move || run(lab, host, command));
        }
    });

    wait_everywhere(lab, "site export", |text| headers.iter().all(|header| text.contains(header)));
    let values = [r#""max_connections": 4711"#, r#""connects_per_sec": 4712"#, "maglev"];
    wait_everywhere(lab, "--json service show web", |text| values.iter().all(|value| text.contains(value)));
    for host in HOSTS {
        assert_eq!(run(lab, host, "changes lost"), "no change was lost\n", "{host}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn few_concurrent_commands_all_count() {
    concurrent_commands_all_count("few", &HOSTS, 18);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn two_hundred_commands_on_three_hosts_all_count() {
    concurrent_commands_all_count("spread", &HOSTS, 200);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn two_hundred_commands_on_one_host_all_count() {
    concurrent_commands_all_count("burst", &["h2"], 200);
}

fn apply_policy(lab: &Lab, host: &str, rules: &str) {
    let file = "/run/overlay/rules";
    std::fs::write(lab.host(host).unwrap().path(file), rules).unwrap();
    let output = lab.ctl(host, &["policy", "apply", file]).unwrap();
    assert!(is_published(&output), "{output:?}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn change_lost_in_a_partition_is_reported_until_it_is_accepted_or_restored() {
    let Some(cluster) = standby("lost") else { return };
    let lab = &cluster.lab;
    let _logs = lab.logs_on_failure();
    found(&cluster);

    lab.cut("h2").unwrap();
    for site in SITES {
        let text = run(lab, "h1", &format!("site set {site} --set sources={SOURCES}"));
        assert!(text.contains("is active") && text.contains("could not reach h2"), "{text}");
        let text = run(lab, "h2", &format!("site set {site} --set compress=true"));
        assert!(text.contains("could not reach h1"), "{text}");
    }
    apply_policy(lab, "h1", "deny tcp/2222 from any to any\ndefault members\n");
    apply_policy(lab, "h2", "deny tcp/3333 from any to any\ndefault members\n");
    apply_policy(lab, "h2", "default members\n");

    lab.heal("h2").unwrap();
    let all = ["a.test", "b.test", "the policy"];
    wait_for_losses(lab, &HOSTS, &all);

    // h3 wrote none of the versions, and has nobody to ask.
    for host in HOSTS {
        lab.stop_daemon(host).unwrap();
    }
    for host in HOSTS.into_iter().rev() {
        lab.start_daemon(host).unwrap();
        wait_for_losses(lab, &[host], &all);
    }
    wait_for_contact(lab);

    let text = run(lab, "h3", "changes restore a.test");
    assert!(text.lines().any(|line| line.starts_with('-') && line.contains("compress")), "{text}");
    run(lab, "h2", "changes accept b.test");
    wait_for_losses(lab, &HOSTS, &["the policy"]);
    wait_everywhere(lab, "site show a.test", |text| text.contains(SOURCES) && !text.contains("compress"));
    wait_everywhere(lab, "site show b.test", |text| !text.contains(SOURCES) && text.contains("compress"));

    let text = run(lab, "h1", "changes lost");
    let (_, first_advice) = text.lines().find_map(|line| line.split_once(": overlayctl ")).unwrap();
    run(lab, "h1", first_advice);
    wait_for_losses(lab, &HOSTS, &[]);
    wait_everywhere(lab, "policy show", |text| text.contains("tcp/2222"));
}

/// Changes a site on h1 and on h2, whose disk is full.
fn change_beside_full_disk(cluster: &Certified, disk: &Disk, site: &str) {
    // On a busy machine, a receipt may come too late for one command. A file that is replaced may also give room back.
    let mut seconds = 0;
    wait_slowly("a command to name h2's disk", MAX_WAIT, || {
        disk.fill().unwrap();
        seconds += 1;
        let text = run(&cluster.lab, "h1", &format!("site set {site} --set timeout={seconds}s"));
        assert!(text.contains("is active"), "{text}");
        text.contains("h2 could not save the change").then_some(())
    })
    .unwrap();
    wait_everywhere(&cluster.lab, &format!("site show {site}"), |text| text.contains("timeout"));

    let (code, text) = cluster.refused("h2", &["site", "set", site, "--set", "compress=true"]).unwrap();
    assert!(code == 1 && text.contains("No space left"), "{code} {text}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_that_cannot_save_is_named_and_makes_no_change_of_its_own() {
    let Some(cluster) = standby("unsaved") else { return };
    let lab = &cluster.lab;
    let _logs = lab.logs_on_failure();
    lab.stop_daemon("h2").unwrap();
    let disk = Disk::mount(&lab.host("h2").unwrap().path("/var/lib/overlay")).unwrap();
    lab.start_daemon("h2").unwrap();
    found(&cluster);

    change_beside_full_disk(&cluster, &disk, "b.test");

    // A refused change that had stayed on h2 would spread with this one.
    disk.free().unwrap();
    run(lab, "h2", "site add c.test --to web");
    wait_everywhere(lab, "site export", |text| text.contains("c.test") && !text.contains("compress"));
    wait_everywhere(lab, "status --problems", |text| !text.contains(ProblemCode::StateNotSaved.name()));
}
