//! The rule that takes a request, and what it does to the request and its answer.

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{wait_for, workspace};
use overlay_tests::sites::{HOSTS, OUTSIDE, PUBLIC, connect};

use crate::sites::{edge, own_edge};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn request_reaches_a_container_on_another_host_which_learns_the_client() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let backend = edge.backend(2, "far")?;
    assert_eq!(edge.ask("GET far.test", &[])?.verdict(), (404, "no_site"));
    edge.ctl("site add far.test --to far")?;
    edge.apply("")?;
    for (address, client) in
        [(HOSTS[0], OUTSIDE), (HOSTS[1], OUTSIDE), ("2001:db8:0:1::41", "2001:db8:0:1::64"), (PUBLIC, OUTSIDE)]
    {
        let (mut wire, _) = wait_for(address, MAX_WAIT, || connect(&edge.outside, address, 80).ok())?;
        let answer =
            wire.ask("GET FAR.test:80/cart?x=1", &["X-Forwarded-For: 198.51.100.1", "Forwarded: for=198.51.100.1"])?;
        assert_eq!((answer.verdict(), answer.header("x-instance")), ((200, ""), backend.id.as_str()), "{address}");
        let seen = answer.echoed();
        assert_eq!(
            (seen.target(), seen.headers("x-forwarded-for"), seen.header("x-forwarded-proto")),
            ("/cart?x=1", vec![client], "http")
        );
        assert!(!seen.head.contains("198.51.100.1"), "{}", seen.head);
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn text_is_compressed_and_event_streams_are_not() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let (backend, page) = (edge.backend(0, "wordy")?, "all work and no play\n".repeat(20_000));
    backend.say(page.clone());
    edge.site("wordy.test", "to = 'wordy'\ncompress = true")?;
    let text = "X-Answer: Content-Type: text/html";
    let unpacked = edge.curl(HOSTS[0], &["--compressed", "-H", text, "http://wordy.test/"])?;
    assert!(unpacked.header("content-encoding") == "gzip" && unpacked.body == page.as_bytes(), "{}", unpacked.head);
    assert!(edge.ask("GET wordy.test", &["Accept-Encoding: gzip", text])?.body.len() < page.len() / 20);
    for headers in [
        &[text][..],
        &["Accept-Encoding: gzip;q=0", text],
        &["Accept-Encoding: gzip", "X-Answer: Content-Type: text/event-stream"],
    ] {
        assert!(edge.ask("GET wordy.test", headers)?.body == page.as_bytes(), "{headers:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn bad_site_is_refused_with_its_cause_and_a_trial_ends_unless_confirmed() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let _backend = edge.backend(0, "tried")?;
    edge.site("tried.test", "to = 'tried'")?;
    let file = edge.write(
        "bad.toml",
        "[site.'tried.test']\nredirect.path = '/'\n[[site.'other.test'.rule]]\nregex = '('\nto = 'tried'\n",
    )?;
    let refusal = format!("{:#}", edge.ctl(&format!("site apply {file}")).unwrap_err());
    assert!(refusal.contains("other.test") && refusal.contains("rule 1.regex"), "{refusal}");
    edge.apply("")?;
    assert_eq!(edge.ask("GET tried.test", &[])?.status(), 200);

    let lock_out = "site set tried.test --set sources=198.51.100.0/24 --confirm";
    edge.ctl(&format!("{lock_out} 10m"))?;
    edge.await_verdict("GET tried.test", (403, "source_denied"))?;
    edge.ctl("site rollback")?;
    edge.await_verdict("GET tried.test", (200, ""))?;
    edge.ctl(&format!("{lock_out} 2s"))?;
    wait_for("the trial to end", MAX_WAIT, || {
        (!edge.show("h1", "tried.test").ok()?.text.contains("sources")).then_some(())
    })?;
    edge.await_verdict("GET tried.test", (200, ""))?;
    edge.ctl(&format!("{lock_out} 10m"))?;
    edge.ctl("site confirm")?;
    let kept = edge.show("h1", "tried.test")?;
    assert!(kept.info.trial_until.is_none() && kept.text.contains("sources"), "{kept:?}");
    edge.ctl("site rm tried.test")?;
    edge.await_verdict("GET tried.test", (404, "no_site"))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn example_file_is_applied_and_exported_alike() -> Result<()> {
    let Some(edge) = own_edge("sx") else { return Ok(()) };
    edge.lab().expect_problems(&crate::sites::LEFT_BEHIND);
    edge.ctl(&format!("site apply {}", workspace().join("examples/sites.toml").display()))?;
    edge.await_verdict("GET www.example.com/a", (301, "redirect"))?;
    assert_eq!(edge.ask("GET shop.example.com/admin", &[])?.verdict(), (503, "auth_unavailable"));
    let exported = edge.ctl("site export")?;
    edge.ctl("site rm shop.example.com")?;
    edge.ctl("site add extra.test --to extra")?;
    edge.ctl(&format!("site apply --prune {}", edge.write("exported.toml", &exported)?))?;
    assert_eq!(edge.ctl("site export")?, exported);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn mirror_gets_copies_and_the_affinity_cookie_holds_on_both_hosts() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let _instances = [edge.backend(0, "carts")?, edge.backend(1, "carts")?];
    let shadow = edge.backend(1, "carts-next")?;
    edge.site("carts.test", "to = 'carts'\naffinity = 'cart'\nmirror.to = 'carts-next'")?;

    let first = edge.ask("GET carts.test", &[])?;
    wait_for("the copy", MAX_WAIT, || (shadow.requests() > 0).then_some(()))?;

    let cookie = format!("Cookie: {}", first.header("set-cookie").split(';').next().unwrap());
    for host in HOSTS[..2].repeat(5) {
        let response = connect(&edge.outside, host, 80)?.ask("GET carts.test", &[&cookie])?;
        assert_eq!(response.header("x-instance"), first.header("x-instance"));
        assert_eq!(response.header("set-cookie"), "");
    }
    Ok(())
}
