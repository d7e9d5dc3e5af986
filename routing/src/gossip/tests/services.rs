//! Services that a host publishes in several records, which arrive one at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use overlay_wire::gossip::RecordKind;
use overlay_wire::membership::{Certificate, SerialNumber};
use overlay_wire::service::{Health, Instance, Registration};

use super::certified::{all_know_all, ca, certify, cluster, said};
use super::sim::Sim;
use crate::gossip::services::{SERVICES_LABEL, VIRTUAL_HOST_KEYS};

const SECOND: Duration = Duration::from_secs(1);

/// Makes node 1 publish the instances with these numbers.
fn publish(sim: &mut Sim, numbers: Range<u8>) {
    let one = |n: u8| {
        let registration = Registration::new("web", IpAddr::from([10, 42, 2, n]), 8080);
        let registration = Registration { id: format!("i{n:03}"), ..registration };
        (registration.id.clone(), registration.instance(|_| Health::Passing))
    };
    let instances: BTreeMap<String, Instance> = numbers.map(one).collect();
    let now = sim.now;
    assert_eq!(sim.nodes[1].gossip.publish_services(&instances, now), 0);
}

/// How many of them node 0 knows.
fn known(sim: &mut Sim) -> usize {
    let host = sim.id(1);
    let heard = sim.nodes[0].gossip.services();
    heard.get(&host).map_or(0, |heard| heard.instances.iter().map(|it| &it.id).collect::<BTreeSet<_>>().len())
}

#[test]
fn instances_of_a_host_that_starts_anew_are_never_missing() {
    let mut sim = Sim::new(2, 61);
    sim.run_until(SECOND, |sim| sim.all_up() && sim.converged());
    // Its records list them in order of arrival, and after the restart in order of id.
    publish(&mut sim, 100..200);
    publish(&mut sim, 1..200);
    sim.run_until(SECOND * 10, Sim::converged);
    assert_eq!(known(&mut sim), 199);
    let delay = std::mem::replace(&mut sim.delay, (Duration::ZERO, Duration::from_millis(50)));
    sim.restart(1);
    publish(&mut sim, 1..200);
    let (host, began) = (sim.id(1), 2000);
    let mut were_mixed = false;
    for _ in 0..20_000 {
        sim.run_for(Duration::from_millis(1));
        assert_eq!(known(&mut sim), 199);
        let records = sim.nodes[0].gossip.records();
        let records = records.filter(|record| record.key.owner == host && record.key.kind == RecordKind::SERVICES);
        let (new, old): (Vec<_>, Vec<_>) = records.partition(|record| record.version >= began);
        were_mixed |= !new.is_empty() && !old.is_empty();
        if old.is_empty() {
            break;
        }
    }
    assert!(were_mixed, "the control: the records came one by one");
    // An instance that ends disappears along with the record that listed it.
    sim.delay = delay;
    sim.run_until(SECOND * 10, |sim| sim.all_up() && sim.converged());
    publish(&mut sim, 1..199);
    sim.run_for(Duration::from_millis(10));
    assert_eq!(known(&mut sim), 198);
}

#[test]
fn virtual_host_names_need_the_grant_too() {
    let mut sim = cluster(2, 63);
    let labels = [(SERVICES_LABEL.to_owned(), "web*".to_owned())].into();
    let limited = certify(&ca(1), Certificate { serial: SerialNumber(90), labels, ..said(1) });
    sim.nodes[1].gossip.set_certificate(limited, sim.now).expect("its own");
    sim.run_until(SECOND * 10, all_know_all);
    for key in VIRTUAL_HOST_KEYS {
        for (names, expected) in [("Web-1, web-2,", 1), ("billing", 0), ("web", 1), ("web, BILLING", 0)] {
            let meta = [(key.to_owned(), names.to_owned())].into();
            let registration = Registration { meta, ..Registration::new("web", [192, 168, 9, 9].into(), 80) };
            let registration = Registration { external: true, ..registration }.complete().expect("a registration");
            let instances = [("web".to_owned(), registration.instance(|_| Health::Passing))].into();
            sim.nodes[1].gossip.publish_services(&instances, sim.now);
            sim.run_for(SECOND * 3);
            assert_eq!(known(&mut sim), expected, "{key} {names}");
        }
    }
}
