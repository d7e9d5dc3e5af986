//! Tells administrators when tokens end: in `status` beforehand, and in the answer of the command that ends them.

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, Timestamp, first_names};
use overlay_routing::membership::{TokenEnd, TokenInUse, TokenView};
use overlay_wire::ShellWord;
use overlay_wire::kubernetes::NODE_LABEL;
use overlay_wire::membership::TokenId;

/// Returns the tokens that still admit hosts. Those of Kubernetes nodes are made again by themselves.
pub(super) fn usable_tokens(tokens: &[TokenView], unix_now: u64) -> Vec<TokenId> {
    let open = tokens.iter().filter(|token| !token.is_revoked && token.uses_left > 0 && unix_now < token.expires);
    open.filter(|token| !token.request.labels.contains_key(NODE_LABEL)).map(|token| token.id).collect()
}

/// Returns the note of a command that has ended these tokens.
pub(crate) fn ended_tokens_note(ids: &[TokenId]) -> Option<String> {
    let ids = first_names(ids.iter().map(ToString::to_string));
    (!ids.is_empty()).then(|| format!("these tokens admit no more hosts: {ids}; replace them with `overlayctl invite`"))
}

/// Returns the note of a command that has ended another host's time as an issuer. Only that host knew its tokens.
pub(crate) fn ended_issuer_note(name: &str) -> String {
    format!("tokens that were made on {name} admit no more hosts")
}

/// Returns the warning about a token in use, if it is about to end or has ended.
pub(super) fn warning(token: &TokenInUse, unix_now: u64) -> Option<Problem> {
    let id = token.id;
    let expiry = Timestamp::from_unix_ms(token.expires.saturating_mul(1000)).to_short_string();
    let what = match token.end(unix_now)? {
        TokenEnd::Expiring => format!("token {id} expires at {expiry}"),
        TokenEnd::Expired => format!("token {id} expired at {expiry}"),
        TokenEnd::FewUses(left) => format!("token {id} admits only {left} more hosts"),
        TokenEnd::Rotating => format!("token {id} ends with `overlayctl ca rotate --finish`"),
        TokenEnd::Retired => format!("token {id} has ended with the authority's old key"),
    };

    Some(Problem {
        code: ProblemCode::TokenEnding.into(),
        what,
        why: "hosts have joined with it, and others may still be set up to".to_owned(),
        next: format!(
            "give them a new token from `overlayctl invite`, and run `overlayctl token revoke {}`",
            ShellWord(&id)
        ),
    })
}
