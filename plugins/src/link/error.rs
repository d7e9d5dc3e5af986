//! Why a link could not be created or removed. Each plugin converts this to its engine's format.

use overlay_control::{ApiError, Code, ControlError};

/// The kind of failure; CNI has a code for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkErrorKind {
    /// It may work later: the daemon is down, busy, or no member yet.
    Temporary,
    /// The daemon refused.
    Refused,
    /// The request of the engine or the user is invalid.
    Request,
    /// Reading, writing or starting a program failed.
    Io,
    /// Work inside the container's namespace failed.
    Namespace,
}

/// A failure with its reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {why}")]
pub(crate) struct LinkError {
    pub(crate) cause: LinkErrorKind,
    pub(crate) what: String,
    /// Why, and what to do next.
    pub(crate) why: String,
}

impl LinkError {
    pub(crate) fn new(cause: LinkErrorKind, what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { cause, what: what.into(), why: why.into() }
    }

    /// Converts an `ApiError`, keeping its next step and code.
    pub(crate) fn from_api(cause: LinkErrorKind, api: &ApiError) -> Self {
        Self::new(cause, api.what.clone(), format!("{}; {} ({})", api.why, api.next, api.code))
    }
}

impl From<ControlError> for LinkError {
    fn from(error: ControlError) -> Self {
        // These clear up by themselves: the daemon is starting, stopping, busy or waiting to become a member.
        let temporary = [Code::Busy, Code::NotReady, Code::NotMember, Code::Timeout, Code::Io];
        let cause = match &error {
            ControlError::Api(api) if !temporary.iter().any(|code| api.code.as_str() == code.name()) => {
                LinkErrorKind::Refused
            }
            ControlError::TooLarge(_) => LinkErrorKind::Request,
            _ => LinkErrorKind::Temporary,
        };
        Self::from_api(cause, &error.to_api())
    }
}
