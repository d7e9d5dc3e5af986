//! Tests of the registry with the configuration file, a failing disk, and conflicting containers.

use std::future::{pending, ready};
use std::net::{IpAddr, Ipv4Addr};

use futures_util::FutureExt as _;
use overlay_wire::service::{ServiceDefinition, TimeSpan};

use super::*;
use crate::discovery::services::check_queue::CheckQueue;
use crate::discovery::services::listener::ListenScope;

const GUEST: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 42, 1, 4));
const NEIGHBOUR: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 42, 1, 5));

fn empty() -> (ServiceRegistry, tempfile::TempDir) {
    let place = tempfile::tempdir().unwrap();
    let directory = Arc::new(StateDir::open(place.path()).unwrap());
    (ServiceRegistry::open(&directory, EventLog::default(), Instant::now()).unwrap(), place)
}

fn guest() -> OwningEndpoint {
    OwningEndpoint { endpoint: "guest".into(), lease: 1 }
}

fn ttl(id: &str) -> CheckSpec {
    CheckSpec { id: id.into(), ..CheckSpec::new(CheckProbe::Ttl(TimeSpan::from_secs(60))) }
}

fn instance(id: &str, address: IpAddr, checks: &[CheckSpec]) -> Registration {
    Registration { checks: checks.to_vec(), ..Registration::new(id, address, 80) }.complete().unwrap()
}

/// Registers an instance from one of the host's sources.
fn by_host(registry: &ServiceRegistry, origin: RegistrationSource, instance: Registration) {
    match origin {
        RegistrationSource::File => {
            let file = ServicesConfig { instances: vec![instance], ..ServicesConfig::default() };
            registry.apply(&file, &Catalogue::default(), 1000).unwrap();
        }
        RegistrationSource::Docker | RegistrationSource::Cni => {
            let attachment = OwningEndpoint { endpoint: "neighbour".into(), lease: 2 };
            assert!(registry.attach(&attachment, vec![instance], origin).unwrap().is_empty());
        }
        RegistrationSource::Cli | RegistrationSource::Http => {
            registry.register(instance, origin, UnnamedChecks::Stay).unwrap();
        }
    }
}

#[test]
fn new_word_of_the_file_counts_above_one_from_a_clock_that_is_ahead() {
    let directory = tempfile::tempdir().unwrap();
    let directory = Arc::new(StateDir::open(directory.path()).unwrap());
    let registry = ServiceRegistry::open(&directory, EventLog::default(), Instant::now()).unwrap();
    let definitions = BTreeMap::from([("web".to_owned(), ServiceDefinition::default())]);
    let file = ServicesConfig { definitions, ..ServicesConfig::default() };
    let said_at = || registry.configured()["web"].at_ms;
    let heard = Catalogue { removed: BTreeMap::from([("web".into(), 1500)]), ..Catalogue::default() };
    registry.apply(&file, &heard, 1000).unwrap();
    assert_eq!(said_at(), 1501);
    // An unchanged definition keeps its timestamp, even if other hosts have newer ones.
    registry.apply(&file, &Catalogue::default(), 9000).unwrap();
    assert_eq!(said_at(), 1501);
    // Removed from the file after the clock was set back.
    registry.apply(&ServicesConfig::default(), &Catalogue::default(), 1000).unwrap();
    assert_eq!(said_at(), 1502);
}

#[test]
fn what_the_file_says_is_in_force_also_where_the_disk_takes_nothing() {
    let place = tempfile::tempdir().unwrap();
    let directory = Arc::new(StateDir::open(place.path()).unwrap());
    let open = || ServiceRegistry::open(&directory, EventLog::default(), Instant::now()).unwrap();
    let registry = open();
    // A directory in the way makes the write fail, even for root.
    let obstacle = place.path().join("services.a.new");
    std::fs::create_dir(&obstacle).unwrap();
    let definitions = BTreeMap::from([("web".to_owned(), ServiceDefinition::default())]);
    let file = ServicesConfig { definitions, ..ServicesConfig::default() };
    registry.apply(&file, &Catalogue::default(), 1000).unwrap_err();
    assert_eq!(registry.configured()["web"].at_ms, 1000);
    assert!(open().configured().is_empty(), "the control: it is not on disk");
    std::fs::remove_dir(&obstacle).unwrap();
    registry.flush();
    assert_eq!(open().configured()["web"].at_ms, 1000);
}

#[test]
fn host_that_leaves_keeps_only_the_services_of_its_configuration() {
    let (registry, _place) = empty();
    for name in ["shop", "web"] {
        let definitions = [(name.to_owned(), ServiceDefinition::default())].into();
        let file = ServicesConfig { definitions, ..ServicesConfig::default() };
        registry.apply(&file, &Catalogue::default(), 1000).unwrap();
    }
    assert_eq!(registry.configured()["shop"].definition, None);

    registry.erase_removals();
    assert_eq!(Vec::from_iter(registry.configured().into_keys()), ["web"]);
}

