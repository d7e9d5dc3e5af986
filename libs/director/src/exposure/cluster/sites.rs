//! The sites of a plan, each with its rules and their instances.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use overlay_control::api::{EntryPoint, SiteDetail};
use overlay_definitions::exposure::{NameScope, site_entry_points};
use overlay_routes::{Rule, Site};

use crate::sites::SitesPlan;

/// A site of a plan.
#[derive(Debug)]
pub(crate) struct ServedSite {
    pub(crate) detail: SiteDetail,
    /// Most sites are not touched by a change, so they are parsed only on demand.
    parsed: OnceCell<Option<Site>>,
}

impl ServedSite {
    pub(crate) fn collect(plan: &SitesPlan) -> BTreeMap<&str, Self> {
        let names = plan.list.sites.iter().map(|info| info.name.as_str());
        names.filter_map(|name| Some((name, Self { detail: plan.site(name)?, parsed: OnceCell::new() }))).collect()
    }

    pub(crate) fn site(&self) -> Option<&Site> {
        self.parsed.get_or_init(|| Site::parse(&self.detail.info.name, &self.detail.text).ok()).as_ref()
    }

    /// Each rule with its row.
    pub(crate) fn entry_points(&self) -> Vec<(&Rule, EntryPoint)> {
        let Some(site) = self.site() else { return Vec::new() };
        let scope = if self.detail.is_inner { NameScope::Inner } else { NameScope::Outer };
        let mut entry_points = site_entry_points(&self.detail.info.name, site, scope);

        let origins = self.detail.origins.iter().map(Some).chain(std::iter::repeat(None));
        for (entry_point, origin) in entry_points.iter_mut().zip(origins) {
            let sets = origin.iter().flat_map(|origin| &origin.settings).map(|set| format!("settings {set}"));
            entry_point.decided_by.extend(sets.chain(origin.and_then(|origin| origin.closed.clone())));
            match &self.detail.info.claimed_under {
                Some(delegation) => entry_point.decided_by.push(format!("a label under {delegation}")),
                None if entry_point.decided_by.is_empty() => {
                    entry_point.decided_by.push("the site has no guard".to_owned())
                }
                None => {}
            }
        }
        site.rules.iter().zip(entry_points).collect()
    }

    /// The instances that a rule leads to.
    pub(crate) fn instances(&self, rule: &Rule) -> Vec<SocketAddr> {
        let pools = rule.to.0.iter().filter_map(|(target, _)| self.detail.pools.get(&target.to_string()));
        pools.flatten().filter(|instance| instance.weight > 0).map(|instance| instance.address).collect()
    }
}
