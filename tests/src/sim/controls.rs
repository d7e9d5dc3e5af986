//! Controls of the referee: each invariant is broken on purpose, and must be seen.

use std::sync::Arc;
use std::time::Duration;

use overlay_director::edge_key;
use overlay_wire::edge::{EdgeDefinition, EdgePurpose, EgressDefinition, EgressSpec};
use overlay_wire::gossip::services::TimedDefinition;
use overlay_wire::service::ServiceDefinition;
use overlay_wire::{Encapsulation, Prefix};

use super::cast;
use super::disk::Damage;
use super::errors::{EQUIVOCATION, LOW_ORDER_KEY, REVOKED};
use super::fault::Fault;
use super::machine::{HostConfig, Machine};
use super::world::{Members, Settings, Start, World};
use super::{edge_model, pod_model};

fn world(nodes: usize) -> World {
    World::new(Settings { nodes, loss: 0.0, seed: 1, start: Start::Introduced, liars: 0, members: Members::Configured })
        .expect("a sound start")
}

#[test]
fn claim_without_a_grant_breaks_s1() {
    let mut world = world(5);
    world.run_for(Duration::from_secs(2)).expect("nothing wrong yet");
    world.referee.forget_grants(cast::identity(3).host_id());
    world.apply(Fault::Announce(3, vec![1])).expect("its own claim is not looked at");
    let violation = world.run_for(Duration::from_secs(2)).expect_err("the others use the claim");
    assert_eq!((violation.invariant, violation.seed), ("S1", 1));
    assert!(violation.to_string().contains("Announce(3, [1])"), "the trace shows what happened: {violation}");
}

#[test]
fn prefix_of_a_revoked_host_breaks_s1() {
    let mut world = world(5);
    world.run_for(Duration::from_secs(2)).expect("nothing wrong yet");
    world.referee.assume_known_as_revoked(cast::identity(3).host_id());
    world.apply(Fault::Announce(3, vec![1])).expect("its own claim is not looked at");
    let violation = world.run_for(Duration::from_secs(2)).expect_err("the others use its claim");
    assert_eq!(violation.invariant, "S1");
    assert!(violation.what.contains("revoked"), "{violation}");
}

#[test]
fn record_that_its_owner_did_not_publish_breaks_s2() {
    let mut world = world(5);
    world.run_for(Duration::from_secs(2)).expect("nothing wrong yet");
    world.apply(Fault::Announce(3, vec![1])).expect("published");
    world.referee.forget_published(cast::identity(3).host_id());
    let violation = world.run_for(Duration::from_secs(2)).expect_err("a version of nobody");
    assert_eq!(violation.invariant, "S2");
}

#[test]
fn different_tables_break_s3() {
    let mut world = world(4);
    world.run_for(Duration::from_secs(2)).expect("nothing wrong yet");
    world.require_equal_tables().expect("equal at the start");
    world.apply(Fault::Partition(vec![0, 0, 1, 1])).expect("a fault");
    world.apply(Fault::Announce(0, vec![1])).expect("published");
    world.run_for(Duration::from_secs(5)).expect("the halves differ, and nobody asked");
    assert_eq!(world.require_equal_tables().expect_err("the halves differ").invariant, "S3");
    world.apply(Fault::Heal).expect("the end of it");
    world.run_for(Duration::from_secs(10)).expect("they meet");
    world.require_equal_tables().expect("equal again");
}

#[test]
fn reachable_host_that_stays_dead_breaks_s5() {
    let mut world = world(4);
    // Nothing passes, and the referee is not told: to it every path is in order.
    world.link.loss = 1.0;
    let violation = world.run_for(Duration::from_secs(200)).expect_err("all are dead to all");
    assert_eq!(violation.invariant, "S5");
    assert!(world.referee.false_deaths >= 12, "each verdict was false: {}", world.referee.false_deaths);
}

#[test]
fn dead_host_is_no_false_death() {
    let mut world = world(4);
    world.apply(Fault::Crash(2, Damage::None)).expect("a fault");
    world.run_for(Duration::from_secs(60)).expect("nothing wrong");
    assert_eq!((world.referee.deaths, world.referee.false_deaths), (3, 0));
    world.apply(Fault::Boot(2)).expect("back");
    world.run_for(Duration::from_secs(20)).expect("nobody holds it for dead any more");
}

