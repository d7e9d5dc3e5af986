//! The director's decisions under loss, partitions and restarts: encapsulations, contested keys, the catalogue, edge addresses and
//! network policies. During and after every partition, each director also hands over to a successor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use overlay_director::edge_key;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::{EdgeDefinition, EgressDefinition, EgressSpec, PublicAddresses};
use overlay_wire::service::{Health, Registration, ServiceDefinition};
use overlay_wire::{Encapsulation, Prefix};
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

use super::Request;
use crate::sim::disk::Damage;
use crate::sim::fault::Fault;
use crate::sim::link::below;
use crate::sim::outcome::{Outcome, Row, percentile};
use crate::sim::violation::Violation;
use crate::sim::world::decisions::AGREEMENT_TIMEOUT;
use crate::sim::world::{Members, Settings, Start, World};
use crate::sim::{cast, edge_model, machine, pod_model};

/// How long a partition lasts: long enough for each side to declare the other down.
const APART: Duration = Duration::from_secs(20);
/// Services that hosts define and run instances of.
const SERVICES: usize = 4;

/// A cluster in which every host runs a director.
struct Cluster {
    world: World,
    rng: ChaCha8Rng,
    /// How long the hosts took to agree after each partition.
    took: Vec<Duration>,
}

impl Cluster {
    fn start(request: &Request) -> Result<Self, Box<Violation>> {
        Self::of(request, Members::Configured)
    }

    fn of(request: &Request, members: Members) -> Result<Self, Box<Violation>> {
        let mut world = World::new(Settings { members, ..request.settings(Start::Introduced, 0) })?;
        (0..request.nodes).try_for_each(|host| world.configure(host, |_| ()))?;
        Ok(Self { world, rng: ChaCha8Rng::seed_from_u64(request.seed ^ 5), took: Vec::new() })
    }

    /// Splits the cluster, makes changes while it is apart, restarts a host if one is given, and waits for agreement afterwards.
    fn partition(
        &mut self,
        restarted: Option<usize>,
        change: impl FnOnce(&mut World, &mut ChaCha8Rng) -> Result<(), Box<Violation>>,
    ) -> Result<(), Box<Violation>> {
        let Self { world, rng, took } = self;
        // Neither side is empty.
        let sides = (0..world.nodes.len()).map(|host| if host < 2 { host as u8 } else { below(rng, 2) as u8 });
        world.apply(Fault::Partition(sides.collect()))?;
        change(world, rng)?;
        if let Some(host) = restarted {
            world.plan(world.now() + APART / 4, Fault::Crash(host, Damage::None));
            world.plan(world.now() + APART / 2, Fault::Boot(host));
        }
        world.run_for(APART)?;
        let hand_over = |world: &mut World| (0..world.nodes.len()).try_for_each(|host| world.hand_over(host));
        hand_over(world)?;
        world.apply(Fault::Heal)?;
        took.push(world.require_agreement()?);
        hand_over(world)
    }

    fn outcome(&self, request: &Request, name: &str, mut rows: Vec<Row>) -> Outcome {
        let (slowest, limit) = (percentile(&self.took, 100.0), AGREEMENT_TIMEOUT.as_secs_f64());
        rows.push(Row::limited("agreement after a partition, slowest", slowest, "s", limit));
        request.outcome(name, &self.world, rows)
    }
}

pub(super) fn run_encapsulation(request: &Request) -> Result<Outcome, Box<Violation>> {
    let mut cluster = Cluster::start(request)?;
    let reconfigure = |world: &mut World, rng: &mut ChaCha8Rng| {
        // The last host never allows plain packets.
        (0..request.nodes - 1).try_for_each(|host| {
            let encapsulation = Encapsulation::ALL[[0, 1, 1, 2, 2][below(rng, 5)]];
            let trusted = (0..request.nodes).filter(|_| below(rng, 8) > 0);
            let trusted = trusted.map(|other| Prefix::host(cast::address(other).ip())).collect();
            world.configure(host, |config| (config.encapsulation, config.trusted_underlay) = (encapsulation, trusted))
        })
    };
    let mut used: BTreeMap<Encapsulation, usize> = BTreeMap::new();
    for _ in 0..request.runs(4) {
        let restarted = below(&mut cluster.rng, request.nodes);
        cluster.partition(Some(restarted), reconfigure)?;
        for (_, path) in cluster.world.directors().flat_map(|(_, _, it)| machine::paths(&it.snapshot)) {
            *used.entry(path.encapsulation).or_default() += 1;
        }
    }
    let row = |kind| Row::shown(format!("paths over {kind}"), used.get(&kind).copied().unwrap_or(0) as f64, "");
    Ok(cluster.outcome(request, "encapsulation", Encapsulation::ALL.map(row).to_vec()))
}

