//! Certificates by the DNS challenge, from Pebble and with BIND.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_slowly;
use overlay_tests::sites::{Accounts, DnsAuthority, Edge, HOSTS, OUTSIDE};

use super::{await_success, own_edge};

const WRONG_SECRET: &str = "d3Jvbmctc2VjcmV0LW9mLXRoZS1sYWI=";
const PASTED_TOKEN: &str = "pasted-9f8e7d6c5b4a";
const CHALLENGE: &str = "_acme-challenge.apps.example.test";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn mended_credentials_on_one_host_give_both_a_wildcard_and_show_nowhere() -> Result<()> {
    let Some(edge) = own_edge("sidns") else { return Ok(()) };
    edge.lab().expect_problems(&["SITE_CERTIFICATE"]);
    let authority = DnsAuthority::start_at(&edge.outside, OUTSIDE, Accounts::Bound)?;
    authority.add_record(&format!("{CHALLENGE} 60 CNAME apps.other.test"))?;
    authority.add_record("apps.other.test 60 TXT foreign")?;

    let refusal = edge.ctl(&format!("proxy set edge --set acme.CF_DNS_API_TOKEN={PASTED_TOKEN}")).unwrap_err();
    assert!(format!("{refusal:#}").contains("acme.env"), "{refusal:#}");
    authority.enable(&edge)?;
    edge.site("*.apps.example.test", "redirect.path = '/'")?;
    await_problem(&edge, "h1", "acme.env: the file is missing")?;

    authority.give_credentials(&edge, "h2")?;
    await_problem(&edge, "h2", "LEGO_EAB_KID")?;

    let right = format!("{}LEGO_EAB_KID=customer\nLEGO_EAB_HMAC={}", authority.credentials(), DnsAuthority::EAB_KEY);
    DnsAuthority::write_credentials(&edge, "h2", &right.replace(DnsAuthority::TSIG_SECRET, WRONG_SECRET))?;
    await_problem(&edge, "h2", "refuses the TSIG key (BADSIG)")?;
    assert_no_secret(&edge)?;

    DnsAuthority::write_credentials(&edge, "h2", &right)?;
    for host in &HOSTS[..2] {
        await_https(&edge, &authority, host)?;
    }
    await_records(&authority, "apps.other.test", 1)?;
    assert_eq!(authority.txt("apps.other.test")?, ["foreign"]);

    await_success("the trace", || {
        let trace = edge.ctl(&format!("trace {OUTSIDE} https://wiki.apps.example.test/"))?;
        ensure!(trace.contains("dns-01") && trace.contains(&format!("{OUTSIDE}:53")), "{trace}");
        Ok(())
    })?;
    assert_no_secret(&edge)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn record_of_a_killed_proxy_is_removed_by_the_next() -> Result<()> {
    let Some(edge) = own_edge("sikill") else { return Ok(()) };
    edge.lab().expect_problems(&["SITE_CERTIFICATE"]);
    let authority = DnsAuthority::start(&edge)?;
    authority.give_credentials(&edge, "h1")?;
    authority.enable(&edge)?;
    edge.ctl("proxy set edge --set acme.dns_delay=1h")?;
    edge.site("*.apps.example.test", "redirect.path = '/'")?;
    await_records(&authority, CHALLENGE, 1)?;

    // Without its site, the order is not resumed.
    edge.proxies[0].replace_or_end(libc::SIGKILL)?;
    edge.ctl("site rm *.apps.example.test")?;
    assert_eq!(authority.txt(CHALLENGE)?.len(), 1);

    edge.lab().start_proxy("h1", &[])?;
    await_records(&authority, CHALLENGE, 0)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn domain_and_sixty_names_take_two_certificates_behind_a_cache() -> Result<()> {
    let Some(edge) = own_edge("sicache") else { return Ok(()) };
    edge.lab().expect_problems(&["SITE_CERTIFICATE"]);
    let authority = DnsAuthority::start(&edge)?;
    for host in ["h1", "h2"] {
        authority.give_credentials(&edge, host)?;
    }
    authority.enable(&edge)?;

    let visit = |name: &str| edge.curl(HOSTS[1], &["--cacert", &authority.root, &format!("https://{name}/")]);
    edge.site("example.test", "respond = 'apex'")?;
    await_success("the domain's certificate", || visit("example.test").map(drop))?;

    edge.apply(&String::from_iter((0..60).map(|number| format!("[site.'n{number}.example.test']\nrespond = 'a'\n"))))?;
    wait_slowly("the wildcard", 4 * MAX_WAIT, || visit("n59.example.test").ok()).with_context(|| authority.logged())?;
    assert_eq!((authority.orders(), authority.issued()), (2, 2), "{}", authority.logged());
    Ok(())
}

fn await_https(edge: &Edge, authority: &DnsAuthority, host: &str) -> Result<()> {
    let visit = || edge.curl(host, &["--cacert", &authority.root, "https://wiki.apps.example.test/"]).map(drop);
    await_success("the certificate", visit).with_context(|| edge.proxies[0].logged() + &edge.proxies[1].logged())
}

fn await_problem(edge: &Edge, host: &str, words: &str) -> Result<()> {
    await_success(words, || {
        let problems = format!("{:?}", edge.lab().status(host)?.problems);
        ensure!(problems.contains(words), "{problems}");
        Ok(())
    })
}

fn await_records(authority: &DnsAuthority, name: &str, count: usize) -> Result<()> {
    await_success(&format!("{count} records at {name}"), || {
        ensure!(authority.txt(name)?.len() == count, authority.logged());
        Ok(())
    })
}

/// Searches the reports, the logs and the state of daemons and proxies.
fn assert_no_secret(edge: &Edge) -> Result<()> {
    const PRINT: &str = "tar -xzOf /run/report.tgz || exit; rm /run/report.tgz
        find /var/lib/overlay* /var/log/overlay /run/*.log -type f -exec cat {} +";

    for host in ["h1", "h2"] {
        edge.lab().ctl_ok(host, &["report", "/run/report.tgz"])?;
        let output = edge.lab().exec(host, &["sh", "-c", PRINT])?;
        let text = String::from_utf8_lossy(&output.stdout);

        ensure!(text.contains("proxy serves") && text.contains("PRIVATE KEY"), "the search misses files");
        for secret in [DnsAuthority::TSIG_SECRET, DnsAuthority::EAB_KEY, WRONG_SECRET, PASTED_TOKEN] {
            ensure!(!text.contains(secret), "{host} has {secret}");
        }
    }
    Ok(())
}