#[test]
fn instance_inherits_nothing_from_a_container_that_took_its_id_first() {
    for origin in
        [RegistrationSource::File, RegistrationSource::Cli, RegistrationSource::Http, RegistrationSource::Docker]
    {
        let (registry, _place) = empty();
        registry.register_guest(guest(), instance("web", GUEST, &[ttl("never")]), UnnamedChecks::Go).unwrap();
        registry.set_maintenance(RegistryActor::Container(GUEST), Some("web"), Some("mine".into())).unwrap();
        by_host(&registry, origin, instance("web", NEIGHBOUR, &[]));
        assert_eq!(registry.instances()["web"].health, Health::Passing, "{origin:?}");
        registry.set_maintenance(RegistryActor::Host, Some("web"), Some("new disk".into())).unwrap();
        by_host(&registry, origin, instance("web", NEIGHBOUR, &[]));
        assert!(registry.instances()["web"].draining, "its own maintenance stays");
    }
}

#[test]
fn container_that_took_the_id_of_a_check_first_gives_way_to_the_host() {
    for origin in
        [RegistrationSource::File, RegistrationSource::Cli, RegistrationSource::Http, RegistrationSource::Docker]
    {
        let (registry, _place) = empty();
        registry.register_guest(guest(), instance("a", GUEST, &[ttl("one")]), UnnamedChecks::Go).unwrap();
        registry.attach(&guest(), vec![instance("labelled", GUEST, &[])], RegistrationSource::Cni).unwrap();
        registry.set_check(RegistryActor::Container(GUEST), "labelled", ttl("two")).unwrap();
        by_host(&registry, origin, instance("web", NEIGHBOUR, &[ttl("one"), ttl("two")]));
        for id in ["one", "two"] {
            registry.report_check(RegistryActor::Host, id, Health::Passing, String::new()).unwrap();
        }
        assert_eq!(registry.instances()["web"].health, Health::Passing, "{origin:?}");
        assert_eq!(registry.instances().into_keys().collect::<Vec<_>>(), ["labelled", "web"]);
    }
}

#[test]
fn every_change_by_a_container_asks_whose_instance_it_is() {
    let (registry, _place) = empty();
    by_host(&registry, RegistrationSource::Cli, instance("web", NEIGHBOUR, &[ttl("alive")]));
    let (before, by) = (registry.instances(), RegistryActor::Container(GUEST));
    for outcome in [
        registry.register_guest(guest(), instance("web", GUEST, &[]), UnnamedChecks::Go),
        registry.register_guest(guest(), instance("own", GUEST, &[ttl("alive")]), UnnamedChecks::Go),
        registry.set_check(by, "web", ttl("more")),
        registry.report_check(by, "alive", Health::Passing, String::new()).map(drop),
        registry.remove_check(by, "alive"),
        registry.set_maintenance(by, Some("web"), Some("mine".into())),
        registry.deregister(by, "web"),
    ] {
        assert!(matches!(outcome, Err(RegistryError::NotOwn(_))), "{outcome:?}");
    }
    assert_eq!(registry.instances(), before);
}

/// A check that waits a day for its answer.
fn slow_check(address: IpAddr) -> CheckSpec {
    let day = TimeSpan::from_secs(86_400);
    CheckSpec { interval: day, timeout: day, ..CheckSpec::new(CheckProbe::Tcp((address, 80).into())) }
}

fn due(registry: &ServiceRegistry) -> Vec<DueCheck> {
    registry.handle_timeout(Instant::now(), || 0.5).0
}

#[test]
fn container_that_never_answers_leaves_places_for_other_checks() {
    let ((registry, _place), queue) = (empty(), CheckQueue::new());
    let many = (0..32).map(|number| instance(&format!("s{number}"), GUEST, &vec![slow_check(GUEST); 8]));
    registry.attach(&guest(), many.collect(), RegistrationSource::Docker).unwrap();
    let stuck = due(&registry);
    assert_eq!((stuck.len(), stuck[0].timeout.as_secs()), (256, 60));
    let mut runs: Vec<_> = stuck.iter().map(|due| Box::pin(queue.run(due, pending::<()>()))).collect();
    assert!(runs.iter_mut().all(|run| run.now_or_never().is_none()));
    by_host(&registry, RegistrationSource::Docker, instance("web", NEIGHBOUR, &[slow_check(NEIGHBOUR)]));
    assert_eq!(queue.run(&due(&registry)[0], ready(())).now_or_never(), Some(Some(())));
}

#[test]
fn run_of_a_replaced_check_ends_and_its_result_does_not_count() {
    let ((registry, _place), queue) = (empty(), CheckQueue::new());
    let register = |notes: &str| {
        let check = CheckSpec { notes: notes.into(), ..slow_check(GUEST) };
        registry.register_guest(guest(), instance("web", GUEST, &[check]), UnnamedChecks::Go).unwrap();
        due(&registry).remove(0)
    };
    let (old, new) = (register("one"), register("two"));
    assert_eq!(queue.run(&old, pending::<()>()).now_or_never(), Some(None));
    for (run, health) in [(old, Health::Critical), (new, Health::Passing)] {
        registry.handle_result(&run, Health::Passing, String::new());
        assert_eq!(registry.instances()["web"].health, health);
    }
}

