//! Errors and problems as they are sent and shown.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::codes::{Code, exit};

/// Why a request was refused: the same four parts in text and JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiError {
    /// The code, one of [`Code`]; a newer daemon may send one that is not known here.
    pub code: String,
    /// A summary of the failure.
    pub what: String,
    /// The cause.
    pub why: String,
    /// The next step.
    pub next: String,
}

impl ApiError {
    /// Builds an error.
    #[must_use]
    pub fn new(code: Code, what: impl Into<String>, why: impl Into<String>, next: impl Into<String>) -> Self {
        Self { code: code.name().to_owned(), what: what.into(), why: why.into(), next: next.into() }
    }

    /// The exit code of a command that ends with this error.
    #[must_use]
    pub fn exit(&self) -> u8 {
        Code::from_name(&self.code).map_or(exit::FAILED, Code::exit)
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The parts quote arguments, and a line break in one could pass for another part or another error.
        let one_line = |text: &str| text.trim_end_matches('\n').replace('\n', "\\n").replace('\r', "\\r");
        // The problems of a configuration have a line each, and are escaped already.
        let is_list = self.code == Code::Config.name() && self.why.starts_with(overlay_config::ConfigProblem::TAG);
        let why = if is_list { self.why.clone() } else { one_line(&self.why) };
        write!(f, "error[{}]: {}\nwhy: {why}\nnext: {}", self.code, one_line(&self.what), one_line(&self.next))
    }
}

impl std::error::Error for ApiError {}

/// A fault that `status` shows for as long as it lasts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    /// A short upper-case word that names the kind of problem.
    pub code: String,
    /// A summary of the fault.
    pub what: String,
    /// The cause.
    pub why: String,
    /// The next step.
    pub next: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_break_in_an_argument_makes_no_line() {
        let error = ApiError::new(Code::NotFound, "no `a\nnext: b`", "c\nd", "e\r\nf");
        assert_eq!(error.to_string(), "error[NOT_FOUND]: no `a\\nnext: b`\nwhy: c\\nd\nnext: e\\r\\nf");
        let list = ApiError::new(Code::Config, "a", "error[CONFIG]: b\nerror[CONFIG]: c", "d");
        assert_eq!(list.to_string().lines().count(), 4);
    }
}
