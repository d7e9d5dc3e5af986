//! Tells the cluster why an instance is unhealthy, so that every host can explain a site that it leaves unserved.
//!
//! Containers can read what is published. So a cause has no URL, no body and no text that a user has reported.

use std::time::{Duration, Instant};

use overlay_wire::service::claim::SITE_META;
use overlay_wire::service::{CheckProbe, HOSTS_META, Health};

use super::super::entry::RunningCheck;
use super::super::probe;
use super::attached::ENGINE_REASON;
use super::{RegistrationSource, RegistryEntry, ServiceRegistry};

/// How long a new instance may fail its checks without a word. Most servers need a moment to listen.
const START_GRACE: Duration = Duration::from_secs(10);
/// The longest cause. It shares the space in a record with the instance's tags and metadata.
const MAX_CAUSE_CHARS: usize = 160;

impl ServiceRegistry {
    /// Updates the causes of the instances that come from an engine or claim a site.
    pub(crate) fn explain_failures(&self, now: Instant) {
        let mut has_changed = false;
        for entry in self.state.lock().entries.values_mut().filter(|entry| is_explained(entry)) {
            let cause = cause_of(entry, now);
            has_changed |= cause != entry.cause;
            entry.cause = cause;
        }

        if has_changed {
            self.notify_changed();
        }
    }
}

fn is_explained(entry: &RegistryEntry) -> bool {
    let has_claim = [SITE_META, HOSTS_META].iter().any(|key| entry.registration.meta.contains_key(*key));
    has_claim || matches!(entry.origin, RegistrationSource::Docker | RegistrationSource::Cni)
}

fn cause_of(entry: &mut RegistryEntry, now: Instant) -> Option<String> {
    // An instance that is stopping, or that a person has taken out of service, has no fault.
    if entry.draining {
        return None;
    }
    if let Some(reason) = &entry.maintenance {
        return reason.starts_with(ENGINE_REASON).then(|| printable(reason));
    }

    let Some(check) = entry.checks.values().find(|check| check.state.health() == Health::Critical) else {
        entry.starting_since = None;
        return None;
    };
    if entry.starting_since.is_some_and(|since| now < since + START_GRACE) {
        return None;
    }
    describe(check).map(|cause| printable(&cause)).or_else(|| entry.cause.clone())
}

/// `None` while the check has no result, or is recovering.
fn describe(check: &RunningCheck) -> Option<String> {
    let state = &check.state;
    match check.spec.probe {
        CheckProbe::Ttl(_) => Some("its TTL check is not reported as passing".to_owned()),
        _ if state.has_failed() => Some(format!("its check says \"{}\"", probe::summary(state.output()))),
        _ => state.is_flapping().then(|| "its check is flapping".to_owned()),
    }
}

fn printable(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_control()).take(MAX_CAUSE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use overlay_services::catalogue::CAUSE_CHECK;
    use overlay_wire::service::{CheckSpec, Registration};

    use super::super::OwningEndpoint;
    use super::*;
    use crate::health::events::EventLog;
    use crate::storage::StateDir;

    #[test]
    fn cause_is_published_after_the_start_without_url_and_body_and_ends_with_a_stop() {
        let directory = tempfile::tempdir().unwrap();
        let state = Arc::new(StateDir::open(directory.path()).unwrap());
        let registry = ServiceRegistry::open(&state, EventLog::default(), Instant::now()).unwrap();
        let url = "http://10.42.1.4/?key=secret";
        let checks = vec![CheckSpec::new(CheckProbe::Http(url.to_owned()))];
        let web = Registration { id: "web".into(), checks, ..Registration::new("web", [10, 42, 1, 4].into(), 80) };
        let before = Instant::now();
        registry
            .attach(&OwningEndpoint { endpoint: "a".into(), lease: 1 }, vec![web], RegistrationSource::Docker)
            .unwrap();
        let cause_at = |now| {
            registry.explain_failures(now);
            let checks = registry.published().remove("web").unwrap().checks;
            checks.into_iter().find(|check| check.id.starts_with(CAUSE_CHECK)).map(|check| check.name)
        };

        let (due, _) = registry.handle_timeout(Instant::now(), || 0.5);
        registry.handle_result(&due[0], Health::Critical, format!("HTTP GET {url}: 404 Not Found Output: a: secret"));
        assert_eq!(cause_at(before), None);
        let later = Instant::now() + START_GRACE;
        assert_eq!(cause_at(later).unwrap(), "its check says \"404 Not Found\"");

        registry.set_fitness("a", Some("unhealthy")).unwrap();
        assert_eq!(cause_at(later).unwrap(), "its engine says that the container is unhealthy");
        registry.drain_endpoint("a").unwrap();
        assert_eq!(cause_at(later), None);
    }
}
