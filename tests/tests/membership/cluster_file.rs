//! The cluster's file on real daemons: `export`, `diff` and `apply`.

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
        "egress add mail --label role=mail --address 192.0.2.90 --via h2,h1",
        "route grant 192.168.7.0/24 h2",
        "proxy add edge --hosts h1",
        "site add shop.test --to web --set request_headers.set.x-text=a\u{200f}\u{202e}b",
        "site allow *.apps.test --hosts h2",
        "service add api --port 80 --http --http-set timeout=3s",
        "mesh set --set access_log=true",
    ] {
        first.expect(0, "h1", line);
    }

    let exported = first.export("h1");
    assert_eq!(exported.lines().filter(|line| line.starts_with('[')).count(), 12, "{exported}");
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
    cluster.expect(0, "h1", "diff FILE");
    cluster.expect(0, "h1", "changes confirm");
    cluster.expect(5, "h1", "changes rollback");
    cluster.expect(0, "h1", "diff FILE");
    let confirmed = cluster.export("h1");

    cluster.save(&empty);
    assert!(cluster.expect(0, "h1", "apply FILE --prune --confirm 5s").contains("removed the policy"));
    cluster.await_export(&confirmed);
}
