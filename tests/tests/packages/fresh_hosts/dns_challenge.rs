//! The guide to certificates by DNS, with the proxy confined by its unit and with the host's own resolver.

use std::fs;

use anyhow::{Context as _, Result};
use overlay_tests::page::{Block, Page};
use overlay_tests::sites::{Accounts, DnsAuthority};

use super::hosts::Hosts;
use super::terminal::LIMIT;

const GUIDE: &str = "docs/guide/certificates.md";
/// The address of h3, which has BIND and Pebble.
const OUTSIDE: &str = "192.0.2.3";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn confined_proxy_reads_the_credentials_and_gets_a_wildcard() -> Result<()> {
    let Some(hosts) = Hosts::with_cluster("dnsguide")? else { return Ok(()) };
    let h1 = &hosts.h1;
    let follow = |start| h1.sh(&Block::find(GUIDE, start)?.as_root().replace("example.com", "example.test"));

    let authority = DnsAuthority::start_at(&hosts.lab.view("h3")?, OUTSIDE, Accounts::Any)?;
    fs::copy(authority.directory_ca(), h1.path("/etc/pebble.crt"))?;
    fs::copy(&authority.root, h1.path("/etc/root.crt"))?;
    h1.sh(&format!("echo 'nameserver {OUTSIDE}' >/etc/resolv.conf"))?;
    h1.sh("install -m 0600 /dev/null /etc/overlay-proxy/acme.env")?;
    h1.sh(&format!(
        "overlayctl setup --yes --domain example.test --acme-dns --acme-directory {} --acme-ca /etc/pebble.crt",
        authority.directory_url()
    ))?;
    h1.until("overlayctl status | grep 'permission denied'", LIMIT)?;

    let mut examples = Page::load(GUIDE)?.blocks.into_iter().map(|block| block.lines.join("\n"));
    let example = examples.find(|text| text.contains("RFC2136_")).context("the guide has no example for BIND")?;
    let file = example.replace("example.com", "example.test").replace("your-secret", DnsAuthority::TSIG_SECRET);
    h1.sh(&format!("echo '{file}' >acme.env"))?;
    follow("sudo install")?;
    follow("sudo overlayctl proxy set edge --acme-dns")?;

    h1.sh("overlayctl site add wiki.apps.example.test --set redirect.path=/")?;
    let visit =
        "curl -v -m 10 --noproxy '*' --cacert /etc/root.crt --connect-to ::192.0.2.1: https://wiki.apps.example.test";
    let shown =
        h1.until(&format!("{visit} 2>&1"), LIMIT).with_context(|| h1.sh("overlayctl status").unwrap_or_default())?;
    assert!(shown.contains("*.apps.example.test"), "{shown}");
    h1.until("overlayctl status --check", LIMIT).map(drop)
}
