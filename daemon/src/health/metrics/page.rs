//! One reading of all metrics, and its text in the OpenMetrics format.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};

use super::definitions::{Metric, MetricKind};

/// The content type of the page.
pub(crate) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

#[derive(Clone, PartialEq, Debug)]
struct Sample {
    labels: Vec<(&'static str, String)>,
    value: f64,
    /// A histogram's upper bounds, each with its count. `value` is then the sum.
    buckets: Vec<(f64, u64)>,
}

/// One reading.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct MetricsSnapshot(Vec<Vec<Sample>>);

impl Default for MetricsSnapshot {
    fn default() -> Self {
        Self(vec![Vec::new(); Metric::ALL.len()])
    }
}

impl MetricsSnapshot {
    /// Adds a value; `labels` are the values of the metric's labels, in order.
    pub(crate) fn put(&mut self, metric: Metric, labels: &[&str], value: f64) {
        let names = metric.definition().labels;
        if names.len() != labels.len() {
            tracing::error!("the metric {metric:?} has the labels {names:?}, but got the values {labels:?}");
        }
        let labels = names.iter().zip(labels).map(|(name, value)| (*name, (*value).to_owned())).collect();
        self.0[metric as usize].push(Sample { labels, value, buckets: Vec::new() });
    }

    /// Adds a histogram: the sum of its values, and how many lie below each bound and above the one before.
    pub(crate) fn histogram(&mut self, metric: Metric, labels: &[&str], sum: f64, buckets: Vec<(f64, u64)>) {
        self.put(metric, labels, sum);
        if let Some(sample) = self.0[metric as usize].last_mut() {
            sample.buckets = buckets;
        }
    }

    /// Adds a count. Beyond 2^53 it is rounded, as the collector does too.
    pub(crate) fn count(&mut self, metric: Metric, labels: &[&str], value: u64) {
        self.put(metric, labels, value as f64);
    }

    /// The page as text.
    ///
    /// # Errors
    /// Only when there is no memory for it.
    pub(crate) fn text(self) -> Result<String, std::fmt::Error> {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry)?;
        Ok(text)
    }
}

impl Collector for MetricsSnapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        for (metric, samples) in Metric::ALL.iter().zip(&self.0) {
            if samples.is_empty() {
                continue;
            }
            let definition = metric.definition();
            let unit = (!definition.unit.is_empty()).then(|| Unit::Other(definition.unit.to_owned()));
            let kind = match definition.kind {
                MetricKind::Counter => MetricType::Counter,
                MetricKind::Gauge => MetricType::Gauge,
                MetricKind::Histogram => MetricType::Histogram,
            };
            let mut family = encoder.encode_descriptor(definition.stem, definition.help, unit.as_ref(), kind)?;
            for sample in samples {
                // The two parts of a label set are written one behind the other; without labels there is no brace.
                let mut one = |labels: Option<&Vec<(&'static str, String)>>| match (labels, definition.kind) {
                    (Some(labels), MetricKind::Counter) => {
                        family.encode_family(labels)?.encode_counter::<NoLabelSet, _, f64>(&sample.value, None)
                    }
                    (Some(labels), MetricKind::Gauge) => family.encode_family(labels)?.encode_gauge(&sample.value),
                    (labels, MetricKind::Histogram) => {
                        let count = sample.buckets.iter().map(|(_, count)| count).sum();
                        let labels = labels.map_or(&[][..], Vec::as_slice);
                        family.encode_family(&labels)?.encode_histogram::<NoLabelSet>(
                            sample.value,
                            count,
                            &sample.buckets,
                            None,
                        )
                    }
                    (None, MetricKind::Counter) => family.encode_counter::<NoLabelSet, _, f64>(&sample.value, None),
                    (None, MetricKind::Gauge) => family.encode_gauge(&sample.value),
                };
                one(Some(&sample.labels).filter(|labels| !labels.is_empty()))?;
            }
        }
        Ok(())
    }
}
