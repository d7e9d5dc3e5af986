//! The metrics of this host's proxy.

use std::collections::BTreeMap;

use overlay_control::api::WAIT_BOUNDS_MS;

use crate::health::metrics::{Metric, Page};
use crate::sites::SiteState;

pub(super) fn put(page: &mut Page, state: &SiteState) {
    if state.tables.borrow().proxy.is_none() {
        return;
    }
    let link = state.link.lock();
    page.count(Metric::ProxyUp, &[], link.is_serving().into());
    page.count(Metric::ProxyConnections, &[], if link.is_serving() { link.connections.into() } else { 0 });
    let mut reasons: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for figure in link.requests.figures.values() {
        let (site, service) = (&*plain(&figure.site), &*plain(&figure.service));
        for (class, count) in ["1xx", "2xx", "3xx", "4xx", "5xx"].into_iter().zip(figure.statuses) {
            page.count(Metric::ProxyRequests, &[site, service, class], count);
        }
        let bounds = WAIT_BOUNDS_MS.iter().map(|ms| *ms as f64 / 1e3).chain([f64::INFINITY]);
        page.histogram(
            Metric::ProxyWait,
            &[site, service],
            figure.wait_us as f64 / 1e6,
            bounds.zip(figure.waits).collect(),
        );
        page.count(Metric::ProxySent, &[site, service], figure.sent_bytes);
        figure
            .events
            .iter()
            .for_each(|(event, count)| page.count(Metric::ProxyEvents, &[site, service, &plain(event)], *count));
        for (reason, count) in &figure.reasons {
            let sum = reasons.entry((&figure.site, reason)).or_default();
            *sum = sum.saturating_add(*count);
        }
    }
    reasons
        .into_iter()
        .for_each(|((site, reason), count)| page.count(Metric::ProxyAnswers, &[&plain(site), &plain(reason)], count));
    for certificate in link.state().certificates {
        let labels = [&*plain(&certificate.name), &*plain(&certificate.source)];
        certificate.expires.inspect(|at| page.count(Metric::ProxyCertificateExpiry, &labels, at.unix_ms() / 1000));
        page.count(Metric::ProxyCertificateFailures, &labels, certificate.failures.into());
    }
}

/// A label's value without anything that could break the page.
fn plain(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii_alphanumeric() && !"*._-:".contains(c), "?")
}
