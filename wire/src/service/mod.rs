//! Services and their instances: the values that configuration, gossip and the packet path share.

mod check;
pub mod claim;
mod definition;
mod instance;
mod span;
pub mod visitor;

pub use check::{CheckProbe, CheckSpec, Registration};
pub use definition::{
    BalancingAlgorithm, ClientKey, LocalityLevel, LocalityMode, LocalityPolicy, MAX_PORTS, MAX_WEIGHT, OnFail,
    OutlierPolicy, OverLimitAction, OverprovisionFactor, PortProtocol, ServiceDefinition, ServiceLimits, ServiceMode,
    ServicePort, SessionAffinity,
};
pub use instance::{
    CheckStatus, HOSTS_META, HTTP2_META, Health, Instance, MAX_CHECKS, MAX_TEXT_BYTES, MESH_META, UDP_META, is_id,
};
pub use span::{TimeSpan, TimeSpanError};

#[cfg(test)]
pub(crate) use instance::tests::instance as test_instance;

/// Which value is invalid, and why.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
pub struct SpecError {
    /// The field, as configuration calls it.
    pub field: &'static str,
    /// The reason why it is invalid.
    pub why: String,
}

impl SpecError {
    pub(crate) fn new(field: &'static str, why: String) -> Self {
        Self { field, why }
    }

    /// The explanation given for an invalid service name.
    #[must_use]
    pub fn name(text: &str) -> String {
        let shown: String = text.chars().take(64).flat_map(char::escape_debug).collect();
        format!("`{shown}` is not a name: 1 to 63 lower-case letters, digits and hyphens, with no hyphen at its ends")
    }
}

/// Whether a string is a valid service name: a single lower-case DNS label (RFC 1123 section 2.1).
#[must_use]
pub fn is_service_name(text: &str) -> bool {
    crate::dns_label::is_label(text) && !text.contains('_')
}