#[test]
fn cluster_that_stays_parted_breaks_s4() {
    let mut world = world(4);
    world.apply(Fault::Partition(vec![0, 0, 1, 1])).expect("a fault");
    world.run_for(Duration::from_secs(20)).expect("each half gives up the other");
    let violation = world.require_settled(4).expect_err("the halves never meet");
    assert_eq!(violation.invariant, "S4");
    world.apply(Fault::Heal).expect("the end of it");
    world.require_settled(4).expect("they meet");
}

#[test]
fn storm_breaks_s4() {
    let mut world = world(5);
    world.run_for(Duration::from_secs(2)).expect("nothing wrong yet");
    world.require_quiet().expect("nothing happens");
    for turn in 0u32..200 {
        let at = world.now() + Duration::from_millis(100) * turn;
        (0..5).for_each(|host| world.plan(at, Fault::Announce(host, vec![(turn % 2) as u8])));
    }
    assert_eq!(world.require_quiet().expect_err("every host changes ten times a second").invariant, "S4");
}

#[test]
fn host_that_wakes_up_without_end_breaks_s4() {
    let mut world = world(4);
    let mut wake_often = |times: usize, at: Duration| {
        (0..times).try_for_each(|_| {
            world.nodes[0].wake = Some(at);
            world.run_until(at).and_then(|()| world.wake(0, at))
        })
    };
    let second = Duration::from_secs(1);
    wake_often(900, second * 2).expect("often, but not without end");
    wake_often(900, second * 3).expect("time went on between");
    assert_eq!(wake_often(1100, second * 4).expect_err("time stands still").invariant, "S4");
}

#[test]
fn full_queue_breaks_s6() {
    let mut world = world(5);
    world.run_for(Duration::from_secs(2)).expect("nothing wrong yet");
    let clock = world.nodes[0].clock(world.base, world.now());
    let engine = world.nodes[0].engine_mut().expect("an honest host");
    // Nobody takes out what it wants to send.
    (0..3000).for_each(|_| engine.probe_now(clock));
    let violation = world.run_for(Duration::from_secs(2)).expect_err("its queue is full");
    assert_eq!(violation.invariant, "S6");
    assert!(violation.what.contains("a queue was full"), "{violation}");
}

#[test]
fn datagram_beyond_the_cap_breaks_s6() {
    let mut world = world(4);
    world.run_for(Duration::from_secs(2)).expect("every datagram is small enough");
    // Digests have 512 bytes and more.
    world.referee.caps.datagram_bytes = 500;
    let violation = world.run_for(Duration::from_secs(3)).expect_err("a digest is larger");
    assert_eq!(violation.invariant, "S6");
    assert!(violation.what.contains("sends a datagram of"), "{violation}");
}

#[test]
fn records_beyond_the_cap_break_s6() {
    let mut world = world(4);
    world.run_for(Duration::from_secs(2)).expect("nothing wrong yet");
    world.require_equal_tables().expect("two records of each");
    world.referee.caps.records_per_owner = 1;
    let violation = world.require_equal_tables().expect_err("two are above one");
    assert_eq!(violation.invariant, "S6");
    assert!(violation.what.contains("keeps 2 records"), "{violation}");
}

#[test]
fn revoked_host_is_gone_and_dead_to_nobody() {
    let settings =
        Settings { members: Members::Certified, nodes: 4, loss: 0.0, seed: 1, start: Start::Introduced, liars: 0 };
    let mut world = World::new(settings).expect("a sound start");
    world.run_for(Duration::from_secs(2)).expect("nothing wrong yet");
    world.referee.expect_error(REVOKED);
    world.apply(Fault::Revoke(2)).expect("a fault");
    world.run_for(Duration::from_secs(30)).expect("nobody knows it any more");
    world.require_equal_tables().expect("equal");
    let (deaths, false_deaths) = (world.referee.deaths, world.referee.false_deaths);
    assert_eq!((deaths, false_deaths), (3, 0), "it died to nobody; only it gives up the others, who are silent to it");
    let out = cast::identity(2).host_id();
    for node in [0, 1, 3] {
        let engine = world.nodes[node].engine().expect("an honest host");
        assert!(engine.revoked().contains(&out) && engine.member(out).is_none());
        assert_eq!(engine.members_answering(), 2, "the control: the others are there");
    }
}

