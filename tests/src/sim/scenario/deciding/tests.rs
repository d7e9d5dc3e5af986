//! Services and public addresses in the cluster's store: restarts, trials and configuration files.

use std::net::SocketAddr;

use overlay_director::{StoredText as _, configured_services};
use overlay_wire::definition::{Content, EntryTrial};
use overlay_wire::edge::EdgePurpose;
use overlay_wire::gossip::services::TimedVersion;

use super::*;
use crate::sim::machine::Machine;

const PUBLIC: [u8; 4] = [198, 18, 200, 1];

/// Returns three hosts with a director. The second runs an instance of `web` at port 8080.
fn cluster(members: Members) -> World {
    let mut world =
        World::new(Settings { nodes: 3, loss: 0.0, seed: 1, start: Start::Introduced, liars: 0, members }).unwrap();
    for host in 0..3 {
        world.configure(host, |_| ()).unwrap();
    }

    let registration = Registration::new("web", cast::container(1, 0), 8080).complete().unwrap();
    let instance = registration.instance(|_| Health::Passing);
    world.configure(1, |config| _ = config.instances.insert(registration.id, instance)).unwrap();
    settle(&mut world);
    world
}

fn settle(world: &mut World) {
    world.run_for(Duration::from_secs(10)).unwrap();
}

fn restart(world: &mut World, host: usize) {
    world.apply(Fault::Crash(host, Damage::None)).unwrap();
    world.apply(Fault::Boot(host)).unwrap();
}

fn web() -> DefinitionId {
    DefinitionId::new(DefinitionKind::SERVICE, "web")
}

fn with_port(port: u16) -> ServiceDefinition {
    ServiceDefinition { ports: vec![format!("{port}:8080").parse().unwrap()], ..ServiceDefinition::default() }
}

fn public() -> EdgeDefinition {
    EdgeDefinition::Public(PublicAddresses {
        addresses: vec![PUBLIC.into()],
        hosts: vec!["h2".to_owned()],
        ..PublicAddresses::default()
    })
}

/// Gives `web` one port and a public address, in one change.
fn define(world: &mut World, host: usize, port: u16) {
    let changed = world.configure(host, |config| {
        config.define(web(), Some(&with_port(port)));
        config.define(edge_key(EdgePurpose::Public, "web"), Some(&public()));
    });
    changed.unwrap();
    settle(world);
}

fn write(world: &mut World, content: Content) {
    world.configure(0, |config| _ = config.writes.insert(web(), content)).unwrap();
    settle(world);
}

fn put_in_file(world: &mut World, host: usize, port: u16) {
    let version = TimedVersion { at_ms: world.unix_ms(host), definition: Some(with_port(port)) };
    world.configure(host, |config| _ = config.definitions.insert("web".to_owned(), version)).unwrap();
    settle(world);
}

fn second(world: &World) -> &Machine {
    world.nodes[1].machine.as_ref().unwrap()
}

fn public_ports(world: &World) -> Vec<u16> {
    let frontends = second(world).frontends.iter();
    frontends.filter(|frontend| public().addresses().contains(&frontend.ip())).map(SocketAddr::port).collect()
}

fn rivals(world: &World) -> Vec<&str> {
    second(world).catalogue.services["web"].rivals.iter().map(|rival| &*rival.node).collect()
}

#[test]
fn restart_without_the_author_opens_only_the_defined_port() {
    let mut world = cluster(Members::Configured);
    define(&mut world, 0, 80);
    for host in [0, 2] {
        world.apply(Fault::Crash(host, Damage::None)).unwrap();
    }

    restart(&mut world, 1);
    assert_eq!(public_ports(&world), [80]);
    assert_eq!(&*second(&world).catalogue.services["web"].author.as_ref().unwrap().node, "h1");
}

#[test]
fn unreadable_service_has_no_public_ports() {
    let mut world = cluster(Members::Configured);
    define(&mut world, 0, 80);
    write(&mut world, Content { text: Some(r#"{"lb":"later"}"#.to_owned()), trial: None });
    assert!(public_ports(&world).is_empty());
}

#[test]
fn only_a_change_that_was_overwritten_unknowingly_is_a_conflict() {
    let mut world = cluster(Members::Configured);
    define(&mut world, 0, 80);
    define(&mut world, 2, 81);
    assert!(rivals(&world).is_empty());

    world.apply(Fault::Partition(vec![0, 0, 1])).unwrap();
    define(&mut world, 0, 82);
    define(&mut world, 2, 83);
    world.apply(Fault::Heal).unwrap();
    world.require_agreement().unwrap();
    assert_eq!(public_ports(&world), [83]);
    assert_eq!(rivals(&world), ["h1"]);
}

#[test]
fn unconfirmed_trial_ends_on_other_hosts() {
    let mut world = cluster(Members::Configured);
    define(&mut world, 0, 80);
    let trial = EntryTrial { until_ms: world.unix_ms(0) + 15_000, before: Some(with_port(80).to_text()) };
    write(&mut world, Content { text: Some(with_port(81).to_text()), trial: Some(trial) });

    for port in [81, 80] {
        assert_eq!(public_ports(&world), [port]);
        settle(&mut world);
    }
}

#[test]
fn configured_service_is_marked_everywhere_and_a_restart_overrides_nobody() {
    let mut world = cluster(Members::Configured);
    define(&mut world, 0, 80);
    put_in_file(&mut world, 1, 81);
    assert_eq!(public_ports(&world), [81]);
    for (_, config, _) in world.directors() {
        assert_eq!(configured_services(&config.saved_definitions(), 0).count(), 1);
    }

    define(&mut world, 0, 82);
    restart(&mut world, 1);
    settle(&mut world);
    assert_eq!(public_ports(&world), [82]);
    assert_eq!(rivals(&world), ["h2"]);
}

#[test]
fn file_of_a_host_without_the_right_has_no_effect() {
    let mut world = cluster(Members::Certified);
    put_in_file(&mut world, 1, 80);
    assert!(world.nodes[1].engine().unwrap().definitions().is_empty());
    assert_eq!(second(&world).catalogue.services["web"].author, None);
}
