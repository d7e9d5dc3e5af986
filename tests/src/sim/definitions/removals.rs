//! The checks that what was removed stays removed: by a file, and by `device rm`.

use overlay_definitions::bans::is_banned;
use overlay_wire::definition::{DefinitionId, DefinitionKind};

use super::checks::{reference, wait_until_idle, wait_until_same, wait_until_trials_end};
use super::cluster::DefinitionCluster;
use super::command::Intent;
use super::texts::{device_key, key_of, number_at};
use crate::sim::fault::Fault;
use crate::sim::link::below;
use crate::sim::violation::Violation;

/// The commands of a thief before the owner applies its file. They all fit into the time of one trial.
const THIEF_COMMANDS: usize = 4;

/// Has one author leave trials running, and another apply a file with `--prune`. Nothing may return when they end (S34).
pub(crate) fn require_lasting_prune(cluster: &mut DefinitionCluster) -> Result<(), Box<Violation>> {
    let key = |name: &str| DefinitionId::new(DefinitionKind::SETTINGS, name);
    cluster.submit(0, Intent::Increase(vec![key("a"), key("b"), key("file")], 1));
    wait_until_idle(cluster)?;

    for _ in 0..THIEF_COMMANDS {
        let keys = vec![key(["a", "b", "c", "file"][below(&mut cluster.rng, 4)])];
        let intent = match below(&mut cluster.rng, 4) {
            0 => Intent::Increase(keys, 1),
            1 => Intent::Try(keys, 1),
            _ => Intent::TryRemove(keys),
        };
        cluster.submit(1, intent);
    }
    wait_until_idle(cluster)?;

    cluster.submit(0, Intent::Prune(key("file")));
    wait_until_idle(cluster)?;
    let applied = number_at(reference(cluster), &key("file"), cluster.now(0).unix_ms);
    wait_until_trials_end(cluster)?;
    wait_until_same(cluster)?;

    for (host, gossip) in cluster.honest() {
        let store = gossip.definitions();
        let number = |name| number_at(store, &key(name), u64::MAX);
        let found = ["a", "b", "c", "file"].map(number);
        if found != [None, None, None, applied] {
            return Err(cluster.blame(host, ("S34", format!("has {found:?} after a file with only {applied:?}"))));
        }
    }
    Ok(())
}

/// Removes the device while the other side of a partition changes it. Its key must be banned on all hosts afterwards (S35).
pub(crate) fn require_lasting_ban(cluster: &mut DefinitionCluster) -> Result<(), Box<Violation>> {
    let device = key_of(DefinitionKind::DEVICE);
    cluster.submit(0, Intent::Increase(vec![device.clone()], 1));
    wait_until_idle(cluster)?;
    wait_until_same(cluster)?;
    let lost_key = number_at(reference(cluster), &device, u64::MAX).map(device_key).expect("it was just written");

    // A removal on trial must not hide the key from the ban.
    if below(&mut cluster.rng, 2) == 0 {
        cluster.submit(0, Intent::TryRemove(vec![device.clone()]));
    }
    cluster.world.apply(Fault::Partition(vec![0, 1]))?;
    cluster.submit(0, Intent::RemoveDevice);
    cluster.submit(1, Intent::Increase(vec![device], 1));
    wait_until_idle(cluster)?;
    cluster.world.apply(Fault::Heal)?;
    wait_until_same(cluster)?;
    wait_until_trials_end(cluster)?;
    cluster.submit(0, Intent::Accept);
    wait_until_idle(cluster)?;
    wait_until_same(cluster)?;

    match cluster.honest().find(|(_, gossip)| !is_banned(gossip.definitions(), &lost_key)) {
        Some((host, _)) => Err(cluster.blame(host, ("S35", "has not banned the key of a removed device".to_owned()))),
        None => Ok(()),
    }
}
