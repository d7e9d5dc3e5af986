//! Errors in the format of the CNI specification, with its codes.

use overlay_control::{ApiError, Code, ControlError};
use serde_json::json;

use crate::link::{LinkError, LinkErrorKind};

/// The version of the configuration is not supported.
pub(super) const VERSION: u32 = 1;
/// An environment variable is missing or invalid.
pub(super) const ENVIRONMENT: u32 = 4;
/// Reading or writing failed.
pub(super) const IO: u32 = 5;
/// The configuration is not JSON, or has values of the wrong type.
pub(super) const DECODE: u32 = 6;
/// A value of the configuration is not acceptable.
pub(super) const CONFIG: u32 = 7;
/// A temporary failure.
pub(super) const TRY_AGAIN: u32 = 11;
/// Containers cannot be attached now (STATUS).
pub(super) const UNAVAILABLE: u32 = 50;
/// Containers cannot be attached now, and those already attached may be cut off (STATUS).
pub(super) const UNAVAILABLE_AND_CUT_OFF: u32 = 51;
/// The daemon refused.
pub(super) const REFUSED: u32 = 100;
/// CHECK: the container is not as ADD left it.
pub(super) const CHANGED: u32 = 101;
/// Work inside the container's namespace failed.
pub(super) const NAMESPACE: u32 = 102;

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}: {details}")]
pub(crate) struct CniError {
    /// Code of the specification, or 100 and above for our own.
    pub code: u32,
    /// A summary of the failure.
    pub message: String,
    /// Why, and what to do next.
    pub details: String,
}

impl CniError {
    pub(super) fn new(code: u32, message: impl Into<String>, details: impl Into<String>) -> Self {
        Self { code, message: message.into(), details: details.into() }
    }

    /// Converts a control error; `down` is the code for a daemon that does not answer.
    pub(super) fn from_control(error: ControlError, down: u32) -> Self {
        let error = LinkError::from(error);
        if error.cause == LinkErrorKind::Temporary { Self { code: down, ..error.into() } } else { error.into() }
    }

    /// Converts an `ApiError`, with the given code.
    pub(super) fn from_api(api: &ApiError, code: u32) -> Self {
        Self { code, ..LinkError::from_api(LinkErrorKind::Refused, api).into() }
    }

    /// Adapts the advice to a Kubernetes node, where overlayd runs in a pod and joins by itself.
    pub(super) fn on_node(self) -> Self {
        let advice =
            "see this node's pod in `kubectl -n overlay-system get pods -o wide`, and the logs of its containers";
        let is_about = |code: &Code| self.details.ends_with(&format!("({})", code.name()));
        match (
            [Code::NotRunning, Code::NotMember, Code::Timeout].into_iter().find(is_about),
            self.details.split_once("; "),
        ) {
            (Some(code), Some((why, _))) => Self { details: format!("{why}; {advice} ({})", code.name()), ..self },
            _ => self,
        }
    }

    /// The error as it is written to standard output.
    #[must_use]
    pub(crate) fn to_json(&self, version: &str) -> String {
        json!({ "cniVersion": version, "code": self.code, "msg": self.message, "details": self.details }).to_string()
    }
}

/// The error for a `CNI_COMMAND` that the specification does not have.
pub(super) fn unknown_command(verb: &str) -> CniError {
    let shown: String = verb.chars().take(32).collect();
    let why = "it must be ADD, DEL, CHECK, GC, STATUS or VERSION";
    CniError::new(ENVIRONMENT, format!("CNI_COMMAND {shown:?} is unknown"), why)
}

impl From<LinkError> for CniError {
    fn from(error: LinkError) -> Self {
        let code = match error.cause {
            LinkErrorKind::Temporary => TRY_AGAIN,
            LinkErrorKind::Refused => REFUSED,
            LinkErrorKind::Request => CONFIG,
            LinkErrorKind::Io => IO,
            LinkErrorKind::Namespace => NAMESPACE,
        };
        Self::new(code, error.what, error.why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_on_a_node_names_the_pod_instead_of_the_unit() {
        let missing = overlay_control::ControlClient::connect(std::path::Path::new("/no/such/socket")).err().unwrap();
        let error = CniError::from_control(missing, TRY_AGAIN);
        assert!(error.details.contains("systemctl"), "{error}");
        let details = error.on_node().details;
        assert!(details.starts_with("/no/such/socket does not exist; see this node's pod"), "{details}");
        let other = CniError::new(CONFIG, "what", "why; next (INVALID)");
        assert_eq!(other.clone().on_node(), other);
    }
}
