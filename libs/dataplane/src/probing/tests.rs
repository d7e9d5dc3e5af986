//! A prober against paths with faults, in virtual time.

use proptest::prelude::*;

use super::*;

const TICK: Duration = Duration::from_millis(250);
const EVERY: Duration = Duration::from_secs(10);
const PATH: ProbedPath = ProbedPath {
    from: IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)),
    to: IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2)),
    encapsulation: Encapsulation::Wireguard,
    ceiling: 1420,
    overhead: 60,
    has_runs: true,
};

/// A prober, its path and its clock.
struct Bench {
    prober: PathProber,
    path: ProbedPath,
    now: Instant,
    /// Ticks that an answer takes.
    lag: usize,
    in_flight: Vec<(usize, u16)>,
    packets: usize,
}

impl Bench {
    fn new() -> Self {
        Self { prober: PathProber::default(), path: PATH, now: Instant::now(), lag: 0, in_flight: vec![], packets: 0 }
    }

    /// Runs for some seconds. `arrives` gets a run and an index in it.
    fn run(&mut self, seconds: u32, mut arrives: impl FnMut(&[EchoProbe], usize) -> bool) -> PathFindings {
        for _ in 0..seconds * 4 {
            let pace = ProbePace { every: EVERY, round_trip: Duration::ZERO };
            for run in self.prober.handle_timeout(&self.path, pace, self.now).unwrap_or_default() {
                self.packets += run.len();
                let arrived = (0..run.len()).filter(|index| arrives(&run, *index));
                self.in_flight.extend(arrived.map(|index| (self.lag, run[index].sequence)));
            }
            self.in_flight.retain_mut(|(ticks, sequence)| {
                if *ticks == 0 {
                    self.prober.handle_answer(*sequence);
                }
                ticks.checked_sub(1).map(|left| *ticks = left).is_some()
            });
            self.now += TICK;
        }
        self.prober.findings()
    }
}

fn up_to(mtu: u16) -> impl Fn(&[EchoProbe], usize) -> bool {
    move |run, index| run[index].size + PATH.overhead <= mtu
}

/// Loses a share of all packets, by a seed.
fn lossy(percent: u64, mut state: u64) -> impl FnMut() -> bool {
    move || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % 100 >= percent
    }
}

const HEALTHY: PathFindings = PathFindings { path_mtu: None, runs: RunDelivery::Intact };

#[test]
fn healthy_path_is_confirmed_within_a_second_and_costs_little() {
    let mut bench = Bench::new();
    assert_eq!(bench.run(1, |_, _| true), HEALTHY);
    assert_eq!(bench.packets, 13);
    assert_eq!(bench.run(600, |_, _| true), HEALTHY);
    assert!((130..=190).contains(&bench.packets), "{} packets in ten minutes", bench.packets);
}

#[test]
fn path_that_narrows_and_widens_again_is_followed() {
    let mut bench = Bench::new();
    for (mtu, found) in [(1500, None), (1400, Some(1400)), (1000, Some(1000)), (1450, Some(1450)), (1480, None)] {
        assert_eq!(bench.run(15, up_to(mtu)), PathFindings { path_mtu: found, ..HEALTHY }, "{mtu}");
    }
}

#[test]
fn silent_member_changes_no_finding() {
    let mut bench = Bench::new();
    let found = bench.run(10, |run, index| run.len() == 1 && up_to(1400)(run, index));
    assert_eq!(found, PathFindings { path_mtu: Some(1400), runs: RunDelivery::Spoiled });
    assert_eq!(bench.run(300, |_, _| false), found);
    assert!(bench.prober.sent.len() <= 12 * usize::from(MAX_ROUNDS));
}

