//! The lowest version of TLS and fixed responses, also beside a host whose release knows neither.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::older;
use overlay_tests::sites::{Edge, HOSTS, OUTSIDE, connect};

use super::{await_success, edge, own_edge};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn older_tls_reaches_a_strict_site_neither_directly_nor_through_its_neighbour() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let authority = edge.lab().add_certificate("h1", "versions", "*.versions.test")?.display().to_string();
    edge.site("strict.versions.test", "respond = 'strict'\nmin_tls = 1.3")?;
    edge.site("lax.versions.test", "respond = 'lax'")?;
    let get = |version: &str, server: &str, site: &str| {
        let url = format!("https://{server}.versions.test");
        let host = format!("Host: {site}.versions.test");
        edge.curl(HOSTS[0], &["--cacert", &authority, "--tls-max", version, "-H", &host, &url])
    };
    await_success("the certificate", || get("1.2", "lax", "lax").map(drop))?;

    assert_eq!(get("1.3", "strict", "strict")?.body, b"strict");
    assert_eq!(get("1.3", "lax", "strict")?.body, b"strict");
    assert!(get("1.2", "strict", "strict").is_err());
    assert_eq!(get("1.2", "lax", "strict")?.verdict(), (421, "misdirected"));

    let refusal = edge.ctl("site set strict.versions.test --set min_tls=1.1").unwrap_err();
    assert!(format!("{refusal:#}").contains("min_tls: write 1.2 or 1.3"), "{refusal:#}");
    await_success("the trace", || {
        let trace = edge.ctl(&format!("trace {OUTSIDE} https://strict.versions.test"))?;
        ensure!(trace.contains("needs TLS 1.3") && trace.contains("answers 200 itself"), "{trace}");
        Ok(())
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn older_proxy_and_older_host_close_a_site_whose_guard_they_do_not_know() -> Result<()> {
    let Some(edge) = own_edge("siold") else { return Ok(()) };
    let lab = edge.lab();
    lab.expect_problems(&["SITE_INVALID", "SITE_UNSERVED"]);
    let _backend = edge.backend(0, "shop")?;
    let close_admin = |site: &str| edge.ctl(&format!("site set {site} --set rule=[{{path='/admin',respond=404}}]"));
    for site in ["shop.test", "other.test", "*.test"] {
        edge.site(site, "to = 'shop'")?;
    }

    // First only the proxy on h2 is older.
    edge.proxies[1].replace_or_end(libc::SIGTERM)?;
    lab.install("h2", older::build("0.3.0")?)?;
    let _older_proxy = lab.start_proxy("h2", &[])?;
    await_status(&edge, HOSTS[1], "shop.test/admin", 200)?;
    close_admin("shop.test")?;
    await_status(&edge, HOSTS[0], "shop.test/admin", 404)?;
    await_status(&edge, HOSTS[1], "shop.test/admin", 403)?;

    // Then its daemon too.
    lab.stop_daemon("h2")?;
    lab.start_daemon("h2")?;
    edge.ctl("site add later.test --set redirect.path=/later")?;
    await_status(&edge, HOSTS[1], "later.test", 302)?;
    await_status(&edge, HOSTS[1], "other.test/admin", 200)?;
    await_status(&edge, HOSTS[1], "shop.test/admin", 403)?;
    let refusal = close_admin("other.test").unwrap_err();
    assert!(format!("{refusal:#}").contains("upgrade h2 first"), "{refusal:#}");

    edge.ctl("site set shop.test --unset rule")?;
    await_status(&edge, HOSTS[1], "shop.test/admin", 200)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn proxy_of_0_4_never_serves_a_private_site() -> Result<()> {
    let Some(edge) = own_edge("sipriv") else { return Ok(()) };
    let lab = edge.lab();
    lab.expect_problems(&["SITE_INVALID", "SITE_UNSERVED"]);
    let _backend = edge.backend(0, "shop")?;
    edge.site("public.test", "to = 'shop'")?;
    edge.site("private.test", "to = 'shop'\nprivate = true")?;
    await_status(&edge, HOSTS[1], "public.test", 200)?;
    await_status(&edge, HOSTS[1], "private.test", 404)?;

    edge.proxies[1].replace_or_end(libc::SIGTERM)?;
    lab.stop_daemon("h2")?;
    lab.install("h2", older::build("0.4.0")?)?;
    lab.start_daemon("h2")?;
    lab.start_proxy("h2", &[])?;
    await_status(&edge, HOSTS[1], "public.test", 200)?;
    await_status(&edge, HOSTS[1], "private.test", 403)?;

    edge.ctl("site settings add lan --set sources=192.0.2.0/24")?;
    await_success("the refusal", || {
        edge.site("public.test", "to = 'shop'")?;
        let refusal = edge.ctl("site set public.test --set private=true").err().context("it was taken")?;
        ensure!(format!("{refusal:#}").contains("upgrade h2 first"), "{refusal:#}");
        Ok(())
    })?;
    let refusal = edge.ctl("proxy set edge --set settings=lan").unwrap_err();
    assert!(format!("{refusal:#}").contains("upgrade h2 first"), "{refusal:#}");
    edge.ctl("site rm private.test").map(drop)
}

fn await_status(edge: &Edge, proxy: &str, target: &str, status: u16) -> Result<()> {
    await_success(&format!("{status} for {target} at {proxy}"), || {
        let response = connect(&edge.outside, proxy, 80)?.ask(&format!("GET {target}"), &[])?;
        ensure!(response.status() == status, "{}", response.head);
        Ok(())
    })
}
