//! Hosts that switch IPv6 off.

use super::*;
use overlay_tests::can_use;

const OFF: &str = "echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn links_of_containers_get_ipv6_back() {
    let Some(overlay) = start("cxsix", |_| {}) else { return };
    let h2 = overlay.lab.view("h2").unwrap();
    sh(&h2, OFF);
    let late = overlay.lab.add_container("h2", "late").unwrap();
    for to in [late.v6, overlay.container("h2c1").v6] {
        wait_reaches(&overlay.container("h1c1").view, &to.to_string());
    }
    assert_eq!(sh(&h2, "cd /proc/sys/net/ipv6/conf; cat eth0/disable_ipv6 default/disable_ipv6"), "1\n1\n");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn confined_daemon_gives_out_no_dead_addresses_and_names_the_command() {
    if !can_use("cxsixro", &[("command -v dig", "bind9-dnsutils"), ("command -v sysctl", "procps")]) {
        return;
    }
    let Some(overlay) = start("cxsixro", |_| {}) else { return };
    let (h2, asker, early) =
        (overlay.lab.view("h2").unwrap(), &overlay.container("h1c1").view, overlay.container("h2c1"));
    overlay.lab.stop_daemon("h2").unwrap();
    let confine = "mount --bind -o ro /proc/sys /proc/sys && exec \"$@\"";
    overlay.lab.start_daemon_under("h2", &["unshare", "-m", "sh", "-c", confine, "sh"]).unwrap();
    let has = |kind: &str| {
        !sh(asker, &format!("dig +short @10.42.1.1 {}.ctr.overlay.internal {kind}", early.view.namespace())).is_empty()
    };
    until("an AAAA record", || has("AAAA"));
    sh(&h2, OFF);
    until("an A record alone", || !has("AAAA") && has("A"));
    let late = overlay.lab.add_namespace("late").unwrap();
    let said = ctl(&overlay, "h2", &format!("endpoint add --netns {}", late.namespace()));
    assert!(said.contains("10.42.2.") && !said.contains("fd42:"), "{said}");
    assert!(doctor(&overlay, "h2").contains("IPv6 is switched off"));
    assert_eq!(problems(&overlay, "h2", "PLUMBING"), []);
    sh(&h2, &problems(&overlay, "h2", "IPV6_OFF")[0].next);
    until("the AAAA record again", || has("AAAA"));
    wait_reaches(asker, &early.v6.to_string());
    until("the problem to go", || problems(&overlay, "h2", "IPV6_OFF").is_empty());
}
