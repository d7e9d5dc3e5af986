//! The metrics of this host's proxies: the one for sites, and the mesh's.

use std::collections::BTreeMap;

use overlay_control::api::{MeshRunState, MeshStats, SiteStats, WAIT_BOUNDS_MS};
use overlay_director::coordinator::ProxyKind;

use crate::health::metrics::{Metric, MetricsSnapshot};
use crate::mesh::MeshState;
use crate::sites::SiteState;
use crate::state::coordinator::SharedCoordinator;

/// The classes of statuses.
const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

pub(crate) fn put(page: &mut MetricsSnapshot, state: &SiteState, coordinator: &SharedCoordinator) {
    if state.tables.borrow().proxy.is_none() {
        return;
    }

    // The proxies' reports wait for this lock, so the long part of the page is written from a copy.
    let coordinator = coordinator.read();
    let connections = coordinator.supervisor(ProxyKind::Sites).connections();
    let proxy = coordinator.site_proxy_state();
    let metrics: Vec<SiteStats> = coordinator.site_metrics().cloned().collect();
    drop(coordinator);

    page.count(Metric::ProxyUp, &[], proxy.is_serving.into());
    page.count(Metric::ProxyConnections, &[], connections.into());

    let mut reasons: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for figure in &metrics {
        let (site, service) = (&*sanitize_label(&figure.site), &*sanitize_label(&figure.service));
        for (class, count) in CLASSES.into_iter().zip(figure.statuses) {
            page.count(Metric::ProxyRequests, &[site, service, class], count);
        }
        put_waits(page, Metric::ProxyWait, &[site, service], figure);
        page.count(Metric::ProxySent, &[site, service], figure.sent_bytes);
        figure.events.iter().for_each(|(event, count)| {
            page.count(Metric::ProxyEvents, &[site, service, &sanitize_label(event)], *count)
        });
        for (reason, count) in &figure.reasons {
            let sum = reasons.entry((&figure.site, reason)).or_default();
            *sum = sum.saturating_add(*count);
        }
    }
    reasons.into_iter().for_each(|((site, reason), count)| {
        page.count(Metric::ProxyAnswers, &[&sanitize_label(site), &sanitize_label(reason)], count)
    });

    for certificate in proxy.certificates {
        let labels = [&*sanitize_label(&certificate.name), &*sanitize_label(&certificate.source)];
        certificate.expires.inspect(|at| page.count(Metric::ProxyCertificateExpiry, &labels, at.unix_ms() / 1000));
        page.count(Metric::ProxyCertificateFailures, &labels, certificate.failures.into());
    }
}

pub(crate) fn put_mesh(page: &mut MetricsSnapshot, state: &MeshState, coordinator: &SharedCoordinator) {
    let run = state.requirements.borrow().run;
    if run == MeshRunState::Unneeded {
        return;
    }

    let connections = coordinator.read().supervisor(ProxyKind::Mesh).connections();
    let metrics: Vec<SiteStats> = coordinator.read().mesh_metrics().collect();

    page.count(Metric::MeshUp, &[], (run == MeshRunState::Running).into());
    page.count(Metric::MeshConnections, &[], connections.into());
    for pair in metrics {
        put_pair(page, &pair.into());
    }
}

/// Pairs can be many, so a series begins with its first count.
fn put_pair(page: &mut MetricsSnapshot, MeshStats { side, client, counts }: &MeshStats) {
    let (side, client, service) =
        (side.map_or("", |side| side.name()), &*sanitize_label(client), &*sanitize_label(&counts.service));
    let statuses = CLASSES.into_iter().zip(counts.statuses).map(|(class, count)| (Metric::MeshRequests, class, count));
    let by_label = [(Metric::MeshAnswers, &counts.reasons), (Metric::MeshEvents, &counts.events)];
    let by_label = by_label
        .into_iter()
        .flat_map(|(metric, all)| all.iter().map(move |(word, count)| (metric, word.as_str(), *count)));
    for (metric, word, count) in statuses.chain(by_label).filter(|(.., count)| *count > 0) {
        page.count(metric, &[side, client, service, &sanitize_label(word)], count);
    }
    if counts.waits.iter().any(|count| *count > 0) {
        put_waits(page, Metric::MeshWait, &[side, client, service], counts);
    }
}

fn put_waits(page: &mut MetricsSnapshot, metric: Metric, labels: &[&str], figure: &SiteStats) {
    let bounds = WAIT_BOUNDS_MS.iter().map(|ms| *ms as f64 / 1e3).chain([f64::INFINITY]);
    page.histogram(metric, labels, figure.wait_us as f64 / 1e6, bounds.zip(figure.waits).collect());
}

/// A label's value without anything that could break the page.
fn sanitize_label(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii_alphanumeric() && !"*._-:/".contains(c), "?")
}

#[cfg(test)]
mod tests {
    use overlay_wire::mesh::MeshSide;

    use super::*;

    #[test]
    fn pair_has_only_the_series_that_have_counted_and_keeps_its_namespaces() {
        let mut counts = SiteStats { service: "shop/api".into(), statuses: [0, 7, 0, 0, 0], ..SiteStats::default() };
        counts.events.extend([("audited".into(), 2), ("retry".into(), 0)]);
        let mut page = MetricsSnapshot::default();
        put_pair(&mut page, &MeshStats { side: Some(MeshSide::Server), client: "shop/\"web".into(), counts });
        let text = page.text().unwrap();
        let series: Vec<&str> = text.lines().filter(|line| line.starts_with("overlay_mesh")).collect();
        let pair = r#"side="server",client="shop/?web",service="shop/api""#;
        let expected = [
            format!(r#"overlay_mesh_requests_total{{{pair},status="2xx"}} 7"#),
            format!(r#"overlay_mesh_events_total{{{pair},event="audited"}} 2"#),
        ];
        assert_eq!(series.iter().map(|line| line.trim_end_matches(".0")).collect::<Vec<_>>(), expected);
    }
}
