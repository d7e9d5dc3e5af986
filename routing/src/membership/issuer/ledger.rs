//! Keeps the token ledger bounded: tokens that can no longer admit a host are evicted to make room for new ones.

use std::collections::BTreeMap;

use overlay_wire::HostId;
use overlay_wire::membership::{SerialNumber, SignedCertificate};

use super::IssuerError;
use crate::membership::BACKDATE_SECS;
use crate::membership::state::{LedgerState, TokenEntry};

/// The most tokens in a ledger.
const MAX_TOKENS: usize = 1024;
/// How long an expired token is kept, space permitting, to answer retries from hosts that it admitted.
const EXPIRED_KEPT_SECS: u64 = 7 * 24 * 3600;
/// The minimum time a token is kept after admitting a host, which will retry if the answer was lost.
const ANSWER_KEPT_SECS: u64 = 3600;

/// Why a token can no longer admit hosts. Earlier variants are evicted first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum EvictionReason {
    Expired,
    Withdrawn,
    UsedUp,
}

/// Makes room for one more token.
pub(super) fn make_space(next: &mut LedgerState, unix_now: u64) -> Result<(), IssuerError> {
    next.tokens.retain(|_, entry| entry.expires.saturating_add(EXPIRED_KEPT_SECS) > unix_now);
    if next.tokens.len() < MAX_TOKENS {
        return Ok(());
    }
    let issued = &next.issued;
    let ended = next
        .tokens
        .iter()
        .filter_map(|(id, entry)| Some((eviction_reason(entry, issued, unix_now)?, entry.expires, *id)));
    let (_, _, oldest) = ended.min().ok_or(IssuerError::Full("tokens"))?;
    next.tokens.remove(&oldest);
    Ok(())
}

/// `None` if the token can still be used, or a host that it admitted may still retry.
fn eviction_reason(
    entry: &TokenEntry,
    issued: &BTreeMap<HostId, SignedCertificate>,
    unix_now: u64,
) -> Option<EvictionReason> {
    let end = if entry.expires <= unix_now {
        EvictionReason::Expired
    } else if entry.is_revoked {
        EvictionReason::Withdrawn
    } else if entry.uses_left == 0 {
        EvictionReason::UsedUp
    } else {
        return None;
    };
    // A host with a newer certificate must have received the answer.
    let may_ask_again = |(host, serial): (&HostId, &SerialNumber)| {
        issued.get(host).map(|held| &held.certificate).is_some_and(|held| {
            let signed = held.not_before.saturating_add(BACKDATE_SECS);
            held.serial == *serial && signed.saturating_add(ANSWER_KEPT_SECS) > unix_now
        })
    };
    // A withdrawn token gets no answers.
    (entry.is_revoked || !entry.redeemed.iter().any(may_ask_again)).then_some(end)
}
