//! The metrics of a Gateway's proxy. `docs/reference/gateway.md` explains each.

use std::sync::atomic::Ordering::Relaxed;

use overlay_control::api::WAIT_BOUNDS_MS;
use overlay_monitoring::Page;

use crate::clock::now_ms;
use crate::observe::RouteTotals;
use crate::shared::Shared;

/// The silence after which the controller counts as lost. It sends an update at least every two seconds.
const MAX_SILENCE_MS: u64 = 10_000;
const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

pub(super) fn page(shared: &Shared) -> Page {
    let mut page = Page::default();
    add_requests(&mut page, &shared.observers.routes.totals());

    let mut events = page.counter("overlay_gateway_events_total", "Retries, ejections and other events.");
    for (event, count) in shared.observers.metrics.event_totals() {
        events.sample(&[("event", &event)], count);
    }

    let mut refused = page.counter("overlay_gateway_refused_connections_total", "Connections refused at a limit.");
    for (limit, count) in shared.clients.refusals.totals() {
        refused.sample(&[("limit", limit.name())], count);
    }
    page.gauge("overlay_gateway_connections", "Open connections of clients.")
        .sample(&[], shared.clients.connections.load(Relaxed));

    let is_connected = now_ms() < shared.updated_ms.load(Relaxed) + MAX_SILENCE_MS;
    page.gauge("overlay_gateway_proxy_connected", "1 while a controller sends updates.")
        .sample(&[], u8::from(is_connected));
    page
}

fn add_requests(page: &mut Page, routes: &[RouteTotals]) {
    let mut requests = page.counter("overlay_gateway_requests_total", "Requests by the class of their status.");
    for route in routes {
        for (class, count) in STATUS_CLASSES.into_iter().zip(route.counts.statuses) {
            requests.sample(&labels(route, &[("status", class)]), count);
        }
    }

    let bounds = WAIT_BOUNDS_MS.map(|ms| ms as f64 / 1e3);
    let mut latencies = page.histogram("overlay_gateway_wait_seconds", "The time to the first byte of a response.");
    for route in routes {
        latencies.buckets(&labels(route, &[]), &bounds, &route.counts.waits, route.counts.wait_us as f64 / 1e6);
    }

    let mut bytes = page.counter("overlay_gateway_sent_bytes_total", "The bodies of responses.");
    for route in routes {
        bytes.sample(&labels(route, &[]), route.counts.sent_bytes);
    }

    let mut answers = page.counter("overlay_gateway_answers_total", "The proxy's own answers.");
    for route in routes {
        for (reason, count) in &route.counts.reasons {
            answers.sample(&labels(route, &[("reason", reason)]), count);
        }
    }
}

/// Prometheus uses `namespace` for that of the proxy's pod.
fn labels<'a>(route: &'a RouteTotals, more: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    let own = [("kind", &*route.kind), ("route_namespace", &*route.namespace), ("route", &*route.name)];
    [&own, more].concat()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::testing::{Kind, OK, Proxy, serve};

    const SHOP: &str = r#"kind="Ingress",route_namespace="a",route="shop""#;

    #[track_caller]
    fn assert_has(proxy: &Proxy, sample: &str) {
        let text = page(proxy.shared).into_text();
        assert!(text.contains(&format!("\noverlay_gateway_{sample}\n")), "{sample}:\n{text}");
    }

    #[tokio::test(start_paused = true)]
    async fn counters_of_an_ingress_outlast_reports_and_changes_and_end_with_it() {
        let (mut proxy, _backend) = serve(Kind::Gateway, "name = 'Ingress a/shop path /'");
        assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);
        proxy.shared.observers.metrics.take();
        proxy.define("web", "name = 'Ingress a/shop path /a b'\nto = 'web'\nsources = ['192.0.2.255/32']");
        proxy.request("GET web", &[]).await;
        proxy.request("GET made-up.test", &[]).await;

        assert_has(&proxy, &format!(r#"requests_total{{{SHOP},status="2xx"}} 1"#));
        assert_has(&proxy, &format!(r#"requests_total{{{SHOP},status="5xx"}} 0"#));
        assert_has(&proxy, &format!(r#"answers_total{{{SHOP},reason="source_denied"}} 1"#));
        assert_has(&proxy, &format!("wait_seconds_count{{{SHOP}}} 2"));
        assert_has(&proxy, r#"answers_total{kind="",route_namespace="",route="",reason="no_site"} 1"#);

        proxy.define("web", "name = 'HTTPRoute a/new rule 1'\nto = 'web'");
        assert!(!page(proxy.shared).into_text().contains("shop"));
    }

    #[tokio::test(start_paused = true)]
    async fn refused_connections_are_counted_under_their_limit() {
        let (mut proxy, _backend) = serve(Kind::Gateway, "");
        proxy.configure("max_client_connections = 16");
        let _held: Vec<_> = (0..18).map(|_| proxy.connect()).collect();
        proxy.shared.observers.metrics.take();
        proxy.connect();

        assert_has(&proxy, r#"refused_connections_total{limit="max_client_connections"} 3"#);
        assert_has(&proxy, r#"refused_connections_total{limit="max_connections"} 0"#);
        assert_has(&proxy, r#"events_total{event="connection_refused"} 3"#);

        let unlogged = proxy.shared.clients.refusals.take_unlogged();
        assert_eq!(unlogged.iter().map(|refused| refused.count).collect::<Vec<_>>(), [3]);
        assert!(proxy.shared.clients.refusals.take_unlogged().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_controller_counts_as_lost() {
        let (mut proxy, _backend) = serve(Kind::Gateway, "");
        tokio::time::sleep(Duration::from_millis(MAX_SILENCE_MS + 1)).await;
        assert_has(&proxy, "proxy_connected 0");
        proxy.apply();
        assert_has(&proxy, "proxy_connected 1");
    }

    #[tokio::test(start_paused = true)]
    async fn manual_lists_every_metric() {
        let manual = include_str!("../../../docs/reference/gateway.md");
        let text = page(Proxy::start(Kind::Gateway).shared).into_text();
        for (name, kind) in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')) {
            assert!(manual.contains(&format!("| `{name}` | {kind} |")), "{name}");
        }
    }
}
