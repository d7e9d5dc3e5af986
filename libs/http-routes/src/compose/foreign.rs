//! Closes the rules that lead to containers whose labels ask another proxy for a guard, unless the site has such a guard too.

use std::collections::BTreeMap;

use super::closed_reason::ClosedReason;
use crate::values::RuleTarget;
use crate::{Rule, Site};

/// A guard that a container asks for with labels that have no effect here.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForeignGuard {
    /// The protection that can take its place.
    pub needs: Protection,
    /// The labels, for messages.
    pub labels: String,
}

/// How far a rule keeps strangers out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protection {
    /// Not at all.
    None,
    /// It limits their requests.
    Limited,
    /// It has a login or a list.
    Guarded,
}

/// The positions of the rules to close, each with the reason.
pub(super) fn unguarded_rules(
    site: &Site,
    foreign: &BTreeMap<RuleTarget, ForeignGuard>,
) -> BTreeMap<usize, ClosedReason> {
    let mut closed = BTreeMap::new();
    for (target, guard) in foreign {
        let leads_there = |(_, rule): &(usize, &Rule)| rule.to.0.iter().any(|(to, _)| to == target);
        let rules = site.rules.iter().enumerate().filter(leads_there);

        // The widest rule counts, since a narrower one may be exempt on purpose.
        let width = |(_, rule): &(usize, &Rule)| (rule.exact.is_some() || rule.regex.is_some(), rule.prefix().len());
        let Some((_, widest)) = rules.clone().rev().min_by_key(width) else { continue };
        if protection(site, widest) >= guard.needs {
            continue;
        }
        for (at, _) in rules.filter(|(_, rule)| protection(site, rule) < guard.needs) {
            closed.insert(at, ClosedReason::ForeignGuard(guard.labels.clone()));
        }
    }
    closed
}

fn protection(site: &Site, rule: &Rule) -> Protection {
    let settings = &site.settings;
    let has_rate = !rule.rate_limit.is_empty() || !settings.rate_limit.is_empty();
    if rule.authenticates() || rule.lists_clients() || settings.is_hidden() || settings.client_ca.is_some() {
        Protection::Guarded
    } else if has_rate || rule.max_body.is_some() || rule.max_requests.is_some() {
        Protection::Limited
    } else {
        Protection::None
    }
}
