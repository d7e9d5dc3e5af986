//! One node follows the labels of another's pods through everything that can come between them.

use std::time::Duration;

use super::Request;
use crate::sim::disk::Damage;
use crate::sim::fault::Fault;
use crate::sim::outcome::{Outcome, Row};
use crate::sim::pods::{Pod, Pods, with_engine};
use crate::sim::violation::Violation;
use crate::sim::world::{Members, Settings, Start, World};

const OWNER: usize = 1;
const SUBSCRIBER: usize = 2;
/// A node that asks for nothing.
const BYSTANDER: usize = 3;
const LIMIT: Duration = Duration::from_secs(20);
const STEP: Duration = Duration::from_millis(20);

struct Script {
    world: World,
    pods: Pods,
    rows: Vec<Row>,
}

pub(super) fn run(request: &Request) -> Result<Outcome, Box<Violation>> {
    let world = World::new(Settings { members: Members::Nodes, ..request.settings(Start::Introduced, 0) })?;
    let mut script = Script { world, pods: Pods::new(request.nodes), rows: Vec::new() };
    (script.world.link.reorder, script.world.link.duplicate) = (0.3, 0.1);
    let [kept, first, second, sought] = [(); 4].map(|()| script.pods.start(OWNER).expect("the node is empty"));
    script.world.run_for(Duration::from_secs(2))?;
    script.publish()?;
    let addresses = [kept, first, second].map(|pod| pod.address);
    with_engine(&mut script.world, SUBSCRIBER, |engine, now| engine.ask_labels(&addresses, now))?;
    script.expect("labels are asked for", SUBSCRIBER, &[kept, first, second], &[sought])?;

    for turn in 0..20 {
        script.pods.label(kept, "turn", &turn.to_string());
        script.publish()?;
    }
    script.expect("updates overtake each other", SUBSCRIBER, &[kept], &[])?;

    script.world.apply(Fault::Cut(OWNER, SUBSCRIBER))?;
    script.change(kept, "partition", first)?;
    script.world.run_for(Duration::from_secs(20))?;
    script.world.apply(Fault::Heal)?;
    script.expect("changes behind a cut", SUBSCRIBER, &[kept, second], &[first])?;

    script.restart(OWNER)?;
    script.change(kept, "restart", second)?;
    script.expect("the owner restarts", SUBSCRIBER, &[kept], &[second])?;

    script.restart(SUBSCRIBER)?;
    script.world.run_for(LIMIT)?;
    let subscriber = script.pods.host(SUBSCRIBER);
    with_engine(&mut script.world, OWNER, |engine, now| engine.introduce_labels(subscriber, kept.address, now))?;
    script.expect("a flow begins after the subscriber's restart", SUBSCRIBER, &[kept], &[sought])?;

    let labels = script.pods.labels(sought).cloned().unwrap_or_default();
    // Gossip does not repeat a search.
    for _ in 0..8 {
        with_engine(&mut script.world, SUBSCRIBER, |engine, _| _ = engine.search_labels(&labels))?;
    }
    script.expect("a pod is sought by name", SUBSCRIBER, &[sought], &[])?;
    script.expect("others have heard nothing", BYSTANDER, &[], &[kept, sought])?;

    Ok(request.outcome("pod-labels", &script.world, script.rows))
}

impl Script {
    fn publish(&mut self) -> Result<(), Box<Violation>> {
        self.pods.publish(&mut self.world, OWNER)
    }

    /// Gives one pod a label, and ends another.
    fn change(&mut self, labelled: Pod, key: &str, ended: Pod) -> Result<(), Box<Violation>> {
        self.pods.label(labelled, key, "yes");
        self.pods.end(ended);
        self.publish()
    }

    fn restart(&mut self, node: usize) -> Result<(), Box<Violation>> {
        self.world.apply(Fault::Crash(node, Damage::None))?;
        self.world.apply(Fault::Boot(node))
    }

    /// Measures how long a node takes to have the right labels of some pods, and none of others.
    fn expect(&mut self, what: &str, node: usize, known: &[Pod], unknown: &[Pod]) -> Result<(), Box<Violation>> {
        let holds = |world: &World| {
            let all = |pods: &[Pod], wanted| pods.iter().all(|pod| self.pods.is_right_at(world, node, *pod) == wanted);
            all(known, Some(true)) && all(unknown, None)
        };
        let took = self.world.run_to(LIMIT, STEP, holds)?;
        // A datagram that was held back must not undo it.
        self.world.run_for(Duration::from_millis(100))?;
        let took = took.filter(|_| holds(&self.world)).unwrap_or(LIMIT * 2);
        self.rows.push(Row::limited(what, took.as_secs_f64(), "s", LIMIT.as_secs_f64()));
        Ok(())
    }
}
