use overlay_control::api::MeshRules;

use super::*;

fn switched(name: &str, instances: &[&str]) -> MeshedPorts {
    let instance = |at: &&str| PoolInstance {
        address: at.parse().unwrap(),
        host: "h".into(),
        id: (*at).into(),
        weight: 1,
        relay: None,
    };
    let service = MeshService {
        name: name.to_owned(),
        addresses: vec!["10.96.0.1".parse().unwrap()],
        port: 80,
        rules: MeshRules::Plans(BTreeMap::new()),
        pools: vec![name.to_owned()],
        is_ending: false,
    };
    let pools = [(name.to_owned(), instances.iter().map(instance).collect())].into();
    MeshedPorts { ports: vec![(service, MeshServiceInfo::default())], pools, ..MeshedPorts::default() }
}

#[test]
fn instance_stays_in_reach_of_tickets_until_the_proxy_has_heard_that_it_is_gone() {
    let mut planner = MeshPlanner::default();
    let first = planner.plan(switched("api", &["10.42.1.5:80", "10.42.1.6:80"]), 0);
    let second = planner.plan(switched("api", &["10.42.1.6:80"]), 1000);
    assert_eq!((&second.ways, second.pools["api"].len(), second.due_ms), (&first.ways, 1, Some(1000 + LINGER_MS)));
    let last = planner.plan(switched("api", &["10.42.1.6:80"]), 1000 + LINGER_MS);
    let kept: SocketAddr = "10.42.1.6:80".parse().unwrap();
    assert_eq!((&last.ways.ports[0].to, last.due_ms), (&vec![kept], None));
    assert_eq!(last.ways.numbers, [(kept, first.ways.numbers[&kept])].into());
}

#[test]
fn port_that_leaves_the_mesh_serves_its_connections_until_another_service_gets_its_address() {
    let mut planner = MeshPlanner::default();
    planner.plan(switched("api", &["10.42.1.5:80"]), 0);
    let ending = planner.plan(MeshedPorts::default(), 1);
    assert!(ending.services[0].is_ending && !ending.ways.ports[0].is_open && ending.list.is_empty());
    assert_eq!((ending.pools["api"].len(), ending.due_ms), (1, Some(1 + DRAIN_MS)));
    let names: Vec<String> = planner.plan(switched("other", &[]), 2).services.into_iter().map(|it| it.name).collect();
    assert_eq!(names, ["other"]);
    planner.plan(MeshedPorts::default(), 3);
    assert!(planner.plan(MeshedPorts::default(), 3 + DRAIN_MS).services.is_empty());
}

#[test]
fn every_instance_has_its_own_number_also_after_a_restart_and_those_without_are_reported() {
    let all: Vec<String> = (0..50_000).map(|at| format!("10.42.{}.{}:80", at / 250, at % 250)).collect();
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    let plan = MeshPlanner::default().plan(switched("api", &all), 0);
    let numbers: BTreeSet<u16> = plan.ways.numbers.values().copied().collect();
    assert_eq!((numbers.len(), plan.pools["api"].len(), plan.problems.len()), (MAX_INSTANCES, MAX_INSTANCES, 1));
    let again = MeshPlanner::after(&plan.ways).plan(switched("api", &all[40_000..41_000]), 0);
    assert!(again.ways.numbers.iter().all(|(instance, number)| plan.ways.numbers[instance] == *number));
}

#[test]
fn port_that_has_left_the_mesh_loses_an_instance_that_ends() {
    let mut planner = MeshPlanner::default();
    let first = planner.plan(switched("api", &["10.42.1.5:80"]), 0);

    for has_ended in [false, true] {
        let former = vec![FormerInstance { instance: first.pools["api"][0].clone(), has_ended, may_be_running: true }];
        let plan = planner.plan(MeshedPorts { former, ..MeshedPorts::default() }, 1);
        assert_eq!(plan.pools["api"].is_empty(), has_ended);
    }
}

#[test]
fn stored_guard_that_a_client_can_get_round_is_a_problem() {
    let codes = |text: &str| {
        let outline = crate::sites::ServiceOutline::parse("api", text).unwrap();
        let definitions =
            crate::sites::MeshDefinitions { services: [("api".to_owned(), outline.into())].into(), settings: None };
        let mut ports = MeshedPorts::default();
        ports.add_own(&definitions, &overlay_services::Catalogue::default());
        Vec::from_iter(MeshPlanner::default().plan(ports, 0).problems.into_iter().map(|problem| problem.code))
    };
    assert_eq!(codes(r#"{"sources":"10.0.0.0/8"}"#), ["MESH_GUARD_BYPASSED"]);
    assert_eq!(codes("{}"), [""; 0]);
}
