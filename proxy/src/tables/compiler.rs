//! Turns the daemon's tables into those in effect. Sites, pools and instances that have not changed are kept, with their connections.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use overlay_control::ProblemCode;
use overlay_control::api::{FormerInstance, PoolInstance, PoolShares, Problem, ProxyTables, SiteText};
use overlay_routes::backend_url::is_url;
use overlay_routes::names::HostNameMap;
use overlay_routes::{ProxyDefinition, ValidationError, placeholder};
use overlay_wire::gossip::sites::SitesEntryKind;

use super::devices::DeviceTable;
use super::site::CompiledSite;
use super::{ActiveTables, VisitorTable};
use crate::status::problem;
use crate::upstream::{InstancePool, PoolMember, UpstreamInstance};

/// How long a pool that no site names any more keeps its instances, for the requests that have just chosen it.
const ORPHAN_MS: u64 = 10_000;
const UPGRADE_ADVICE: &str = "if overlayd is newer than the proxy, run `systemctl reload overlay-proxy`";

/// The identity of an instance. The address is not enough, because a new container may get that of an old one.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct InstanceKey {
    address: SocketAddr,
    host: String,
    id: String,
    relay: Option<SocketAddr>,
}

#[derive(Debug, Default)]
pub(crate) struct TablesCompiler {
    pools: BTreeMap<String, KnownPool>,
    instances: BTreeMap<InstanceKey, Arc<UpstreamInstance>>,
    refused_sites: Vec<Problem>,
    refused_settings: Option<Problem>,
}

#[derive(Debug, Default)]
struct KnownPool {
    pool: Arc<InstancePool>,
    /// Its instances, as the daemon last listed them.
    specs: Vec<PoolInstance>,
    shares: Option<PoolShares>,
    unlisted: UnlistedPolicy,
    /// Since when the daemon has not named it.
    orphaned_ms: Option<u64>,
}

/// The treatment of requests and streams to an instance that its pool no longer lists. It is that of the packet path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum UnlistedPolicy {
    /// They are reset, unless the daemon says that the instance has not ended.
    #[default]
    Reset,
    /// They go on. In Kubernetes, an endpoint can leave its Service and keep running, as can a name's former address.
    Keep,
}

impl KnownPool {
    fn fill(
        &mut self,
        specs: &[PoolInstance],
        shares: Option<&PoolShares>,
        instances: &mut BTreeMap<InstanceKey, Arc<UpstreamInstance>>,
    ) {
        let mut members = Vec::new();
        for spec in specs {
            let instance =
                instances.entry(InstanceKey::of(spec)).or_insert_with(|| Arc::new(UpstreamInstance::new(spec)));
            if spec.weight > 0 {
                let weight = shares.map_or(spec.weight, |shares| shares.get(&spec.address).copied().unwrap_or(0));
                members.push(PoolMember { instance: Arc::clone(instance), weight });
            }
        }

        self.pool.members.store(Arc::new(members));
        self.specs = specs.to_vec();
        self.shares = shares.cloned();
    }
}

impl InstanceKey {
    fn of(spec: &PoolInstance) -> Self {
        Self { address: spec.address, host: spec.host.clone(), id: spec.id.clone(), relay: spec.relay }
    }
}

