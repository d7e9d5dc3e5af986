//! Rate limits.

use overlay_wire::Prefix;
use serde::{Deserialize, Serialize};

use super::answer::Done;
use super::request_table::requests;

/// The limit of one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitRate {
    /// Bits of inner packets per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bits: Option<u64>,
    /// The burst in bytes; absent: 50 ms' worth, at least 128 KiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub burst: Option<u64>,
    /// Inner packets per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packets: Option<u64>,
}

requests! {
    /// Requests about limits.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum LimitRequest, mod calls {
        /// Limits something.
        Set {
            /// A container of this host, an address or prefix, or `peer:NAME`.
            selector: String,
            /// The limit on sending; absent: as before.
            from: Option<LimitRate>,
            /// The limit on receiving; absent: as before.
            to: Option<LimitRate>,
        } => changes: true; answer: Done,
        /// Every limit.
        List => changes: false; answer: Vec<LimitInfo>,
        /// Takes a limit away.
        Remove {
            /// As it was set, or any name of the container.
            selector: String,
        } => changes: true; answer: Done,
    }
}

/// A limit in effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitInfo {
    /// The selector, as it was set.
    pub selector: String,
    /// `container`, `prefix` or `peer`.
    pub kind: String,
    /// The addresses, where there are any.
    pub prefixes: Vec<Prefix>,
    /// The limit on sending.
    pub from: LimitRate,
    /// The limit on receiving.
    pub to: LimitRate,
    /// Dropped packets from the target.
    pub dropped_from: u64,
    /// Dropped packets to the target.
    pub dropped_to: u64,
}