pub(super) fn run_contested_key(request: &Request) -> Result<Outcome, Box<Violation>> {
    let mut cluster = Cluster::start(request)?;
    let (mut refused, mut lost) = (0, 0);
    for _ in 0..request.runs(4) {
        let victim = below(&mut cluster.rng, request.nodes);
        let thief = (victim + 1 + below(&mut cluster.rng, request.nodes - 1)) % request.nodes;
        let [stolen, own] = [victim, thief].map(|host| cast::own_host(host).wireguard_key);
        let [victim_id, thief_id] = [victim, thief].map(|host| cast::identity(host).host_id());
        // A host that restarts has no tunnel to go by and may believe the thief; it too must end with one holder.
        let restarted = below(&mut cluster.rng, request.nodes);
        cluster
            .partition(Some(restarted), |world, _| world.configure(thief, |config| config.wireguard_key = stolen))?;
        for (_, _, director) in cluster.world.directors().filter(|(at, ..)| ![victim, thief, restarted].contains(at)) {
            refused += usize::from(!director.tunnels.contains_key(&thief_id));
            lost += usize::from(director.tunnels.get(&victim_id) != Some(&stolen));
        }
        cluster.world.configure(thief, |config| config.wireguard_key = own)?;
        cluster.world.require_agreement()?;
    }
    let rows = vec![
        Row::shown("tunnels refused to a thief", refused as f64, ""),
        Row::limited("tunnels lost to a thief", lost as f64, "", 0.0),
    ];
    Ok(cluster.outcome(request, "contested-key", rows))
}

pub(super) fn run_catalogue(request: &Request) -> Result<Outcome, Box<Violation>> {
    let mut cluster = Cluster::start(request)?;
    let mut newest = BTreeMap::new();
    let mut wrong = 0;
    for _ in 0..request.runs(3) {
        let restarted = below(&mut cluster.rng, request.nodes);
        cluster.partition(Some(restarted), |world, rng| {
            (0..request.nodes).try_for_each(|host| change_services(world, host, rng, &mut newest))
        })?;
        for (_, _, director) in cluster.world.directors() {
            let services = &director.catalogue.services;
            let usable: usize = services.values().map(|service| service.usable().count()).sum();
            let defined = |name: &str| services.get(name).filter(|it| it.author.is_some()).map(|it| &it.definition);
            let is_newest = newest.iter().all(|(name, definition)| defined(name) == definition.as_ref());
            wrong += usize::from(usable != request.nodes || !is_newest);
        }
    }
    let saved = cluster.world.directors().map(|(_, config, _)| config.saved_definitions());
    let copies: usize = saved.map(|definitions| definitions.of_kind(DefinitionKind::SERVICE).count()).sum();
    let rows = vec![
        Row::limited("catalogues that lack an instance or a definition", wrong as f64, "", 0.0),
        Row::shown("copies of definitions", copies as f64, ""),
    ];
    Ok(cluster.outcome(request, "catalogue", rows))
}

/// Moves a host's one instance to some service, and defines or removes some service there. `newest` has the definitions that count.
fn change_services(
    world: &mut World,
    host: usize,
    rng: &mut ChaCha8Rng,
    newest: &mut BTreeMap<String, Option<ServiceDefinition>>,
) -> Result<(), Box<Violation>> {
    // No two definitions have the same time.
    world.run_for(Duration::from_millis(100))?;
    let [served, defined] = [(); 2].map(|()| format!("service-{}", below(rng, SERVICES)));
    let address = cast::subnet(host).nth(4).expect("a /24 has this address");
    let registration = Registration { id: "i".to_owned(), ..Registration::new(&served, address, 8080) };
    let definition = ServiceDefinition { panic_threshold: below(rng, 100) as u8, ..ServiceDefinition::default() };
    let definition = (below(rng, 4) > 0).then_some(definition);
    newest.insert(defined.clone(), definition.clone());
    world.configure(host, |config| {
        config.instances.insert(registration.id.clone(), registration.instance(|_| Health::Passing));
        config.define(DefinitionId::new(DefinitionKind::SERVICE, defined), definition.as_ref());
    })
}

