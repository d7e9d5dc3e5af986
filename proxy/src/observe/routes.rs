//! The counters of each route and Ingress of a Gateway's proxy. They only grow, and last as long as their object.
//!
//! Only the controller's rules make series, so no request can add one.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use overlay_control::api::SiteStats;
use overlay_routes::Rule;

use super::metrics::MetricSeries;

/// The most objects with counters of their own. Each takes about 3 kB of the page.
const MAX_ROUTES: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct RouteMetrics {
    /// By `KIND NAMESPACE/NAME`.
    by_object: ArcSwap<HashMap<Box<str>, Arc<MetricSeries>>>,
    /// The counters of all other requests. Only a Gateway's proxy has them.
    rest: OnceLock<MetricSeries>,
}

/// Everything that has been counted for one object. The names are empty for the other requests.
#[derive(Debug, Default)]
pub(crate) struct RouteTotals {
    pub(crate) kind: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) counts: SiteStats,
}

impl RouteMetrics {
    /// Keeps counters for the objects of these rules, and for no others.
    pub(crate) fn update_routes<'a>(&self, rules: impl Iterator<Item = &'a Rule>) {
        self.rest.get_or_init(MetricSeries::default);
        let before = self.by_object.load();
        let (known, new): (Vec<_>, Vec<_>) = rules.filter_map(object_of).partition(|name| before.contains_key(*name));

        let mut by_object = HashMap::new();
        for object in known.into_iter().chain(new) {
            if by_object.len() < MAX_ROUTES && !by_object.contains_key(object) {
                by_object.insert(Box::from(object), before.get(object).cloned().unwrap_or_default());
            }
        }
        self.by_object.store(Arc::new(by_object));
    }

    /// The totals of the other requests, and of each object that has had any.
    pub(crate) fn totals(&self) -> Vec<RouteTotals> {
        let counts = self.rest().map(MetricSeries::totals).unwrap_or_default();
        let mut all = vec![RouteTotals { counts, ..RouteTotals::default() }];

        for (object, series) in self.by_object.load().iter() {
            let counts = series.totals();
            if counts.statuses.iter().any(|count| *count > 0)
                && let Some((kind, key)) = object.split_once(' ')
                && let Some((namespace, name)) = key.split_once('/')
            {
                all.push(RouteTotals { kind: kind.into(), namespace: namespace.into(), name: name.into(), counts });
            }
        }
        all
    }

    pub(super) fn of(&self, rule: &Rule) -> Option<Arc<MetricSeries>> {
        self.by_object.load().get(object_of(rule)?).cloned()
    }

    pub(super) fn rest(&self) -> Option<&MetricSeries> {
        self.rest.get()
    }
}

/// The controller begins a rule's name with `KIND NAMESPACE/NAME` and a space.
fn object_of(rule: &Rule) -> Option<&str> {
    let name = rule.name.as_deref()?;
    let (end, _) = name.match_indices(' ').nth(1)?;
    Some(&name[..end]).filter(|object| object.contains('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_routes_takes_no_counters_from_older_ones() {
        let rule = |number| Rule { name: Some(format!("Ingress a/n{number} path /")), ..Rule::default() };
        let rules: Vec<Rule> = (0..=MAX_ROUTES).map(rule).collect();
        let metrics = RouteMetrics::default();
        metrics.update_routes(rules.last().into_iter());
        metrics.update_routes(rules.iter());

        assert!(metrics.of(&rules[MAX_ROUTES]).is_some());
        assert_eq!(rules.iter().filter_map(|rule| metrics.of(rule)).count(), MAX_ROUTES);
    }
}
