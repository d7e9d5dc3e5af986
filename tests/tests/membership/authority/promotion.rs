//! A second administrator host: the warning, `node promote` and `node demote`.

use super::*;

fn rights(lab: &Certified, host: &str) -> String {
    lab.certificate(host).unwrap()["rights"].to_string()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn advice_of_the_warning_makes_a_host_that_outlives_the_first() {
    if !can_make_namespaces("promote") {
        return;
    }
    let lab = Certified::standby(&lab_name("promote"), Binaries::for_tests().unwrap(), 3).unwrap();
    let _logs = lab.lab.logs_on_failure();
    lab.init("h1").unwrap();
    assert_eq!(lab.status("h1").unwrap().warnings, []);

    lab.join("h2", "h1").unwrap();
    let warning = wait_for("the warning", LIMIT, || lab.status("h1").ok()?.warnings.pop()).unwrap().0;
    let shown = wait_for("h1 to be healthy", LIMIT, || lab.lab.ctl_ok("h1", &["status", "--check"]).ok()).unwrap().0;
    assert!(shown.contains("warning[ONE_ADMINISTRATOR]"), "{shown}");

    let command: Vec<&str> = warning.next.split('`').nth(1).unwrap().split(' ').skip(1).collect();
    lab.lab.ctl_ok("h1", &command).unwrap();
    assert_eq!(lab.lab.ctl_json("h1", &command).unwrap()["changed"], false);
    assert_eq!(lab.status("h1").unwrap().warnings, []);

    lab.lab.kill_daemon("h1").unwrap();
    lab.lab.ctl_ok("h2", &["node", "forget", "h1"]).unwrap();
    lab.join("h3", "h2").unwrap();
    lab.lab.ctl_ok("h2", &["route", "grant", "192.168.7.0/24", "h3"]).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn demoted_host_loses_its_rights_and_the_key() {
    let Some(lab) = cluster("demote", 2) else { return };
    let _logs = lab.lab.logs_on_failure();
    let grant = ["route", "grant", "192.168.7.0/24", "h2"];

    lab.lab.ctl_ok("h1", &["node", "promote", "h2", "--policy-only"]).unwrap();
    wait_for("h2 to use its right", LIMIT, || lab.lab.ctl_ok("h2", &grant).ok()).unwrap();
    lab.lab.ctl_ok("h2", &["cert", "renew"]).unwrap();
    assert_eq!(rights(&lab, "h2"), r#"["policy"]"#);
    for command in [["node", "promote", "h2"], ["node", "demote", "h1"]] {
        assert!(lab.refused("h2", &command).unwrap().1.contains("NOT_ISSUER"));
    }
    assert!(lab.refused("h1", &["node", "demote", "h1"]).unwrap().1.contains("cannot demote itself"));

    // The second round shows that the subnets have come back.
    for _ in 0..2 {
        let said = lab.lab.ctl_ok("h1", &["node", "promote", "h2"]).unwrap();
        assert!(said.contains("128 more hosts"), "{said}");
        lab.invite("h2", &[]).unwrap();

        lab.lab.ctl_ok("h1", &["node", "demote", "h2"]).unwrap();
        wait_for("h2 to lose its rights", LIMIT, || (rights(&lab, "h2") == "[]").then_some(())).unwrap();
        assert!(!lab.lab.host("h2").unwrap().path("/var/lib/overlay/issuer.a").exists());
        assert!(lab.refused("h2", &["invite"]).unwrap().1.contains("NOT_ISSUER"));
        assert!(lab.refused("h2", &grant).unwrap().1.contains("`policy` permission"));
    }
}
