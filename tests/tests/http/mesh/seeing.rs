//! Live requests, metrics, spans and the trace of a request.

use anyhow::{Context as _, Result};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_for;
use overlay_tests::mesh::{HOSTS, call};
use overlay_tests::sites::{Backend, metric};
use serde_json::Value;

use crate::mesh::{DENIED, PASSED, mesh};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn each_pair_shows_in_tap_top_and_the_metrics_of_both_hosts() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, _], [server, _]] = &mesh.containers;
    let ([to, _], backend) = (mesh.service("watched")?, mesh.backend(server, "watched")?);
    mesh.route("watched", "")?;
    mesh.own_policy(
        &HOSTS,
        &format!("allow tcp/{} from any to service:watched http GET name readers", backend.address.port()),
    )?;
    let (tap, top) = (mesh.spawn_ctl("h1", "tap --service watched")?, mesh.spawn_ctl("h1", "top --interval 1s")?);
    let refusals = mesh.spawn_ctl("h2", "tap --mesh --errors --json")?;
    let mut wire = call(&client.view, to)?;
    let has_line = |text: String, parts: &[&str]| text.lines().any(|line| parts.iter().all(|part| line.contains(part)));
    let are_shown = || {
        assert_eq!(wire.ask("GET watched/cart?token=secret", &[]).unwrap().verdict(), PASSED);
        assert_eq!(wire.ask("PUT watched/cart", &[]).unwrap().verdict(), DENIED);
        let is_tapped = has_line(tap.logged(), &["h1c1", "GET", "/cart", "200", &backend.id]);
        let is_explained = has_line(refusals.logged(), &["refused_by", "readers"]);
        (is_tapped && is_explained && has_line(top.logged(), &["h1c1", "watched"])).then_some(())
    };
    let waited = wait_for("tap and top to show the requests", MAX_WAIT, are_shown);
    waited.with_context(|| [&tap, &top, &refusals].map(|it| format!("{:.1500}\n", it.logged())).concat())?;
    assert!(!tap.logged().contains("secret"));
    let flows = mesh.spawn_ctl("h1", "flow watch --since 1m")?;
    wait_for("the call to be shown", MAX_WAIT, || flows.logged().contains("readers").then_some(()))?;
    assert!(!flows.logged().contains("mesh's proxy"), "{}", flows.logged());

    let count = backend.requests() as f64;
    for (host, parts, wanted) in [
        ("h1", ["overlay_mesh_requests_total", "side=\"client\"", "client=\"h1c1\"", "2xx"], count),
        ("h1", ["overlay_mesh_requests_total", "side=\"client\"", "client=\"h1c1\"", "4xx"], count),
        ("h1", ["overlay_mesh_wait_seconds_count", "side=\"client\"", "client=\"h1c1\"", ""], 2.0 * count),
        ("h2", ["overlay_mesh_requests_total", "side=\"server\"", "", "2xx"], count),
        ("h2", ["overlay_mesh_answers_total", "side=\"server\"", "", "request_denied"], count),
    ] {
        let counted = || metric(&mesh.lab, host, &[&parts[..], &["service=\"watched\""]].concat());
        let waited = wait_for(&format!("{wanted} of {parts:?} on {host}"), MAX_WAIT, || {
            counted().ok().filter(|it| *it == wanted)
        });
        waited.with_context(|| format!("it has {:?}", counted()))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn spans_of_both_hosts_continue_the_trace_of_the_caller() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, _], [server, other]] = &mesh.containers;
    let ([to, _], backend) = (mesh.service("spanned")?, mesh.backend(server, "spanned")?);
    let collector = Backend::start(other.view.namespace(), (other.v4, 0).into(), "collector".into())?;
    collector.kept();
    mesh.own_policy(&HOSTS, &format!("allow tcp/{} from any to service:spanned http GET", backend.address.port()))?;
    mesh.ctl("h1", &format!("mesh set --set otlp=http://{}/v1/traces --set sample_percent=0", collector.address))?;
    mesh.route("spanned", "")?;
    let (trace, caller) = ("4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7");
    let answer = call(&client.view, to)?.ask("GET spanned", &[&format!("traceparent: 00-{trace}-{caller}-01")])?;
    let child_of = |parent: &str| {
        let find = || {
            let batches = collector.kept().into_iter().filter_map(|it| serde_json::from_slice::<Value>(&it.body).ok());
            let spans = batches.filter_map(|it| it["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().cloned());
            spans.flatten().find(|span| span["traceId"] == trace && span["parentSpanId"] == parent)
        };
        wait_for(&format!("a child of the span {parent}"), MAX_WAIT, find).map(|(span, _)| span)
    };
    let outbound = child_of(caller)?;
    let inbound = child_of(outbound["spanId"].as_str().unwrap())?;
    // OTLP's kinds for a client and a server.
    assert_eq!([&outbound["kind"], &inbound["kind"]], [3, 2]);
    assert_eq!(answer.echoed().header("traceparent"), format!("00-{trace}-{}-01", inbound["spanId"].as_str().unwrap()));
    mesh.ctl("h1", "mesh set --unset otlp")?;
    mesh.apply("")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn trace_follows_a_request_through_both_hosts() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    mesh.service("traced").and(mesh.service("traced-next"))?;
    let server = &mesh.containers[1][0];
    let (_stable, next) = (mesh.backend(server, "traced")?, mesh.backend(server, "traced-next")?);
    mesh.route("traced", "[[rule]]\nname = 'testers'\nheader.x-canary = '1'\nto = 'traced-next'")?;
    mesh.own_policy(
        &HOSTS,
        &format!("allow tcp/{} from role=web to service:traced-next http GET /items name readers", next.address.port()),
    )?;
    for (method, is_allowed, verdict) in [("GET", true, "wireguard"), ("DELETE", false, "request_denied")] {
        let output =
            mesh.lab.ctl("h1", &["trace", "h1c1", "http://traced/items/1", "-X", method, "-H", "x-canary: 1"])?;
        let said = String::from_utf8_lossy(&output.stdout);
        println!("{said}");
        assert_eq!(output.status.success(), is_allowed, "{output:?}");
        for part in ["testers", &next.id, "h2", "readers", verdict] {
            assert!(said.contains(part), "{part}: {said}");
        }
    }
    Ok(())
}
