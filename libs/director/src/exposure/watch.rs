//! Notices the ways that open on one host, as when a container starts.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::{ExposedWay, Openness, WayKind};

use super::cluster::Cluster;
use super::survey::{Detail, Survey};
use super::{HostReport, Scene};

/// Remembers the ways that lead to this host's containers or through its proxy.
#[derive(Debug, Default)]
pub struct OpeningWatch {
    /// The open ways, apart from sites. `None` before the first look.
    ways: Option<BTreeSet<ExposedWay>>,
    /// The sites that had an instance. `None` before the first complete plan.
    sites: Option<BTreeMap<String, KnownSite>>,
}

#[derive(Debug, Default)]
struct KnownSite {
    text: String,
    /// The targets that have an instance.
    targets: Vec<String>,
    is_served: bool,
    ways: BTreeSet<ExposedWay>,
}

impl OpeningWatch {
    /// Returns the ways that have opened since the last call. Sites count once their plan `is_complete`.
    pub fn update(&mut self, scene: &Scene, report: HostReport, is_complete: bool) -> Vec<ExposedWay> {
        let mut ways = report.ways.clone();
        let reports = report.alone(scene);
        let cluster = Cluster::in_force(scene, &reports);
        let survey = Survey::of(&cluster);

        let is_own = |address| scene.host.snapshot.tables.is_own_container(address);
        ways.extend(survey.port_ways(|it| it.kind == WayKind::Public && it.targets.iter().any(|to| is_own(to.ip()))));
        for way in survey.tunnel_ways_in(Detail::OwnContainers) {
            ways.extend(way.leads_to.iter().map(|name| ExposedWay { leads_to: vec![name.clone()], ..way.clone() }));
        }

        let ways = open_ways(ways);
        let mut opened = Vec::from_iter(self.ways.iter().flat_map(|before| ways.difference(before)).cloned());
        self.ways = Some(ways);
        if is_complete {
            opened.extend(self.update_sites(&survey));
        }
        ExposedWay::joined(opened)
    }

    fn update_sites(&mut self, survey: &Survey<'_>) -> Vec<ExposedWay> {
        let cluster = survey.cluster;
        let (own, has_proxy) = (&cluster.scene.host.config.node.name, cluster.state.plan.proxy_ports.is_some());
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
                let ways = open_ways(survey.current_ways(site));
                opened.extend(ways.difference(&known.ways).filter(|_| before.is_some()).cloned());
                known = KnownSite { text: site.detail.text.clone(), targets, is_served, ways };
            }
            sites.insert((*name).to_owned(), known);
        }
        self.sites = Some(sites);
        opened
    }
}

/// The open ways, without the parts that change while a way stays the same.
fn open_ways(ways: Vec<ExposedWay>) -> BTreeSet<ExposedWay> {
    let open = ways.into_iter().filter(|way| way.openness != Openness::Nobody);
    open.map(|way| ExposedWay { hosts: Vec::new(), decided_by: Vec::new(), ..way }).collect()
}
