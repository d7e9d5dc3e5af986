//! A measured value and its limit. Benchmarks, soaks and the suite all take their verdict from here.

use serde::Serialize;

/// How the suite judges a figure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It holds however busy the machine is, and a miss fails at once.
    Behaviour,
    /// It holds only while the daemon gets a processor in time: a time limit, or the share of packets that pass beside a flood.
    /// A miss is reported through [`crate::timing::overdue`].
    Time,
    /// A rate or a ratio, which only the soaks judge.
    Rate,
}

/// The limit that a value must meet.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Bound {
    /// No more than this.
    AtMost(f64),
    /// No less than this.
    AtLeast(f64),
    /// No limit: the value is only reported.
    #[serde(rename = "told")]
    None,
}

impl Bound {
    /// The limit in words, such as `at most 2`.
    pub fn text(self) -> Option<String> {
        match self {
            Bound::AtMost(most) => Some(format!("at most {most}")),
            Bound::AtLeast(least) => Some(format!("at least {least}")),
            Bound::None => None,
        }
    }
}

/// A measured value and its limit.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Figure {
    /// The name of the quantity.
    pub what: String,
    /// The measured value.
    pub value: f64,
    /// The value's unit.
    pub unit: String,
    /// The value's limit.
    pub bound: Bound,
    /// How the suite judges it.
    #[serde(skip)]
    pub kind: Kind,
    /// The reason why it could not be measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Figure {
    /// A figure of behaviour, or one that is only reported.
    pub fn new(what: impl Into<String>, value: f64, unit: &str, bound: Bound) -> Figure {
        Figure { what: what.into(), value, unit: unit.to_owned(), bound, kind: Kind::Behaviour, error: None }
    }

    /// A figure that could not be measured.
    pub fn failed(what: impl Into<String>, unit: &str, error: &anyhow::Error) -> Figure {
        Figure { error: Some(format!("{error:#}")), ..Figure::new(what, 0.0, unit, Bound::None) }
    }

    /// A time and its limit.
    pub fn time(what: impl Into<String>, value: f64, unit: &str, bound: Bound) -> Figure {
        Figure { kind: Kind::Time, ..Figure::new(what, value, unit, bound) }
    }

    /// The percentage of packets that pass or are lost beside a flood. Queues overflow whenever the daemon waits for a processor.
    pub fn beside_flood(what: impl Into<String>, percent: f64, bound: Bound) -> Figure {
        Figure::time(what, percent, "%", bound)
    }

    /// A rate or a ratio, and its bound.
    pub fn rate(what: impl Into<String>, value: f64, unit: &str, bound: Bound) -> Figure {
        Figure { kind: Kind::Rate, ..Figure::new(what, value, unit, bound) }
    }

    /// Whether the value was measured and meets its bound.
    pub fn holds(&self) -> bool {
        match self.bound {
            _ if self.error.is_some() => false,
            Bound::AtMost(most) => self.value <= most,
            Bound::AtLeast(least) => self.value >= least,
            Bound::None => true,
        }
    }

    /// Whether it holds, or `None` for a value that is only reported.
    pub fn verdict(&self) -> Option<bool> {
        (self.bound != Bound::None || self.error.is_some()).then(|| self.holds())
    }
}

impl std::fmt::Display for Figure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {:.3} {}", self.what, self.value, self.unit)?;
        if let Some(bound) = self.bound.text() {
            write!(f, " ({bound})")?;
        }
        f.write_str(if self.holds() { "" } else { " DOES NOT HOLD" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_on_the_wrong_side_of_its_bound_does_not_hold() {
        for (value, bound, holds) in [
            (2.0, Bound::AtMost(2.0), true),
            (2.1, Bound::AtMost(2.0), false),
            (f64::NAN, Bound::AtMost(2.0), false),
            (0.9, Bound::AtLeast(0.9), true),
            (0.8, Bound::AtLeast(0.9), false),
            (9.0, Bound::None, true),
        ] {
            let figure = Figure::new("something", value, "s", bound);
            assert_eq!(figure.holds(), holds, "{figure}");
            assert_eq!(figure.to_string().ends_with("DOES NOT HOLD"), !holds);
        }
    }

    #[test]
    fn kind_is_not_on_record() {
        let json = serde_json::to_string(&Figure::time("time", 1.0, "s", Bound::AtMost(0.0))).unwrap();
        assert_eq!(json, r#"{"what":"time","value":1.0,"unit":"s","bound":{"at_most":0.0}}"#);
    }
}
