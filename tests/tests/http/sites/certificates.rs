//! Certificates from files, of clients, and for inner names.

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{run_in, wait_for};
use overlay_tests::sites::HOSTS;
use std::fs;

use crate::sites::edge;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn file_is_reloaded_and_a_bad_pair_keeps_the_old_one() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let _backend = edge.backend(0, "filed")?;
    edge.site("filed.test", "to = 'filed'")?;
    let first = edge.write("first.crt", &fs::read_to_string(edge.certify("filed.test")?)?)?;
    let plain = edge.ask("GET filed.test/a?b", &[])?;
    assert_eq!((plain.verdict(), plain.header("location")), ((308, "https_only"), "https://filed.test/a?b"));
    let (second, get) =
        (edge.certify("filed.test")?, |ca: &str| edge.curl(HOSTS[0], &["--cacert", ca, "https://filed.test/"]));
    assert!(get(&first).is_err());

    let good = edge.write("second.crt", &fs::read_to_string(&second)?)?;
    fs::copy(&first, &second)?;
    let said = edge.await_problem("h1", "SITE_CERTIFICATE")?;
    assert!(said.contains("filed.test.crt") && said.contains("key"), "{said}");
    assert_eq!(get(&good)?.status(), 200);
    fs::copy(&good, &second)?;
    assert!(
        edge.curl(HOSTS[0], &["-k", "https://unknown.test/"]).is_err(),
        "a name without a certificate gets another's"
    );
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn client_needs_a_certificate_and_cannot_borrow_another_sites_connection() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let backend = edge.backend(0, "staff")?;
    let [ann, eve] = ["ann", "eve"]
        .map(|name| edge.lab().add_certificate("h3", name, name).unwrap().with_extension("").display().to_string());
    edge.site(
        "staff.both.test",
        &format!("to = 'staff'\nclient_ca = '''{}'''", fs::read_to_string(format!("{ann}.crt"))?),
    )?;
    edge.site("open.both.test", "to = 'staff'")?;
    let ca =
        ["h1", "h2"].map(|host| edge.lab().add_certificate(host, "both", "*.both.test").unwrap().display().to_string());
    let get = |name: &str, more: &[&str]| {
        edge.curl(HOSTS[0], &[&["--cacert", &ca[0], &format!("https://{name}.both.test/")], more].concat())
    };
    let (open, _) = wait_for("the certificate", MAX_WAIT, || get("open", &["-H", "X-Client-Subject: CN=ann"]).ok())?;
    assert_eq!(open.echoed().header("x-client-subject"), "");
    let as_user = |user: &str| get("staff", &["--cert", &format!("{user}.crt"), "--key", &format!("{user}.key")]);
    assert_eq!(as_user(&ann)?.echoed().header("x-client-subject"), "CN=ann");
    let before = backend.requests();
    assert!(as_user(&eve).is_err() && get("staff", &[]).is_err());
    assert_eq!(get("open", &["-H", "Host: staff.both.test"])?.verdict(), (421, "misdirected"));
    assert_eq!(edge.ask("GET staff.both.test", &["X-Forwarded-Proto: https"])?.verdict(), (308, "https_only"));
    assert_eq!(backend.requests(), before);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn inner_name_resolves_and_every_proxy_has_the_same_authority() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let (_backend, name) = (edge.backend(1, "wiki")?, "wiki.site.overlay.internal");
    edge.site(name, "to = 'wiki'")?;
    let (client, url) = (&edge.overlay.containers[2], format!("https://{name}/"));
    let dns = edge.lab().host("h3")?.overlay_v4().to_string();
    let lookup =
        || run_in(&client.view, &["dig", "+short", &format!("@{dns}"), name]).ok().filter(|it| it.lines().count() == 2);
    let (addresses, _) = wait_for("the name", MAX_WAIT, lookup)?;
    let (authority, _) = wait_for("the authority", MAX_WAIT, || edge.ctl("proxy ca").ok())?;
    assert_eq!(authority.matches("BEGIN CERTIFICATE").count(), 1);
    let ca = edge.write("inner.crt", &authority)?;
    for address in addresses.lines() {
        let argv = ["curl", "-sS", "--noproxy", "*", "--cacert", &ca, "--connect-to", &format!("::{address}:"), &url];
        let (seen, _) = wait_for(address, MAX_WAIT, || run_in(&client.view, &argv).ok())?;
        assert!(seen.contains(&format!("X-Forwarded-For: {}\r\n", client.v4)), "{seen}");
    }
    assert_eq!(edge.ask(&format!("GET {name}"), &[])?.verdict(), (404, "no_site"));
    Ok(())
}
