//! `node add` is cut short at each of its stages.

use anyhow::Result;

use super::hosts::Hosts;
use super::terminal::{LIMIT, Terminal};

const ADD: &str = "--yes admin@h2";
const HANG_UP: &str = "kill -KILL $(cat /tmp/session)";
const LOST: &str = "the connection to admin@h2 was lost";
const REMOVED: &str = "was admitted, and is removed again";

/// Has the router drop UDP from or to h2, as a provider's firewall would.
fn filter_udp(hosts: &Hosts, rules: &str) -> Result<()> {
    let table = format!(
        "table inet provider; delete table inet provider
         table inet provider {{ chain filter {{ type filter hook forward priority 0; {rules} }}; }}"
    );
    overlay_netns_harness::run_in(&hosts.lab.switch(), &["nft", &table]).map(drop)
}

/// Starts the command, and waits until the issuer has admitted h2.
fn add_until_admitted(hosts: &Hosts) -> Result<Terminal> {
    let adding =
        Terminal::start(&hosts.h1, &format!("sudo sh -c 'echo $$ >/run/adding; exec overlayctl node add {ADD}'"))?;
    hosts.h1.until("overlayctl --json token list | grep '\"used\"'", LIMIT)?;
    Ok(adding)
}

fn assert_outside(hosts: &Hosts) -> Result<()> {
    hosts.await_tidy()?;
    hosts.h2.sh("! ls /var/lib/overlay/membership.*")?;
    hosts.assert_members(&["h1"])
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn connection_lost_in_upload_installation_or_setup_is_finished_by_the_next_run() -> Result<()> {
    let Some(hosts) = Hosts::with_cluster("lost")? else { return Ok(()) };
    let h2 = &hosts.h2;

    let short_line = r#"-o 'ProxyCommand=sh -c "stdbuf -o0 head -c 1000000 | busybox nc %h %p"'"#;
    hosts.add(&format!("{ADD} {short_line}"))?.expect(1, LOST)?;
    assert_outside(&hosts)?;
    h2.sh("test ! -e /usr/bin/overlayd")?;

    h2.sh(&format!("echo 'DPkg::Pre-Invoke {{ \"{HANG_UP} || true\"; }};' >/etc/apt/apt.conf.d/hang-up"))?;
    hosts.add(ADD)?.expect(1, LOST)?;
    assert_outside(&hosts)?;
    h2.sh("rm /etc/apt/apt.conf.d/hang-up; dpkg --status overlayd | grep 'ok installed'")?;

    let sudo = format!("#!/bin/sh\ncase $* in *join_cluster*) trap '{HANG_UP}' EXIT; esac\n/usr/bin/sudo \"$@\"\n");
    std::fs::write(h2.path("/usr/local/bin/sudo"), sudo)?;
    h2.sh("chmod +x /usr/local/bin/sudo")?;
    hosts.add(ADD)?.expect(1, "the host has joined, but")?;

    hosts.add(ADD)?.expect(0, "h2 is a member")?;
    h2.sh("overlayctl status --check")?;
    hosts.assert_members(&["h1", "h2"])
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn closed_port_or_interruption_leaves_no_half_member() -> Result<()> {
    let Some(hosts) = Hosts::with_cluster("half")? else { return Ok(()) };
    let Hosts { h1, h2, .. } = &hosts;

    filter_udp(&hosts, "meta l4proto udp drop;")?;
    assert!(hosts.add(ADD)?.expect(7, "open UDP port 51821")?.contains("has not joined"));
    assert_outside(&hosts)?;

    // Both sides agree on the membership, but WireGuard's messages, whose types are 1 to 4, are lost.
    filter_udp(&hosts, "meta l4proto udp @th,64,8 1-4 drop;")?;
    hosts.add(ADD)?.expect(7, REMOVED)?;
    assert_outside(&hosts)?;

    // The issuer admits the host, which never hears of it.
    filter_udp(&hosts, "meta l4proto udp ip daddr 192.0.2.2 drop; meta l4proto udp ip6 daddr 2001:db8::2 drop;")?;
    let mut adding = add_until_admitted(&hosts)?;
    let processes = h1.sh("ps axeww")? + &h2.sh("ps axeww")?;
    assert!(processes.contains("setup --join") && !processes.contains("OVL1-"), "{processes}");
    adding.press("\x03")?;
    assert!(adding.expect(1, REMOVED)?.contains("interrupted"));
    assert_outside(&hosts)?;

    // A killed command cannot clean up, so the next one takes up its admission.
    let adding = add_until_admitted(&hosts)?;
    h1.sh("kill -KILL $(cat /run/adding)")?;
    adding.expect(137, "")?;
    hosts.await_tidy()?;
    filter_udp(&hosts, "")?;
    hosts.add(ADD)?.expect(0, "h2 is a member")?;

    h1.sh("overlayctl node forget h2")?;
    hosts.add(ADD)?.expect(0, "end its old membership")?;
    h2.until("overlayctl status --check", LIMIT).map(drop)
}
