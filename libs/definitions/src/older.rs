//! The compatibility layer for older releases. It converts between today's definitions and the forms that they read and write.
//!
//! No other code that handles definitions knows a release number. Ending the support for a release means deleting its parts here.
//!
//! | Part | Serves |
//! | --- | --- |
//! | [`services`], [`edge`], [`sites`] | The records and state files of releases up to 0.3.0 |
//! | `keys`, `placeholder` | Proxies of 0.3.0 and 0.4.0, which do not know later keys. `proposal/older_hosts.rs` uses these. |
//! | `timed` | Versions of releases up to 0.3.0, which are ordered by a timestamp alone |
//! | [`meaning`] | Definitions that were written under older defaults, and must keep their meaning |
//! | [`requests`], [`answers`] | Older programs on the control socket |
//! | [`upgrade`] | The warnings for a host that is upgraded from an older release |

pub mod answers;
pub mod edge;
pub(crate) mod keys;
pub mod meaning;
pub(crate) mod placeholder;
pub mod requests;
pub mod services;
pub mod sites;
#[cfg(test)]
mod tests;
mod timed;
pub mod upgrade;

use std::time::Instant;

use overlay_config::Config;
use overlay_control::first_names;
use overlay_routing::gossip::{Gossip, MemberView};
use overlay_wire::gossip::body::{FEATURE_CLOSED_PORTS, FEATURE_DEFINITIONS, FEATURE_TRIALS};
use overlay_wire::policy::{FilterRule, PolicySet};

/// The first release with the store of definitions, with devices, and with the DNS challenge.
pub const FIRST_WITH_STORE: &str = "0.4.0";

/// Whether a member runs a release before [`FIRST_WITH_STORE`].
#[must_use]
pub fn lacks_store(member: &MemberView) -> bool {
    member.lacks(FEATURE_DEFINITIONS)
}

/// Whether a member runs a release before 0.5.0. Such a release refuses the hosts in a cluster's file, and ends trials
/// (changes that roll back unless confirmed) by its own clock alone.
#[must_use]
pub fn is_before_0_5(member: &MemberView) -> bool {
    member.lacks(FEATURE_TRIALS)
}

/// Says why a policy cannot be enforced everywhere, if it has a keyword that some members do not know.
#[must_use]
pub fn unenforceable(policy: &PolicySet, members: &[MemberView]) -> Option<String> {
    let needs = |uses_keyword: fn(&FilterRule) -> bool, feature: u64, what: &str, release: &str| {
        let place = policy.rules.iter().position(uses_keyword)?;
        let names = first_names(members.iter().filter(|member| member.lacks(feature)).map(|member| &member.name));
        (!names.is_empty())
            .then(|| format!("rule {} {what}, for which {names} would need release {release}", place + 1))
    };
    needs(FilterRule::closes_published, FEATURE_CLOSED_PORTS, "closes published ports", "0.6.0")
        .or_else(|| needs(FilterRule::names_domain_or_project, FEATURE_TRIALS, "has a domain or a project", "0.5.0"))
}

/// This host at the moment at which it exchanges records with older members.
pub struct ExchangeContext<'a> {
    /// Its gossip.
    pub gossip: &'a mut Gossip,
    /// Its configuration.
    pub config: &'a Config,
    /// The current time.
    pub now: Instant,
    /// The same in Unix milliseconds.
    pub unix_ms: u64,
    /// Whether it has run long enough to have heard from the members.
    pub has_heard_members: bool,
}
