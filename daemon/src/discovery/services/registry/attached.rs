//! Instances that run in a container and end with it, however its endpoint ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use overlay_wire::service::Registration;

use super::{
    OwningEndpoint, RegistrationSource, RegistryActor, RegistryEntry, RegistryError, ServiceRegistry, home, insert,
};
use overlay_plumbing::attachment::LocalAttachment;

/// The start of the reason for maintenance that an engine has asked for. It is stored, so it cannot change.
pub(super) const ENGINE_REASON: &str = "its engine says that the container is ";

impl ServiceRegistry {
    /// Replaces the instances of a container; unchanged ones keep their state. Returns a message for each refused instance, and
    /// registers the others.
    ///
    /// # Errors
    /// When saving fails. Nothing has changed then.
    pub(crate) fn attach(
        &self,
        attachment: &OwningEndpoint,
        instances: Vec<Registration>,
        origin: RegistrationSource,
    ) -> Result<Vec<String>, RegistryError> {
        self.change(|state| {
            let mut refused = Vec::new();
            let mut whole = Vec::with_capacity(instances.len());
            for instance in instances {
                let service = instance.service.clone();
                match instance.complete() {
                    Ok(instance) => whole.push(instance),
                    Err(error) => refused.push(format!("service {service:?}: {error}")),
                }
            }
            let desired: BTreeSet<&String> = whole.iter().map(|instance| &instance.id).collect();
            // Instances that the container registered itself are not in this list, and stay.
            let was_named =
                |entry: &RegistryEntry| is_of(entry, &attachment.endpoint) && entry.origin != RegistrationSource::Http;
            state.entries.retain(|id, entry| !was_named(entry) || desired.contains(id));
            for instance in whole {
                let id = instance.id.clone();
                let is_same = |entry: &RegistryEntry| {
                    entry.attachment.as_ref() == Some(attachment) && entry.registration == instance
                };
                if state.entries.get(&id).is_some_and(is_same) {
                    continue;
                }
                match insert(state, instance, origin, RegistryActor::Host) {
                    Ok(_) => {
                        if let Some(entry) = state.entries.get_mut(&id) {
                            if entry.attachment.as_ref() != Some(attachment) {
                                // The stop signal does not apply to a restarted container.
                                (entry.draining, entry.ending) = (false, None);
                            }
                            entry.attachment = Some(attachment.clone());
                        }
                    }
                    Err(error) => refused.push(format!("instance {id}: {error}")),
                }
            }
            Ok(refused)
        })
    }

    /// Drains the instances of a container that is stopping, and returns whether it has any.
    ///
    /// # Errors
    /// When saving fails.
    pub(crate) fn drain_endpoint(&self, endpoint: &str) -> Result<bool, RegistryError> {
        if !self.is_attached(endpoint) {
            return Ok(false);
        }
        self.change(|state| {
            let now = Instant::now();
            state.entries.values_mut().filter(|entry| is_of(entry, endpoint)).for_each(|entry| entry.end(now));
            Ok(true)
        })
    }

    /// Puts the instances in a container in maintenance while its engine sees a fault, and returns whether that is a change.
    /// Maintenance that a person asked for stays.
    ///
    /// # Errors
    /// When saving fails.
    pub(crate) fn set_fitness(&self, endpoint: &str, fault: Option<&str>) -> Result<bool, RegistryError> {
        let reason = fault.map(|fault| format!("{ENGINE_REASON}{fault}"));
        let is_stale = |entry: &RegistryEntry| {
            let is_ours = entry.maintenance.as_ref().is_none_or(|it| it.starts_with(ENGINE_REASON));
            is_of(entry, endpoint) && is_ours && entry.maintenance != reason
        };
        if !self.state.lock().entries.values().any(is_stale) {
            return Ok(false);
        }
        self.change(|state| {
            let stale = state.entries.values_mut().filter(|entry| is_stale(entry));
            stale.for_each(|entry| entry.maintenance.clone_from(&reason));
            Ok(true)
        })
    }

    /// Whether instances run in a container.
    #[must_use]
    pub(crate) fn is_attached(&self, endpoint: &str) -> bool {
        self.state.lock().entries.values().any(|entry| is_of(entry, endpoint))
    }

