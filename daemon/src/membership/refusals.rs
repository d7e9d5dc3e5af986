//! The issuer's error messages and warnings.

use std::net::SocketAddr;

use overlay_control::{ApiError, Code};
use overlay_routing::gossip::is_private;
use overlay_routing::membership::{ExportError, IssuerError};
use overlay_wire::ShellWord;

/// Hosts named at most in one message.
const MAX_NAMED: usize = 10;

pub(super) fn not_issuer() -> ApiError {
    ApiError::new(
        Code::NotIssuer,
        "this host is not an issuer",
        "it does not hold the authority's key",
        "run it on a host with the `issuer` permission in `overlayctl cert list`, or make this one an issuer with `overlayctl ca import FILE`",
    )
}

pub(super) fn new_key_missing() -> ApiError {
    ApiError::new(
        Code::Conflict,
        "the authority has a new key that is not here",
        "what the old one signs ends with the rotation; `overlayctl ca import` brings the new one",
        "`overlayctl ca export FILE` on the issuer that has it, then `overlayctl ca import FILE` here",
    )
}

pub(super) fn refused(error: &IssuerError) -> ApiError {
    let (code, next) = match error {
        IssuerError::Unknown => {
            (Code::NotFound, "`overlayctl token list` and `overlayctl cert list` show what there is")
        }
        IssuerError::NoSubnet | IssuerError::OutsidePool(_) => {
            (Code::Conflict, "name another --subnet, such as that of a host which `overlayctl node rm` has removed")
        }
        IssuerError::Reserved { .. } => {
            (Code::Conflict, "name another --subnet, or change that host's table in the file and apply it")
        }
        IssuerError::Full("tokens") => (Code::Conflict, "withdraw tokens that are no longer needed"),
        IssuerError::Full("certificates") => (Code::Conflict, "take hosts that are gone out with `overlayctl node rm`"),
        IssuerError::Full("revoked hosts") => {
            (Code::Conflict, "hosts stay revoked for ever; another issuer has a list of its own")
        }
        IssuerError::NothingToSplit => (
            Code::Conflict,
            "keep the files exported before: they stay good until the authority's key is replaced; each export takes up to half of \
             what the issuer has left of the pool",
        ),
        IssuerError::Full(_)
        | IssuerError::Grant(_)
        | IssuerError::NameTaken
        | IssuerError::Revoked
        | IssuerError::Rotation(_) => (Code::Conflict, "nothing was changed"),
        IssuerError::Body(_) | IssuerError::Request(_) => {
            (Code::Invalid, "correct the reported problem; nothing was changed")
        }
    };
    ApiError::new(code, "the issuer refuses", error.to_string(), next)
}

pub(super) fn export_refused(error: &ExportError) -> ApiError {
    match error {
        ExportError::Issuer(error) => refused(error),
        ExportError::Sealed => ApiError::new(
            Code::Passphrase,
            "the export cannot be opened",
            error.to_string(),
            "try again with the passphrase it was made with, or with another copy of the file",
        ),
        ExportError::Passphrase | ExportError::Malformed | ExportError::Format(_) | ExportError::Cost => ApiError::new(
            Code::Invalid,
            "the authority cannot be exported or imported",
            error.to_string(),
            "give the file that `overlayctl ca export` wrote; nothing was changed",
        ),
    }
}

/// The warning for a token that has only private addresses.
pub(super) fn private_only(endpoints: &[SocketAddr]) -> Option<String> {
    let shown: Vec<String> = endpoints.iter().map(ToString::to_string).collect();
    endpoints.iter().all(|endpoint| is_private(endpoint.ip())).then(|| {
        format!(
            "the token has private addresses only ({}): a host of another network joins with `--at` and this host's public address",
            shown.join(", ")
        )
    })
}

pub(super) fn clock_suspect() -> ApiError {
    ApiError::new(
        Code::NotReady,
        "the issuer does not trust its clock",
        "most certificates are outside their validity period, and nothing is signed before it is known that the clock is right",
        "set the clock: `timedatectl set-ntp true`; where it is right, `overlayctl cert renew` here, and try again",
    )
}

pub(super) fn not_renewed(names: &[&str]) -> ApiError {
    let named = names.get(..MAX_NAMED).unwrap_or(names).join(", ");
    let more = names.len().saturating_sub(MAX_NAMED);
    let more = if more == 0 { String::new() } else { format!(" and {more} more") };
    ApiError::new(
        Code::Conflict,
        "the old key is still needed",
        format!("hosts without a certificate of the new one would be cut off, and have to rejoin: {named}{more}"),
        "`overlayctl cert renew` on each, `overlayctl node rm` for those that are gone; or cut them off with `--force`",
    )
}

pub(super) fn retired() -> ApiError {
    ApiError::new(
        Code::Conflict,
        "this issuer's key is no longer trusted",
        "another issuer has replaced the authority's key, and members ignore what this one signs",
        "use the issuer that has the new key, or run `overlayctl ca export FILE` there and `overlayctl ca import FILE` here",
    )
}

pub(super) fn already_imported_error(name: &str) -> ApiError {
    ApiError::new(
        Code::Conflict,
        format!("{name} has already imported this backup, or another of the same issuer"),
        "both hosts would give out the same subnets",
        format!("run `overlayctl ca export FILE` on {name}, and import that file here"),
    )
}

pub(super) fn subnets_left_to(twin: &str) -> ApiError {
    ApiError::new(
        Code::Conflict,
        "no subnet is free on this issuer",
        format!("{twin} has imported the same backup, and this host leaves the free subnets to it"),
        format!("invite on {twin}, or run `overlayctl node rm {}` if it is gone", ShellWord(&twin)),
    )
}

pub(super) fn issuer_silent(name: &str) -> ApiError {
    ApiError::new(
        Code::Conflict,
        format!("the issuer {name} does not answer"),
        "it may have replaced the key or revoked hosts in the meantime, and that would be lost",
        format!("bring it back, or run `overlayctl node rm {}` if it is gone", ShellWord(&name)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_with_a_public_address_needs_no_note() {
        let [private, public] = ["10.0.0.5:51821", "203.0.113.5:51821"].map(|text| text.parse().expect("an address"));
        assert!(private_only(&[private]).is_some_and(|note| note.contains("(10.0.0.5:51821)")));
        assert_eq!(private_only(&[private, public]), None);
    }

    #[test]
    fn refusal_names_the_first_hosts_without_a_new_certificate() {
        let names: Vec<String> = (1..=12).map(|host| format!("h{host}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        assert!(not_renewed(&names[..2]).why.ends_with(": h1, h2"));
        assert!(not_renewed(&names).why.ends_with(", h9, h10 and 2 more"));
    }

    #[test]
    fn only_a_full_ledger_has_tokens_withdrawn() {
        let next = |what| refused(&IssuerError::Full(what)).next;
        assert!(next("tokens").contains("withdraw tokens"));
        for what in ["certificates", "revoked hosts", "serial numbers", "retired authorities"] {
            assert!(!next(what).contains("token"), "{what}");
        }
    }
}
