//! Membership by certificate: the authority, its issuers with their ledger of tokens and slice of the pool, and the join
//! exchange.
//!
//! Like the rest of the crate, this module is pure: the wall clock (`unix_now`, in seconds) and randomness are
//! arguments. An [`Issuer`] changes only through [`PendingChange`] values, whose state the caller must save before it can get
//! the reply.

mod ca;
mod export;
mod grant_table;
mod grants;
mod issuer;
pub(crate) mod join_keys;
mod joiner;
mod quota;
mod recovery;
mod recovery_plan;
mod slice;
mod state;
#[cfg(test)]
mod tests;
mod token;

pub use ca::{CaKey, CertificateError, ca_id, verify_certificate};
pub(crate) use ca::{is_older, is_signed_by, supersedes};
pub use export::{ExportError, KdfCost};
pub use grant_table::{
    CertificateSigner, GrantDifference, GrantName, GrantObstacle, GrantPlan, GrantRemedy, GrantTable,
};
pub use grants::{GrantRefusal, TakenRanges, grants_after};
pub use issuer::{
    ClusterState, ForgetOutcome, GatewayAssignment, Issuer, IssuerError, JoinContext, JoinDecision, JoinSilence,
    LedgerFindings, NodeAttributes, PendingChange, StaleError, SubnetReservations, TokenEnd, TokenInUse, TokenView,
    distinct_name,
};
pub use joiner::{JoinEvent, Joiner, JoinerError};
pub use quota::SlidingWindowLimit;
pub use recovery::RecoveryKey;
pub use recovery_plan::{RecoveryError, RecoveryPlan};
pub use slice::{AddressFamily, PoolSlice};
pub use state::{IssuerConfig, LedgerStateError, TokenRequest};
pub use token::{Token, TokenError};

/// Validity of a certificate unless the cluster says otherwise: 30 days.
pub const DEFAULT_VALIDITY_SECS: u64 = 30 * 24 * 3600;
/// How far a certificate is backdated, so that a host with a slow clock does not refuse it.
pub(crate) const BACKDATE_SECS: u64 = 300;
/// How long a freed prefix stays unavailable after its last certificate expires.
pub(crate) const COOLDOWN_SECS: u64 = 24 * 3600;