pub(super) fn run_edge(request: &Request) -> Result<Outcome, Box<Violation>> {
    let mut cluster = Cluster::start(request)?;
    let (mut announced, mut chosen, mut outdated) = (0, 0, 0);
    let mut newest = BTreeMap::new();
    for _ in 0..request.runs(4) {
        let restarted = below(&mut cluster.rng, request.nodes);
        cluster.partition(Some(restarted), |world, rng| {
            (0..request.nodes).try_for_each(|host| change_edge(world, host, rng, &mut newest))
        })?;
        for (_, config, machine) in cluster.world.directors() {
            announced += edge_model::announced(machine).count();
            chosen += machine.snapshot.tables.egress.chosen.len();
            outdated += usize::from(BTreeMap::from_iter(config.edge_definitions.clone()) != newest);
        }
    }
    let rows = vec![
        Row::shown("addresses announced", announced as f64, ""),
        Row::shown("containers with a gateway", chosen as f64, ""),
        Row::limited("hosts with an outdated definition", outdated as f64, "", 0.0),
    ];
    Ok(cluster.outcome(request, "edge", rows))
}

/// Relabels a host's container, and defines or removes a public address or an egress rule there. `newest` has those that count.
fn change_edge(
    world: &mut World,
    host: usize,
    rng: &mut ChaCha8Rng,
    newest: &mut BTreeMap<String, EdgeDefinition>,
) -> Result<(), Box<Violation>> {
    world.run_for(Duration::from_millis(100))?;
    let team = |number: usize| BTreeMap::from([("team".to_owned(), number.to_string())]);
    let (number, first, count) = (below(rng, 6), below(rng, world.nodes.len()), world.nodes.len());
    let (name, addresses) = (format!("edge-{number}"), vec![[198, 18, 200, 1 + number as u8].into()]);
    let hosts = (0..count.min(3)).map(|step| cast::own_host((first + step) % count).name).collect();
    let definition = if number < 3 {
        EdgeDefinition::Egress(EgressDefinition {
            labels: team(number),
            exit: EgressSpec { addresses, gateways: hosts, ..EgressSpec::default() },
        })
    } else {
        EdgeDefinition::Public(PublicAddresses { addresses, hosts, ..PublicAddresses::default() })
    };
    let key = edge_key(definition.purpose(), &name);
    let definition = (below(rng, 5) > 0).then_some(definition);
    newest.remove(&name);
    newest.extend(definition.clone().map(|it| (name, it)));
    world.configure(host, |config| {
        config.containers.known.insert(cast::container(host, 0), Arc::new(team(below(rng, 4))));
        config.define(key, definition.as_ref());
    })
}

pub(super) fn run_network_policies(request: &Request) -> Result<Outcome, Box<Violation>> {
    const ROLES: [&str; 4] = ["web", "api", "db", "batch"];
    let mut cluster = Cluster::of(request, Members::Nodes)?;
    let (mut admitted, mut denied) = (0, 0);
    for _ in 0..request.runs(3) {
        // The issuer's address is the only one that a restarted host has.
        let restarted = 1 + below(&mut cluster.rng, request.nodes - 1);
        cluster.partition(Some(restarted), |world, rng| {
            (0..request.nodes).try_for_each(|node| {
                let [policy, roles @ ..] = [(); 4].map(|()| ROLES[below(rng, ROLES.len())]);
                world.configure(node, |config| pod_model::deploy(config, node, &roles, policy))
            })
        })?;
        for (_, obstacle) in cluster.world.directors().flat_map(|(at, _, it)| cluster.world.model.pods.rulings(at, it))
        {
            *if obstacle.is_some() { &mut denied } else { &mut admitted } += 1;
        }
    }
    let rows =
        vec![Row::shown("flows admitted", f64::from(admitted), ""), Row::shown("flows denied", f64::from(denied), "")];
    Ok(cluster.outcome(request, "network-policies", rows))
}

#[cfg(test)]
mod tests;
