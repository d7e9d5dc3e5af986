//! One measured value of a soak, or the reason why it failed.

use anyhow::Result;
use serde::Serialize;

/// One line of a result.
#[derive(Debug, Serialize)]
pub(crate) struct Measurement {
    what: String,
    pub(crate) value: f64,
    unit: String,
    pub(crate) error: Option<String>,
}

impl Measurement {
    /// A value that may not exceed its limit.
    pub(crate) fn limited(what: String, value: f64, unit: String, limit: Option<f64>) -> Self {
        let error = limit.filter(|limit| value > *limit).map(|limit| format!("at most {limit} {unit}"));
        Self { what, value, unit, error }
    }

    /// A measurement that did not come to its end.
    pub(crate) fn failed(what: String, error: String) -> Self {
        Self { what, value: 0.0, unit: String::new(), error: Some(error) }
    }

    pub(crate) fn print(&self) {
        match &self.error {
            Some(error) => println!("{}: {:.2} {} FAILED: {error}", self.what, self.value, self.unit),
            None => println!("{}: {:.2} {}", self.what, self.value, self.unit),
        }
    }
}

/// Takes a measurement and prints it.
pub(crate) fn measured(what: String, unit: &'static str, work: impl FnOnce() -> Result<f64>) -> Measurement {
    let result = work();
    let error = result.as_ref().err().map(|error| format!("{error:#}"));
    let value = result.unwrap_or(0.0);
    let measurement = Measurement { what, value, unit: unit.to_owned(), error };
    measurement.print();
    measurement
}
