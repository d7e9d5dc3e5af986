//! The supervisor by itself, for both kinds of proxy.

use overlay_control::api::ProxyState;

use super::*;

const KINDS: [ProxyKind; 2] = [ProxyKind::Sites, ProxyKind::Mesh];

fn heartbeat() -> ProxyReport {
    ProxyReport { connections: Some(3), ..ProxyReport::default() }
}

fn full_report(problems: Vec<Problem>) -> ProxyReport {
    let state = ProxyState { is_serving: true, ..ProxyState::default() };
    ProxyReport { state: Some((state, problems)), ..heartbeat() }
}

fn running(kind: ProxyKind, now: Instant) -> ProxySupervisor {
    let mut supervisor = ProxySupervisor::new(kind, Vec::new());
    supervisor.handle_report("proxy", &[], full_report(Vec::new()));
    supervisor.handle_demand(ProxyDemand::Wanted, now);
    supervisor.clear_updates();
    supervisor
}

fn fall_silent(supervisor: &mut ProxySupervisor, now: Instant) {
    for _ in 0..=MAX_SILENT_TICKS {
        assert!(supervisor.is_serving());
        supervisor.handle_tick(now);
    }
    supervisor.handle_demand(ProxyDemand::Wanted, now);
}

#[test]
fn missing_proxy_is_asked_for_every_five_seconds_and_is_down_after_ten() {
    for kind in KINDS {
        let start = Instant::now();
        let mut supervisor = ProxySupervisor::new(kind, Vec::new());

        for second in 0..20 {
            let now = start + Duration::from_secs(second);
            supervisor.handle_demand(ProxyDemand::Wanted, now);

            assert_eq!(supervisor.poll_signal(now).is_some(), second % 5 == 0, "at {second} s");
            assert_eq!(supervisor.phase() == ProxyPhase::Down, second >= 10, "at {second} s");
        }
    }
}

#[test]
fn demand_for_a_running_proxy_is_signalled_only_when_it_changes() {
    let now = Instant::now();
    let later = now + SIGNAL_INTERVAL;
    let mut supervisor = running(ProxyKind::Sites, now);
    assert_eq!(supervisor.poll_signal(now), Some(ProxyDemand::Wanted));
    assert_eq!(supervisor.poll_signal(later), None);

    supervisor.handle_demand(ProxyDemand::Unwanted, later);
    assert_eq!(supervisor.poll_signal(later), Some(ProxyDemand::Unwanted));
    assert_eq!(supervisor.poll_signal(later + SIGNAL_INTERVAL), None);
}

#[test]
fn silent_proxy_gets_time_to_restart_for_sites_but_not_in_the_mesh() {
    let now = Instant::now();
    for (kind, expected) in
        [(ProxyKind::Sites, ProxyPhase::Starting { since: now }), (ProxyKind::Mesh, ProxyPhase::Down)]
    {
        let mut supervisor = running(kind, now);
        fall_silent(&mut supervisor, now);

        assert_eq!(supervisor.phase(), expected);
        assert_eq!(supervisor.connections(), 0);
    }
}

#[test]
fn silent_proxy_is_revived_by_a_heartbeat_but_not_by_a_replaced_process() {
    let now = Instant::now();
    let mut supervisor = running(ProxyKind::Sites, now);
    fall_silent(&mut supervisor, now);

    supervisor.handle_report("proxy", &[], ProxyReport::default());
    assert!(!supervisor.is_serving() && !supervisor.has_updates());

    supervisor.handle_report("proxy", &[], heartbeat());
    assert!(supervisor.is_serving() && supervisor.has_updates());
}

#[test]
fn exit_stops_a_proxy_at_once_unless_it_has_never_reported() {
    let mut supervisor = running(ProxyKind::Sites, Instant::now());
    let mut restarted = ProxySupervisor::new(ProxyKind::Sites, supervisor.endpoints());

    supervisor.handle_exit();
    assert!(!supervisor.is_serving() && supervisor.has_updates());

    restarted.handle_exit();
    assert!(restarted.is_serving());
}

#[test]
fn saved_proxy_counts_as_serving_and_is_asked_for_its_state() {
    let saved = running(ProxyKind::Mesh, Instant::now()).endpoints();
    let mut supervisor = ProxySupervisor::new(ProxyKind::Mesh, saved);

    assert!(supervisor.is_serving());
    assert_eq!(supervisor.handle_report("proxy", &[], heartbeat()), ReportAck::StateMissing);
    assert_eq!(supervisor.handle_report("proxy", &[], full_report(Vec::new())), ReportAck::Complete);
}

#[test]
fn reported_problems_are_filtered_bounded_and_dropped_with_their_proxy() {
    let problem =
        |code: ProblemCode| Problem { code: code.into(), what: String::new(), why: String::new(), next: String::new() };
    let mut reported = vec![problem(ProblemCode::ProxyFault); 100];
    reported[0] = problem(ProblemCode::StateNotSaved);

    for kind in KINDS {
        let mut supervisor = ProxySupervisor::new(kind, Vec::new());
        supervisor.handle_report("proxy", &[], full_report(reported.clone()));
        assert_eq!(supervisor.problems(), &reported[1..=kind.max_problems()]);

        fall_silent(&mut supervisor, Instant::now());
        assert_eq!(supervisor.problems(), []);
    }
}

#[test]
fn rollout_gives_new_connections_to_the_newest_of_a_few_processes() {
    let address = |pod: u8| [IpAddr::from([10, 42, 1, pod])];
    let mut supervisor = ProxySupervisor::new(ProxyKind::Mesh, Vec::new());
    for pod in [1, 2, 3, 4, 5, 6, 5] {
        supervisor.handle_report(&format!("pod-{pod}"), &address(pod), full_report(Vec::new()));
    }

    assert_eq!(supervisor.serving_addresses(), address(6));
    assert_eq!(supervisor.connections(), 3 * MAX_PROCESSES as u32);

    supervisor.handle_attachments(&LocalAttachments::default());
    assert_eq!(supervisor.endpoints(), []);
}
