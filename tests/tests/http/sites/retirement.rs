//! The removal of a proxy's hosts: only an issuer's word keeps the keys that they have had.

use anyhow::Result;
use overlay_control::api::call;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, wait_for};
use overlay_tests::{Certified, can_use, lab_name};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn retired_host_leaves_the_authority_and_any_other_removal_replaces_it() -> Result<()> {
    if !can_use("retirement", &[]) {
        return Ok(());
    }
    let cluster = Certified::cluster(&lab_name("sre"), Binaries::for_tests()?, 3)?;
    let lab = &cluster.lab;
    lab.expect_problems(&["SITE_UNSERVED", "SITE_KEYS_REPLACED", "PROXY_DOWN"]);
    let warnings_of = |host: &str, words: &str| -> Result<String> {
        let output = lab.ctl(host, &words.split(' ').collect::<Vec<_>>())?;
        assert!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stderr)?)
    };
    let authority = || lab.ctl_ok("h1", &["proxy", "ca"]).ok();
    let authority_after =
        |old: &str| wait_for("a new authority", MAX_WAIT, || authority().filter(|new| !new.contains(old)));
    let proxy_on = |host: &str| lab.control(host).ok()?.call(call::site::List).ok()?.proxies.pop();
    let h2 = cluster.status("h2")?.host.id.to_string();
    let h3 = cluster.status("h3")?.host.id;

    warnings_of("h1", "proxy add edge --hosts h2")?;
    warnings_of("h1", "site add wiki.site.overlay.internal --to wiki")?;
    let _on_h2 = lab.start_proxy("h2", &[])?;
    let (first, _) = wait_for("the authority", MAX_WAIT, authority)?;
    assert!(cluster.refused("h2", &["leave", "--retire"])?.1.contains("no other running host"));

    warnings_of("h1", "proxy set edge --hosts h1,h2")?;
    let _on_h1 = lab.start_proxy("h1", &[])?;
    wait_for("h1 to have the key", MAX_WAIT, || proxy_on("h2").filter(|proxy| proxy.sole_key_holders.is_empty()))?;
    let keys = lab.host("h2")?.path("/var/lib/overlay-proxy/proxy-edge");
    assert!(warnings_of("h2", "leave")?.contains("replaces its inner authority"));
    assert!(keys.exists());
    wait_for("standby", MAX_WAIT, || lab.ctl_ok("h2", &["leave", "--retire"]).ok())?;
    assert!(!keys.exists());

    cluster.refused("h3", &["node", "forget", "h2", "--retired"])?;
    warnings_of("h1", "node forget h2 --retired")?;
    // Once the proxy reports h3, it has seen the revocation too.
    warnings_of("h1", "proxy set edge --hosts h1,h3")?;
    wait_for("h3 to count", MAX_WAIT, || proxy_on("h1").filter(|proxy| proxy.key_holders.contains(&h3)))?;
    let shows_replacement = || lab.status("h1").ok()?.fallbacks.into_iter().find(|it| it.code == "SITE_KEYS_REPLACED");
    assert_eq!(shows_replacement(), None);
    assert_eq!(authority().as_ref(), Some(&first));

    // The retired host's disk turns out to be stolen.
    assert!(warnings_of("h1", &format!("cert revoke {h2}"))?.contains("replaces its inner authority"));
    let (second, _) = authority_after(&first)?;
    assert!(wait_for("status to show it", MAX_WAIT, shows_replacement)?.0.why.contains(&h2));
    assert!(cluster.refused("h1", &["node", "forget", &h2, "--retired"])?.1.contains("revoked already"));

    // Neither taking a host out of the proxy nor its own word helps it.
    warnings_of("h1", "proxy set edge --hosts h1")?;
    warnings_of("h3", "leave --retire")?;
    assert!(warnings_of("h1", "node forget h3")?.contains("replaces its inner authority"));
    authority_after(&second)?;
    Ok(())
}
