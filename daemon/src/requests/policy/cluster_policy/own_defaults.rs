//! The defaults of the other hosts' own policies, which the cluster's first policy ends.
//!
//! Each host has its default in its record. So it is known without a query, and also while the host is down.

use overlay_control::{ApiError, Code, first_names};
use overlay_wire::gossip::body::{FEATURE_OWN_DEFAULT_DENY, FEATURE_OWN_DEFAULT_MEMBERS, FEATURE_TELLS_DEFAULT};
use overlay_wire::policy::DefaultPolicy;

#[derive(Debug, Default)]
pub(super) struct OwnDefaults<'a> {
    /// The hosts on which somebody has chosen a default.
    chosen: Vec<(&'a str, DefaultPolicy)>,
    /// The hosts that run 0.6.0, or whose record has not arrived.
    unknown: Vec<&'a str>,
}

impl<'a> OwnDefaults<'a> {
    /// Reads the name and the feature bits of each member.
    pub(super) fn from_features(members: impl Iterator<Item = (&'a str, u64)>) -> Self {
        let mut defaults = Self::default();
        for (name, features) in members {
            if features & FEATURE_TELLS_DEFAULT == 0 {
                defaults.unknown.push(name);
            } else if features & FEATURE_OWN_DEFAULT_DENY != 0 {
                defaults.chosen.push((name, DefaultPolicy::Deny));
            } else if features & FEATURE_OWN_DEFAULT_MEMBERS != 0 {
                defaults.chosen.push((name, DefaultPolicy::Members));
            }
        }
        defaults
    }

    /// Refuses a default that is looser than a host's own. Hosts whose default is unknown only get a note, because nothing that
    /// their administrator resets would end a refusal.
    pub(super) fn check(&self, new: DefaultPolicy) -> Result<Option<String>, ApiError> {
        let stricter = Vec::from_iter(self.chosen.iter().filter(|(_, own)| own.is_stricter_than(new)));
        if stricter.is_empty() {
            return Ok(self.note_unknown(new));
        }

        let has_deny = stricter.iter().any(|(_, own)| *own == DefaultPolicy::Deny);
        let strictest = if has_deny { DefaultPolicy::Deny } else { DefaultPolicy::Members };
        let hosts = first_names(stricter.iter().map(|(name, own)| format!("{name} (`default {own}`)")));
        Err(ApiError::new(
            Code::Conflict,
            "nothing was changed",
            format!("the cluster's policy replaces each host's own, and `default {new}` would open {hosts}"),
            format!(
                "write `default {strictest}`; or run `overlayctl policy apply --local --reset` there, and remove any \
                 `policy.default` from its configuration file. A host that is down must first return, or be removed"
            ),
        ))
    }

    fn note_unknown(&self, new: DefaultPolicy) -> Option<String> {
        if self.unknown.is_empty() || new == DefaultPolicy::Deny {
            return None;
        }

        let hosts = first_names(&self.unknown);
        Some(format!(
            "this replaces the own policy of {hosts}, whose default is not known here and may be stricter; compare them there \
             with `overlayctl policy diff`"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: (&str, u64) = ("plain", FEATURE_TELLS_DEFAULT);
    const MEMBERS: (&str, u64) = ("office", FEATURE_TELLS_DEFAULT | FEATURE_OWN_DEFAULT_MEMBERS);
    const DENY: (&str, u64) = ("vault", FEATURE_TELLS_DEFAULT | FEATURE_OWN_DEFAULT_DENY);

    fn check(members: &[(&str, u64)], new: DefaultPolicy) -> Result<Option<String>, ApiError> {
        OwnDefaults::from_features(members.iter().copied()).check(new)
    }

    #[test]
    fn looser_default_is_refused_with_the_stricter_hosts() {
        let error = check(&[PLAIN, MEMBERS, DENY], DefaultPolicy::Members).unwrap_err();
        assert!(error.why.ends_with("would open vault (`default deny`)"), "{error}");
        assert!(error.next.starts_with("write `default deny`"), "{error}");

        let error = check(&[PLAIN, MEMBERS], DefaultPolicy::Open).unwrap_err();
        assert!(error.why.ends_with("would open office (`default members`)"), "{error}");
    }

    #[test]
    fn default_that_is_as_strict_or_replaces_no_chosen_one_passes() {
        assert_eq!(check(&[PLAIN, MEMBERS, DENY], DefaultPolicy::Deny).unwrap(), None);
        assert_eq!(check(&[PLAIN], DefaultPolicy::Open).unwrap(), None);
    }

    #[test]
    fn host_with_an_unknown_default_is_named_unless_none_can_be_stricter() {
        let members = [PLAIN, ("older", 0)];
        assert!(check(&members, DefaultPolicy::Members).unwrap().unwrap().contains("policy of older,"));
        assert_eq!(check(&members, DefaultPolicy::Deny).unwrap(), None);
    }
}