#[test]
fn error_that_is_not_expected_by_name_breaks_s7() {
    let run = |expected| {
        let mut world = World::new(Settings { liars: 1, ..world(5).settings }).expect("a sound start");
        world.referee.expect_error(expected);
        world.run_for(Duration::from_secs(20))
    };
    run(EQUIVOCATION).expect("the liar's error is expected");
    let violation = run(REVOKED).expect_err("another error is expected");
    assert_eq!(violation.invariant, "S7");
    assert!(violation.what.contains(EQUIVOCATION), "{violation}");
}

/// Four hosts with directors that agree.
fn deciding(change: impl Fn(&mut HostConfig)) -> World {
    let mut world = world(4);
    (0..4).try_for_each(|host| world.configure(host, &change)).expect("nothing wrong yet");
    world.require_agreement().expect("all hosts hear each other");
    world
}

fn ask_for_gre(config: &mut HostConfig) {
    config.encapsulation = Encapsulation::Gre;
    config.trusted_underlay = (0..4).map(|host| Prefix::host(cast::address(host).ip())).collect();
}

#[test]
fn low_order_key_breaks_s7() {
    let mut world = deciding(|_| ());
    world.configure(0, |config| config.wireguard_key = [0; 32]).expect("its own key is not looked at");
    let violation = world.run_for(Duration::from_secs(2)).expect_err("the others log an error");
    assert_eq!(violation.invariant, "S7");
    assert!(violation.what.contains(LOW_ORDER_KEY), "{violation}");
}

#[test]
fn plain_packets_that_one_end_does_not_allow_break_s8() {
    let mut world = deciding(ask_for_gre);
    world.model.ever_allowed.remove(&(1, 0));
    assert_eq!(world.configure(0, |_| ()).expect_err("it still uses GRE").invariant, "S8");
}

#[test]
fn ends_with_different_encapsulations_break_s8() {
    let mut world = deciding(ask_for_gre);
    world.apply(Fault::Partition(vec![0, 0, 1, 1])).expect("a fault");
    world.configure(3, |config| config.encapsulation = Encapsulation::Wireguard).expect("nothing wrong yet");
    world.run_for(Duration::from_secs(1)).expect("nothing wrong yet");
    assert_eq!(world.check_agreement().expect_err("the other side still sends GRE").0, "S8");
    world.apply(Fault::Heal).expect("the end of it");
    world.require_agreement().expect("they agree again");
}

#[test]
fn two_tunnels_with_one_key_break_s9() {
    let mut world = deciding(|_| ());
    let director = world.nodes[0].machine.as_mut().expect("it runs");
    director.tunnels.insert(cast::identity(9).host_id(), cast::own_host(1).wireguard_key);
    assert_eq!(world.configure(0, |_| ()).expect_err("a second holder").invariant, "S9");
}

#[test]
fn key_without_a_holder_breaks_s9() {
    let mut world = deciding(|_| ());
    world.configure(3, |config| config.wireguard_key = [9; 32]).expect("nothing wrong yet");
    assert_eq!(world.check_agreement().expect_err("nobody has heard of the key").0, "S9");
    world.require_agreement().expect("now all have");
}

#[test]
fn different_catalogues_break_s10() {
    let mut world = deciding(|_| ());
    let said = TimedDefinition { at_ms: world.unix_ms(0), definition: Some(ServiceDefinition::default()) };
    world.configure(0, |config| _ = config.definitions.insert("web".to_owned(), said)).expect("nothing wrong yet");
    assert_eq!(world.check_agreement().expect_err("only one host knows the service").0, "S10");
    world.require_agreement().expect("now all do");
    world.apply(Fault::Partition(vec![0, 0, 1, 1])).expect("a fault");
    world.run_for(Duration::from_secs(20)).expect("each side declares the other down");
    assert_eq!(world.require_agreement().expect_err("the sides differ in who is there").invariant, "S10");
}

