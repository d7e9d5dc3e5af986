//! Problems with the authority's keys, the recovery key and expired members.

use overlay_config::Config;
use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_routing::gossip::{CertificateStatus, MemberView};
use overlay_routing::membership::ca_id;
use overlay_routing::policy::CLOCK_TOLERANCE;
use overlay_wire::HostId;
use overlay_wire::membership::{CaId, MemberRights};

use crate::membership::MembershipState;

pub(super) fn problems(member_state: &MembershipState, members: &[MemberView], config: &Config) -> Vec<Problem> {
    let authority = member_state.authority.load();
    let mut problems = Vec::from_iter(conflicting_keys(&authority.competing_keys, member_state, members));
    problems.extend(retired_certificate(member_state));
    problems.extend(
        authority
            .recovery_key
            .and_then(|pinned| conflicting_recovery_key(pinned, &authority.competing_recovery_keys, members)),
    );
    problems.extend(expired(members).filter(|_| config.overlay.cut_off_expired));
    problems
}

fn conflicting_keys(conflicts: &[CaId], member_state: &MembershipState, members: &[MemberView]) -> Option<Problem> {
    if conflicts.is_empty() {
        return None;
    }
    let own = member_state.certificate();
    let certificates = members.iter().filter_map(|member| member.authority.certificate()).chain(&own);
    let issuers: Vec<_> = certificates
        .map(|signed| &signed.certificate)
        .filter(|held| held.rights.contains(MemberRights::ISSUER))
        .collect();
    let describe = |key: &CaId| {
        let owners: Vec<&String> = issuers.iter().filter(|held| held.ca == *key).map(|held| &held.name).collect();
        if owners.is_empty() { format!("{key} (on no member)") } else { format!("{key} (on {})", first_names(owners)) }
    };

    Some(Problem {
        code: ProblemCode::AuthorityRival.into(),
        what: format!("the authority's key has rival successors: {}", conflicts.iter().map(describe).collect::<Vec<_>>().join(", ")),
        why: "several rotations were begun, by your issuers or by a thief; all are trusted, and the first to finish ends the others"
            .to_owned(),
        next: "if you began them all, `overlayctl node demote` the other issuers, renew, and run `overlayctl ca rotate --finish`; \
               if not, run `overlayctl ca recover`, or finish yours at once with --force"
            .to_owned(),
    })
}

fn retired_certificate(member_state: &MembershipState) -> Option<Problem> {
    let own = member_state.certificate()?.certificate.ca;
    let trusted: Vec<CaId> = member_state.trusted.load().iter().map(ca_id).collect();
    if trusted.contains(&own) || member_state.revoked.load().contains(&member_state.host) {
        return None;
    }
    Some(Problem {
        code: ProblemCode::Revoked.into(),
        what: "this host's certificate no longer counts".to_owned(),
        why: format!(
            "the key {own} signed it, and a rotation or a recovery has replaced that key by {}",
            first_names(trusted.iter().map(CaId::to_string))
        ),
        next: "a host that a recovery keeps returns by itself; any other needs `overlayctl leave` and a new token. If you have \
               replaced no key, it was stolen: run `overlayctl ca recover`"
            .to_owned(),
    })
}

fn conflicting_recovery_key(pinned: CaId, conflicts: &[(HostId, CaId)], members: &[MemberView]) -> Option<Problem> {
    let announced = conflicts.iter().map(|(issuer, key)| {
        let name = members.iter().find(|member| member.host == *issuer).map(|member| member.name.clone());
        format!("{key} by {}", name.unwrap_or_else(|| issuer.to_string()))
    });
    (!conflicts.is_empty()).then(|| Problem {
        code: ProblemCode::RecoveryKeyRival.into(),
        what: format!("another recovery key is announced: {}", first_names(announced)),
        why: format!("this host follows only {pinned}, which did not name it; either key may be a thief's"),
        next: "on each host that shows the wrong key, run `overlayctl ca pin` with the right one's fingerprint; if you did not \
               make both keys, run `overlayctl ca recover` next"
            .to_owned(),
    })
}

fn expired(members: &[MemberView]) -> Option<Problem> {
    let expired = members.iter().filter(|member| member.standing == CertificateStatus::Expired);
    let names: Vec<&String> = expired.map(|member| &member.name).collect();
    (!names.is_empty()).then(|| Problem {
        code: ProblemCode::MemberExpired.into(),
        what: format!("members are cut off because their certificates have expired: {}", first_names(names)),
        why: "overlay.cut_off_expired is set on this host".to_owned(),
        next: "check this host's clock; start an issuer so that they renew, or remove them with `overlayctl node rm`"
            .to_owned(),
    })
}

/// Returns the problem of a clock that shows an earlier time than it once did.
pub(super) fn clock_gone_back(member_state: &MembershipState, now_ms: u64) -> Option<Problem> {
    let floor_ms = member_state.time_floor.load(std::sync::atomic::Ordering::Relaxed).saturating_mul(1000);
    let floor = overlay_control::Timestamp::from_unix_ms(floor_ms).to_short_string();

    (floor_ms.saturating_sub(now_ms) > CLOCK_TOLERANCE.as_millis() as u64).then(|| Problem {
        code: ProblemCode::Clock.into(),
        what: "the clock of this host has gone back".to_owned(),
        why: format!(
            "it has shown {floor} before; devices, tokens and certificates that had expired by then stay expired"
        ),
        next: "set the clock with `timedatectl set-ntp true`; if it is right now, run `overlayctl cert renew`"
            .to_owned(),
    })
}
