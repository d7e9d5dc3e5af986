//! The files that people bring from another proxy.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{run, wait_for};
use overlay_tests::can_use;
use overlay_tests::sites::HOSTS;
use serde_json::json;

use crate::sites::own_edge;

const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../proxy/src/certificates/tests/fixtures");
/// Both have the password "a".
const USERS: &str = "# staff\r\nann:{SHA}hvfkN/qlp/zhXR3cuerq6jd2Z7g=\r\nbob:$apr1$s1avf6ge$pF4A6tPX5Ly7Rxm1k/ltq/\r\n";

/// Runs the command in a piece of advice.
fn follow(advice: &str) -> Result<String> {
    run(Command::new("sh").args(["-ec", advice.split('`').nth(1).context("there is no command")?]))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn passwords_certificates_and_authorities_load_or_the_advice_converts_them() -> Result<()> {
    if !can_use("imports", &[("command -v jq", "jq")]) {
        return Ok(());
    }
    let Some(edge) = own_edge("sim") else { return Ok(()) };
    let lab = edge.lab();
    lab.expect_problems(&["SITE_CERTIFICATE"]);
    let _backend = edge.backend(0, "shop")?;

    let users = edge.write(".htpasswd", USERS)?;
    assert!(edge.ctl(&format!("site add shop.test --to shop --set basic_auth=@{users}"))?.contains("for ann, bob"));
    assert!(!edge.ctl("site set shop.test --set compress=true")?.contains("bcrypt"));

    let pair = format!("{SAMPLES}/keytool-p384.pem");
    let text = fs::read_to_string(&pair)?;
    let (key, chain) = text.split_at(text.find("-----BEGIN CERTIFICATE").context("no certificate")?);
    let entry = json!({ "certificate": STANDARD.encode(chain), "key": STANDARD.encode(key) });
    let store = json!({ "unused": { "Certificates": null }, "le": { "Certificates": [entry] } });
    let path = lab.certificates("h1")?.join("acme.json");
    fs::write(&path, store.to_string())?;

    let find = || lab.status("h1").ok()?.problems.into_iter().find(|problem| problem.why.contains("Traefik"));
    let advice = wait_for("the advice", MAX_WAIT, find)?.0.next;
    let path_on_host = advice.split(['\'', ' ', '`']).find(|word| word.ends_with("acme.json")).context("no path")?;
    follow(&advice.replace(path_on_host, &path.to_string_lossy()))?;

    // The sample's dates need not fit this machine's clock.
    let status = |login| Some(edge.curl(HOSTS[0], &["-k", "-u", login, "https://shop.test/"]).ok()?.status());
    wait_for("the site", MAX_WAIT, || status("bob:a").filter(|status| *status == 200))?;
    assert_eq!(["ann:a", "bob:b", "eve:a"].map(status), [200, 401, 401].map(Some));

    edge.ctl(&format!("site set shop.test --set client_ca=@{SAMPLES}/rsa.der"))?;
    let bundle = edge.directory().join("ann's.p7b");
    fs::copy(format!("{SAMPLES}/chain.p7b"), &bundle)?;
    let setting = format!("client_ca=@{}", bundle.display());
    follow(&String::from_utf8(lab.ctl("h1", &["site", "set", "shop.test", "--set", &setting])?.stderr)?)?;
    edge.ctl(&format!("site set shop.test --set {setting}.pem")).map(drop)
}
