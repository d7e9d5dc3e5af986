//! The sites of a plan, each with its rules and their instances.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use overlay_control::api::{EntryPoint, SiteDetail, SiteInfo};
use overlay_definitions::exposure::{NameScope, add_forwarders, site_entry_points};
use overlay_routes::values::Range;
use overlay_routes::{Rule, Site};

use crate::sites::SitesPlan;

/// A site of a plan.
#[derive(Debug)]
pub(crate) struct ServedSite {
    pub(crate) detail: SiteDetail,
    pub(crate) site: Arc<Site>,
    /// The proxies in front that its proxies believe about a client's address.
    pub(crate) forwarders: Vec<Range>,
}

impl ServedSite {
    pub(crate) fn collect(plan: &SitesPlan) -> BTreeMap<&str, Self> {
        let served = |info: &SiteInfo| {
            let forwarders = info.proxies.iter().filter_map(|proxy| plan.forwarders.get(proxy)).flatten();
            let site = Arc::clone(plan.parsed_site(&info.name)?);
            Some(Self { detail: plan.site(&info.name)?, site, forwarders: forwarders.cloned().collect() })
        };
        plan.list.sites.iter().filter_map(|info| Some((info.name.as_str(), served(info)?))).collect()
    }

    pub(crate) fn scope(&self) -> NameScope {
        if self.detail.is_inner { NameScope::Inner } else { NameScope::Outer }
    }

    /// Whether its proxies believe a sender that they did not believe for another version of it.
    pub(crate) fn has_new_forwarders(&self, before: &Self) -> bool {
        self.forwarders.iter().any(|new| !before.forwarders.iter().any(|old| old.0.covers(&new.0)))
    }

    /// Each rule with its row.
    pub(crate) fn entry_points(&self) -> Vec<(&Rule, EntryPoint)> {
        let site = &*self.site;
        let mut entry_points = site_entry_points(&self.detail.info.name, site, self.scope());
        for (entry_point, rule) in entry_points.iter_mut().zip(&site.rules) {
            add_forwarders(entry_point, site, rule, &self.forwarders);
            entry_point.decided_by.extend_from_slice(&self.detail.info.guarded_by);
        }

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
