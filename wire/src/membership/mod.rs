//! Membership formats: certificates, the bodies of authority and policy records, and the join exchange.
//!
//! As everywhere in gossip: fixed order, big-endian, one encoding per value. Signing and checking is done in `routing`.

pub mod authority;
pub mod certificate;
pub mod document;
pub mod ephemeral;
pub mod issuer;
pub mod join;
pub mod policy;
pub mod regrant;

#[cfg(test)]
pub(crate) mod tests;

pub use authority::{AuthorityBody, REVOKED_PER_RECORD, authority_shard};
pub use certificate::{CaId, Certificate, MemberLabels, MemberRights, SerialNumber, SignedCertificate};
pub use document::{DocumentError, PolicyDocument, PolicyTrial, PreviousPolicy, RevisionOrigin};
pub use ephemeral::{EPHEMERAL_LABEL, SerialRanges};
pub use issuer::IssuerBody;
pub use join::{ClusterSettings, JoinAdmission, JoinAnswer, JoinContent, JoinRefusal, TokenId};
pub use policy::{PolicyOutcome, PolicyStatus};
pub use regrant::{GrantAction, RegrantRequest};
