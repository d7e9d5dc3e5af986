//! The metrics that only a node has: those of its agent and the issuer, and drops by namespace.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_control::api::ProgramMetrics;
use overlay_forwarder::pod_drops::{PodDrops, PodEnd};
use overlay_routing::address_labels::AddressLabels;
use overlay_wire::kubernetes::POD_NAMESPACE_LABEL;

use crate::health::metrics::{Metric, MetricsSnapshot};

/// A program sends its metrics every five seconds. After this long it counts as gone.
const STALE_AFTER: Duration = Duration::from_secs(30);
/// The most series of drops. The one that has not grown for longest makes room.
const MAX_DROP_SERIES: usize = 2000;

/// The metrics as they were last collected.
#[derive(Debug, Default)]
pub(crate) struct NodeMetrics {
    programs: BTreeMap<&'static str, (ProgramMetrics, Instant)>,
    /// The count and the time of the last drop, by namespace, direction and reason.
    drops: BTreeMap<(String, &'static str, &'static str), (u64, Instant)>,
}

impl NodeMetrics {
    pub(crate) fn handle_program(&mut self, metrics: ProgramMetrics, now: Instant) {
        self.programs.insert(if metrics.issuer.is_some() { "issuer" } else { "agent" }, (metrics, now));
    }

    /// Adds the latest drops to their namespaces. It must run often, because addresses pass from pod to pod.
    pub(crate) fn collect_drops(&mut self, latest: &PodDrops, identities: &AddressLabels, now: Instant) {
        for ((address, end, reason), packets) in latest.take() {
            let Some(namespace) = identities.labels(address).and_then(|it| it.get(POD_NAMESPACE_LABEL).cloned()) else {
                continue;
            };
            let direction = if end == PodEnd::Source { "outbound" } else { "inbound" };
            let series = self.drops.entry((namespace, direction, reason.name())).or_insert((0, now));
            *series = (series.0 + packets, now);
        }
        while self.drops.len() > MAX_DROP_SERIES {
            let oldest = self.drops.iter().min_by_key(|(_, (_, at))| *at).map(|(key, _)| key.clone());
            oldest.and_then(|key| self.drops.remove(&key));
        }
    }

    pub(crate) fn put(&self, page: &mut MetricsSnapshot, now: Instant) {
        for ((namespace, direction, reason), (packets, _)) in &self.drops {
            page.count(Metric::KubernetesDropped, &[namespace, direction, reason], *packets);
        }
        let fresh = self.programs.iter().filter(|(_, (_, at))| now.saturating_duration_since(*at) < STALE_AFTER);
        for (program, (metrics, _)) in fresh {
            for (verb, count) in &metrics.requests {
                page.count(Metric::KubernetesRequests, &[program, verb], *count);
            }
            page.count(Metric::KubernetesFailures, &[program], metrics.failures);
            page.count(Metric::KubernetesProblems, &[program], metrics.problems);
            let Some(issuer) = &metrics.issuer else { continue };
            page.count(Metric::KubernetesAdmitting, &[], issuer.is_admitting.into());
            page.count(Metric::KubernetesUnavailable, &[], issuer.unavailable_nodes);
            page.count(Metric::KubernetesWaiting, &[], issuer.waiting_services);
            for (pool, (used, free)) in &issuer.pools {
                page.count(Metric::KubernetesPoolAddresses, &[pool, "used"], *used);
                page.count(Metric::KubernetesPoolAddresses, &[pool, "free"], *free);
            }
        }
    }
}