impl TablesCompiler {
    /// The pools are filled before the tables are returned, so a new site never lacks its instances.
    pub(crate) fn compile(&mut self, snapshot: ProxyTables, before: &ActiveTables, now_ms: u64) -> ActiveTables {
        let (name, text) = snapshot.proxy.unwrap_or_default();
        // 0.6.0's daemon may send the settings inside a placeholder, and saved tables may have that too.
        let settings = ProxyDefinition::parse(placeholder::original(SitesEntryKind::Proxy, &text).unwrap_or(&text));
        let what = "the proxy's newest settings are not active here";
        self.refused_settings =
            settings.as_ref().err().map(|why| problem(ProblemCode::SiteInvalid, what, why, UPGRADE_ADVICE));

        let sites = match &snapshot.sites {
            Some(texts) => self.compile_sites(texts, &snapshot.domain, before),
            None => Arc::clone(&before.sites),
        };
        self.update_pools(&snapshot.pools, &snapshot.shares, &snapshot.former, now_ms);

        let instances = snapshot.pools.values().flatten().map(|instance| instance.address);
        let visitors = snapshot.listed.map(|clients| VisitorTable::new(clients, instances)).unwrap_or_default();

        let ProxyTables {
            host, domain, peers, certified_elsewhere, collector_hosts, revoked, streams, is_tapped, ..
        } = snapshot;
        ActiveTables {
            name,
            settings: settings.unwrap_or_else(|_| before.settings.clone()),
            host,
            domain,
            sites,
            devices: DeviceTable::new(snapshot.devices, &before.devices, now_ms),
            visitors,
            peers,
            certified_elsewhere,
            delegations: snapshot.delegations,
            collector_hosts,
            revoked,
            streams,
            is_tapped,
            ..ActiveTables::default()
        }
    }

    fn compile_sites(
        &mut self,
        texts: &[SiteText],
        domain: &str,
        before: &ActiveTables,
    ) -> Arc<HostNameMap<Arc<CompiledSite>>> {
        let mut sites = HostNameMap::default();
        let mut seen = HashSet::new();
        self.refused_sites.clear();

        for text in texts {
            // A second text for a name is a placeholder, which 0.6.0's daemon adds. Saved tables may have one too.
            if !seen.insert(&text.name) {
                continue;
            }

            let mut compiled = before.sites.get(&text.name).cloned();
            if compiled.as_ref().is_none_or(|known| known.id != CompiledSite::id_of(text) || domain != before.domain) {
                match CompiledSite::new(text, domain, |key| self.service_pool(key)) {
                    Ok(new) => compiled = Some(Arc::new(new)),
                    Err(why) => {
                        let what = format!("the newest definition of the site {} is not active here", text.name);
                        self.refused_sites.push(problem(
                            ProblemCode::SiteInvalid,
                            what,
                            format!("{why:#}"),
                            UPGRADE_ADVICE,
                        ));

                        // The daemon has read it, so it is of a later release, and may have a guard that the old version lacks.
                        if why.is::<ValidationError>() {
                            let closed = SiteText { text: overlay_routes::closed::closed(&text.text), ..text.clone() };
                            compiled =
                                CompiledSite::new(&closed, domain, |key| self.service_pool(key)).ok().map(Arc::new);
                        }
                    }
                }
            }
            if let Some(compiled) = compiled {
                sites.insert(&text.name, compiled);
            }
        }
        Arc::new(sites)
    }

    /// Finds or makes a pool whose instances come from Kubernetes.
    pub(super) fn pool(&mut self, key: String) -> Arc<InstancePool> {
        self.pool_for_rule(key, UnlistedPolicy::Keep)
    }

    /// Finds or makes a pool of one of the overlay's own services, or of a URL.
    pub(super) fn service_pool(&mut self, key: String) -> Arc<InstancePool> {
        let unlisted = if is_url(&key) { UnlistedPolicy::Keep } else { UnlistedPolicy::Reset };
        self.pool_for_rule(key, unlisted)
    }

    fn pool_for_rule(&mut self, key: String, unlisted: UnlistedPolicy) -> Arc<InstancePool> {
        let known = self.pools.entry(key).or_default();
        known.unlisted = unlisted;
        Arc::clone(&known.pool)
    }