#[test]
fn check_of_the_file_gets_its_result_although_another_has_its_id() {
    let (registry, _place) = empty();
    by_host(&registry, RegistrationSource::Cli, instance("a", GUEST, &[ttl("service:web")]));
    by_host(&registry, RegistrationSource::File, instance("web", NEIGHBOUR, &[slow_check(NEIGHBOUR)]));
    registry.handle_result(&due(&registry)[0], Health::Passing, String::new());
    assert_eq!(registry.instances()["web"].health, Health::Passing);
}

#[test]
fn change_that_the_disk_refuses_brings_back_no_instance_that_ended_meanwhile() {
    let (registry, _place) = empty();
    registry
        .attach(&guest(), ["a", "b"].map(|id| instance(id, GUEST, &[])).into(), RegistrationSource::Docker)
        .unwrap();
    by_host(&registry, RegistrationSource::Cli, instance("c", NEIGHBOUR, &[]));
    let stays = BTreeMap::from([("c".to_owned(), registry.instances()["c"].clone())]);
    let change = |state: &mut RegistryState| {
        ["b", "c", "d"].iter().try_for_each(|id| {
            insert(state, instance(id, NEIGHBOUR, &[ttl(id)]), RegistrationSource::Cli, RegistryActor::Host).map(drop)
        })
    };
    let outcome = registry.change_with(change, |_, _| {
        registry.retain_attached(&BTreeMap::new());
        Err(StateFileError::Io { path: FILE.into(), source: std::io::ErrorKind::StorageFull.into() })
    });
    assert!(matches!(outcome, Err(RegistryError::State(_))));
    assert_eq!(registry.instances(), stays);
}

const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 42, 1, 1));

/// An instance of the host that has no room for one more byte.
fn full(checks: &[CheckSpec]) -> Registration {
    let with = |bytes| Registration { tags: vec!["x".repeat(bytes)], ..instance("full", OWN, checks) }.complete().ok();
    (1..=overlay_wire::service::MAX_TEXT_BYTES).rev().find_map(with).unwrap()
}

#[test]
fn instance_without_room_for_a_failing_check_looks_failed_to_who_reads_only_checks() {
    for checks in [&[][..], &[ttl("own")]] {
        let (registry, _place) = empty();
        by_host(&registry, RegistrationSource::Http, full(checks));
        for check in checks {
            registry.report_check(RegistryActor::Host, &check.id, Health::Passing, String::new()).unwrap();
        }
        let looks_healthy = || {
            let published = registry.published().remove("full").unwrap();
            !published.draining && published.checks.iter().all(|check| check.health == Health::Passing)
        };
        registry.set_host_check(ttl("disk")).unwrap();
        assert!(!looks_healthy(), "{checks:?}");
        registry.report_check(RegistryActor::Host, "disk", Health::Passing, String::new()).unwrap();
        assert!(looks_healthy(), "{checks:?}");
    }
}

#[test]
fn instance_that_outgrows_its_room_by_a_move_is_still_acceptable_to_others() {
    let (registry, _place) = empty();
    registry.update_host_addresses(&[OWN], &["10.42.1.0/24".parse().unwrap()]);
    by_host(&registry, RegistrationSource::Http, full(&[slow_check(OWN)]));
    registry.update_host_addresses(&[[10, 42, 100, 1].into()], &["10.42.100.0/24".parse().unwrap()]);
    assert!(registry.instances()["full"].check().is_err(), "the control: it has grown");
    let published = &registry.published()["full"];
    assert_eq!((published.check(), published.health), (Ok(()), Health::Critical));
}

#[test]
fn ports_are_served_only_for_reachable_instances_of_the_catalogue() {
    let (registry, _place) = empty();
    registry.update_host_addresses(&[OWN], &["10.42.1.0/24".parse().unwrap()]);
    let older = registry.first_catalogue("h1", None);
    let meta = [("eureka.securePort".to_owned(), "8443".to_owned())].into();
    registry.register_on_host(Registration { meta, ..Registration::new("web", OWN, 0) }, UnnamedChecks::Go).unwrap();
    let listed = registry.first_catalogue("h1", None);
    assert_eq!(registry.served(&listed, "h1"), [(OWN, 8443).into()].into());
    for (catalogue, own) in [(&older, "h1"), (&listed, "h2"), (&registry.first_catalogue("h1", Some("db")), "h1")] {
        assert!(registry.served(catalogue, own).is_empty());
    }
    for (listener, is_out_of_prefix) in [(ListenScope::Loopback, false), (ListenScope::Overlay, true)] {
        let mut state = registry.state.lock();
        let entry = state.entries.get_mut("web").unwrap();
        (entry.listener, entry.is_out_of_prefix) = (Some(listener), is_out_of_prefix);
        drop(state);
        assert!(registry.served(&listed, "h1").is_empty(), "{listener:?}");
    }
}
