//! The newest systemd-networkd and udev beside the daemon. Debian 12's networkd is tested with the packages.

use super::*;
use overlay_control::api::{EndpointRequest, Request};
use overlay_netns_harness::newest::Newest;
use overlay_netns_harness::wait_at_most;
use overlay_tests::can_have;

const DROP_IN: &str = include_str!("../../../../dist/networkd.conf.d/60-overlayd.conf");
const UNMANAGED: &str = include_str!("../../../../dist/network/05-overlayd.network");
/// Takes every link but the lab's own.
const CATCH_ALL: &str = "[Match]\nName=!eth0 lo\n[Network]\nLinkLocalAddressing=no\nIPv6AcceptRA=no\nConfigureWithoutCarrier=yes\n\
                         Address=192.168.9.1/24\n";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn networkd_leaves_rules_routes_and_links_alone_while_the_daemon_is_down() {
    let Some(overlay) = start("cxnetd", |_| {}) else { return };
    let Some(mut newest) = can_have("cxnetd", Newest::on(overlay.lab.host("h1").unwrap())) else { return };
    let h1 = overlay.lab.view("h1").unwrap();
    let ours = || {
        let routes = "ip $f route show table all proto 99 | sed 's/ linkdown//'";
        sh(&h1, &format!("for f in -4 -6; do ip $f rule; {routes}; done; ip -o address show overlay0 scope global"))
    };
    overlay.lab.kill_daemon("h1").unwrap();
    let before = ours();
    newest.write("systemd/network/10-netplan-all.network", CATCH_ALL).unwrap();
    newest.write("systemd/network/05-overlayd.network", UNMANAGED).unwrap();
    let run_networkd = |newest: &mut Newest, drop_in: &str| {
        newest.write("systemd/networkd.conf.d/60-overlayd.conf", drop_in).unwrap();
        sh(&h1, "ip link del card || true; ip link add card type bridge");
        newest.sh("rm -rf /run/systemd; install -d -o systemd-network /run/systemd/netif").unwrap();
        newest.start("/usr/lib/systemd/systemd-networkd").unwrap();
        let is_done = || {
            sh(&h1, "cat /run/systemd/netif/links/$(cat /sys/class/net/card/ifindex) || true").contains("=configured")
        };
        until("networkd to configure a link", is_done);
    };
    run_networkd(&mut newest, DROP_IN);
    assert_eq!(ours(), before);
    wait_reaches(&h1, &overlay.container("h1c1").v4.to_string());
    newest.kill_last();
    // The control, and what `doctor` says of a host without the file.
    run_networkd(&mut newest, "");
    until("networkd to remove our rules", || !ours().contains("lookup 1003"));
    overlay.lab.start_daemon("h1").unwrap();
    assert!(doctor(&overlay, "h1").contains("ManageForeignRoutingPolicyRules=no"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn udev_leaves_the_hardware_addresses_of_containers_links_alone() {
    let Some(overlay) = start("cxudev", |_| {}) else { return };
    let Some(mut newest) = can_have("cxudev", Newest::on(overlay.lab.host("h1").unwrap())) else { return };
    let h1 = overlay.lab.view("h1").unwrap();
    // It hears of all devices of this machine, so only the rules for links stay.
    let only_links =
        "cd /usr/lib/udev/rules.d; mkdir -p /etc/udev/rules.d; for rules in *; do : >/etc/udev/rules.d/$rules; done";
    newest.sh(&format!("{only_links}; rm /etc/udev/rules.d/80-net-setup-link.rules")).unwrap();
    let udev = newest.start("/usr/lib/systemd/systemd-udevd").unwrap();
    let is_handled = |link: &str| {
        sh(&h1, &format!("ls /run/udev/data/n$(cat /sys/class/net/{link}/ifindex) || true")).contains("/run")
    };
    let address = |link: &str| sh(&h1, &format!("cat /sys/class/net/{link}/address"));
    // Makes a link as a control; whether udev has changed the address that the kernel chose.
    let changes_others = || {
        sh(&h1, "ip link del other || true; ip link add other type veth peer name end");
        wait_at_most(Duration::from_secs(2), || is_handled("other"))
            && sh(&h1, "cat /sys/class/net/other/addr_assign_type").trim() == "3"
    };
    until("udev to change the address of another link", changes_others);
    // It is held up, as on a busy host, until the links are made.
    let signal = |name: &str| sh(&h1, &format!("kill -{name} {udev}"));
    signal("STOP");
    let request = EndpointRequest { name: "late".into(), interface: "eth0".into(), ..EndpointRequest::default() };
    overlay.ask("h1", Request::EndpointPrepare(request)).unwrap();
    let peer = sh(&h1, "ls /sys/class/net | grep '^op'").trim().to_owned();
    let ends = [peer.replacen("op", "ov", 1), peer];
    let before = ends.each_ref().map(|end| address(end));
    signal("CONT");
    until("udev to handle both ends", || ends.iter().all(|end| is_handled(end)));
    assert_eq!(ends.each_ref().map(|end| address(end)), before);
}
