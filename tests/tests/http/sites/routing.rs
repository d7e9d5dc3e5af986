//! The rule that takes a request, and what it does to the request and its answer.

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{wait_for, workspace};
use overlay_tests::sites::{HOSTS, Message, OUTSIDE, PUBLIC, connect};
use std::collections::BTreeSet;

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
fn most_specific_rule_wins() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let _backend = edge.backend(0, "ruled")?;
    let rules = [
        ("prefix", "path = '/api'"),
        ("longer", "path = '/api/v2'"),
        ("exact", "exact = '/api/v2/ping'"),
        ("method", "path = '/api'\nmethod = 'DELETE'"),
        ("header", "path = '/api'\nheader.x-canary = '1'"),
        ("query", "path = '/api'\nquery.beta = { regex = 'y.*' }"),
        ("regex", "regex = '/items/[0-9]+'"),
    ];
    let rules = rules
        .map(|(name, matches)| format!("[[rule]]\n{matches}\nto = 'ruled'\nresponse_headers.set.x-rule = '{name}'\n"));
    edge.site("ruled.test", &rules.concat())?;
    edge.site("*.ruled.test", "to = 'ruled'\nresponse_headers.set.x-rule = 'wildcard'")?;
    for (line, headers, rule) in [
        ("GET ruled.test/api", &[][..], "prefix"),
        ("GET ruled.test/api/v2/x", &["X-Canary: 1"], "longer"),
        ("GET ruled.test/api/v2/ping", &[], "exact"),
        ("DELETE ruled.test/api/x", &["X-Canary: 1"], "method"),
        ("GET ruled.test/api?beta=yes", &["X-Canary: 1"], "header"),
        ("GET ruled.test/api?a=1&beta=yes", &[], "query"),
        ("GET ruled.test/items/12", &[], "regex"),
        ("GET a.b.ruled.test/api", &[], "wildcard"),
    ] {
        assert_eq!(edge.ask(line, headers)?.header("x-rule"), rule, "{line}");
    }
    for path in ["apis", "items/12/x", ""] {
        assert_eq!(edge.ask(&format!("GET ruled.test/{path}"), &[])?.verdict(), (404, "no_rule"), "{path}");
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn weights_split_the_requests_and_a_cookie_keeps_its_instance_on_every_proxy() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let (stable, canary) = ([edge.backend(0, "stable")?, edge.backend(1, "stable")?], edge.backend(0, "canary")?);
    edge.site("split.test", "to = { stable = 80, canary = 20 }\n[[rule]]\npath = '/cart'\naffinity = 'seat'")?;
    let mut wire = edge.connect()?;
    (0..500).try_for_each(|_| wire.ask("GET split.test", &[]).map(drop))?;
    // Six standard deviations.
    assert!(
        (46..=154).contains(&canary.requests()) && stable.iter().all(|it| it.requests() > 100),
        "{}",
        canary.requests()
    );
    let first = wire.ask("GET split.test/cart", &[])?;
    let cookie = format!("Cookie: a=b; {}", first.header("set-cookie").split(';').next().unwrap());
    let ask = |n: usize| connect(&edge.outside, HOSTS[n % 2], 80)?.ask("GET split.test/cart", &[&cookie]);
    let instances: BTreeSet<String> = (0..20).map(|n| ask(n).unwrap().header("x-instance").to_owned()).collect();
    assert_eq!(instances, [first.header("x-instance").to_owned()].into());
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn filters_redirect_rewrite_change_headers_mirror_and_answer_preflights() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let (backend, mirror) = (edge.backend(0, "filtered")?, edge.backend(1, "shadow")?);
    edge.site(
        "filters.test",
        "to = 'filtered'
        [[rule]]\npath = '/old'\nredirect = { host = 'new.test', prefix = '/new', status = 301 }
        [[rule]]\npath = '/v1'\nrewrite = { prefix = '/', host = 'inner.test' }
        request_headers = { set.x-a = 'set', add.x-b = 'added', remove = ['x-c'] }\nresponse_headers.remove = ['x-instance']
        [[rule]]\nregex = '/u/([a-z]+)'\nrewrite.path = '/users/$1/home'
        [[rule]]\npath = '/copied'\nmirror.to = 'shadow'
        [[rule]]\npath = '/shared'\ncors = { origins = ['https://*.example.com'], methods = ['PUT'] }",
    )?;
    let moved = edge.ask("GET filters.test/old/a?b=c", &[])?;
    assert_eq!((moved.verdict(), moved.header("location")), ((301, "redirect"), "http://new.test/new/a?b=c"));
    let answer = edge.ask("GET filters.test/v1/a?b", &["X-A: own", "X-B: own", "X-C: own"])?;
    let seen = answer.echoed();
    assert_eq!(
        (seen.target(), seen.headers("host"), seen.header("x-forwarded-host")),
        ("/a?b", vec!["inner.test"], "filters.test")
    );
    assert_eq!(["x-a", "x-b", "x-c"].map(|name| seen.headers(name)), [vec!["set"], vec!["own", "added"], vec![]]);
    assert_eq!(answer.header("x-instance"), "");
    assert_eq!(edge.ask("GET filters.test/u/ann", &[])?.echoed().target(), "/users/ann/home");

    mirror.behave("hold");
    let answer =
        edge.connect()?.send("POST /copied HTTP/1.1\r\nHost: filters.test\r\nContent-Length: 4\r\n\r\nbody")?;
    assert_eq!(answer.header("x-instance"), backend.id);
    wait_for("the copy", MAX_WAIT, || (mirror.last().body == b"body").then_some(()))?;

    let preflight = |origin: &str| {
        edge.ask("OPTIONS filters.test/shared", &[&format!("Origin: {origin}"), "Access-Control-Request-Method: PUT"])
    };
    let allowed = preflight("https://app.example.com")?;
    assert_eq!(
        (allowed.verdict(), allowed.header("access-control-allow-origin")),
        ((204, "preflight"), "https://app.example.com")
    );
    assert_eq!(preflight("https://example.com.other.test")?.header("access-control-allow-origin"), "");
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
fn cache_keeps_only_what_may_be_shared_and_each_site_its_own() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let backend = edge.backend(0, "cached")?;
    edge.site("*.cached.test", "to = 'cached'\n[[rule]]\npath = '/kept'\ncache = true")?;
    let mut wire = edge.connect()?;
    let mut reaches = |line: &str, headers: &[&str]| {
        let before = backend.requests();
        let answer: Message = wire.ask(line, headers).unwrap();
        assert_eq!(answer.status(), 200);
        backend.requests() > before
    };
    let fresh = "X-Answer: Cache-Control: max-age=600";
    assert_eq!([(); 2].map(|()| reaches("GET a.cached.test/kept", &[fresh])), [true, false]);
    assert!(reaches("GET b.cached.test/kept", &[fresh]) && reaches("GET a.cached.test/kept?other", &[fresh]));
    assert!(reaches("POST a.cached.test/kept", &[]) && reaches("GET a.cached.test/kept", &[fresh]));
    for (line, headers) in [
        ("GET a.cached.test/other", &[fresh][..]),
        ("GET a.cached.test/kept/private", &["X-Answer: Cache-Control: private, max-age=600"]),
        (
            "GET a.cached.test/kept/user",
            &["X-Answer: Cache-Control: max-age=600, must-revalidate", "Authorization: Bearer x"],
        ),
        ("GET a.cached.test/kept/cookie", &[fresh, "X-Answer: Set-Cookie: session=1"]),
    ] {
        assert!(reaches(line, headers) && reaches(line, headers), "{line}");
    }
    let mut varying =
        |language| reaches("GET a.cached.test/kept/vary", &[fresh, "X-Answer: Vary: Accept-Language", language]);
    assert_eq!(
        ["Accept-Language: de", "Accept-Language: en", "Accept-Language: en"].map(&mut varying),
        [true, true, false]
    );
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
