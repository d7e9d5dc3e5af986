//! A thief with the authority's key: retired keys, rival rotations, the recovery key, and members that expire.

use overlay_control::Timestamp;
use overlay_netns_harness::CONFIG_PATH;
use overlay_routing::gossip::cluster_id;
use overlay_routing::identity::IdentityKey;
use overlay_routing::membership::CaKey;
use overlay_tests::Impostor;
use overlay_tests::sites::metric;
use overlay_wire::gossip::RecordKind;
use overlay_wire::kubernetes::NODE_LABEL;
use overlay_wire::membership::certificate::decode_certificate_body;
use overlay_wire::membership::{AuthorityBody, SerialNumber};
use std::time::SystemTime;

use super::*;

const KEY: &str = "/run/overlay/recovery.key";
const NEXT_KEY: &str = "/run/overlay/next.key";

fn write_passphrase(lab: &Certified, host: &str, text: &str) {
    let path = lab.lab.host(host).unwrap().path(PASSPHRASE);
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

/// Makes a recovery key on h1, and returns the command's answer.
fn make_key(lab: &Certified, file: &str, more: &[&str]) -> serde_json::Value {
    write_passphrase(lab, "h1", "correct horse battery\n");
    let words = [&["ca", "recovery-key", file, "--passphrase-file", PASSPHRASE], more].concat();
    lab.lab.ctl_json("h1", &words).unwrap()
}

fn wait_pinned(lab: &Certified, hosts: &[&str], key: &serde_json::Value) {
    for host in hosts {
        let is_pinned = || (lab.status(host).ok()?.recovery_key?.to_string() == key["fingerprint"]).then_some(());
        wait_for(&format!("{host} to pin the key"), LIMIT, is_pinned).unwrap();
    }
}

/// Brings the recovery key from h1 to another host, with the line ends of another system.
fn carry_key(lab: &Certified, to: &str) {
    let text = std::fs::read_to_string(lab.lab.host("h1").unwrap().path(KEY)).unwrap();
    let (head, tail) = text.trim().split_at(64);
    std::fs::write(lab.lab.host(to).unwrap().path(KEY), format!("\u{feff}{head}\r\n{tail}\r\n")).unwrap();
    write_passphrase(lab, to, "correct horse battery\n");
}

/// The start of the next second, once it has come. Everything so far lies before it.
fn next_second() -> String {
    let second = || Timestamp::from(SystemTime::now()).to_short_string();
    let before = second();
    wait_for("the next second", LIMIT, || Some(second()).filter(|now| *now != before)).unwrap().0
}

fn outcomes(answer: &serde_json::Value) -> Vec<(&str, bool)> {
    let hosts = answer["hosts"].as_array().unwrap();
    hosts.iter().map(|host| (host["name"].as_str().unwrap(), host["kept"] == true)).collect()
}

/// Waits until a host has saved that it trusts so many keys.
fn wait_trusted_keys(lab: &Certified, host: &str, count: usize) {
    let saved = || Some(overlay_tests::kept_membership(&lab.lab, host)?["authorities"].as_array()?.len());
    wait_for(&format!("{host} to trust {count} keys"), LIMIT, || saved().filter(|keys| *keys == count)).unwrap();
}

/// Reads the key from the issuer's disk: behind the head of the file, and the state's magic, format and generation.
fn steal_key(lab: &Certified) -> CaKey {
    let file = std::fs::read(lab.lab.host("h1").unwrap().path("/var/lib/overlay/issuer.a")).unwrap();
    let stolen = CaKey::from_bytes(file[54 + 13..][..32].try_into().unwrap());
    assert_eq!(stolen.id().to_string(), signed_by(lab, "h1"));
    stolen
}

fn renew_until_signed_anew(lab: &Certified, host: &str, by: &str) {
    let is_renewed = || {
        let _ = lab.lab.ctl_ok(host, &["cert", "renew"]);
        (signed_by(lab, host) == by).then_some(())
    };
    wait_for(&format!("{host} to be signed anew"), LIMIT, is_renewed).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn retired_key_and_a_member_cannot_take_the_cluster_back() {
    let Some(lab) = cluster("retired", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    let stolen = steal_key(&lab);

    lab.lab.stop_daemon("h3").unwrap();
    let mut thief = Impostor::of(&lab.lab, "h3").unwrap();
    lab.lab.ctl_ok("h1", &["ca", "rotate"]).unwrap();
    let rightful =
        wait_for("the new key", LIMIT, || Some(signed_by(&lab, "h1")).filter(|key| *key != stolen.id().to_string()))
            .unwrap()
            .0;
    renew_until_signed_anew(&lab, "h2", &rightful);
    thief.gossip.renew_certificate(std::time::Instant::now());
    let finish = || {
        (0..20).for_each(|_| thief.turn());
        lab.lab.ctl_ok("h1", &["ca", "rotate", "--finish"]).ok()
    };
    wait_for("the old key to be retired", LIMIT, finish).unwrap();
    wait_trusted_keys(&lab, "h2", 1);

    let cluster = cluster_id(&lab.status("h1").unwrap().host.cluster);
    let successor = Some(*CaKey::from_bytes(&[9; 32]).public().as_bytes());
    let body = AuthorityBody::Keys { key: *stolen.public().as_bytes(), successor, retired: Vec::new() };
    let forged = stolen.record(&cluster, 0, 99, &body).unwrap();
    let refused = |host| metric(&lab.lab, host, &["overlay_gossip_refused_records"]).unwrap();
    let before = ["h1", "h2"].map(refused);
    let is_offered = || {
        thief.misuse(cluster, stolen.public(), forged.clone()).unwrap();
        (0..50).for_each(|_| thief.turn());
        (refused("h1") > before[0] && refused("h2") > before[1]).then_some(())
    };
    wait_for("both hosts to refuse the statement", LIMIT, is_offered).unwrap();

    for host in ["h1", "h2"] {
        lab.lab.kill_daemon(host).unwrap();
        lab.lab.start_daemon(host).unwrap();
        let records = overlay_tests::kept_records(&overlay_tests::kept_membership(&lab.lab, host).unwrap());
        assert!(!records.contains(&forged) && records.iter().any(|record| record.key.kind == RecordKind::DECISIONS));
        assert_eq!(lab.certificate(host).unwrap()["state"], "valid");
    }
    drop(thief);
    lab.lab.ctl_ok("h1", &["node", "rm", "h3"]).unwrap();
    wait_reaches(&lab, "h1c1", "h2c1");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rotation_that_members_would_ignore_is_refused() {
    let Some(lab) = cluster("usedup", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    let stolen = steal_key(&lab);
    let cluster = cluster_id(&lab.status("h1").unwrap().host.cluster);
    lab.lab.stop_daemon("h3").unwrap();
    let mut thief = Impostor::of(&lab.lab, "h3").unwrap();

    // The issuer is off, and later hears only the last of the thief's statements.
    lab.lab.stop_daemon("h1").unwrap();
    for number in 1..8_u8 {
        let retired = vec![CaKey::from_bytes(&[number; 32]).id()];
        let body = AuthorityBody::Keys { key: *stolen.public().as_bytes(), successor: None, retired };
        let statement = stolen.record(&cluster, 0, 10 + u64::from(number), &body).unwrap();
        let is_kept = || {
            thief.misuse(cluster, stolen.public(), statement.clone()).unwrap();
            (0..20).for_each(|_| thief.turn());
            lab.kept_records("h2").ok()?.contains(&statement).then_some(())
        };
        wait_for("h2 to keep the statement", LIMIT, is_kept).unwrap();
    }
    drop(thief);
    lab.lab.start_daemon("h1").unwrap();
    wait_for("h2 to answer", LIMIT, || lab.lab.ctl_ok("h1", &["ping", "h2", "-c", "1"]).ok()).unwrap();

    let (code, text) = lab.refused("h1", &["ca", "rotate"]).unwrap();
    assert!(code == 5 && text.contains("overlayctl ca recover"), "{code} {text}");
    assert_eq!(signed_by(&lab, "h1"), stolen.id().to_string());
    lab.lab.ctl_ok("h1", &["node", "rm", "h3"]).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn one_command_takes_the_cluster_back_from_a_thief() {
    if !can_make_namespaces("recover") {
        return;
    }
    let lab = Certified::standby(&lab_name("recover"), Binaries::for_tests().unwrap(), 5).unwrap();
    let _logs = lab.lab.logs_on_failure();
    lab.lab.expect_error("an authority revoked this host");
    lab.init("h1").unwrap();
    for host in ["h2", "h3", "h4"] {
        lab.join(host, "h1").unwrap();
    }
    for host in ["h1", "h2", "h3", "h4"] {
        lab.lab.add_container(host, "c1").unwrap();
    }
    wait_reaches(&lab, "h2c1", "h3c1");
    wait_reaches(&lab, "h2c1", "h4c1");
    let key = make_key(&lab, KEY, &[]);
    wait_pinned(&lab, &["h1", "h2", "h3", "h4"], &key);
    assert!(lab.lab.ctl_ok("h2", &["status"]).unwrap().contains(key["fingerprint"].as_str().unwrap()));
    carry_key(&lab, "h2");
    lab.lab.stop_daemon("h4").unwrap();

    // The thief has h1. It admits h5, revokes h3, and rotates h2 out.
    let theft = next_second();
    lab.join("h5", "h1").unwrap();
    wait_for("h2 to hear of h5", LIMIT, || lab.peer("h2", "h5")).unwrap();
    lab.lab.ctl_ok("h1", &["cert", "revoke", "h3"]).unwrap();
    wait_cut_off(&lab, "h2", "h3");
    lab.lab.ctl_ok("h1", &["ca", "rotate"]).unwrap();
    wait_trusted_keys(&lab, "h2", 2);
    lab.lab.ctl_ok("h1", &["ca", "rotate", "--finish", "--force"]).unwrap();
    lab.lab.kill_daemon("h2").unwrap();
    lab.lab.start_daemon("h2").unwrap();

    let recover = ["ca", "recover", KEY, "--passphrase-file", PASSPHRASE, "--since", &theft];
    let (code, text) = lab.refused("h2", &[&recover[..5], &["--since", "30d"]].concat()).unwrap();
    assert!(code == 5 && text.contains("knows the members only since"), "{code} {text}");
    let expected = [("h2", true), ("h3", true), ("h4", true), ("h1", false), ("h5", false)];
    let planned = lab.lab.ctl_json("h2", &[&recover[..], &["--dry-run"]].concat()).unwrap();
    assert_eq!(outcomes(&planned), expected);
    assert!(lab.refused("h2", &["invite"]).is_ok(), "a dry run changes nothing");

    let told = lab.lab.ctl("h2", &recover).unwrap();
    let text = String::from_utf8([told.stdout, told.stderr].concat()).unwrap();
    println!("{text}");
    assert!(told.status.success() && text.contains("no answer yet from h4;"), "{text}");
    wait_reaches(&lab, "h2c1", "h3c1");

    // The host that was off follows too, although the new issuer has restarted meanwhile.
    lab.lab.kill_daemon("h2").unwrap();
    lab.lab.start_daemon("h2").unwrap();
    lab.lab.start_daemon("h4").unwrap();
    wait_reaches(&lab, "h4c1", "h2c1");
    wait_reaches(&lab, "h3c1", "h4c1");
    for host in ["h2", "h3", "h4"] {
        assert_eq!(signed_by(&lab, host), signed_by(&lab, "h2"));
        assert!(lab.peer(host, "h1").is_none() && lab.peer(host, "h5").is_none(), "{host}");
        assert!(!lab.reaches("h1c1", &format!("{host}c1")));
    }

    // The new authority works as any other.
    lab.lab.ctl_ok("h5", &["leave"]).unwrap();
    wait_for("h5 to join again", LIMIT, || lab.join("h5", "h2").ok()).unwrap();
    wait_pinned(&lab, &["h5"], &key);
    lab.lab.ctl_ok("h2", &["node", "promote", "h3"]).unwrap();
    lab.invite("h3", &[]).unwrap();
    lab.lab.stop_daemon("h1").unwrap();
}

/// The steps of docs/guide/operations.md, "Recover from a stolen authority key".
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn guide_undoes_a_thiefs_trials_and_keeps_bans_and_subnets_that_are_held_back() {
    const FILE: &str = "/run/overlay/cluster.toml";
    if !can_make_namespaces("thief") {
        return;
    }
    let lab = Certified::standby(&lab_name("thief"), Binaries::for_tests().unwrap(), 5).unwrap();
    let _logs = lab.lab.logs_on_failure();
    lab.lab.expect_error("an authority revoked this host");
    let run = |host: &str, line: &str| lab.lab.ctl_ok(host, &Vec::from_iter(line.split(' '))).unwrap();
    let save = |text: &str| std::fs::write(lab.lab.host("h2").unwrap().path(FILE), text).unwrap();
    let add_device = |name: &str| format!("device add {name} --network default --endpoint 192.0.2.1");
    lab.init("h1").unwrap();
    for host in ["h2", "h3", "h4"] {
        lab.join(host, "h1").unwrap();
    }
    run("h1", "node promote h2 --policy-only");

    // h3 goes before the recovery key is made, and h4 after it.
    let held_back = ["h3", "h4"].map(|host| lab.status(host).unwrap().host.prefixes);
    let remove = |host: &str| {
        wait_for("h2 to know it", LIMIT, || lab.peer("h2", host)).unwrap();
        lab.lab.stop_daemon(host).unwrap();
        run("h1", &format!("node rm {host}"));
        wait_cut_off(&lab, "h2", host);
    };
    remove("h3");
    wait_pinned(&lab, &["h1", "h2"], &make_key(&lab, KEY, &[]));
    carry_key(&lab, "h2");
    remove("h4");

    run("h2", &add_device("lost"));
    let with_lost_device = run("h2", "export");
    run("h2", "device rm lost");
    run("h2", "network add back --internal");
    let good = run("h2", "export");

    // The thief hides a device behind a removal on trial, and has a trial of the policy running.
    let theft = next_second();
    run("h1", &add_device("spy"));
    let with_policy = format!("{}[policy]\nrules = 'default open'\n", good.replace("internal = true", ""));
    std::fs::write(lab.lab.host("h1").unwrap().path(FILE), with_policy).unwrap();
    run("h1", &format!("apply {FILE} --prune --confirm 1h"));

    // h1 is kept, as if only a backup had been stolen.
    let recover = format!("ca recover {KEY} --passphrase-file {PASSPHRASE} --since {theft} --keep h1");
    run("h2", &format!("{recover} --dry-run"));
    run("h2", &recover);
    save(&good);
    assert_eq!(lab.refused("h2", &["diff", FILE]).unwrap().0, 1);
    run("h2", &format!("apply {FILE} --prune"));
    run("h2", &format!("diff {FILE}"));
    for host in ["h1", "h2"] {
        let is_clean = || {
            let export = lab.lab.ctl_ok(host, &["export"]).ok()?;
            (export.contains("internal = true") && !export.contains("On trial") && !export.contains("spy"))
                .then_some(())
        };
        wait_for("the thief's changes to go", LIMIT, is_clean).unwrap();
    }

    save(&with_lost_device);
    assert!(lab.refused("h2", &["apply", FILE]).unwrap().1.contains("has banned this key"));
    lab.join("h5", "h2").unwrap();
    let given = lab.status("h5").unwrap().host.prefixes;
    assert!(held_back.iter().flatten().all(|subnet| !given.contains(subnet)), "{given:?}");

    // The former issuer is an ordinary member, without the old key.
    let old_ledger = lab.lab.host("h1").unwrap().path("/var/lib/overlay/issuer.a");
    wait_for("h1 to delete the old key", LIMIT, || (!old_ledger.exists()).then_some(())).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn recovery_undoes_a_node_label_and_brings_a_configured_member_back_on_request() {
    let Some(lab) = cluster("pardon", 2) else { return };
    let _logs = lab.lab.logs_on_failure();
    let key = make_key(&lab, KEY, &[]);
    wait_pinned(&lab, &["h2"], &key);
    carry_key(&lab, "h2");

    let office = IdentityKey::from_bytes(&[5; 32]);
    let (id, identity) = (office.host_id().to_string(), overlay_config::PublicKey(*office.public().as_bytes()));
    let path = lab.lab.host("h2").unwrap().path(CONFIG_PATH);
    let member = format!("\n[[member]]\nname = \"office\"\nidentity = \"{identity}\"\nallow = [\"172.30.0.0/24\"]\n");
    std::fs::write(&path, std::fs::read_to_string(&path).unwrap_or_default() + &member).unwrap();
    let is_member = || lab.lab.ctl_ok("h2", &["config", "reload"]).is_ok() && lab.peer("h2", "office").is_some();
    assert!(is_member());

    let theft = next_second();
    let stolen = steal_key(&lab);
    lab.lab.ctl_ok("h1", &["cert", "revoke", &id]).unwrap();
    wait_for("h2 to drop the office", LIMIT, || lab.peer("h2", "office").is_none().then_some(())).unwrap();
    lab.lab.stop_daemon("h1").unwrap();
    let mut thief = Impostor::of(&lab.lab, "h1").unwrap();
    let members = thief.gossip.members();
    let mut labelled = members[0].authority.certificate().unwrap().certificate.clone();
    labelled.labels.insert(NODE_LABEL.to_owned(), "planted".to_owned());
    labelled.serial = SerialNumber(labelled.serial.0 + 100);
    let labelled = stolen.certify(&cluster_id(&lab.status("h2").unwrap().host.cluster), labelled).unwrap();
    let is_labelled = || lab.certificate("h2").unwrap().to_string().contains("planted");
    let plant = || {
        thief.gossip.publish_reissued(&labelled, std::time::Instant::now());
        (0..20).for_each(|_| thief.turn());
        is_labelled().then_some(())
    };
    wait_for("h2 to adopt the label", LIMIT, plant).unwrap();
    drop(thief);

    let recover = ["ca", "recover", KEY, "--passphrase-file", PASSPHRASE, "--since", &theft];
    let answer = lab.lab.ctl_json("h2", &recover).unwrap();
    assert!(answer["notes"].to_string().contains(&format!("--keep {id}")), "{answer}");
    assert!(!is_labelled() && !is_member());
    lab.lab.ctl_ok("h2", &[&recover[..], &["--keep", &id]].concat()).unwrap();
    assert!(is_member());
    lab.lab.stop_daemon("h2").unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn only_the_recovery_key_or_root_moves_a_pin() {
    let Some(lab) = cluster("pins", 2) else { return };
    let _logs = lab.lab.logs_on_failure();
    let first = make_key(&lab, KEY, &[]);
    wait_pinned(&lab, &["h1", "h2"], &first);
    let again = ["ca", "recovery-key", NEXT_KEY, "--passphrase-file", PASSPHRASE];
    let (code, text) = lab.refused("h1", &again).unwrap();
    assert!(code == 5 && text.contains("--replace"), "{code} {text}");
    write_passphrase(&lab, "h2", "another passphrase\n");
    lab.refused("h2", &[&again[..], &["--force"]].concat()).unwrap();
    assert!(!lab.lab.host("h2").unwrap().path(NEXT_KEY).exists(), "a key that nobody has pinned is not left behind");

    let second = make_key(&lab, NEXT_KEY, &["--replace", KEY, "--old-passphrase-file", PASSPHRASE]);
    wait_pinned(&lab, &["h1", "h2"], &second);
    let since = next_second();
    let (code, text) =
        lab.refused("h1", &["ca", "recover", KEY, "--passphrase-file", PASSPHRASE, "--since", &since]).unwrap();
    assert!(code == 5 && text.contains("another recovery key"), "{code} {text}");

    let rival = make_key(&lab, "/run/overlay/rival.key", &["--force"]);
    assert!(wait_problem(&lab, "h2", "RECOVERY_KEY_RIVAL").contains("ca pin"));
    lab.lab.take_over("h2").unwrap();
    wait_pinned(&lab, &["h2"], &second);
    lab.lab.ctl_ok("h2", &["ca", "pin", rival["fingerprint"].as_str().unwrap()]).unwrap();
    lab.lab.kill_daemon("h2").unwrap();
    lab.lab.start_daemon("h2").unwrap();
    wait_pinned(&lab, &["h2"], &rival);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rotation_whose_host_is_lost_is_abandoned_and_status_names_both_keys() {
    let Some(lab) = cluster("abandon", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    second_issuer(&lab, "h2");
    let old = signed_by(&lab, "h1");
    let new_key_of =
        |host| wait_for("a new key", LIMIT, || Some(signed_by(&lab, host)).filter(|key| *key != old)).unwrap().0;
    lab.lab.ctl_ok("h1", &["ca", "rotate"]).unwrap();
    let lost = new_key_of("h1");
    renew_until_signed_anew(&lab, "h3", &lost);
    lab.lab.kill_daemon("h1").unwrap();

    lab.lab.ctl_ok("h2", &["node", "rm", "h1"]).unwrap();
    wait_for("the second rotation", LIMIT, || lab.lab.ctl_ok("h2", &["ca", "rotate"]).ok()).unwrap();
    let kept = new_key_of("h2");
    assert!(wait_problem(&lab, "h3", "AUTHORITY_RIVAL").contains("ca rotate --finish"));
    let status = lab.lab.ctl_ok("h3", &["status", "--json"]).unwrap();
    assert!(status.contains(&format!("{lost} (on no member)")) && status.contains(&kept), "{status}");

    let (_, text) = lab.refused("h2", &["ca", "rotate", "--finish"]).unwrap();
    assert!(text.contains("h3"), "the lost key ends too: {text}");
    renew_until_signed_anew(&lab, "h3", &kept);
    wait_for("the old keys to be retired", LIMIT, || lab.lab.ctl_ok("h2", &["ca", "rotate", "--finish"]).ok()).unwrap();
    wait_for("the rival to end", LIMIT, || lab.status("h3").ok()?.problems.is_empty().then_some(())).unwrap();
    wait_reaches(&lab, "h2c1", "h3c1");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn expired_member_is_cut_off_only_on_request_and_returns_when_it_renews() {
    if !can_use("cutoff", &[("command -v faketime", "faketime")]) {
        return;
    }
    let Some(lab) = cluster("cutoff", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    lab.lab.expect_error("this host's clock must be wrong");
    let restart = |host, days| {
        lab.lab.kill_daemon(host).unwrap();
        lab.lab.start_daemon_under(host, &with_clock(days)).unwrap();
    };
    // h1 and h2 renew on day 21, while h3 is away. Then the issuer goes, and h3 returns on day 31.
    lab.lab.kill_daemon("h3").unwrap();
    let before = lab.certificate("h2").unwrap()["serial"].clone();
    for host in ["h1", "h2"] {
        restart(host, "+21d");
    }
    wait_for("h2 to renew", LIMIT, || (lab.certificate("h2").ok()?["serial"] != before).then_some(())).unwrap();
    wait_for("h2 to save both renewals", LIMIT, || {
        let saved = overlay_tests::kept_records(&overlay_tests::kept_membership(&lab.lab, "h2")?);
        let certificates = saved.iter().filter(|record| record.key.kind == RecordKind::CERTIFICATE);
        let certificates = certificates.filter_map(|record| decode_certificate_body(&record.body).ok());
        (certificates.filter(|held| held.certificate.serial != held.certificate.admitted).count() == 2).then_some(())
    })
    .unwrap();
    lab.lab.kill_daemon("h1").unwrap();
    restart("h2", "+31d");
    lab.lab.start_daemon_under("h3", &with_clock("+31d")).unwrap();
    wait_reaches(&lab, "h3c1", "h2c1");

    let path = lab.lab.host("h2").unwrap().path(CONFIG_PATH);
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let line = "[overlay]\ncut_off_expired = true\n";
    std::fs::write(&path, if text.contains("[overlay]\n") { text.replace("[overlay]\n", line) } else { text + line })
        .unwrap();
    lab.lab.ctl_ok("h2", &["config", "reload"]).unwrap();
    wait_problem(&lab, "h2", "MEMBER_EXPIRED");
    assert!(lab.is_cut_off("h3", "h2").unwrap() && !lab.reaches("h2c1", "h3c1"));

    lab.lab.start_daemon_under("h1", &with_clock("+31d")).unwrap();
    wait_reaches(&lab, "h3c1", "h2c1");
}
