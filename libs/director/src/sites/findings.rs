//! The problems of a site that come from labels and shared settings.

use std::collections::BTreeSet;
use std::sync::Arc;

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_routes::compose::ClosedReason;
use overlay_wire::ShellWord;

use super::claims::ClaimedName;
use super::definitions::SiteOutline;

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
    let outer = first_names(outline.recipe.base.outer.iter().map(|guards| &guards.title));
    let finding = |(path, closure): &(String, ClosedReason)| {
        let next = match closure {
            ClosedReason::MissingSet(set) => {
                format!(
                    "define it with `overlayctl site settings add {} --set KEY=VALUE`, or correct its name",
                    ShellWord(&set)
                )
            }
            ClosedReason::UnreadableSet(..) => "upgrade this host, or define the set again".to_owned(),
            ClosedReason::ForeignGuard(_) => "guard it, as with the label overlay.service.visitors=devices or \
                overlay.service.settings=login; if it may be open, add the label overlay.service.unguarded=true"
                .to_owned(),
            ClosedReason::WholeName(_) => "use `visitors` for a path, or give the guard to the whole name".to_owned(),
            ClosedReason::Conflict(_) | ClosedReason::Entangled(_) | ClosedReason::Invalid(_) if !outer.is_empty() => {
                format!(
                    "compare its guards with those of {outer}; to decline those, set `inherit=false` in its definition"
                )
            }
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
