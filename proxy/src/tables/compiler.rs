//! Turns the daemon's tables into those in force. Sites, pools and instances that have not changed are kept, with their connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use overlay_control::ProblemCode;
use overlay_control::api::{PROXY_NAME, PoolInstance, Problem, ProxyTables, SiteText};
use overlay_routes::ProxyDefinition;
use overlay_routes::names::Names;

use super::Tables;
use super::site::CompiledSite;
use crate::board::problem;
use crate::upstream::{Instance, Member, Pool};

/// How long a pool that no site names any more keeps its instances, for the requests that have just chosen it.
const ORPHAN_MS: u64 = 10_000;
const UPGRADE: &str = "if overlayd is newer than the proxy, run `systemctl reload overlay-proxy`";

/// An instance's address, host and id. A new container may get the address of an old one.
type InstanceKey = (SocketAddr, String, String);

#[derive(Debug, Default)]
pub(crate) struct Compiler {
    pools: BTreeMap<String, KnownPool>,
    instances: BTreeMap<InstanceKey, Arc<Instance>>,
    refused_sites: Vec<Problem>,
    refused_settings: Option<Problem>,
}

#[derive(Debug, Default)]
struct KnownPool {
    pool: Arc<Pool>,
    told: Vec<PoolInstance>,
    /// Since when the daemon has not named it.
    orphaned_ms: Option<u64>,
}

fn key_of(told: &PoolInstance) -> InstanceKey {
    (told.address, told.host.clone(), told.id.clone())
}

impl Compiler {
    /// The pools are filled before the tables are returned, so a new site never lacks its instances.
    pub(crate) fn compile(&mut self, told: ProxyTables, before: &Tables, now_ms: u64) -> Tables {
        let (name, text) = told.proxy.unwrap_or_default();
        let settings = ProxyDefinition::parse(&text);
        let what = "the proxy's newest settings are not in force here";
        self.refused_settings =
            settings.as_ref().err().map(|why| problem(ProblemCode::SiteInvalid, what, why, UPGRADE));
        let sites = told
            .sites
            .map_or_else(|| Arc::clone(&before.sites), |sites| self.compile_sites(&sites, &told.domain, before));
        self.fill_pools(&told.pools, now_ms);
        let ProxyTables {
            host, domain, peers, certified_elsewhere, collector_hosts, revoked, streams, is_tapped, ..
        } = told;
        Tables {
            name,
            settings: settings.unwrap_or_else(|_| before.settings.clone()),
            host,
            domain,
            sites,
            peers,
            certified_elsewhere,
            collector_hosts,
            revoked,
            streams,
            is_tapped,
            ..Tables::default()
        }
    }

    fn compile_sites(&mut self, texts: &[SiteText], domain: &str, before: &Tables) -> Arc<Names<Arc<CompiledSite>>> {
        let mut sites = Names::default();
        self.refused_sites.clear();
        for text in texts {
            let mut served = before.sites.get(&text.name).cloned();
            if served.as_ref().is_none_or(|known| known.id != CompiledSite::id_of(text) || domain != before.domain) {
                match CompiledSite::new(text, domain, |key| self.pool(key)) {
                    Ok(new) => served = Some(Arc::new(new)),
                    Err(why) => {
                        let what = format!("the newest definition of the site {} is not in force here", text.name);
                        self.refused_sites.push(problem(ProblemCode::SiteInvalid, what, format!("{why:#}"), UPGRADE));
                    }
                }
            }
            served.into_iter().for_each(|served| sites.insert(&text.name, served));
        }
        Arc::new(sites)
    }

    /// Finds or makes the pool with a key.
    pub(super) fn pool(&mut self, key: String) -> Arc<Pool> {
        Arc::clone(&self.pools.entry(key).or_default().pool)
    }

    /// Gives the instances the numbers by which tickets lead to them, before [`Self::fill_pools`] puts them to use.
    pub(super) fn number(&mut self, told: &BTreeMap<String, Vec<PoolInstance>>, numbers: &BTreeMap<SocketAddr, u16>) {
        for told in told.iter().filter(|(key, _)| self.pools.contains_key(*key)).flat_map(|(_, told)| told) {
            let instance = self.instances.entry(key_of(told)).or_insert_with(|| Arc::new(Instance::new(told)));
            instance.number.store(numbers.get(&told.address).copied().unwrap_or(0), Relaxed);
        }
    }

    pub(super) fn fill_pools(&mut self, told: &BTreeMap<String, Vec<PoolInstance>>, now_ms: u64) {
        let mut dropped = BTreeSet::new();
        for (key, known) in &mut self.pools {
            let Some(instances) = told.get(key) else {
                known.orphaned_ms.get_or_insert(now_ms);
                continue;
            };
            if known.orphaned_ms.take().is_none() && *instances == known.told {
                continue;
            }
            let members = instances.iter().filter_map(|it| {
                let instance = self.instances.entry(key_of(it)).or_insert_with(|| Arc::new(Instance::new(it)));
                (it.weight > 0).then(|| Member { instance: Arc::clone(instance), weight: it.weight })
            });
            known.pool.members.store(Arc::new(members.collect()));
            dropped.extend(std::mem::replace(&mut known.told, instances.clone()).iter().map(key_of));
        }
        if !dropped.is_empty() {
            let named = self.pools.values().filter(|known| known.orphaned_ms.is_none()).flat_map(|known| &known.told);
            named.for_each(|instance| _ = dropped.remove(&key_of(instance)));
            dropped
                .iter()
                .filter_map(|key| self.instances.remove(key))
                .for_each(|gone| gone.is_gone.store(true, Relaxed));
        }
    }

    /// Closes idle connections, and forgets the pools and instances that no site uses.
    pub(crate) fn sweep(&mut self, now_ms: u64) {
        let count = self.pools.len();
        self.pools.retain(|_, known| {
            let is_over = known.orphaned_ms.is_some_and(|since_ms| now_ms >= since_ms + ORPHAN_MS);
            if is_over {
                // Nobody keeps its instances up to date, and their addresses may be reused.
                (known.told, _) = (Vec::new(), known.pool.members.swap(Arc::default()));
            }
            !is_over || Arc::strong_count(&known.pool) > 1
        });
        if self.pools.len() < count {
            let named: BTreeSet<InstanceKey> = self.pools.values().flat_map(|known| &known.told).map(key_of).collect();
            self.instances.retain(|key, _| named.contains(key));
        }
        self.instances.values().for_each(|instance| instance.connections.sweep(now_ms));
    }

    pub(crate) fn problems(&self, now_ms: u64) -> impl Iterator<Item = Problem> {
        let unreachable = self.instances.values().filter(move |it| it.health.is_unreachable(now_ms)).map(|instance| {
            let (what, address) =
                (format!("the proxy cannot connect to the instance {}", instance.name), instance.address);
            let next = format!(
                "`overlayctl trace {PROXY_NAME} {} --dport {}` says whether a rule refuses it",
                address.ip(),
                address.port()
            );
            problem(ProblemCode::SiteUnserved, what, format!("{address} refuses connections, or does not answer"), next)
        });
        self.refused_settings.iter().chain(&self.refused_sites).cloned().chain(unreachable)
    }
}
