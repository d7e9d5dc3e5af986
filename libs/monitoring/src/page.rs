//! A page of metrics in the Prometheus text format, version 0.0.4.

use std::fmt::{Display, Write as _};

/// A page that is being written.
#[derive(Debug, Default)]
pub struct PrometheusPage(String);

/// One metric of a page, which takes its samples.
#[derive(Debug)]
pub struct MetricFamily<'a> {
    text: &'a mut String,
    name: &'static str,
}

impl PrometheusPage {
    /// Begins a counter, whose name ends in `_total`.
    pub fn counter(&mut self, name: &'static str, help: &'static str) -> MetricFamily<'_> {
        self.begin(name, "counter", help)
    }

    /// Begins a gauge.
    pub fn gauge(&mut self, name: &'static str, help: &'static str) -> MetricFamily<'_> {
        self.begin(name, "gauge", help)
    }

    /// Begins a histogram.
    pub fn histogram(&mut self, name: &'static str, help: &'static str) -> MetricFamily<'_> {
        self.begin(name, "histogram", help)
    }

    /// Returns the finished page.
    #[must_use]
    pub fn into_text(self) -> String {
        self.0
    }

    fn begin(&mut self, name: &'static str, kind: &str, help: &str) -> MetricFamily<'_> {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
        MetricFamily { text: &mut self.0, name }
    }
}

impl MetricFamily<'_> {
    /// Adds a sample of a counter or a gauge.
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.line("", labels, value);
    }

    /// Adds the samples of a histogram. `counts` are not cumulative, and end with one for the values above all `bounds`.
    pub fn buckets(&mut self, labels: &[(&str, &str)], bounds: &[f64], counts: &[u64], sum: f64) {
        let bounds = bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
        let mut total = 0;
        for (bound, count) in bounds.zip(counts) {
            total += count;
            self.line("_bucket", &[labels, &[("le", &bound)]].concat(), total);
        }

        self.line("_sum", labels, sum);
        self.line("_count", labels, total);
    }

    fn line(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        self.text.extend([self.name, suffix]);
        for (index, (name, value)) in labels.iter().enumerate() {
            self.text.extend([if index == 0 { "{" } else { "," }, name, "=\""]);
            for character in value.chars() {
                match character {
                    '\\' | '"' | '\n' => self.text.extend(character.escape_default()),
                    _ => self.text.push(character),
                }
            }
            self.text.push('"');
        }

        let end = if labels.is_empty() { "" } else { "}" };
        let _ = writeln!(self.text, "{end} {value}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_accumulate_and_labels_stay_text() {
        let mut page = PrometheusPage::default();
        page.gauge("a", "A.").sample(&[("x", "\"}\n\\"), ("y", "")], 1);
        page.histogram("b", "B.").buckets(&[], &[0.5], &[2, 1], 1.25);

        let expected = r#"# HELP a A.
# TYPE a gauge
a{x="\"}\n\\",y=""} 1
# HELP b B.
# TYPE b histogram
b_bucket{le="0.5"} 2
b_bucket{le="+Inf"} 3
b_sum 1.25
b_count 3
"#;
        assert_eq!(page.into_text(), expected);
    }
}
