//! A cluster that has lost all its hosts, and is rebuilt from the authority's backup.

use super::*;

fn restore(lab: &Certified, host: &str, more: &[&str]) -> anyhow::Result<String> {
    let words = ["init", "--restore", BACKUP, "--passphrase-file", PASSPHRASE, "--name", "h1"];
    lab.lab.ctl_ok(host, &[&words, more].concat())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn backup_brings_back_the_key_the_revocations_and_the_whole_pool() {
    if !can_make_namespaces("rebuilt") {
        return;
    }
    let lab = Certified::standby(&lab_name("rebuilt"), Binaries::for_tests().unwrap(), 4).unwrap();
    let _logs = lab.lab.logs_on_failure();
    lab.init("h1").unwrap();
    lab.join("h2", "h1").unwrap();
    lab.lab.ctl_ok("h2", &["leave", "--keep-identity"]).unwrap();
    wait_for("h2 to be in standby", LIMIT, || lab.refused("h2", &["status"]).ok().filter(|(code, _)| *code == 8))
        .unwrap();
    lab.lab.ctl_ok("h1", &["cert", "revoke", "h2"]).unwrap();
    let backup = export(&lab, "h1");
    let old = lab.certificate("h1").unwrap();
    lab.lab.kill_daemon("h1").unwrap();

    let refusal = format!("{:#}", import(&lab, "h3", &backup).unwrap_err());
    assert!(refusal.contains("init --restore"), "{refusal}");
    restore(&lab, "h3", &[]).unwrap();
    let new = lab.certificate("h3").unwrap();
    assert_eq!(new["ca"], old["ca"]);
    assert_ne!(new["grants"], old["grants"]);

    let token = lab.invite("h3", &["--subnet", old["grants"][0].as_str().unwrap()]).unwrap();
    assert!(lab.refused("h2", &["join", &token, "--name", "h2"]).unwrap().1.contains("JOIN_REFUSED"));
    lab.lab.ctl_ok("h4", &["join", &token, "--name", "h2", "--timeout", "20s"]).unwrap();
    assert_eq!(lab.certificate("h4").unwrap()["grants"][0], old["grants"][0]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn backup_of_the_first_release_rebuilds_a_cluster() {
    if !can_make_namespaces("rebuilt1") {
        return;
    }
    let lab = Certified::standby(&lab_name("rebuilt1"), Binaries::for_tests().unwrap(), 2).unwrap();
    let _logs = lab.lab.logs_on_failure();

    // This leaves the backup on the host, beside a wrong passphrase.
    import(&lab, "h1", include_bytes!("../../../fixtures/772f268/overlay-ca.backup")).unwrap_err();
    let refusal = format!("{:#}", restore(&lab, "h1", &[]).unwrap_err());
    assert!(refusal.contains("PASSPHRASE"), "{refusal}");

    std::fs::write(lab.lab.host("h1").unwrap().path(PASSPHRASE), "a passphrase for a fixture\n").unwrap();
    restore(&lab, "h1", &["--subnet", "10.42.0.0/24"]).unwrap();
    assert_eq!(lab.certificate("h1").unwrap()["grants"][0], "10.42.0.0/24");

    lab.lab.ctl_ok("h1", &["ca", "rotate"]).unwrap();
    finish_rotation(&lab);
    lab.join("h2", "h1").unwrap();
}
