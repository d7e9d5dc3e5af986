//! Notices the entry points that open on one host, as when a container starts.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::{EntryPoint, EntryPointKind, Openness};

use super::cluster::ClusterModel;
use super::survey::{ExposureSurvey, SurveyDetail};
use super::{ExposureContext, HostExposure};

/// Remembers the entry points that lead to this host's containers or through its proxy.
#[derive(Debug, Default)]
pub struct ExposureWatcher {
    /// The open entry points, apart from sites. `None` before the first look.
    entry_points: Option<BTreeSet<EntryPoint>>,
    /// The sites that had an instance. `None` before the first complete plan.
    sites: Option<BTreeMap<String, KnownSite>>,
}

#[derive(Debug, Default)]
struct KnownSite {
    text: String,
    /// The targets that have an instance.
    targets: Vec<String>,
    is_served: bool,
    entry_points: BTreeSet<EntryPoint>,
}

impl ExposureWatcher {
    /// Returns the entry points that have opened since the last call. Sites count once their plan `is_complete`.
    pub fn update(&mut self, context: &ExposureContext, report: HostExposure, is_complete: bool) -> Vec<EntryPoint> {
        let mut entry_points = report.ways.clone();
        let reports = report.alone(context);
        let cluster = ClusterModel::active(context, &reports);
        let survey = ExposureSurvey::of(&cluster);

        let is_own = |address| context.host.snapshot.tables.is_own_container(address);
        entry_points.extend(
            survey.port_entry_points(|it| {
                it.kind == EntryPointKind::Public && it.targets.iter().any(|to| is_own(to.ip()))
            }),
        );
        for entry_point in survey.external_entry_points_in(SurveyDetail::LocalContainersByRule) {
            entry_points.extend(
                entry_point
                    .leads_to
                    .iter()
                    .map(|name| EntryPoint { leads_to: vec![name.clone()], ..entry_point.clone() }),
            );
        }

        let entry_points = open_entry_points(entry_points);
        let mut opened =
            Vec::from_iter(self.entry_points.iter().flat_map(|before| entry_points.difference(before)).cloned());
        self.entry_points = Some(entry_points);
        if is_complete {
            opened.extend(self.update_sites(&survey));
        }
        EntryPoint::joined(opened)
    }

    fn update_sites(&mut self, survey: &ExposureSurvey<'_>) -> Vec<EntryPoint> {
        let cluster = survey.cluster;
        let (own, has_proxy) = (&cluster.context.host.config.node.name, cluster.variant.plan.proxy_ports.is_some());
        let mut before = self.sites.take();
        let mut sites = BTreeMap::new();
        let mut opened = Vec::new();

        for (name, site) in cluster.sites().iter().filter(|(_, site)| site.detail.info.instances > 0) {
            if !has_proxy && !site.detail.pools.values().flatten().any(|instance| instance.host == *own) {
                continue;
            }

            let pools = site.detail.pools.iter().filter(|(_, pool)| pool.iter().any(|instance| instance.weight > 0));
            let targets: Vec<String> = pools.map(|(target, _)| target.clone()).collect();
            let is_served = !site.detail.info.is_waiting && cluster.running_proxies(site).next().is_some();
            let mut known = before.as_mut().and_then(|before| before.remove(*name)).unwrap_or_default();

            // Parsing every site after each start of a container would cost too much.
            if known.text != site.detail.text || known.targets != targets || known.is_served != is_served {
                let entry_points = open_entry_points(survey.current_entry_points(site));
                opened.extend(entry_points.difference(&known.entry_points).filter(|_| before.is_some()).cloned());
                known = KnownSite { text: site.detail.text.clone(), targets, is_served, entry_points };
            }
            sites.insert((*name).to_owned(), known);
        }
        self.sites = Some(sites);
        opened
    }
}

/// The open entry points, without the parts that change while an entry point stays the same.
fn open_entry_points(entry_points: Vec<EntryPoint>) -> BTreeSet<EntryPoint> {
    let open = entry_points.into_iter().filter(|entry_point| entry_point.openness != Openness::Nobody);
    open.map(|entry_point| EntryPoint { hosts: Vec::new(), decided_by: Vec::new(), ..entry_point }).collect()
}