    /// Gives the instances the ports by which tickets lead to them, before [`Self::update_pools`] puts them to use.
    pub(super) fn assign_ticket_ports(
        &mut self,
        pools: &BTreeMap<String, Vec<PoolInstance>>,
        numbers: &BTreeMap<SocketAddr, u16>,
    ) {
        let used = pools.iter().filter(|(key, _)| self.pools.contains_key(*key));
        for spec in used.flat_map(|(_, specs)| specs) {
            let instance =
                self.instances.entry(InstanceKey::of(spec)).or_insert_with(|| Arc::new(UpstreamInstance::new(spec)));
            instance.ticket_port.store(numbers.get(&spec.address).copied().unwrap_or(0), Relaxed);
        }
    }

    /// Updates the pools of a Gateway, whose controller sends only their instances.
    pub(super) fn fill_pools(&mut self, pools: &BTreeMap<String, Vec<PoolInstance>>, now_ms: u64) {
        self.update_pools(pools, &BTreeMap::new(), &[], now_ms);
    }

    /// Puts the listed instances to use, and ends the requests and streams of those that have ended.
    pub(super) fn update_pools(
        &mut self,
        pools: &BTreeMap<String, Vec<PoolInstance>>,
        shares: &BTreeMap<String, PoolShares>,
        former: &[FormerInstance],
        now_ms: u64,
    ) {
        // These have ended unless a pool still lists them.
        let mut departed = BTreeSet::new();

        for (key, known) in &mut self.pools {
            let Some(specs) = pools.get(key) else {
                known.orphaned_ms.get_or_insert(now_ms);
                continue;
            };
            let shares = shares.get(key);
            let was_orphaned = known.orphaned_ms.take().is_some();
            if !was_orphaned && *specs == known.specs && shares == known.shares.as_ref() {
                continue;
            }

            if known.unlisted == UnlistedPolicy::Reset {
                departed.extend(known.specs.iter().map(InstanceKey::of));
            }
            known.fill(specs, shares, &mut self.instances);
        }

        // A restarted daemon has forgotten its former instances.
        for FormerInstance { instance, has_ended, may_be_running } in former {
            if *has_ended {
                departed.insert(InstanceKey::of(instance));
                if let Some(known) = self.instances.get(&InstanceKey::of(instance)) {
                    known.may_be_running.store(*may_be_running, Relaxed);
                }
            } else {
                departed.remove(&InstanceKey::of(instance));
            }
        }
        self.end_unlisted(&departed);
    }

    /// Notes which instances a pool lists, and ends those of the `departed` that none does.
    fn end_unlisted(&mut self, departed: &BTreeSet<InstanceKey>) {
        let current = self.pools.values().filter(|known| known.orphaned_ms.is_none());
        let listed: HashSet<_> =
            current.flat_map(|known| &known.specs).map(|spec| (spec.address, &spec.host, &spec.id)).collect();

        self.instances.retain(|key, instance| {
            let is_listed = listed.contains(&(key.address, &key.host, &key.id));
            instance.is_listed.store(is_listed, Relaxed);

            let has_ended = !is_listed && departed.contains(key);
            if has_ended {
                instance.ended.raise();
            }
            !has_ended
        });
    }

    /// Closes idle connections, and forgets the pools and instances that no site uses.
    pub(crate) fn sweep(&mut self, now_ms: u64) {
        self.pools.retain(|_, known| {
            let has_expired = known.orphaned_ms.is_some_and(|since_ms| now_ms >= since_ms + ORPHAN_MS);
            if has_expired {
                // Nobody keeps its instances up to date, and their addresses may be reused.
                known.specs = Vec::new();
                known.pool.members.store(Arc::default());
            }
            !has_expired || Arc::strong_count(&known.pool) > 1
        });

        // A stream may outlast its site, and still has to end with its instance.
        self.instances.retain(|_, instance| instance.is_listed.load(Relaxed) || Arc::strong_count(instance) > 1);

        for instance in self.instances.values() {
            instance.connections.sweep(now_ms);
        }
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.refused_settings.iter().chain(&self.refused_sites).cloned()
    }
}

#[cfg(test)]
mod tests;
