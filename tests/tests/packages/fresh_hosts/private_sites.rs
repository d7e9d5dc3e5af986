//! The guide to private sites, after README's quick start, with Chromium on a laptop.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::run_in;
use overlay_tests::can_use;
use overlay_tests::page::{Block, Page, Step};
use overlay_tests::sites::{Accounts, DnsAuthority};

use super::hosts::Hosts;
use super::readme::{ADDRESSES, IMPORT_IMAGE, OUTSIDE, SITE, admit_laptop, follow, read_steps, use_authority};
use super::terminal::LIMIT;

const GUIDE: &str = "docs/guide/devices.md";
const CLOSE_PORTS: &str =
    "nft 'add table inet closed; add chain inet closed web { type filter hook prerouting priority -300; }
    add rule inet closed web ip saddr 192.0.2.3 tcp dport { 80, 443 } drop'";
/// The number of X25519MLKEM768 in Chromium's log.
const HYBRID: &str = r#""key_exchange_group":4588"#;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn laptop_opens_a_private_site_without_a_warning_and_a_stranger_learns_nothing() -> Result<()> {
    if !can_use("private", &[("command -v chromium", "chromium"), ("command -v certutil", "libnss3-tools")]) {
        return Ok(());
    }
    let Some(hosts) = Hosts::boot("private")? else { return Ok(()) };
    // h2 never gets the credentials.
    hosts.lab.expect_problems(&["SITE_CERTIFICATE"]);
    let authority = DnsAuthority::start_at(&hosts.lab.view("h3")?, OUTSIDE, Accounts::Any)?;
    use_authority(&hosts, Path::new(&authority.directory_ca()))?;
    for machine in [&hosts.h1, &hosts.h2] {
        machine.sh(IMPORT_IMAGE)?;
    }

    let (mut steps, laptop_steps) = read_steps()?;
    add_label(&mut steps)?;
    steps.iter().try_for_each(|step| follow(&hosts, step))?;
    let laptop = admit_laptop(&hosts, &laptop_steps[0])?;

    for machine in [&hosts.h1, &hosts.h2] {
        machine.sh(&format!("echo 'nameserver {OUTSIDE}' >/etc/resolv.conf; {CLOSE_PORTS}"))?;
    }
    let run = |start| hosts.h1.sh(&Block::find(GUIDE, start)?.as_root());
    hosts.h1.sh(&format!("echo '{}' >acme.env", authority.credentials()))?;
    run("sudo install")?;

    fs::copy(&authority.root, laptop.path("/root/public.crt"))?;
    browse(&hosts, &laptop, "public", SITE).with_context(|| hosts.h1.sh("overlayctl status").unwrap_or_default())?;

    // The list alone leads the laptop to a server on the host's loopback.
    for machine in [&hosts.h1, &hosts.h2] {
        machine.sh("mkdir -p /srv/home; echo hello >/srv/home/index.html; systemd-run busybox httpd -f -p 127.0.0.1:8123 -h /srv/home")?;
    }
    let said =
        hosts.h1.sh(&format!("exec 2>&1; {}", Block::find(GUIDE, "sudo overlayctl site add home.")?.as_root()))?;
    ensure!(said.contains("puts the name *.example.com into public logs"), "{said}");
    browse(&hosts, &laptop, "public", "home.example.com")?;
    // Before the DNS challenge, the orders for the site itself failed, because it has no public record.
    assert_eq!(authority.issued(), 1, "{}", authority.logged());

    for (machine, address) in [&hosts.h1, &hosts.h2].into_iter().zip(ADDRESSES) {
        machine.sh("nft delete table inet closed")?;
        let visit =
            |url: &str| laptop.sh(&format!("curl -sk -m 10 -w '%{{http_code}}' --connect-to ::{address}: {url}"));
        for scheme in ["http", "https"] {
            let answer = visit(&format!("{scheme}://{SITE}/"))?;
            assert_eq!(answer, visit(&format!("{scheme}://unknown.example.com/"))?);
            assert!(answer.ends_with("404"), "{answer}");
        }
    }
    ensure!(
        hosts.h1.sh(&format!("overlayctl trace {OUTSIDE} https://{SITE}/ || true"))?.contains("denied: by visitors")
    );

    run("sudo overlayctl proxy set edge --set local_domains")?;
    hosts.h1.until("overlayctl proxy ca --local", LIMIT)?;
    run("sudo overlayctl proxy ca")?;
    fs::write(laptop.path("/root/local.crt"), hosts.h1.sh("cat home.crt")?)?;
    browse(&hosts, &laptop, "local", "hello.home")
}

/// Puts the guide's label into README's compose file.
fn add_label(steps: &mut [Step]) -> Result<()> {
    let lines = Page::load(GUIDE)?.blocks.into_iter().flat_map(|block| block.lines);
    let label = lines.into_iter().find(|line| line.contains("service.visitors")).context("the guide has no label")?;

    for step in steps {
        if let Step::Append { text, .. } = step {
            *text = text.replace("    labels:\n", &format!("    labels:\n{label}\n"));
        }
    }
    Ok(())
}

/// Has Chromium trust an authority and load a site, with the laptop's network and resolver. A warning would take the place of the page.
fn browse(hosts: &Hosts, laptop: &Machine, authority: &str, site: &str) -> Result<()> {
    laptop.until(&format!("curl -sSf -m 10 --cacert /root/{authority}.crt https://{site}/"), LIMIT)?;

    hosts.h1.until(&format!("overlayctl trace device:laptop https://{site}/"), LIMIT)?;

    let home = tempfile::tempdir()?;
    fs::write(home.path().join("resolv.conf"), laptop.sh("cat /etc/resolv.conf")?)?;
    fs::copy(laptop.path(&format!("/root/{authority}.crt")), home.path().join("root.crt"))?;
    let script = format!(
        "export HOME={}; cd; mount --bind resolv.conf /etc/resolv.conf
        mkdir -p .pki/nssdb; certutil -d sql:.pki/nssdb -N --empty-password
        certutil -d sql:.pki/nssdb -A -t C,, -n lab -i root.crt
        timeout 120 chromium --headless --no-sandbox --no-proxy-server --log-net-log=$HOME/net.json --dump-dom https://{site}/",
        home.path().display()
    );
    let page = run_in(&hosts.lab.view("h3")?, &["unshare", "--mount", "sh", "-ec", &script])?;

    ensure!(page.contains("<body>hello"), "{page:.2000}");
    ensure!(fs::read_to_string(home.path().join("net.json"))?.contains(HYBRID), "the handshake used another group");
    Ok(())
}
