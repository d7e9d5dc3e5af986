//! Certificates from files, of clients, and for inner and hidden names.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{run_in, wait_for};
use overlay_tests::sites::{HOSTS, OUTSIDE, start_pebble};
use std::fs;

use crate::sites::{await_success, edge, own_edge};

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

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn hidden_site_passes_the_http_challenge_and_stays_closed_to_the_authority() -> Result<()> {
    const NAME: &str = "nas.example.com";
    let Some(edge) = own_edge("hc") else { return Ok(()) };
    let _backend = edge.backend(0, "nas")?;
    let (pebble, root) = start_pebble(&edge, &[NAME.to_owned()])?;
    edge.ctl(&format!(
        "proxy set edge --set acme.directory=https://{OUTSIDE}:14000/dir --set acme.ca=@{} --set acme.profile=long",
        edge.directory().join("pebble.crt").display()
    ))?;

    let said = edge.ctl(&format!("site add {NAME} --to nas --set visitors=198.51.100.0/24"))?;
    assert!(said.contains(&format!("puts the name {NAME} into public logs")), "{said}");
    let is_issued = || pebble.logged().contains("Issued certificate").then_some(());
    wait_for("the certificate", MAX_WAIT, is_issued).with_context(|| pebble.logged())?;
    edge.await_verdict(&format!("GET {NAME}"), (404, "no_site"))?;

    edge.ctl(&format!("site set {NAME} --set visitors={OUTSIDE}/32"))?;
    await_success("the visitor's request", || {
        let response = edge.curl(HOSTS[0], &["--cacert", &root, &format!("https://{NAME}/")])?;
        ensure!(response.status() == 200, "{}", response.head);
        Ok(())
    })
}
