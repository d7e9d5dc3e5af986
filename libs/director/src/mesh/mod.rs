//! The mesh: which ports of services go through this host's proxy, and which instances that may then connect to.
//!
//! Like the work on sites, this is not a step of the director. The coordinator has it run as a job, and hands the director only the
//! [`MeshRequirements`].

mod job;
mod kubernetes;
mod meshed_ports;
mod pairs;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use overlay_control::ProblemCode;
use overlay_control::api::{FormerInstance, MeshService, MeshServiceInfo, PoolInstance, PoolShares, Problem};
use overlay_wire::ShellWord;

pub use self::job::{MeshPlanJob, PlannedMesh};
pub(crate) use self::meshed_ports::MeshedPorts;
pub(crate) use self::pairs::PairMetrics;
use crate::former_instances::FormerInstances;
pub use crate::mesh_requirements::{MeshRequirements, MeshServicePort, MeshServicePorts};

/// How long a port that has left the mesh still serves its connections. The proxy closes idle ones sooner.
const DRAIN_MS: u64 = 90_000;
/// How long tickets still lead to an instance that no rule names. The proxy hears of a change after the packet path does.
const LINGER_MS: u64 = 10_000;
/// The most instances. Each needs a port of the tickets, and a search for a free one has to stay short.
const MAX_INSTANCES: usize = 49_152;
/// The most problems of services that `status` shows.
const MAX_SHOWN: usize = 10;

/// The result of planning.
#[derive(Debug, Default)]
pub(crate) struct MeshPlan {
    /// The ports, for the proxy.
    pub services: Vec<MeshService>,
    /// Their instances.
    pub pools: BTreeMap<String, Vec<PoolInstance>>,
    /// The same for the packet path.
    pub ways: MeshServicePorts,
    /// The shares, for the pools in which they differ from the weights.
    pub shares: BTreeMap<String, PoolShares>,
    /// The instances that have left the pools.
    pub former: Vec<FormerInstance>,
    /// The ports in brief.
    pub list: Vec<MeshServiceInfo>,
    /// Their problems.
    pub problems: Vec<Problem>,
    /// When to plan again at the latest, in Unix milliseconds.
    pub due_ms: Option<u64>,
}

/// The state that lasts from one plan to the next.
#[derive(Debug, Default)]
pub(crate) struct MeshPlanner {
    ports: BTreeMap<(String, u16), TrackedMeshPort>,
    pools: BTreeMap<String, Vec<PoolInstance>>,
    numbers: BTreeMap<SocketAddr, u16>,
    former: FormerInstances,
}

#[derive(Debug)]
struct TrackedMeshPort {
    service: MeshService,
    /// When it is forgotten, once it has left the mesh.
    ends_ms: Option<u64>,
    /// Its instances, with the same for each.
    targets: BTreeMap<SocketAddr, Option<u64>>,
}

impl MeshPlanner {
    /// A planner that keeps the numbers of an earlier run, which the proxy still uses.
    #[must_use]
    pub(crate) fn after(ports: &MeshServicePorts) -> Self {
        Self { numbers: ports.numbers.clone(), ..Self::default() }
    }

    /// Works out everything that follows from the ports that are in the mesh now.
    pub(crate) fn plan(&mut self, switched: MeshedPorts, now_ms: u64) -> MeshPlan {
        let MeshedPorts { ports, mut pools, shares, former, left_out, bypassed_guards, .. } = switched;
        self.forget_ended(&former);

        let mut plan = MeshPlan { shares, former, ..MeshPlan::default() };
        let mut before = std::mem::take(&mut self.ports);
        let taken: BTreeSet<SocketAddr> = ports.iter().flat_map(|(service, _)| addresses(service)).collect();
        for (service, mut info) in ports {
            let key = (service.name.clone(), service.port);
            let mut targets = before.remove(&key).map(|known| known.targets).unwrap_or_default();
            targets.retain(|_, ends_ms| now_ms < *ends_ms.get_or_insert(now_ms + LINGER_MS));
            let instances = || service.pools.iter().filter_map(|key| pools.get(key)).flatten();
            targets.extend(instances().map(|it| (it.address, None)));
            info.instances =
                instances().filter(|it| it.weight > 0).map(|it| it.address).collect::<BTreeSet<_>>().len() as u32;
            plan.list.push(info);
            self.ports.insert(key, TrackedMeshPort { service, ends_ms: None, targets });
        }
        for (key, mut known) in before {
            known.service.is_ending = true;
            let is_free = addresses(&known.service).all(|at| !taken.contains(&at));
            if now_ms < *known.ends_ms.get_or_insert(now_ms + DRAIN_MS) && is_free {
                for key in &known.service.pools {
                    pools.entry(key.clone()).or_insert_with(|| self.pools.get(key).cloned().unwrap_or_default());
                }
                known.targets.retain(|_, ends_ms| ends_ms.is_none());
                self.ports.insert(key, known);
            }
        }
        let has_capacity = self.number_instances();
        pools.values_mut().for_each(|instances| instances.retain(|it| self.numbers.contains_key(&it.address)));
        plan.problems = problems(&plan.list, left_out, has_capacity);
        plan.problems.extend(bypassed_guards.into_iter().take(MAX_SHOWN).map(guard_problem));
        for TrackedMeshPort { service, ends_ms, targets } in self.ports.values() {
            plan.services.push(service.clone());
            let (at, to) = (addresses(service).collect(), targets.keys().copied().collect());
            plan.ways.ports.push(MeshServicePort { at, is_open: !service.is_ending, to });
            plan.due_ms = plan.due_ms.into_iter().chain(*ends_ms).chain(targets.values().flatten().copied()).min();
        }
        (plan.ways.numbers, plan.pools, self.pools) = (self.numbers.clone(), pools.clone(), pools);
        plan
    }

