//! Taking and printing the figures of a soak, and their layout in its result file.

use anyhow::Result;
use overlay_netns_harness::figure::{Bound, Figure};
use serde::{Serialize, Serializer};

/// Takes a measurement and prints it.
pub(crate) fn measured(what: String, unit: &str, work: impl FnOnce() -> Result<f64>) -> Figure {
    let figure = match work() {
        Ok(value) => Figure::new(what, value, unit, Bound::None),
        Err(error) => Figure::failed(what, unit, &error),
    };
    print(&figure);
    figure
}

pub(crate) fn print(figure: &Figure) {
    let failure = failure(figure).map(|error| format!(" FAILED: {error}")).unwrap_or_default();
    println!("{}: {:.2} {}{failure}", figure.what, figure.value, figure.unit);
}

/// Writes the `measurements` of a result file.
pub(crate) fn serialize<S: Serializer>(figures: &[Figure], serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct Entry<'a> {
        what: &'a str,
        value: f64,
        unit: &'a str,
        error: Option<String>,
    }
    let entries =
        figures.iter().map(|it| Entry { what: &it.what, value: it.value, unit: &it.unit, error: failure(it) });
    serializer.collect_seq(entries)
}

/// A figure's error, or the bound that it missed.
fn failure(figure: &Figure) -> Option<String> {
    let missed = figure.bound.text().filter(|_| !figure.holds());
    figure.error.clone().or(missed.map(|bound| format!("{bound} {}", figure.unit)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missed_bound_and_failed_measurement_are_errors_on_record() {
        for (figure, error) in [
            (Figure::new("a", 2.0, "s", Bound::AtMost(2.0)), None),
            (Figure::new("a", 3.0, "s", Bound::AtMost(2.0)), Some("at most 2 s")),
            (Figure::failed("a", "s", &anyhow::anyhow!("broken")), Some("broken")),
        ] {
            assert_eq!(figure.holds(), error.is_none());
            let expected = serde_json::json!([{ "what": "a", "value": figure.value, "unit": "s", "error": error }]);
            assert_eq!(serialize(&[figure], serde_json::value::Serializer).unwrap(), expected);
        }
    }
}
