//! The lowest version of TLS that a site accepts.

use anyhow::{Result, ensure};
use overlay_tests::sites::{HOSTS, OUTSIDE};

use super::{await_success, edge};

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
