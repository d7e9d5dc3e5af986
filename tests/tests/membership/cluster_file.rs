//! The cluster's file on real daemons: `export`, `diff` and `apply`.

use std::time::Duration;

use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, wait_for};
use overlay_tests::{Certified, can_make_namespaces, is_published, lab_name};

const EXAMPLE: &str = include_str!("../../../examples/cluster.toml");
const FILE: &str = "/run/overlay/cluster.toml";

/// The issuer h1, and the member h2 without rights.
struct Cluster(Certified);

impl Cluster {
    fn start(subject: &str) -> Option<Self> {
        if !can_make_namespaces(subject) {
            return None;
        }
        let cluster = Certified::cluster(&lab_name(subject), Binaries::for_tests().unwrap(), 2).unwrap();
        // No proxies and no instances run here, and the hosts share no LAN.
        cluster.lab.expect_problems(&[
            "PROXY_DOWN",
            "SITE_UNSERVED",
            "MESH_DOWN",
            "MESH_UNSERVED",
            "ADDRESS_UNANNOUNCED",
        ]);
        Some(Self(cluster))
    }

    /// Runs a command, checks its exit code, and returns all that it prints.
    #[track_caller]
    fn expect(&self, exit: i32, host: &str, line: &str) -> String {
        let words: Vec<&str> = line.split(' ').map(|word| if word == "FILE" { FILE } else { word }).collect();
        let output = self.0.lab.ctl(host, &words).unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(exit), "{line}: {printed}");
        printed
    }

    fn save(&self, text: &str) {
        for host in ["h1", "h2"] {
            std::fs::write(self.0.lab.host(host).unwrap().path(FILE), text).unwrap();
        }
    }

    fn export(&self, host: &str) -> String {
        self.0.lab.ctl_ok(host, &["export"]).unwrap()
    }

    #[track_caller]
    fn await_export(&self, expected: &str) {
        for host in ["h1", "h2"] {
            let arrived = wait_for("the export", MAX_WAIT, || (self.export(host) == expected).then_some(()));
            assert!(arrived.is_ok(), "{host} has\n{}\ninstead of\n{expected}", self.export(host));
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn export_of_every_kind_rebuilds_an_empty_cluster() {
    let Some(first) = Cluster::start("cfa") else { return };
    first.save("# No \"mail\".\nreject tcp/25 from any to any\ndefault members\n");
    assert!(is_published(&first.0.lab.ctl("h1", &["policy", "apply", FILE]).unwrap()));

    for line in [
        "network create storage --internal",
        "service add web --port http=80:8080,53/udp --lb rr --affinity 5m --on-fail keep --public 192.0.2.81",
        "egress add mail --label role=mail --address 192.0.2.90 --hosts h2,h1",
        "route grant 192.168.7.0/24 h2",
        "proxy add edge --hosts h1",
        "site add shop.test --to web --set response_headers.set.x-text=a\u{200f}\u{202e}b",
        "site allow *.apps.test --hosts h2",
        "service add api --port 80 --http --set timeout=3s",
        "mesh set --set access_log=true",
    ] {
        first.expect(0, "h1", line);
    }

    let exported = first.export("h1");
    assert_eq!(exported.lines().filter(|line| line.starts_with('[')).count(), 14, "{exported}");
    first.await_export(&exported);

    first.save(&exported);
    first.expect(0, "h2", "diff FILE");
    assert!(first.expect(0, "h1", "apply FILE --prune").starts_with("unchanged"));
    drop(first);

    let Some(second) = Cluster::start("cfb") else { return };
    second.save(&exported);
    second.expect(1, "h2", "diff FILE");
    second.expect(6, "h2", "apply FILE");

    second.expect(0, "h1", "apply FILE");
    second.await_export(&exported);
    assert!(second.expect(0, "h1", "apply FILE").starts_with("unchanged"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn example_is_applied_whole_or_not_at_all_and_pruned() {
    let Some(cluster) = Cluster::start("cfe") else { return };
    let empty = cluster.export("h1");

    // Only the daemon knows that this address lies in the pool.
    let bad = format!("[public.shop]\naddress = '10.42.0.9'\n{EXAMPLE}");
    cluster.save(&bad);
    assert!(cluster.expect(2, "h1", "apply FILE").contains("cluster.toml:2: "));
    assert_eq!(cluster.export("h1"), empty);

    cluster.save(EXAMPLE);
    assert!(cluster.expect(0, "h1", "apply FILE").contains("added the route grant 192.168.7.0/24 to h2"));
    cluster.expect(0, "h1", "diff FILE");

    cluster.save(&empty);
    assert!(cluster.expect(0, "h1", "apply FILE").starts_with("unchanged"));
    assert!(cluster.expect(1, "h1", "diff FILE").contains("- [egress.mail]"));
    cluster.expect(0, "h1", "apply FILE --prune");
    cluster.await_export(&empty);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn file_on_trial_is_taken_back_unless_confirmed() {
    let Some(cluster) = Cluster::start("cft") else { return };
    let empty = cluster.export("h1");

    cluster.save(EXAMPLE);
    assert!(cluster.expect(0, "h1", "apply FILE --confirm 5s").contains("overlayctl changes confirm"));
    cluster.await_export(&empty);

    cluster.expect(0, "h1", "apply FILE --confirm 1h");
    cluster.expect(1, "h1", "diff FILE");
    cluster.expect(0, "h1", "changes confirm");
    cluster.expect(5, "h1", "changes rollback");
    cluster.expect(0, "h1", "diff FILE");
    let confirmed = cluster.export("h1");

    cluster.save(&empty);
    assert!(cluster.expect(0, "h1", "apply FILE --prune --confirm 5s").contains("removed the policy"));
    cluster.await_export(&confirmed);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_that_returns_after_a_trial_does_not_try_its_policy() {
    let Some(cluster) = Cluster::start("cfl") else { return };
    let lab = &cluster.0.lab;
    cluster.save("[policy]\nrules = 'deny tcp/1 from any to any'");
    cluster.expect(0, "h1", "apply FILE");
    let before = cluster.export("h1");

    lab.stop_daemon("h2").unwrap();
    cluster.save("[policy]\nrules = 'deny tcp/2 from any to any'\n[network.x]");
    cluster.expect(0, "h1", "apply FILE --confirm 10s");
    wait_for("the lapse", MAX_WAIT, || (cluster.export("h1") == before).then_some(())).unwrap();
    assert!(cluster.expect(5, "h1", "changes confirm").contains("too late"));

    lab.start_daemon("h2").unwrap();
    let has_heard = || {
        assert!(!cluster.expect(0, "h2", "policy show").contains("tcp/2"));
        let status = lab.ctl_json("h2", &["policy", "status"]).ok()?;
        (status["revision"] == 2).then_some(())
    };
    wait_for("h2 to hear of the trial", MAX_WAIT, has_heard).unwrap();
    for _ in 0..10 {
        std::thread::sleep(Duration::from_millis(100));
        assert!(cluster.expect(0, "h2", "policy show").contains("tcp/1"));
    }
    assert_eq!(cluster.export("h2"), before);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn trials_are_shown_and_no_command_ends_one_silently() {
    let Some(cluster) = Cluster::start("cfs") else { return };
    cluster.save("[network.tried]\n[service_definition.web]\nports = [80]");
    cluster.expect(0, "h1", "apply FILE --confirm 1h");

    for (exit, line) in [(0, "changes"), (0, "changes list"), (0, "status"), (0, "export"), (1, "diff FILE")] {
        let printed = cluster.expect(exit, "h2", line).to_lowercase();
        assert!(printed.contains("on trial") && printed.contains("the network tried"), "{line}: {printed}");
    }
    assert!(cluster.expect(0, "h2", "network show tried").contains("on trial"));
    cluster.expect(0, "h2", "status --check");

    assert!(cluster.expect(0, "h1", "service set web --lb rr").contains("this ends the trial of the service web"));
    cluster.expect(0, "h1", "changes confirm");
    assert!(cluster.expect(0, "h1", "changes").contains("no change is on trial"));

    // A job that applies every commit also applies those that change nothing.
    cluster.save(&cluster.export("h1"));
    assert!(cluster.expect(0, "h1", "apply FILE --confirm 1h").starts_with("unchanged"));
    assert!(cluster.expect(0, "h1", "changes confirm").contains("nothing is on trial"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn files_that_are_pruned_at_once_leave_the_contents_of_one() {
    let Some(cluster) = Cluster::start("cfp") else { return };
    cluster.expect(0, "h1", "node promote h2 --policy-only");
    cluster.save("[network.first]");
    wait_for("the right", MAX_WAIT, || cluster.0.lab.ctl_ok("h2", &["apply", FILE]).ok()).unwrap();

    for (round, hosts) in [["h1", "h2"], ["h1", "h1"], ["h2", "h1"]].into_iter().enumerate() {
        std::thread::scope(|scope| {
            for (number, host) in hosts.into_iter().enumerate() {
                let path = format!("{FILE}.{number}");
                let text = format!("[service_definition.s{round}-{number}]");
                std::fs::write(cluster.0.lab.host(host).unwrap().path(&path), text).unwrap();

                let cluster = &cluster;
                scope.spawn(move || cluster.expect(0, host, &format!("apply {path} --prune")));
            }
        });

        let exported = cluster.export("h1");
        assert_eq!(exported.matches("[service_definition.").count(), 1, "{exported}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn diff_says_what_matches_nothing_and_whom_it_has_not_asked() {
    let Some(cluster) = Cluster::start("cfd") else { return };
    let grants =
        "[[grant]]\nprefix = '192.168.0.0/16'\nmember = 'h2'\n[[grant]]\nprefix = '192.168.7.0/24'\nmember = 'h2'";
    cluster.save(&format!("[policy]\nrules = 'deny tcp from any to net:stroage'\n[network.storage]\n{grants}"));
    assert!(cluster.expect(1, "h1", "diff FILE").contains("there is no network `stroage`"));

    cluster.save(&format!("[policy]\nrules = 'deny tcp from any to net:storage'\n[network.storage]\n{grants}"));
    assert!(!cluster.expect(0, "h1", "apply FILE").contains("there is no network"));
    let applied = cluster.export("h1");
    cluster.expect(0, "h1", "diff FILE");

    cluster.save(&applied.replace("10.42.1.0/24", "10.42.9.0/24"));
    assert!(cluster.expect(1, "h1", "diff FILE").contains("the host h2 differs"));

    cluster.save(&applied);
    cluster.0.lab.cut("h2").unwrap();
    let names_h1 = || cluster.expect(0, "h2", "diff FILE").contains("could not reach h1").then_some(());
    wait_for("h1 to be named", MAX_WAIT, names_h1).unwrap();
    cluster.0.lab.heal("h2").unwrap();
    cluster.0.lab.wait_ready(MAX_WAIT).unwrap();
}
