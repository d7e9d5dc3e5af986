//! Networks behind a member: granted, used from other hosts, and taken away.

use overlay_netns_harness::{CONFIG_PATH, ip, ping};

use super::*;

/// A network of each family, the host's address there, and a machine that has no route to anywhere else.
const LANS: [[&str; 3]; 2] =
    [["192.168.7.0/24", "192.168.7.1/24", "192.168.7.9/24"], ["fd07::/64", "fd07::1/64 nodad", "fd07::9/64 nodad"]];

fn wait_routed(lab: &Certified, host: &str, machine: &str, is_routed: bool) {
    let is_so = || (lab.lab.ctl(host, &["route", "get", machine]).ok()?.status.success() == is_routed).then_some(());
    wait_for(&format!("{machine} routed on {host}: {is_routed}"), LIMIT, is_so).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn network_behind_a_member_is_granted_and_revoked_with_one_command() {
    if !can_make_namespaces("grant") {
        return;
    }
    let lab = Certified::standby(&lab_name("grant"), Binaries::for_tests().unwrap(), 3).unwrap();
    let _logs = lab.lab.logs_on_failure();
    lab.lab.expect_problems(&["CLAIM_REFUSED", "ROUTE_NOT_GRANTED"]);
    lab.init("h1").unwrap();
    lab.join("h2", "h1").unwrap();
    let token = lab.invite("h1", &["--allow-policy"]).unwrap();
    lab.lab.ctl_ok("h3", &["join", &token, "--name", "h3", "--timeout", "20s"]).unwrap();
    let client = lab.lab.add_container("h3", "c1").unwrap();
    wait_for("h3 to know h2", LIMIT, || lab.peer("h3", "h2")).unwrap();
    let (host, lan) = (lab.lab.view("h2").unwrap(), lab.lab.add_namespace("lan").unwrap());
    let (host, lan) = (host.namespace(), lan.namespace());
    ip(&format!("-n {host} link add lan0 up type veth peer name eth0 netns {lan}")).unwrap();
    ip(&format!("-n {lan} link set eth0 up")).unwrap();
    // One grant comes from the issuer, the other from a member that may write the policy.
    for ([prefix, gateway, machine], granter) in LANS.into_iter().zip(["h1", "h3"]) {
        ip(&format!("-n {host} address add {gateway} dev lan0")).unwrap();
        ip(&format!("-n {lan} address add {machine} dev eth0")).unwrap();
        let added = lab.lab.ctl_ok("h2", &["route", "add", prefix]).unwrap();
        assert!(!added.contains("[[member]]"), "{added}");
        let command = added.lines().last().unwrap().trim();
        assert!(wait_problem(&lab, "h2", "ROUTE_NOT_GRANTED").contains(command), "{added}");
        let words: Vec<&str> = command.split(' ').skip(1).collect();
        assert!(lab.refused("h2", &words).unwrap().1.contains("`policy` permission"));
        lab.lab.ctl_ok(granter, &words).unwrap();
        assert_eq!(lab.lab.ctl_json(granter, &words).unwrap()["changed"], false);
        let machine = machine.split('/').next().unwrap();
        let answers = || ping(&client.view, "-c 1 -W 0.3", machine).ok().filter(|report| report.is_lossless());
        wait_for(&format!("{machine} to answer"), LIMIT, answers).unwrap();
        wait_for("h2 to be content", LIMIT, || lab.status("h2").ok().filter(|status| status.problems.is_empty()))
            .unwrap();
    }
    for (prefix, why) in [("0.0.0.0/0", "default route"), ("10.42.9.0/24", "10.42.0.0/16"), ("192.168.0.0/16", "to h2")]
    {
        let (_, text) = lab.refused("h1", &["route", "grant", prefix, "h3"]).unwrap();
        assert!(text.contains(why), "{text}");
    }
    assert!(lab.lab.ctl_ok("h2", &["route", "add", "::/0"]).unwrap().contains("cannot be granted"));
    lab.lab.ctl_ok("h2", &["route", "rm", "::/0"]).unwrap();
    // Grants outlive a renewal, and end while their holder is away.
    lab.lab.ctl_ok("h2", &["cert", "renew"]).unwrap();
    lab.lab.stop_daemon("h2").unwrap();
    lab.lab.ctl_ok("h3", &["route", "revoke", LANS[0][0], "h2"]).unwrap();
    for host in ["h1", "h3"] {
        wait_routed(&lab, host, "192.168.7.9", false);
        lab.lab.kill_daemon(host).unwrap();
    }
    lab.lab.start_daemons().unwrap();
    assert!(wait_problem(&lab, "h2", "ROUTE_NOT_GRANTED").contains(LANS[0][0]));
    wait_routed(&lab, "h3", "fd07::9", true);
    wait_routed(&lab, "h3", "192.168.7.9", false);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn entry_in_the_file_that_hides_a_certificate_is_reported() {
    let Some(lab) = cluster("hidden", 2) else { return };
    let _logs = lab.lab.logs_on_failure();
    lab.lab.expect_problems(&["CERTIFICATE_HIDDEN", "CLAIM_REFUSED"]);
    let identity = &lab.certificate("h2").unwrap()["identity"];
    let entry = format!("[[member]]\nname = \"h2\"\nidentity = {identity}\nallow = [\"192.168.7.0/24\"]\n");
    std::fs::write(lab.lab.host("h1").unwrap().path(CONFIG_PATH), entry).unwrap();
    lab.lab.ctl_ok("h1", &["config", "reload"]).unwrap();
    assert!(wait_problem(&lab, "h1", "CERTIFICATE_HIDDEN").contains("route grant"));
}
