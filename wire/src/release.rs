//! The releases that this one works with, as members of its cluster and as predecessors in a take-over.
//!
//! An earlier one would silently miss rules and guards, so it is refused.

/// The oldest release that this one works with.
pub const OLDEST_RELEASE: &str = "0.6.0";
/// The way to upgrade a host whose release is too old.
pub const UPGRADE_STEP: &str = "stop overlayd, install this release, and reboot";

/// Whether a release, as in `0.5.0+549722eac2`, is before [`OLDEST_RELEASE`].
#[must_use]
pub fn is_too_old(software: &str) -> bool {
    series(software).is_some_and(|theirs| Some(theirs) < series(OLDEST_RELEASE))
}

/// Returns the major and the minor version.
fn series(software: &str) -> Option<(u32, u32)> {
    let mut numbers = software.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_releases_before_the_oldest_are_too_old() {
        for software in ["0.1.0", "0.2.0+3690faeb00", "0.5.9+549722eac2-dirty"] {
            assert!(is_too_old(software), "{software}");
        }
        for software in ["0.6.0", "0.6.0+0a85bc974e", "0.10.0", "1.0.0", env!("CARGO_PKG_VERSION"), ""] {
            assert!(!is_too_old(software), "{software}");
        }
    }
}
