//! The problems of a site that come from labels and shared settings.

use std::collections::BTreeSet;
use std::sync::Arc;

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_routes::compose::ClosedReason;
use overlay_routes::values::RuleTarget;
use overlay_wire::service::claim::{FOREIGN_GUARDS_META, FOREIGN_LIMITS_META};

use super::SiteContext;
use super::claims::ClaimedName;
use super::definitions::{ProtectionLevel, SiteOutline};
use super::pools::SitePool;

/// A problem for the site's proxies and some other hosts.
pub(super) struct SiteFinding {
    pub(super) problem: Problem,
    pub(super) hosts: BTreeSet<Arc<str>>,
}

impl SiteFinding {
    fn of_claim(claim: Option<&ClaimedName>, problem: Problem) -> Self {
        let paths = claim.into_iter().flat_map(|claim| &claim.paths);
        Self { problem, hosts: paths.flat_map(|path| path.instances.keys().cloned()).collect() }
    }
}

/// One finding for each reason why rules of a site are closed.
pub(super) fn closed_rule_findings(name: &str, outline: &SiteOutline, claim: Option<&ClaimedName>) -> Vec<SiteFinding> {
    let finding = |(path, closure): &(String, ClosedReason)| {
        let next = match closure {
            ClosedReason::MissingSet(set) => {
                format!("define it with `overlayctl site settings add {set} --set KEY=VALUE`, or correct its name")
            }
            ClosedReason::UnreadableSet(..) => "upgrade this host, or define the set again".to_owned(),
            ClosedReason::Conflict(key) if outline.recipe.usable_sets().next().is_some() => {
                let sets = first_names(outline.recipe.usable_sets().map(|(name, _)| name));
                format!("compare `{key}` in its definition and the sets {sets}; `overlayctl site export` shows them")
            }
            _ => "correct the labels or the definitions; `overlayctl site export` shows the latter".to_owned(),
        };
        let what = format!("requests for {name}{path} are refused");
        SiteFinding::of_claim(
            claim,
            Problem { code: ProblemCode::SiteClosed.into(), what, why: closure.to_string(), next },
        )
    };
    outline.closed_rules.iter().map(finding).collect()
}

/// Looks for instances that another proxy would guard, and this site does not.
pub(super) fn unguarded_instances(
    name: &str,
    outline: &SiteOutline,
    target: &RuleTarget,
    pool: &SitePool,
    here: &SiteContext<'_>,
) -> Option<SiteFinding> {
    let keys: &[&str] = match outline.protection.get(target)? {
        ProtectionLevel::None => &[FOREIGN_GUARDS_META, FOREIGN_LIMITS_META],
        ProtectionLevel::Limited => &[FOREIGN_GUARDS_META],
        ProtectionLevel::Guarded => return None,
    };

    let mut guards = None;
    let mut hosts = BTreeSet::new();
    for member in &here.catalogue.services.get(target.service.as_str())?.members {
        let Some(listed) = keys.iter().find_map(|key| member.instance.meta.get(*key)) else { continue };
        if pool.destinations.iter().any(|to| to.id == member.instance.id && *to.host == *member.node) {
            guards = Some(listed);
            hosts.insert(Arc::clone(&member.node));
        }
    }

    let problem = Problem {
        code: ProblemCode::SiteUnguarded.into(),
        why: format!("labels that are meant to guard it have no effect here: {:.200}", guards?),
        what: format!("{} is open to everybody at {name}", target.service),
        next: "guard it with shared settings, as in the label overlay.service.settings=login; \
               if it may be open, add the label overlay.service.unguarded=true"
            .to_owned(),
    };
    Some(SiteFinding { problem, hosts })
}
