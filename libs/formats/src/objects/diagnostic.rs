//! Diagnostics for a policy, and their messages.

use std::fmt;

use overlay_wire::kubernetes::policy::PolicyDirection;

/// How much of a wrong value is quoted. The longest valid one is a domain name, and its start is enough to find it.
const QUOTED_CHARACTERS: usize = 64;

/// A part of a policy that is not enforced as it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyDiagnostic {
    /// Where it is.
    pub part: PolicyPart,
    /// The fault in that part.
    pub fault: PolicyFault,
    /// The substitute that is enforced.
    pub fallback: PolicyFallback,
}

impl fmt::Display for PolicyDiagnostic {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}, so {}", self.part, self.fault, self.fallback)
    }
}

/// A part of a policy's object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyPart {
    /// The annotation with this key.
    Annotation(&'static str),
    /// The field at this path.
    Field(&'static str),
    /// The rule with this index.
    Rule(PolicyDirection, usize),
}

impl fmt::Display for PolicyPart {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Annotation(key) => write!(out, "the annotation {key}"),
            Self::Field(path) => out.write_str(path),
            Self::Rule(direction, index) => write!(out, "spec.{direction}[{index}]"),
        }
    }
}

/// The fault in a [`PolicyPart`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyFault {
    /// It does not have the shape that the API defines.
    #[error("has an unknown field, or a value of the wrong type")]
    Unreadable,
    /// It has a value that the API does not define.
    #[error("has the {what} {value:?} instead of {expected}")]
    Invalid {
        /// The kind of value.
        what: &'static str,
        /// The value, or its start.
        value: String,
        /// A description of valid values.
        expected: &'static str,
    },
    /// It breaks another rule of the API. The text describes the offending content.
    #[error("has {0}")]
    Has(&'static str),
}

impl PolicyFault {
    pub(super) fn invalid(what: &'static str, value: &str, expected: &'static str) -> Self {
        Self::Invalid { what, value: value.chars().take(QUOTED_CHARACTERS).collect(), expected }
    }
}

/// The substitute that is enforced for a [`PolicyPart`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyFallback {
    /// The policy is not on audit.
    Enforced,
    /// The limit on requests is not on audit.
    LimitEnforced,
    /// The policy has no limit on requests.
    Unchecked,
    /// None of the policy's ingress rules accepts anything.
    NoIngress,
    /// One peer or port of a NetworkPolicy's rule is left out.
    EntryLeftOut,
    /// The rule matches no traffic.
    MatchesNothing,
    /// The rule denies all traffic.
    DeniesAll,
    /// The policy applies to every pod that it may have meant, and neither accepts nor passes anything.
    OnlyDenies,
}

impl fmt::Display for PolicyFallback {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Enforced => "the policy is enforced",
            Self::LimitEnforced => "the limit on requests is enforced",
            Self::Unchecked => "the policy checks no requests",
            Self::NoIngress => "the policy's ingress rules allow nothing",
            Self::EntryLeftOut => "that entry allows nothing",
            Self::MatchesNothing => "the rule allows nothing",
            Self::DeniesAll => "the rule denies all traffic",
            Self::OnlyDenies => "the policy allows nothing, and applies to every pod that it might select",
        })
    }
}
