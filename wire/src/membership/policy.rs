//! The body of the POLICY-STATUS record: whether a host could apply the policy.

use crate::codec::{BODY_VERSION, DecodeError, Reader};

/// The longest reason of a refusal, in bytes.
pub(crate) const MAX_REASON_BYTES: usize = 200;

/// The outcome of applying the cluster's policy on a host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PolicyOutcome {
    /// It is active there.
    Applied,
    /// It could not be applied there, so the previous policy is still active.
    Refused,
    /// It was not confirmed in time, so the previous policy is back in effect.
    Lapsed,
}

/// The body of a POLICY-STATUS record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PolicyStatus {
    /// The revision.
    pub revision: u64,
    /// The hash of its text.
    pub hash: [u8; 32],
    /// The outcome.
    pub outcome: PolicyOutcome,
    /// Why it was refused; empty otherwise. A reason longer than `MAX_REASON_BYTES` is truncated.
    pub reason: String,
}

impl PolicyStatus {
    /// The body's bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![BODY_VERSION];
        out.extend_from_slice(&self.revision.to_be_bytes());
        out.extend_from_slice(&self.hash);
        out.push(match self.outcome {
            PolicyOutcome::Applied => 1,
            PolicyOutcome::Refused => 2,
            PolicyOutcome::Lapsed => 3,
        });
        if self.outcome == PolicyOutcome::Refused {
            let mut ends = (0..=MAX_REASON_BYTES.min(self.reason.len())).rev();
            let end = ends.find(|at| self.reason.is_char_boundary(*at)).unwrap_or(0);
            out.extend_from_slice(self.reason.get(..end).unwrap_or_default().as_bytes());
        }
        out
    }

    /// Reads a body.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`Self::encode`] emits.
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        match reader.u8("POLICY-STATUS body")? {
            BODY_VERSION => {}
            version => return Err(DecodeError::Version { what: "POLICY-STATUS body", version }),
        }
        let (revision, hash) = (reader.u64("policy revision")?, reader.array("policy hash")?);
        let outcome = match reader.u8("policy outcome")? {
            1 => PolicyOutcome::Applied,
            2 => PolicyOutcome::Refused,
            3 => PolicyOutcome::Lapsed,
            _ => return Err(DecodeError::Value { field: "policy outcome" }),
        };
        let reason = reader.rest();
        if reason.len() > MAX_REASON_BYTES || (outcome != PolicyOutcome::Refused && !reason.is_empty()) {
            return Err(DecodeError::Value { field: "policy reason" });
        }
        let reason = String::from_utf8(reason.to_vec()).map_err(|_| DecodeError::Value { field: "policy reason" })?;
        Ok(Self { revision, hash, outcome, reason })
    }
}
