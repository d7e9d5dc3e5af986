//! The manual's recipes for recovery, from nothing but the cluster's file and the authority's backup.

use super::*;

const FILE: &str = "/run/overlay/cluster.toml";

/// The clusters that people build first.
#[derive(Clone, Copy)]
enum Sample {
    Readme,
    Example,
}

/// A cluster of h1 and h2, two spare machines, and what its administrator has put aside.
struct Recovery {
    lab: Certified,
    file: String,
    backup: Vec<u8>,
}

impl Recovery {
    fn prepare(subject: &str, sample: Sample) -> Option<Self> {
        if !can_make_namespaces(subject) {
            return None;
        }
        let lab = Certified::standby(&lab_name(subject), Binaries::for_tests().unwrap(), 4).unwrap();
        // No proxies and no instances run here, and the hosts share no LAN.
        lab.lab.expect_problems(&["PROXY_DOWN", "SITE_UNSERVED", "MESH_DOWN", "MESH_UNSERVED", "ADDRESS_UNANNOUNCED"]);
        lab.init("h1").unwrap();

        let mut recovery = Self { lab, file: String::new(), backup: Vec::new() };
        match sample {
            Sample::Readme => {
                recovery.admit("h2", "h1", "--name h2 --label zone=office");
                recovery.run("h1", "proxy add edge --hosts h1,h2");
                recovery.run("h1", "site allow *.example.com --hosts h1,h2");
                recovery.run("h1", "network create hello_default");
                recovery.run("h1", "device add laptop --network hello_default --endpoint 192.0.2.1");
            }
            Sample::Example => {
                recovery.admit("h2", "h1", "--name h2");
                recovery.save(include_str!("../../../../examples/cluster.toml"));
                recovery.run("h1", "apply FILE");
            }
        }

        recovery.backup = export(&recovery.lab, "h1");
        recovery.file = recovery.run("h1", "export");
        recovery.save(&recovery.file);
        assert!(recovery.file.contains("[device.laptop]"), "{}", recovery.file);
        Some(recovery)
    }

    #[track_caller]
    fn run(&self, machine: &str, line: &str) -> String {
        let line = line.replace("FILE", FILE);
        self.lab.lab.ctl_ok(machine, &line.split(' ').collect::<Vec<_>>()).unwrap()
    }

    fn save(&self, text: &str) {
        for host in self.lab.lab.hosts() {
            std::fs::write(host.path(FILE), text).unwrap();
        }
    }

    fn admit(&self, machine: &str, issuer: &str, options: &str) {
        let token = self.run(issuer, &format!("invite {options}"));
        self.run(machine, &format!("join {} --timeout 20s", token.trim()));
    }

    /// Waits until the file describes the cluster, and the cluster gives the file.
    fn assert_whole(&self, machine: &str) {
        let is_whole = || (self.run(machine, "export") == self.file).then_some(());
        let found = wait_for("the export", LIMIT, is_whole);
        assert!(found.is_ok(), "{}\ninstead of\n{}", self.run(machine, "export"), self.file);

        self.run(machine, "diff FILE");
        assert!(self.run(machine, "apply FILE --prune").starts_with("unchanged"));
    }
}

fn rebuild(subject: &str, sample: Sample) {
    let Some(recovery) = Recovery::prepare(subject, sample) else { return };
    let lab = &recovery.lab;
    let _logs = lab.lab.logs_on_failure();
    lab.lab.kill_daemon("h1").unwrap();
    lab.lab.kill_daemon("h2").unwrap();

    // This only leaves the backup and its passphrase there.
    import(lab, "h3", &recovery.backup).unwrap_err();
    recovery.run("h3", &format!("init --restore {BACKUP} --passphrase-file {PASSPHRASE} --name h1 --file FILE"));
    recovery.run("h3", "ca rotate");
    wait_for("the old key to go", LIMIT, || lab.lab.ctl_ok("h3", &["ca", "rotate", "--finish"]).ok()).unwrap();
    std::fs::remove_file(lab.lab.host("h3").unwrap().path(BACKUP)).unwrap();

    recovery.run("h3", "apply FILE");
    recovery.admit("h4", "h3", "--name h2");
    recovery.run("h3", "apply FILE");
    recovery.assert_whole("h3");
}

fn replace_member_and_issuer(subject: &str, sample: Sample) {
    let Some(recovery) = Recovery::prepare(subject, sample) else { return };
    let lab = &recovery.lab;
    let _logs = lab.lab.logs_on_failure();

    lab.lab.kill_daemon("h2").unwrap();
    recovery.run("h1", "node rm h2");
    recovery.run("h1", "apply FILE");
    recovery.admit("h3", "h1", "--name h2");
    recovery.run("h1", "apply FILE");
    recovery.assert_whole("h1");

    lab.lab.kill_daemon("h1").unwrap();
    import(lab, "h3", &recovery.backup).unwrap();
    recovery.run("h3", "node rm h1");
    std::fs::remove_file(lab.lab.host("h3").unwrap().path(BACKUP)).unwrap();
    export(lab, "h3");
    recovery.run("h3", "apply FILE");
    recovery.admit("h4", "h3", "--name h1");

    // The lost issuer's part of the pool is gone, so the device needs a new address. Nothing else is held up by that.
    let printed = recovery.run("h3", "apply FILE --prune");
    assert!(printed.contains("laptop") && printed.contains("the host h1 has"), "{printed}");
    recovery.run("h3", "device rm laptop");
    recovery.run("h3", "device add laptop --endpoint 192.0.2.1");
    recovery.save(&recovery.run("h3", "export"));
    recovery.run("h3", "diff FILE");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn readme_cluster_is_rebuilt() {
    rebuild("rcrr", Sample::Readme);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn example_cluster_is_rebuilt() {
    rebuild("rcre", Sample::Example);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn readme_cluster_replaces_a_member_and_its_issuer() {
    replace_member_and_issuer("rcir", Sample::Readme);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn example_cluster_replaces_a_member_and_its_issuer() {
    replace_member_and_issuer("rcie", Sample::Example);
}
