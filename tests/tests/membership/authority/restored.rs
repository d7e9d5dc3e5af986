//! Issuers that know less than the members: restored from a snapshot, imported twice, or left behind by a rotation.

use super::*;

/// A cluster of `h1` and `h2`, and further hosts in standby.
fn pair_among(subject: &str, hosts: usize) -> Option<Certified> {
    if !can_make_namespaces(subject) {
        return None;
    }
    let lab = Certified::standby(&lab_name(subject), Binaries::for_tests().unwrap(), hosts).unwrap();
    lab.init("h1").unwrap();
    lab.join("h2", "h1").unwrap();
    Some(lab)
}

fn assert_nothing_shared(certificates: &[serde_json::Value]) {
    let mut seen = BTreeSet::new();
    for held in certificates {
        for value in held["grants"].as_array().unwrap().iter().chain([&held["serial"]]) {
            assert!(seen.insert(value.to_string()), "{value} was given twice");
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn issuer_restored_from_a_snapshot_gives_nothing_twice_and_revokes_for_good() {
    let Some(lab) = pair_among("restored", 4) else { return };
    let _logs = lab.lab.logs_on_failure();
    lab.lab.expect_error("an authority revoked this host");
    let spent = lab.invite("h1", &[]).unwrap();
    let state = lab.lab.host("h1").unwrap().path("/var/lib/overlay");
    let files = ["issuer.a", "issuer.b", "membership.a", "membership.b"].map(|name| state.join(name));
    let snapshot = files.each_ref().map(|path| std::fs::read(path).unwrap());
    for stranger in ["a".repeat(32), "b".repeat(32)] {
        lab.lab.ctl_ok("h1", &["cert", "revoke", &stranger]).unwrap();
    }
    lab.lab.ctl_ok("h3", &["join", &spent, "--name", "h3", "--timeout", "20s"]).unwrap();
    wait_for("h2 to know h3", LIMIT, || lab.peer("h2", "h3")).unwrap();
    lab.lab.kill_daemon("h1").unwrap();
    files.iter().zip(snapshot).for_each(|(path, bytes)| std::fs::write(path, bytes).unwrap());
    lab.lab.start_daemon("h1").unwrap();

    let (_, text) = lab.refused("h4", &["join", &spent, "--name", "h4"]).unwrap();
    assert!(text.contains("JOIN_REFUSED"), "{text}");
    wait_problem(&lab, "h1", "ISSUER_RESTORED");
    let token = lab.invite("h1", &[]).unwrap();
    assert!(lab.refused("h4", &["join", &token, "--name", "h3"]).unwrap().1.contains("name-taken"));
    lab.lab.ctl_ok("h4", &["join", &token, "--name", "h4", "--timeout", "20s"]).unwrap();
    assert_nothing_shared(&["h1", "h2", "h3", "h4"].map(|host| lab.certificate(host).unwrap()));
    lab.lab.ctl_ok("h1", &["cert", "revoke", "h3"]).unwrap();
    wait_cut_off(&lab, "h2", "h3");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn backup_is_imported_again_only_when_its_first_importer_is_gone() {
    let Some(lab) = pair_among("twice", 4) else { return };
    let _logs = lab.lab.logs_on_failure();
    let backup = export(&lab, "h1");
    lab.lab.kill_daemon("h1").unwrap();
    import(&lab, "h2", &backup).unwrap();
    lab.join("h3", "h2").unwrap();
    let refusal = format!("{:#}", import(&lab, "h3", &backup).unwrap_err());
    assert!(refusal.contains("h2 has already imported"), "{refusal}");
    let lost = lab.certificate("h2").unwrap();
    lab.lab.kill_daemon("h2").unwrap();
    import(&lab, "h3", &backup).unwrap();
    assert!(wait_problem(&lab, "h3", "ISSUER_TWICE").contains("node rm h2"));
    lab.lab.ctl_ok("h3", &["node", "forget", "h2"]).unwrap();
    lab.join("h4", "h3").unwrap();
    assert_nothing_shared(&[lost, lab.certificate("h3").unwrap(), lab.certificate("h4").unwrap()]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn issuer_left_behind_by_a_rotation_says_so_and_loses_no_revocation() {
    let Some(lab) = pair_among("behind", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    lab.lab.expect_error("an authority revoked this host");
    lab.join("h3", "h1").unwrap();
    second_issuer(&lab, "h2");
    let is_issuer = || lab.lab.ctl_ok("h1", &["cert", "show", "h2"]).ok().filter(|text| text.contains("issuer"));
    wait_for("h1 to know the second issuer", LIMIT, is_issuer).unwrap();
    lab.lab.cut("h2").unwrap();
    assert!(lab.refused("h2", &["ca", "rotate"]).unwrap().1.contains("h1 does not answer"));
    lab.lab.heal("h2").unwrap();
    wait_for("the rotation", LIMIT, || lab.lab.ctl_ok("h1", &["ca", "rotate"]).ok()).unwrap();
    let new = signed_by(&lab, "h1");
    for host in ["h2", "h3"] {
        wait_for(&format!("{host} to be signed anew"), LIMIT, || {
            let _ = lab.lab.ctl_ok(host, &["cert", "renew"]);
            (lab.lab.ctl_json("h1", &["cert", "show", host]).ok()?["ca"] == new).then_some(())
        })
        .unwrap();
    }
    lab.lab.cut("h2").unwrap();
    lab.lab.ctl_ok("h2", &["cert", "revoke", "h3"]).unwrap();
    assert!(lab.refused("h1", &["ca", "rotate", "--finish"]).unwrap().1.contains("h2 does not answer"));
    lab.lab.ctl_ok("h1", &["ca", "rotate", "--finish", "--force"]).unwrap();
    lab.lab.heal("h2").unwrap();
    wait_problem(&lab, "h2", "ISSUER_RETIRED");
    for words in [["cert", "revoke", "h1"], ["node", "forget", "h1"]] {
        assert!(lab.refused("h2", &words).unwrap().1.contains("no longer trusted"));
    }
    assert!(lab.peer("h1", "h3").is_some(), "the control: the old key revokes nobody");
    second_issuer(&lab, "h2");
    wait_cut_off(&lab, "h1", "h3");
}
