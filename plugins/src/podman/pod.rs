//! Gives a pod's link the labels and services of the pod's containers.
//!
//! podman calls no plugin for a container that joins a pod. So the background process of the pod's link watches podman's
//! run directory, which changes whenever a container is created.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use super::caller::PodmanProcess;
use super::container::{LateSource, PodMembers, PodmanContainer};
use super::message::NetavarkCall;
use super::{settings, setup};
use crate::attach::Namespace;
use crate::container_labels::lost_labels;
use crate::link::LinkError;
use crate::service_labels::PREFIX;

/// The polling interval for the run directory.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Polls after a change until the pod is read again. podman creates the directory before it lists the container.
const SETTLING_POLLS: u32 = 8;

/// Follows a pod until its namespace ends. `own` is the container that holds the namespace, with the pod's labels.
pub(super) fn follow(
    pod: &str,
    mut own: PodmanContainer,
    netns: &str,
    call: &NetavarkCall,
    caller: &PodmanProcess,
) -> Result<(), LinkError> {
    let (mut merged, mut seen, mut polls) = (Vec::new(), Vec::new(), 0_u32);
    while Namespace::named(netns).check().is_ok() {
        let change_times = change_times(caller, &call.container_id);
        polls = if change_times == seen { polls.saturating_add(1) } else { 0 };
        seen = change_times;
        if polls == 0 || polls == SETTLING_POLLS {
            let members = PodMembers::of(caller, pod)?;
            if members.infra != call.container_id {
                // The containers of this pod have links of their own.
                return Ok(());
            }
            let before = (own.labels.len(), own.conflicts.len(), own.weak_labels.clone());
            for id in members.ids().filter(|id| *id != members.infra) {
                // A container may be gone again already.
                if !merged.iter().any(|known| known == id)
                    && let Ok(member) = PodmanContainer::after_start(caller, &LateSource::Container(id.to_owned()))
                {
                    merged.push(id.to_owned());
                    add_member(&mut own, member);
                }
            }
            if before != (own.labels.len(), own.conflicts.len(), own.weak_labels.clone()) {
                setup::supply_labels(netns, call, &own, caller)?;
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// When the directories that hold this container's run directory last changed.
fn change_times(caller: &PodmanProcess, container: &str) -> Vec<SystemTime> {
    let run_root = caller.option("--runroot").map_or_else(settings::run_root, PathBuf::from);
    let stores = fs::read_dir(run_root).into_iter().flatten().flatten().map(|entry| entry.path());
    stores
        .filter(|store| store.join(container).is_dir())
        .filter_map(|store| store.metadata().ok()?.modified().ok())
        .collect()
}

/// Adds a container to its pod. The services that it brings have its own ports to choose from.
fn add_member(pod: &mut PodmanContainer, member: PodmanContainer) {
    let before = service_numbers(&pod.labels);
    pod.conflicts.extend(merge(&mut pod.labels, member.labels.clone()));
    pod.weak_labels.merge(&member.weak_labels);
    pod.weak_labels.merge(&lost_labels(&member.labels, &pod.labels));
    for number in service_numbers(&pod.labels).difference(&before) {
        pod.defaults.member_ports.insert(*number, member.defaults.ports.clone());
    }
}

fn service_numbers(labels: &BTreeMap<String, String>) -> BTreeSet<Option<u16>> {
    labels.keys().filter_map(|key| Some(crate::service_labels::split(key)?.0)).collect()
}

/// Adds a container's labels to its pod's, and returns the keys that the pod has with another value. Its services get
/// numbers that the pod does not use.
fn merge(pod: &mut BTreeMap<String, String>, member: BTreeMap<String, String>) -> Vec<String> {
    let mut services: BTreeMap<Option<u16>, Vec<(String, String)>> = BTreeMap::new();
    let mut conflicts = Vec::new();
    for (key, value) in member {
        if let Some((number, field)) = crate::service_labels::split(&key) {
            services.entry(number).or_default().push((field.to_owned(), value));
        } else if *pod.entry(key.clone()).or_insert_with(|| value.clone()) != value {
            conflicts.push(key);
        }
    }
    for (number, fields) in services {
        let prefix = |number: Option<u16>| number.map_or(PREFIX.to_owned(), |number| format!("{PREFIX}{number}."));
        // `podman kube play` copies the pod's labels to its containers.
        let has =
            |number| fields.iter().all(|(field, value)| pod.get(&format!("{}{field}", prefix(number))) == Some(value));
        let used = service_numbers(pod);
        if used.iter().any(|number| has(*number)) {
            continue;
        }
        let free = std::iter::once(number).chain((1..=u16::MAX).map(Some)).find(|number| !used.contains(number));
        let prefix = prefix(free.flatten());
        pod.extend(fields.into_iter().map(|(field, value)| (format!("{prefix}{field}"), value)));
    }
    conflicts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn containers_add_labels_and_services_and_the_pod_wins() {
        let mut pod = map(&[("role", "web"), ("overlay.service.name", "web")]);
        assert!(merge(&mut pod.clone(), pod.clone()).is_empty());
        let member = map(&[("role", "db"), ("tier", "1"), ("overlay.service.name", "db")]);
        for _ in 0..2 {
            assert_eq!(merge(&mut pod, member.clone()), ["role"]);
            let services = [("overlay.service.name", "web"), ("overlay.service.1.name", "db")];
            assert_eq!(pod, map(&[services, [("role", "web"), ("tier", "1")]].concat()));
        }
    }

    #[test]
    fn value_that_loses_to_the_pods_is_weak() {
        let labelled = |pairs: &[(&str, &str)]| {
            let mut container = PodmanContainer::default();
            container.labels = map(pairs);
            container
        };
        let (mut pod, mut member) = (labelled(&[("role", "web")]), labelled(&[("role", "agent"), ("tier", "1")]));
        member.weak_labels.insert("maker", "somebody");

        add_member(&mut pod, member);
        assert_eq!(pod.labels, map(&[("role", "web"), ("tier", "1")]));
        assert!(pod.weak_labels.entries().eq(["maker=somebody", "role=agent"]));
    }
}
