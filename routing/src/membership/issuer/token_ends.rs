//! Foresees the end of the tokens that machines keep using, as in the boot command of an autoscaling group.

use overlay_wire::membership::{EPHEMERAL_LABEL, TokenId};

use super::Issuer;
use crate::membership::state::TokenEntry;

const DAY: u64 = 24 * 3600;
/// The longest notice of an expiry.
const MAX_NOTICE_SECS: u64 = 30 * DAY;
/// The time after its expiry for which a token is still reported.
const REPORT_EXPIRED_SECS: u64 = 7 * DAY;

/// A token for several hosts that has admitted some, and that was neither withdrawn nor replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenInUse {
    /// Its id.
    pub id: TokenId,
    /// Its expiry, in Unix seconds.
    pub expires: u64,
    notice_secs: u64,
    is_ephemeral: bool,
    /// An end that does not depend on the time.
    other_end: Option<TokenEnd>,
}

/// The reason why a token admits no more hosts, or soon will not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenEnd {
    /// Its time is nearly over.
    Expiring,
    /// Its time is over.
    Expired,
    /// It has only this many uses left.
    FewUses(u32),
    /// It names the key that a rotation is about to retire.
    Rotating,
    /// It names a retired key.
    Retired,
}

impl TokenInUse {
    /// Returns what an administrator has to be told at a time.
    #[must_use]
    pub fn end(&self, unix_now: u64) -> Option<TokenEnd> {
        if unix_now >= self.expires {
            // A token for lasting hosts has done its job.
            let is_recent = unix_now < self.expires.saturating_add(REPORT_EXPIRED_SECS);
            return (self.is_ephemeral && is_recent).then_some(TokenEnd::Expired);
        }
        self.other_end.or((self.expires - unix_now <= self.notice_secs).then_some(TokenEnd::Expiring))
    }
}

impl Issuer {
    /// Returns the tokens in use. One is replaced once a later token with the same labels has admitted a host.
    #[must_use]
    pub fn tokens_in_use(&self) -> Vec<TokenInUse> {
        let is_in_use =
            |entry: &TokenEntry| entry.request.uses > 1 && entry.uses_left < entry.request.uses && !entry.is_revoked;
        let in_use: Vec<_> = self.state.tokens.iter().filter(|(_, entry)| is_in_use(entry)).collect();
        let age_order = |entry: &TokenEntry| {
            (entry.expires.saturating_sub(entry.request.ttl_secs), entry.ca == self.ca(), entry.expires)
        };

        let mut tokens = Vec::new();
        for (id, entry) in &in_use {
            let mut later = in_use.iter().filter(|(_, other)| age_order(other) > age_order(entry));
            let is_ephemeral = entry.request.labels.contains_key(EPHEMERAL_LABEL);
            if later.any(|(_, other)| other.request.labels == entry.request.labels)
                || entry.uses_left == 0 && !is_ephemeral
            {
                continue;
            }

            let other_end = if self.key_of(entry.ca).is_none() {
                Some(TokenEnd::Retired)
            } else if entry.ca != self.ca() {
                Some(TokenEnd::Rotating)
            } else {
                (is_ephemeral && entry.uses_left <= entry.request.uses / 10)
                    .then_some(TokenEnd::FewUses(entry.uses_left))
            };
            let notice_secs = (entry.request.ttl_secs / 3).clamp(if is_ephemeral { DAY } else { 0 }, MAX_NOTICE_SECS);
            tokens.push(TokenInUse { id: **id, expires: entry.expires, notice_secs, is_ephemeral, other_end });
        }
        tokens
    }
}
