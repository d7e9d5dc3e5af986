//! Policy files, as written by people and programs.
//!
//! Hosts of every release read a cluster's published policy, so it is normalised to a form that they all parse the same
//! way.

use std::str::FromStr;

use super::{PolicySet, PolicySetError};

/// A policy from a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyFile {
    /// The policy.
    pub policy: PolicySet,
    /// Its text, including comments. Lines end with `\n`, and words are separated by spaces.
    pub text: String,
    /// Whether it has a `default` line.
    pub has_default: bool,
}

/// Why a file was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyFileError {
    /// A line is wrong.
    #[error(transparent)]
    Line(#[from] PolicySetError),
    /// It has neither rules nor a default, perhaps because a template or an export failed.
    #[error("it has neither a rule nor a `default` line")]
    Empty,
}

impl FromStr for PolicyFile {
    type Err = PolicyFileError;

    /// Parses one rule per line, with an optional `default open|members|deny` line; `#` starts a comment. Any
    /// platform's line endings and a leading byte order mark are accepted.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text).replace("\r\n", "\n").replace('\r', "\n");
        let space = |c: char| if c.is_whitespace() && c != '\n' { ' ' } else { c };
        let text: String = text.chars().map(space).collect();
        let text = super::written_text(&text);
        let policy: PolicySet = text.parse()?;
        let is_default = |line: &str| line.trim_start().starts_with("default ");
        let has_default = text.lines().any(is_default);
        if policy.rules.is_empty() && !has_default {
            return Err(PolicyFileError::Empty);
        }
        Ok(Self { policy, text, has_default })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_means_the_same_however_an_editor_saved_it() {
        let plain = "# ours\ndefault deny\nallow tcp/443 from any to any # web\n";
        let read: PolicyFile = plain.parse().expect("a policy");
        assert_eq!((read.text.as_str(), read.has_default, read.policy.rules.len()), (plain, true, 1));
        for saved in [
            plain.replace('\n', "\r\n"),
            plain.replace('\n', "\r"),
            format!("\u{feff}{plain}"),
            plain.replace(' ', "\t"),
            plain.replace(' ', "\u{a0}"),
        ] {
            assert_eq!(saved.parse(), Ok(read.clone()), "{saved:?}");
        }
    }

    #[test]
    fn file_that_says_nothing_is_refused() {
        for nothing in ["", "\n \n", "\u{feff}", "# rules come here\r#default deny\r"] {
            assert_eq!(nothing.parse::<PolicyFile>(), Err(PolicyFileError::Empty), "{nothing:?}");
        }
        let told = "allow any from any to any".parse::<PolicyFile>().expect("a policy");
        assert!(!told.has_default);
        let error = "default deny\rallow all".parse::<PolicyFile>().expect_err("no rule");
        assert!(error.to_string().starts_with("line 2: "), "{error}");
    }
}