    /// Removes instances whose endpoint is gone, and hides those whose container is absent. Returns whether there is a change to
    /// publish. It is saved later, since a restart repeats this step.
    pub(crate) fn retain_attached(&self, attachments: &BTreeMap<String, LocalAttachment>) -> bool {
        let is_there =
            |it: &OwningEndpoint| attachments.get(&it.endpoint).is_some_and(|attachment| attachment.lease == it.lease);
        let is_over = |entry: &RegistryEntry| entry.attachment.as_ref().is_some_and(|it| !is_there(it));
        let mut state = self.state.lock();
        state.displaced.retain(|_, entry| !is_over(entry));
        home::locate(&mut state.displaced, attachments);
        let before = state.entries.len();
        state.entries.retain(|_, entry| !is_over(entry));
        let has_ended = state.entries.len() < before;
        let (has_moved, is_unsaved) = home::locate(&mut state.entries, attachments);
        drop(state);
        if has_ended || is_unsaved {
            self.is_unsaved.store(true, Relaxed);
        }
        if has_ended || has_moved {
            self.notify_changed();
        }
        has_ended || has_moved
    }
}

fn is_of(entry: &RegistryEntry, endpoint: &str) -> bool {
    entry.attachment.as_ref().is_some_and(|attachment| attachment.endpoint == endpoint)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use overlay_wire::service::{CheckProbe, CheckSpec, Health, MAX_CHECKS, TimeSpan};

    use super::*;
    use crate::discovery::services::UnnamedChecks;
    use crate::health::events::EventLog;
    use crate::storage::StateDir;

    fn registry(directory: &std::path::Path) -> ServiceRegistry {
        let directory = Arc::new(StateDir::open(directory).unwrap());
        ServiceRegistry::open(&directory, EventLog::default(), Instant::now()).unwrap()
    }

    fn instance(id: &str) -> Registration {
        let address = "10.42.1.4".parse().unwrap();
        let check = CheckSpec::new(CheckProbe::Tcp("10.42.1.4:80".parse().unwrap()));
        Registration { id: id.into(), checks: vec![check], ..Registration::new("web", address, 80) }
    }

    /// Containers by name and number.
    fn attachments(there: &[(&str, u64)]) -> BTreeMap<String, LocalAttachment> {
        let attachment = |name: &str, lease| LocalAttachment {
            dns_servers: Vec::new(),
            lease,
            addresses: Vec::new(),
            network: "default".into(),
            netns: String::new(),
            names: vec![name.to_owned()],
        };
        there.iter().map(|(name, lease)| ((*name).to_owned(), attachment(name, *lease))).collect()
    }

    /// Lets the checks of these instances run and pass.
    fn pass(registry: &ServiceRegistry, instances: &[&str]) {
        let (due, _) = registry.handle_timeout(Instant::now(), || 0.5);
        for run in due.iter().filter(|run| instances.contains(&run.instance.as_str())) {
            registry.handle_result(run, Health::Passing, String::new());
        }
    }

    fn ids(registry: &ServiceRegistry) -> Vec<String> {
        registry.instances().into_keys().collect()
    }

    #[test]
    fn instances_end_with_their_endpoint_and_others_stay() {
        let directory = tempfile::tempdir().unwrap();
        let registry = registry(directory.path());
        let of = |endpoint: &str, lease| OwningEndpoint { endpoint: endpoint.into(), lease };
        registry.register(instance("own"), RegistrationSource::Cli, UnnamedChecks::Go).unwrap();
        registry.attach(&of("a", 1), vec![instance("a1"), instance("a2")], RegistrationSource::Docker).unwrap();
        registry.attach(&of("b", 2), vec![instance("b1")], RegistrationSource::Cni).unwrap();
        assert_eq!(ids(&registry), ["a1", "a2", "b1", "own"]);
        // Attached again: omitted instances go, and unchanged ones keep their state.
        pass(&registry, &["a1"]);
        registry.attach(&of("a", 1), vec![instance("a1")], RegistrationSource::Docker).unwrap();
        assert_eq!(ids(&registry), ["a1", "b1", "own"]);
        assert_eq!(registry.instances()["a1"].health, Health::Passing);
        assert!(registry.drain_endpoint("a").unwrap() && !registry.drain_endpoint("c").unwrap());
        assert!(registry.instances()["a1"].draining && !registry.instances()["b1"].draining);
        let there = attachments(&[("a", 1), ("b", 3)]);
        assert!(registry.retain_attached(&there), "b was attached anew");
        assert!(!registry.retain_attached(&there));
        assert_eq!(ids(&registry), ["a1", "own"]);
    }

    #[test]
    fn instance_that_outlives_its_container_is_not_the_next_one_at_its_address() {
        let directory = tempfile::tempdir().unwrap();
        let registry = registry(directory.path());
        let at = |name: &str, lease, ip: &str| {
            let mut there = attachments(&[(name, lease)]);
            there.get_mut(name).unwrap().addresses = vec![ip.parse().unwrap()];
            there
        };
        let published = |registry: &ServiceRegistry| registry.published().into_keys().collect::<Vec<_>>();
        let own = || Registration { checks: Vec::new(), ..instance("bank") };
        registry.register(own(), RegistrationSource::Cli, UnnamedChecks::Go).unwrap();
        registry.retain_attached(&at("bank", 1, "10.42.1.4"));
        assert_eq!(published(&registry), ["bank"]);
        assert!(registry.retain_attached(&BTreeMap::new()), "others are to hear of it");
        assert!(published(&registry).is_empty());
        registry.retain_attached(&at("stranger", 2, "10.42.1.4"));
        assert!(published(&registry).is_empty());
        let orphaned = registry.orphaned();
        assert_eq!((orphaned[0].id.as_str(), orphaned[0].container.as_str()), ("bank", "bank"));
        // Also after a restart of the daemon.
        registry.flush();
        let again = self::registry(directory.path());
        again.retain_attached(&at("stranger", 2, "10.42.1.4"));
        assert!(published(&again).is_empty());
        // Its own container is back, at another address and at its own.
        again.retain_attached(&at("bank", 3, "10.42.1.5"));
        assert!(published(&again).is_empty());
        again.retain_attached(&at("bank", 4, "10.42.1.4"));
        assert_eq!((published(&again), again.orphaned().len()), (vec!["bank".to_owned()], 0));
        // Registering it again binds it to the other container.
        again.retain_attached(&at("stranger", 5, "10.42.1.4"));
        again.register(own(), RegistrationSource::Cli, UnnamedChecks::Go).unwrap();
        again.retain_attached(&at("stranger", 5, "10.42.1.4"));
        assert_eq!(published(&again), ["bank"]);
    }

    #[test]
    fn instance_gets_connections_again_when_its_container_runs_on() {
        let directory = tempfile::tempdir().unwrap();
        let registry = registry(directory.path());
        let attachment = OwningEndpoint { endpoint: "a".into(), lease: 1 };
        registry
            .attach(&attachment, ["asked", "sick", "well"].map(instance).into(), RegistrationSource::Docker)
            .unwrap();
        pass(&registry, &["asked", "well"]);
        registry.set_draining("asked", true).unwrap();
        registry.drain_endpoint("a").unwrap();
        let draining = |after: u64| {
            registry.handle_timeout(Instant::now() + Duration::from_secs(after), || 0.5);
            let all = registry.instances().into_iter().filter(|(_, instance)| instance.draining);
            all.map(|(id, _)| id).collect::<Vec<_>>()
        };
        assert_eq!(draining(590), ["asked", "sick", "well"]);
        assert_eq!(draining(601), ["asked", "sick"]);
    }

    #[test]
    fn instance_in_the_place_of_one_that_drains_gets_connections() {
        let directory = tempfile::tempdir().unwrap();
        let registry = registry(directory.path());
        let is_draining = || registry.instances()["own"].draining;
        let register = |address: &str| {
            let own = Registration { address: address.parse().unwrap(), checks: Vec::new(), ..instance("own") };
            registry.register(own, RegistrationSource::Cli, UnnamedChecks::Go).unwrap();
        };
        register("10.42.1.4");
        registry.set_draining("own", true).unwrap();
        register("10.42.1.4");
        assert!(is_draining(), "it is the same one");
        register("10.42.1.5");
        assert!(!is_draining());
        // A container that is started again, at its old address.
        let attach = |lease| {
            let attachment = OwningEndpoint { endpoint: "a".into(), lease };
            registry.attach(&attachment, vec![instance("own")], RegistrationSource::Docker).unwrap();
        };
        attach(1);
        registry.drain_endpoint("a").unwrap();
        attach(1);
        assert!(is_draining());
        attach(2);
        assert!(!is_draining());
    }

    #[test]
    fn instance_that_registered_itself_ends_with_its_container_alone() {
        let directory = tempfile::tempdir().unwrap();
        let registry = registry(directory.path());
        let of = |lease| OwningEndpoint { endpoint: "a".into(), lease };
        registry.register_guest(of(1), instance("own"), UnnamedChecks::Stay).unwrap();
        registry.attach(&of(1), vec![instance("labelled")], RegistrationSource::Docker).unwrap();
        registry.attach(&of(1), Vec::new(), RegistrationSource::Docker).unwrap();
        assert_eq!(ids(&registry), ["own"]);
        assert!(registry.retain_attached(&attachments(&[("a", 2)])));
        assert!(ids(&registry).is_empty());
    }

    #[test]
    fn instance_registered_again_keeps_the_checks_that_it_does_not_name() {
        let directory = tempfile::tempdir().unwrap();
        let registry = registry(directory.path());
        let health = || registry.instances()["own"].health;
        registry.register(instance("own"), RegistrationSource::Http, UnnamedChecks::Stay).unwrap();
        pass(&registry, &["own"]);
        let memory = CheckSpec { id: "memory".into(), ..CheckSpec::new(CheckProbe::Ttl(TimeSpan::from_secs(60))) };
        registry.set_check(RegistryActor::Host, "own", memory).unwrap();
        registry.report_check(RegistryActor::Host, "memory", Health::Warning, "nearly full".into()).unwrap();
        registry.register(instance("own"), RegistrationSource::Http, UnnamedChecks::Stay).unwrap();
        assert_eq!((registry.checks().len(), health()), (2, Health::Warning));
        registry.register(instance("own"), RegistrationSource::Http, UnnamedChecks::Go).unwrap();
        assert_eq!((registry.checks().len(), health()), (1, Health::Passing));
    }

    #[test]
    fn instance_whose_check_has_another_id_with_every_start_registers_again_and_again() {
        let directory = tempfile::tempdir().unwrap();
        let registry = registry(directory.path());
        let start = |number: usize, name: String| {
            let check = CheckSpec::new(CheckProbe::Ttl(TimeSpan::from_secs(60)));
            let checks = vec![CheckSpec { id: format!("check-{number}"), name, ..check }];
            let own = Registration { checks, ..instance("own") };
            registry.register(own, RegistrationSource::Http, UnnamedChecks::Stay).unwrap();
        };
        let known = || registry.checks().into_iter().map(|check| check.id).collect::<Vec<_>>();
        (10..30).for_each(|number| start(number, "alive".into()));
        assert_eq!(known(), ["check-29"]);
        // The name differs too: the latest stay.
        (30..50).for_each(|number| start(number, format!("alive since {number}")));
        assert_eq!(known(), (50 - MAX_CHECKS..50).map(|number| format!("check-{number}")).collect::<Vec<_>>());
    }

    #[test]
    fn instance_with_other_checks_still_ends_with_its_endpoint() {
        let directory = tempfile::tempdir().unwrap();
        let registry = registry(directory.path());
        let attachment = OwningEndpoint { endpoint: "a".into(), lease: 1 };
        registry.attach(&attachment, vec![instance("one"), instance("other")], RegistrationSource::Docker).unwrap();
        let more = CheckSpec { id: "more".into(), ..CheckSpec::new(CheckProbe::Tcp("10.42.1.4:81".parse().unwrap())) };
        registry.set_check(RegistryActor::Host, "one", more).unwrap();
        registry.remove_check(RegistryActor::Host, "service:other").unwrap();
        assert!(registry.retain_attached(&BTreeMap::new()));
        assert!(ids(&registry).is_empty(), "{:?}", ids(&registry));
    }

    #[test]
    fn attachment_outlives_a_restart_and_a_bad_instance_spares_the_others() {
        let directory = tempfile::tempdir().unwrap();
        let first = registry(directory.path());
        let attachment = OwningEndpoint { endpoint: "a".into(), lease: 1 };
        let bad = Registration { weight: 1000, ..instance("bad") };
        let refused = first.attach(&attachment, vec![bad, instance("good")], RegistrationSource::Docker).unwrap();
        assert!(refused.len() == 1 && refused[0].contains("weight"), "{refused:?}");
        drop(first);
        let again = registry(directory.path());
        assert_eq!(ids(&again), ["good"]);
        assert!(again.retain_attached(&BTreeMap::new()) && ids(&again).is_empty());
    }
}
