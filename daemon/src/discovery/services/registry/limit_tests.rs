//! The registry at the limits that the manual states, and one past them.

use overlay_wire::service::TimeSpan;

use super::*;

fn empty() -> (ServiceRegistry, tempfile::TempDir) {
    let place = tempfile::tempdir().unwrap();
    let directory = Arc::new(StateDir::open(place.path()).unwrap());
    (ServiceRegistry::open(&directory, EventLog::default(), Instant::now()).unwrap(), place)
}

fn instance(number: usize) -> Registration {
    Registration::new(&format!("s{number}"), [10, 42, 1, 4].into(), 80).complete().unwrap()
}

#[test]
fn seventeenth_instance_of_a_container_is_refused() {
    let (registry, _place) = empty();
    let register = |number| {
        let container = OwningEndpoint { endpoint: "guest".into(), lease: 1 };
        registry.register_guest(container, instance(number), UnnamedChecks::Stay)
    };
    (1..=16).for_each(|number| register(number).unwrap());
    assert!(matches!(register(17), Err(RegistryError::ShareUsed)));
    assert!(register(1).is_ok(), "one that it has can be registered again");
}

#[test]
fn instance_after_the_4096th_is_refused() {
    // `insert` would search all earlier entries for each of them.
    let entry = |instance: Registration| {
        (instance.id.clone(), RegistryEntry::new(instance, RegistrationSource::Http, None, Instant::now()))
    };
    let mut state = RegistryState { entries: (1..4096).map(instance).map(entry).collect(), ..RegistryState::default() };
    let mut register = |number| insert(&mut state, instance(number), RegistrationSource::Http, RegistryActor::Host);
    assert!(matches!(register(4096), Ok(true)));
    assert!(matches!(register(4097), Err(RegistryError::Full)));
    assert!(matches!(register(1), Ok(false)), "one that it has can be registered again");
}

#[test]
fn ninth_check_of_the_host_is_refused() {
    let (registry, _place) = empty();
    let check =
        |number: u8| CheckSpec { id: format!("c{number}"), ..CheckSpec::new(CheckProbe::Ttl(TimeSpan::from_secs(60))) };
    (1..=8).for_each(|number| registry.set_host_check(check(number)).unwrap());
    assert!(registry.set_host_check(check(9)).is_err());
    assert_eq!(registry.host_checks().len(), 8);
}