    /// Removes the instances that have ended from the last plan's pools, which the ports that have left the mesh go on using.
    fn forget_ended(&mut self, former: &[FormerInstance]) {
        let ended = former.iter().filter(|former| former.has_ended);
        let ended: BTreeSet<_> = ended.map(|former| (former.instance.address, &former.instance.id)).collect();

        for instances in self.pools.values_mut() {
            instances.retain(|instance| !ended.contains(&(instance.address, &instance.id)));
        }
    }

    /// Gives each instance a number, and returns whether all have one. Numbers follow from addresses, so one that has just become free is
    /// unlikely to be the next.
    fn number_instances(&mut self) -> bool {
        let all: BTreeSet<SocketAddr> = self.ports.values().flat_map(|known| known.targets.keys()).copied().collect();
        self.numbers.retain(|instance, _| all.contains(instance));
        let mut used: BTreeSet<u16> = self.numbers.values().copied().collect();
        for instance in &all {
            if self.numbers.len() < MAX_INSTANCES && !self.numbers.contains_key(instance) {
                let first = hash_address(*instance);
                let free = (0..=u16::MAX).map(|step| first.wrapping_add(step)).find(|it| *it != 0 && used.insert(*it));
                self.numbers.extend(free.map(|number| (*instance, number)));
            }
        }
        self.numbers.len() == all.len()
    }
}

fn addresses(service: &MeshService) -> impl Iterator<Item = SocketAddr> {
    service.addresses.iter().map(|address| SocketAddr::new(*address, service.port))
}

fn hash_address(instance: SocketAddr) -> u16 {
    let bits = match instance.ip() {
        IpAddr::V4(address) => u64::from(address.to_bits()),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64 ^ (address.to_bits() as u64).rotate_left(24),
    };
    ((bits.rotate_left(16) ^ u64::from(instance.port())).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u16
}

fn guard_problem((service, why): (String, String)) -> Problem {
    Problem {
        code: ProblemCode::MeshGuardBypassed.into(),
        what: format!("the instances of {service} answer clients that its rules refuse"),
        why,
        next: format!(
            "guard it in the policy, and then run `overlayctl service set {}` with `--unset KEY` for each key",
            ShellWord(&service)
        ),
    }
}

fn problems(list: &[MeshServiceInfo], left_out: Vec<(String, String)>, has_capacity: bool) -> Vec<Problem> {
    let problem =
        |what, why, next: &str| Problem { code: ProblemCode::MeshUnserved.into(), what, why, next: next.into() };
    let crowded = (!has_capacity).then(|| {
        let why = format!("the mesh has capacity for {MAX_INSTANCES}");
        problem("some instances get no requests".to_owned(), why, "take some services out of the mesh")
    });
    let absent = left_out.into_iter().map(|(name, why)| {
        problem(format!("requests for {name} bypass the mesh"), why, "see its ports with `overlayctl service show`")
    });
    let unserved = list.iter().flat_map(|info| {
        let what = format!("some requests for {}:{} fail", info.name, info.port);
        info.notes
            .iter()
            .map(move |why| problem(what.clone(), why.clone(), "start an instance, or change the service's rules"))
    });
    crowded.into_iter().chain(absent).chain(unserved).take(MAX_SHOWN).collect()
}
