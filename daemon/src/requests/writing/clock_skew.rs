//! Refuses cluster-wide definitions from a host whose clock is wrong.

use overlay_control::{ApiError, Code};
use overlay_routing::definitions::{DefinitionEdit, has_trial};
use overlay_wire::definition::DefinitionKind;
use overlay_wire::gossip::services::MAX_SKEW;

/// Whether other hosts would treat an edit differently if its author's clock were wrong.
pub(crate) fn depends_on_clock(edit: &DefinitionEdit) -> bool {
    // They would take a trial for lapsed, and the author would test the old state.
    let begins_trial = matches!(edit, DefinitionEdit::Write { key, content, .. } if has_trial(key, content));
    // The time of writing settles conflicts over addresses and with hosts' configurations, except for these kinds.
    let is_timeless = matches!(
        edit.key().kind,
        DefinitionKind::POLICY
            | DefinitionKind::NETWORK
            | DefinitionKind::GRANT
            | DefinitionKind::DEVICE
            | DefinitionKind::HOST
            | DefinitionKind::KEPT_GUARDS
            | DefinitionKind::SHADOW_POLICY
    );
    begins_trial || !is_timeless
}

/// Refuses a new definition if most other clocks are too far from this one, because the newest definition wins and one
/// from the future takes effect late. `ahead` has each host's lead in seconds.
pub(crate) fn check_clocks(ahead: &[(String, i64)]) -> Result<(), ApiError> {
    let is_far = |ahead: i64| ahead.unsigned_abs() * 1000 > u64::from(MAX_SKEW.as_millis());
    let far: Vec<&(String, i64)> = ahead.iter().filter(|(_, ahead)| is_far(*ahead)).collect();
    let Some((host, by)) = far.first().filter(|_| far.len() * 2 > ahead.len()) else { return Ok(()) };
    let direction = if *by > 0 { "ahead" } else { "behind" };
    Err(ApiError::new(
        Code::Clock,
        "the service was not changed",
        format!(
            "the newest definition counts, and this host's clock differs from {} of {} hosts queried: the clock of {host} is {} s {direction}",
            far.len(),
            ahead.len(),
            by.unsigned_abs()
        ),
        "set the clock that is wrong (`timedatectl set-ntp true`); `overlayctl doctor` compares them",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_is_not_defined_by_a_clock_that_most_others_do_not_have() {
        let refused = |ahead: &[i64]| {
            let ahead: Vec<(String, i64)> = (2..).zip(ahead).map(|(n, ahead)| (format!("h{n}"), *ahead)).collect();
            check_clocks(&ahead).err().map(|error| error.why)
        };
        for fine in [&[][..], &[60, -60], &[0, 3600], &[0, 0, -3600]] {
            assert_eq!(refused(fine), None, "{fine:?}");
        }
        let why = refused(&[0, -3600, -3601]).unwrap();
        assert!(why.ends_with("2 of 3 hosts queried: the clock of h3 is 3600 s behind"), "{why}");
        assert!(refused(&[61]).unwrap().ends_with("the clock of h2 is 61 s ahead"));
    }
}
