//! The reasons why a composed rule refuses all requests.

use crate::values::ValidationError;

/// Why a site or one of its paths is closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ClosedReason {
    #[error("the set of settings {0} is not defined")]
    MissingSet(String),
    #[error("this release cannot read the set of settings {0}: {1}")]
    UnreadableSet(String, ValidationError),
    #[error("its claim cannot be read: {0}")]
    BadClaim(String),
    #[error("its definition, its labels, its sets and the definitions around it have values for `{0}` that conflict")]
    Conflict(String),
    #[error("its keys are incompatible: {0}")]
    Invalid(#[from] ValidationError),
    #[error("the rule for {0} cannot be combined with its other rules, labels and sets")]
    Entangled(String),
    #[error("a list would open this inner name to clients outside the overlay, which only its own definition may do")]
    OpensInnerName,
    #[error("`{0}` covers a whole name, and only one of its paths asks for it")]
    WholeName(&'static str),
    #[error("labels that are meant to guard its container have no effect here: {0:.200}")]
    ForeignGuard(String),
    #[error("with `passthrough` the proxy sees no paths")]
    Passthrough,
    #[error("its rules and paths together are too large for one site")]
    TooLarge,
    #[error("no service has this path")]
    Unclaimed,
    #[error("the instance would take this for {0}, which a rule keeps from it")]
    Hidden(String),
}

impl ClosedReason {
    /// Whether somebody has to correct something. Otherwise the path is closed on purpose.
    #[must_use]
    pub fn is_fault(&self) -> bool {
        !matches!(self, Self::Unclaimed | Self::Hidden(_))
    }
}