#[test]
fn every_way_to_spoil_a_run_is_found() {
    type Fault = fn(&[EchoProbe], usize) -> bool;
    let faults: [(&str, Fault); 4] = [
        ("all are lost", |run, _| run.len() == 1),
        ("only the first arrives", |_, index| index == 0),
        ("a shorter last one is lost", |run, index| run[index].size == run[0].size),
        ("runs of one size are lost", |run, _| run.len() == 1 || run[run.len() - 1].size < run[0].size),
    ];
    for (name, fault) in faults {
        assert_eq!(Bench::new().run(3, fault), PathFindings { path_mtu: None, runs: RunDelivery::Spoiled }, "{name}");
    }
}

#[test]
fn spoiled_runs_are_tried_ever_less_often_and_used_again_when_they_arrive() {
    let (mut bench, mut runs) = (Bench::new(), 0);
    bench.run(1000, |run, index| {
        runs += usize::from(run.len() > 1 && index == 0);
        run.len() == 1
    });
    // Two runs a round, and tries after 1, 2, 4, 8, 16, 32 and 32 checks.
    assert!((7..=8).contains(&(runs / 2 / PROOFS)), "{runs} runs");
    assert_eq!(bench.run(340, |_, _| true), HEALTHY);
}

#[test]
fn runs_that_arrive_only_now_and_then_are_given_up_and_stay_off() {
    let (mut bench, mut runs) = (Bench::new(), 0);
    // Both runs of every fourth round arrive.
    let mut seldom = |run: &[EchoProbe], index| {
        runs += usize::from(run.len() > 1 && index == 0);
        run.len() == 1 || (runs - 1) / 2 % 4 == 3
    };
    for seconds in [8, 30, 60, 120] {
        assert_eq!(bench.run(seconds, &mut seldom).runs, RunDelivery::Spoiled);
    }
}

#[test]
fn queue_with_room_for_one_datagram_is_no_fault() {
    let (mut bench, mut singles) = (Bench::new(), 0);
    let found = bench.run(100, |run, _| {
        singles = if run.len() == 1 { singles + 1 } else { 0 };
        singles == 1 || singles > 4
    });
    assert_eq!(found, PathFindings::default());
}

#[test]
fn one_large_probe_that_slips_through_widens_nothing() {
    let (mut bench, mut has_slipped) = (Bench::new(), false);
    bench.run(8, up_to(1400));
    for _ in 0..30 {
        let mut slips = || !std::mem::replace(&mut has_slipped, true);
        assert_eq!(bench.run(1, |run, index| up_to(1400)(run, index) || slips()).path_mtu, Some(1400));
    }
    assert!(has_slipped);
}

#[test]
fn new_path_is_probed_at_once() {
    let mut bench = Bench::new();
    assert_ne!(bench.run(8, |run, index| run.len() == 1 && up_to(1400)(run, index)), HEALTHY);
    bench.path.to = IpAddr::from([198, 51, 100, 2]);
    assert_eq!(bench.run(2, |_, _| true), HEALTHY);
}

#[test]
fn path_without_runs_gets_none() {
    let mut bench = Bench::new();
    bench.path.has_runs = false;
    assert_eq!(bench.run(100, |run, _| run.len() == 1), PathFindings::default());
}

#[test]
fn random_loss_is_no_fault() {
    for percent in [5, 20, 30] {
        let (mut bench, mut arrives) = (Bench::new(), lossy(percent, percent));
        for _ in 0..3600 {
            let found = bench.run(1, |_, _| arrives());
            assert!(found.path_mtu.is_none() && found.runs != RunDelivery::Spoiled, "{percent} %: {found:?}");
        }
    }
}

proptest! {
    #[test]
    fn any_mtu_is_found_to_the_byte(mtu in 636_u16..9000, above in 1_u16..8000, lag in 0_usize..4) {
        let mut bench = Bench::new();
        (bench.path.ceiling, bench.lag) = (mtu - PATH.overhead + above, lag);
        prop_assert_eq!(bench.run(if lag == 0 { 4 } else { 10 }, up_to(mtu)).path_mtu, Some(mtu));
    }
}
