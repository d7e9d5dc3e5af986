//! The trace of a request, live requests, logs, metrics and spans.

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_for;
use overlay_tests::sites::OUTSIDE;
use serde_json::Value;

use crate::sites::{edge, own_edge};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn trace_shows_the_certificate_the_rules_the_instance_and_the_packets() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let backend = edge.backend(2, "traced")?;
    let rules = "[[rule]]\nname = 'api'\npath = '/api'\n[[rule]]\nname = 'testers'\npath = '/api'\nheader.x-canary = '1'\nsources = '10.0.0.0/8'";
    edge.site("traced.test", &format!("to = 'traced'\n{rules}"))?;
    edge.certify("traced.test")?;
    let (said, _) =
        wait_for("the trace", MAX_WAIT, || edge.ctl(&format!("trace {OUTSIDE} https://traced.test/api/x")).ok())?;
    println!("{said}");
    for part in [
        "for traced.test, from files",
        "api wins",
        "testers",
        "x-canary",
        &format!("{} on h3", backend.id),
        "wireguard",
    ] {
        assert!(said.contains(part), "{part}: {said}");
    }
    for (more, part) in [
        (&["https://traced.test/api", "-H", "x-canary: 1"][..], "403 source_denied"),
        (&["http://nowhere.test/"], "404 no_site"),
    ] {
        let output = edge.lab().ctl("h1", &[&["trace", OUTSIDE], more].concat())?;
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stdout).contains(part), "{output:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn requests_show_in_tap_top_the_log_the_metrics_and_spans_without_their_secrets() -> Result<()> {
    let Some(edge) = own_edge("se") else { return Ok(()) };
    let (backend, collector) = (edge.backend(1, "web")?, edge.backend(2, "collector")?);
    edge.ctl(&format!("proxy set edge --set access_log=true --set otlp=http://{}/v1/traces", collector.address))?;
    edge.site("web.test", "to = 'web'")?;
    let (trace, h1) = ("4bf92f3577b34da6a3ce929d0e0e4736", edge.lab().host("h1")?);
    let headers =
        [&format!("traceparent: 00-{trace}-00f067aa0ba902b7-01"), "Authorization: Bearer secret", "Cookie: a=secret"];
    let ctl = edge.lab().program(h1, "overlayctl");
    let tap = edge.spawn(h1.view(), &[&ctl, "tap", "web.test", "--count", "1"])?;
    let top = edge.spawn(h1.view(), &[&ctl, "top", "--interval", "1s"])?;
    let are_shown = || {
        edge.ask("GET web.test/cart?token=secret", &headers).ok()?;
        (tap.logged().ends_with('\n') && top.logged().contains("web.test")).then_some(())
    };
    wait_for("tap and top to show a request", MAX_WAIT, are_shown)?;
    assert!(
        tap.logged().contains(&format!("{OUTSIDE} GET http://web.test/cart 200")) && tap.logged().contains(&backend.id),
        "{}",
        tap.logged()
    );

    let parent = backend.last().header("traceparent").to_owned();
    assert!(parent.starts_with(&format!("00-{trace}-")) && !parent.contains("00f067aa0ba902b7"), "{parent}");
    let (spans, _) = wait_for("the spans", MAX_WAIT, || serde_json::from_slice::<Value>(&collector.last().body).ok())?;
    let spans = spans["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap();
    assert!(
        spans.iter().any(|span| span["traceId"] == trace && span["parentSpanId"] == "00f067aa0ba902b7"),
        "{spans:?}"
    );

    let logged = edge.proxies[0].logged();
    let line: Value = serde_json::from_str(logged.lines().find(|line| line.contains("/cart")).unwrap())?;
    assert_eq!(
        [&line["client"], &line["site"], &line["service"], &line["trace_id"]],
        [OUTSIDE, "web.test", "web", trace]
    );
    assert!(![logged, tap.logged(), format!("{spans:?}")].concat().contains("secret"));

    edge.ask("GET a-scanners-name.test", &[])?;
    let is_counted = |parts: &[&str], count| {
        wait_for(parts[0], MAX_WAIT, || edge.metric("h1", parts).ok().filter(|it| *it == count))
    };
    is_counted(
        &["overlay_proxy_requests_total", "site=\"web.test\"", "service=\"web\"", "2xx"],
        backend.requests() as f64,
    )?;
    is_counted(&["overlay_proxy_wait_seconds_count", "web.test"], backend.requests() as f64)?;
    wait_for("the refusal to be counted", MAX_WAIT, || {
        edge.metric("h1", &["overlay_proxy_answers", "no_site"]).ok().filter(|it| *it > 0.0)
    })?;
    assert_eq!(edge.metric("h1", &["scanners"])?, 0.0);
    assert!(edge.lab().status("h3")?.sites.is_some_and(|it| it.sites.iter().any(|site| site.name == "web.test")));

    // The collector ends before the proxy, which may still have spans for it.
    edge.lab().expect_problems(&["PROXY_FAULT"]);
    Ok(())
}