/// Four hosts that agree on an egress rule with the gateways h1 and h3, which chooses a container on h2.
fn with_egress() -> World {
    let mut world = deciding(|_| ());
    let (addresses, gateways) = (vec![[198, 18, 200, 1].into()], vec!["h1".to_owned(), "h3".to_owned()]);
    let rule = EgressDefinition {
        labels: [("a".into(), "b".into())].into(),
        exit: EgressSpec { addresses, gateways, ..EgressSpec::default() },
    };
    let define = |config: &mut HostConfig| {
        config.containers.known.insert(cast::container(1, 0), Arc::new(rule.labels.clone()));
        config.define(edge_key(EdgePurpose::Egress, "mail"), Some(&EdgeDefinition::Egress(rule)));
    };
    world.configure(1, define).expect("nothing wrong yet");
    world.require_agreement().expect("one gateway is elected");
    world
}

#[test]
fn two_announcers_break_s11() {
    let mut world = with_egress();
    world.apply(Fault::Partition(vec![0, 0, 1, 1])).expect("a fault");
    world.run_for(Duration::from_secs(10)).expect("each side elects one");
    let broken = edge_model::check_agreement(&world.directors().collect::<Vec<_>>()).expect_err("both announce");
    assert!(broken.1.contains("2 announcers"), "{broken:?}");
    world.apply(Fault::Heal).expect("the end of it");
    world.require_agreement().expect("one has yielded");
}

#[test]
fn container_that_leaves_untranslated_breaks_s11() {
    for damage in [|it: &mut Machine| it.kernel = Arc::default(), |it: &mut Machine| it.snapshot = Arc::default()] {
        let mut world = with_egress();
        world.nodes.iter_mut().flat_map(|node| &mut node.machine).for_each(damage);
        assert_eq!(world.run_for(Duration::from_secs(2)).expect_err("the next turn shows it").invariant, "S11");
    }
}

/// Two nodes that admit each other's pod.
fn with_pods() -> World {
    let settings = Settings { members: Members::Nodes, ..world(2).settings };
    let mut world = World::new(settings).expect("nothing wrong yet");
    for node in 0..2 {
        world.configure(node, |config| pod_model::deploy(config, node, &["web"], "web")).expect("nothing wrong yet");
    }
    world.require_agreement().expect("each has asked for the other's pod");
    world
}

#[test]
fn pod_that_is_admitted_without_its_role_breaks_s12() {
    let mut world = with_pods();
    world.configure(1, |config| pod_model::deploy(config, 1, &["db"], "web")).expect("it has had the role");
    assert_eq!(world.check_agreement().expect_err("h1 has not heard of it").0, "S12");
    world.model.pods.ever.clear();
    assert_eq!(world.configure(0, |_| ()).expect_err("it never had the role").invariant, "S12");
}

#[test]
fn successor_without_the_saved_state_breaks_s13() {
    // A pod that was deleted by force, of which only the director knows the labels.
    let mut deleted = with_pods();
    let delete =
        |config: &mut HostConfig| Arc::make_mut(config.policies.tables.as_mut().expect("deployed")).pods.clear();
    deleted.configure(0, delete).expect("nothing wrong yet");
    // A host that has lost all others at once, and so keeps their instances in doubt.
    let mut alone = world(5);
    (0..5).try_for_each(|host| alone.configure(host, |_| ())).expect("nothing wrong yet");
    alone.apply(Fault::Partition(vec![0, 1, 1, 1, 1])).expect("a fault");
    alone.run_for(Duration::from_secs(40)).expect("it declares them down");
    // A Service of Kubernetes that does not change after the start.
    let tables = r#"{ "cluster": { "service_ranges": ["10.96.0.0/16"] },
        "services": { "a/web": { "addresses": ["10.96.0.9"], "ports": [{ "name": "", "protocol": "tcp", "port": 80 }] } } }"#;
    let serving = deciding(|config| _ = config.services.apply(serde_json::from_str(tables).expect("valid tables")));
    for mut world in [deleted, alone, serving] {
        world.hand_over(0).expect("the state is saved");
        let forget = |it: &mut Machine, config: &HostConfig, now| it.director = Machine::new(config, now).director;
        assert_eq!(world.replace_director(0, forget).expect_err("the state is lost").invariant, "S13");
    }
}
