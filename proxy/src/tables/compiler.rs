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

/// The identity of an instance. The address is not enough, because a new container may get that of an old one.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct InstanceKey {
    address: SocketAddr,
    host: String,
    id: String,
}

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
    /// Its instances, as the daemon last listed them.
    specs: Vec<PoolInstance>,
    /// Since when the daemon has not named it.
    orphaned_ms: Option<u64>,
}

impl InstanceKey {
    fn of(spec: &PoolInstance) -> Self {
        Self { address: spec.address, host: spec.host.clone(), id: spec.id.clone() }
    }
}

impl Compiler {
    /// The pools are filled before the tables are returned, so a new site never lacks its instances.
    pub(crate) fn compile(&mut self, snapshot: ProxyTables, before: &Tables, now_ms: u64) -> Tables {
        let (name, text) = snapshot.proxy.unwrap_or_default();
        let settings = ProxyDefinition::parse(&text);
        let what = "the proxy's newest settings are not in force here";
        self.refused_settings =
            settings.as_ref().err().map(|why| problem(ProblemCode::SiteInvalid, what, why, UPGRADE));

        let sites = match &snapshot.sites {
            Some(texts) => self.compile_sites(texts, &snapshot.domain, before),
            None => Arc::clone(&before.sites),
        };
        self.fill_pools(&snapshot.pools, now_ms);

        let ProxyTables {
            host, domain, peers, certified_elsewhere, collector_hosts, revoked, streams, is_tapped, ..
        } = snapshot;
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
            let mut compiled = before.sites.get(&text.name).cloned();
            if compiled.as_ref().is_none_or(|known| known.id != CompiledSite::id_of(text) || domain != before.domain) {
                match CompiledSite::new(text, domain, |key| self.pool(key)) {
                    Ok(new) => compiled = Some(Arc::new(new)),
                    Err(why) => {
                        let what = format!("the newest definition of the site {} is not in force here", text.name);
                        self.refused_sites.push(problem(ProblemCode::SiteInvalid, what, format!("{why:#}"), UPGRADE));
                    }
                }
            }
            if let Some(compiled) = compiled {
                sites.insert(&text.name, compiled);
            }
        }
        Arc::new(sites)
    }

    /// Finds or makes the pool with a key.
    pub(super) fn pool(&mut self, key: String) -> Arc<Pool> {
        Arc::clone(&self.pools.entry(key).or_default().pool)
    }

    /// Gives the instances the numbers by which tickets lead to them, before [`Self::fill_pools`] puts them to use.
    pub(super) fn number(&mut self, pools: &BTreeMap<String, Vec<PoolInstance>>, numbers: &BTreeMap<SocketAddr, u16>) {
        let used = pools.iter().filter(|(key, _)| self.pools.contains_key(*key));
        for spec in used.flat_map(|(_, specs)| specs) {
            let instance = self.instances.entry(InstanceKey::of(spec)).or_insert_with(|| Arc::new(Instance::new(spec)));
            instance.number.store(numbers.get(&spec.address).copied().unwrap_or(0), Relaxed);
        }
    }

    pub(super) fn fill_pools(&mut self, pools: &BTreeMap<String, Vec<PoolInstance>>, now_ms: u64) {
        let mut replaced = BTreeSet::new();
        for (key, known) in &mut self.pools {
            let Some(specs) = pools.get(key) else {
                known.orphaned_ms.get_or_insert(now_ms);
                continue;
            };
            let was_orphaned = known.orphaned_ms.take().is_some();
            if !was_orphaned && *specs == known.specs {
                continue;
            }

            let mut members = Vec::new();
            for spec in specs {
                let instance =
                    self.instances.entry(InstanceKey::of(spec)).or_insert_with(|| Arc::new(Instance::new(spec)));
                if spec.weight > 0 {
                    members.push(Member { instance: Arc::clone(instance), weight: spec.weight });
                }
            }
            known.pool.members.store(Arc::new(members));

            replaced.extend(known.specs.iter().map(InstanceKey::of));
            known.specs.clone_from(specs);
        }

        if !replaced.is_empty() {
            self.remove_unlisted(replaced);
        }
    }

    /// Marks those of the candidates as gone that no pool lists any more, so that requests stop waiting for them.
    fn remove_unlisted(&mut self, mut candidates: BTreeSet<InstanceKey>) {
        let current = self.pools.values().filter(|known| known.orphaned_ms.is_none());
        for spec in current.flat_map(|known| &known.specs) {
            candidates.remove(&InstanceKey::of(spec));
        }

        for key in candidates {
            if let Some(instance) = self.instances.remove(&key) {
                instance.ended.raise();
            }
        }
    }

    /// Closes idle connections, and forgets the pools and instances that no site uses.
    pub(crate) fn sweep(&mut self, now_ms: u64) {
        let count_before = self.pools.len();
        self.pools.retain(|_, known| {
            let has_expired = known.orphaned_ms.is_some_and(|since_ms| now_ms >= since_ms + ORPHAN_MS);
            if has_expired {
                // Nobody keeps its instances up to date, and their addresses may be reused.
                known.specs = Vec::new();
                known.pool.members.store(Arc::default());
            }
            !has_expired || Arc::strong_count(&known.pool) > 1
        });

        if self.pools.len() < count_before {
            let listed: BTreeSet<_> = self.pools.values().flat_map(|known| &known.specs).map(InstanceKey::of).collect();
            self.instances.retain(|key, _| listed.contains(key));
        }

        for instance in self.instances.values() {
            instance.connections.sweep(now_ms);
        }
    }

    pub(crate) fn problems(&self, now_ms: u64) -> impl Iterator<Item = Problem> {
        let refused = self.refused_settings.iter().chain(&self.refused_sites).cloned();
        let unreachable = self.instances.values().filter(move |instance| instance.health.is_unreachable(now_ms));
        refused.chain(unreachable.map(|instance| unreachable_problem(instance)))
    }
}

fn unreachable_problem(instance: &Instance) -> Problem {
    let address = instance.address;
    let what = format!("the proxy cannot connect to the instance {}", instance.name);
    let why = format!("{address} refuses connections, or does not answer");
    let next = format!(
        "`overlayctl trace {PROXY_NAME} {} --dport {}` says whether a rule refuses it",
        address.ip(),
        address.port()
    );
    problem(ProblemCode::SiteUnserved, what, why, next)
}
