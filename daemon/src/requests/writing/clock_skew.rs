//! Refuses cluster-wide definitions while wrong clocks would keep them from taking effect everywhere.

use overlay_control::{ApiError, Code};
use overlay_routing::definitions::{DefinitionEdit, has_trial};
use overlay_routing::policy::CLOCK_TOLERANCE;
use overlay_wire::definition::DefinitionKind;
use overlay_wire::gossip::services::MAX_SKEW;

use crate::requests::peers::ask::{ClockSample, PeerProber};

const UNCHANGED: &str = "nothing was changed";
const SET_CLOCK: &str = "set the clock that is wrong (`timedatectl set-ntp true`); `overlayctl doctor` compares them";

/// Compares the members' clocks with this host's, if the edits depend on them.
pub(super) async fn check_clocks(prober: &PeerProber, edits: &[DefinitionEdit]) -> Result<(), ApiError> {
    if edits.iter().any(begins_trial) {
        let ahead = prober.ask_clocks(ClockSample::All).await;
        check_own_clock(&ahead)?;
        check_all_run_trials(&ahead)
    } else if edits.iter().any(depends_on_clock) {
        check_own_clock(&prober.ask_clocks(ClockSample::Few).await)
    } else {
        Ok(())
    }
}

fn begins_trial(edit: &DefinitionEdit) -> bool {
    matches!(edit, DefinitionEdit::Write { key, content, .. } if has_trial(key, content))
}

/// Refuses a trial that a host would take for lapsed, or end early. Its author would test the old state there.
fn check_all_run_trials(ahead: &[(String, i64)]) -> Result<(), ApiError> {
    let Some((host, by)) = ahead.iter().find(|(_, by)| *by > CLOCK_TOLERANCE.as_secs().cast_signed()) else {
        return Ok(());
    };
    let why = format!("the clock of {host} is {by} s ahead, so that host would not run the trial");
    Err(ApiError::new(Code::Clock, UNCHANGED, why, SET_CLOCK))
}

/// Whether other hosts would treat an edit differently if its author's clock were wrong.
fn depends_on_clock(edit: &DefinitionEdit) -> bool {
    // The time of writing settles conflicts over addresses and with hosts' configurations, except for these kinds.
    !matches!(
        edit.key().kind,
        DefinitionKind::POLICY
            | DefinitionKind::NETWORK
            | DefinitionKind::GRANT
            | DefinitionKind::DEVICE
            | DefinitionKind::HOST
            | DefinitionKind::KEPT_GUARDS
            | DefinitionKind::SHADOW_POLICY
            | DefinitionKind::DEVICE_BAN
    )
}

/// Refuses a new definition if most other clocks are too far from this one, because the newest definition wins and one
/// from the future takes effect late. `ahead` has each host's lead in seconds.
fn check_own_clock(ahead: &[(String, i64)]) -> Result<(), ApiError> {
    let is_far = |ahead: i64| ahead.unsigned_abs() * 1000 > u64::from(MAX_SKEW.as_millis());
    let far: Vec<&(String, i64)> = ahead.iter().filter(|(_, ahead)| is_far(*ahead)).collect();
    let Some((host, by)) = far.first().filter(|_| far.len() * 2 > ahead.len()) else { return Ok(()) };
    let direction = if *by > 0 { "ahead" } else { "behind" };
    Err(ApiError::new(
        Code::Clock,
        UNCHANGED,
        format!(
            "the newest definition counts, and this host's clock differs from {} of {} hosts queried: the clock of {host} is {} s {direction}",
            far.len(),
            ahead.len(),
            by.unsigned_abs()
        ),
        SET_CLOCK,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_is_not_defined_by_a_clock_that_most_others_do_not_have() {
        let refused = |ahead: &[i64]| {
            let ahead: Vec<(String, i64)> = (2..).zip(ahead).map(|(n, ahead)| (format!("h{n}"), *ahead)).collect();
            check_own_clock(&ahead).err().map(|error| error.why)
        };
        for fine in [&[][..], &[60, -60], &[0, 3600], &[0, 0, -3600]] {
            assert_eq!(refused(fine), None, "{fine:?}");
        }
        let why = refused(&[0, -3600, -3601]).unwrap();
        assert!(why.ends_with("2 of 3 hosts queried: the clock of h3 is 3600 s behind"), "{why}");
        assert!(refused(&[61]).unwrap().ends_with("the clock of h2 is 61 s ahead"));
    }

    #[test]
    fn one_host_that_would_skip_a_trial_stops_it() {
        let hosts = |last: i64| [("h2".to_owned(), 0), ("h3".to_owned(), 0), ("h4".to_owned(), last)];
        assert!(check_all_run_trials(&hosts(300)).is_ok() && check_all_run_trials(&hosts(-3600)).is_ok());
        assert!(check_all_run_trials(&hosts(301)).unwrap_err().why.starts_with("the clock of h4 is 301 s ahead"));
    }
}
