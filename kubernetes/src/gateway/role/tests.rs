//! Elections and the choice of the feeder, under a fake clock.

use k8s_openapi::api::core::v1::ConfigMap;
use proptest::prelude::*;

use super::*;
use crate::watch::CollectionEvent;

const SECOND: Duration = Duration::from_secs(1);
const PODS: [&str; 2] = ["first", "second"];

fn address(pod: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, pod as u8], 9823))
}

fn started(pod: usize) -> ControllerRole {
    let mut role = ControllerRole::new(PODS[pod].to_owned(), 2);
    role.progress.handle_event("slices", &CollectionEvent::<ConfigMap>::InitDone("1".to_owned()));
    role.progress.handle_event("routes", &CollectionEvent::<ConfigMap>::InitDone("1".to_owned()));
    role
}

/// Two controllers and their Lease.
struct World {
    pods: [ControllerRole; 2],
    lease: Option<LeaseRecord>,
    writes: u32,
    now: Instant,
}

/// A write on its way to the API server.
struct Write {
    step: LeaseWrite,
    over: Option<LeaseRecord>,
    sent: Instant,
}

impl World {
    /// The first pod leads.
    fn new() -> Self {
        let mut world = Self { pods: [started(0), started(1)], lease: None, writes: 0, now: Instant::now() };
        world.run(1, &[0, 1]);
        world
    }

    fn read(&mut self, pod: usize) -> Option<Write> {
        self.pods[pod].handle_api_response(self.now);
        let step = self.pods[pod].election.handle_read(self.lease.clone(), self.now)?;
        Some(Write { step, over: self.lease.clone(), sent: self.now })
    }

    fn store(&mut self, pod: usize, write: &Write) -> Option<LeaseRecord> {
        if write.over != self.lease {
            return None;
        }
        self.writes += 1;
        self.lease = Some(LeaseRecord {
            version: self.writes.to_string(),
            holder: (write.step == LeaseWrite::Claim).then(|| PODS[pod].to_owned()),
            address: Some(address(pod)),
            duration: LEASE_DURATION,
        });
        self.lease.clone()
    }

    fn complete(&mut self, pod: usize, write: Option<Write>) {
        if let Some(write) = write
            && let Some(record) = self.store(pod, &write)
        {
            self.pods[pod].election.handle_written(record, write.sent);
        }
    }

    /// Lets time pass, in which these pods reach the API server.
    fn run(&mut self, seconds: u32, pods: &[usize]) {
        for _ in 0..seconds {
            self.now += SECOND;
            for &pod in pods {
                let write = self.read(pod);
                self.complete(pod, write);
            }
        }
    }

    fn writers(&self) -> [bool; 2] {
        self.pods.each_ref().map(|pod| pod.may_write(self.now))
    }

    fn see_change(&mut self, pod: usize, kind: &str, version: u32) {
        let mut object = ConfigMap::default();
        object.metadata.resource_version = Some(version.to_string());
        self.pods[pod].progress.handle_event(kind, &CollectionEvent::Apply(object));
    }

    /// The leader's choice after a report that comes a second later.
    fn report(&mut self) -> Feeder {
        self.now += SECOND;
        let progress = self.pods[1].progress.clone();
        let report =
            StandbyReport { address: address(1), progress, holders_digest: 0, translation_time: Duration::ZERO };
        self.pods[0].handle_report(1, &report, SECOND, self.now);
        self.pods[0].feeder(self.now)
    }
}

#[test]
fn leader_that_cannot_renew_stops_before_the_standby_begins() {
    let mut world = World::new();
    world.pods[0].replicas = 1;
    world.run(60, &[0, 1]);
    assert_eq!(world.writers(), [true, false]);
    world.run(10, &[1]);
    assert_eq!(world.writers(), [false, false]);
    world.run(5, &[1]);
    assert_eq!(world.writers(), [false, true]);

    world.run(60, &[0, 1]);
    assert_eq!(world.pods[0].election.holder(), LeaseHolder::Peer(address(1)));
}

#[test]
fn stopped_or_restarted_leader_hands_over_at_once() {
    let stop = |pod: &mut ControllerRole| pod.election.resign();
    let restart = |pod: &mut ControllerRole| *pod = started(0);
    for end in [stop, restart] {
        let mut world = World::new();
        end(&mut world.pods[0]);
        world.run(1, &[0]);
        world.run(1, &[0, 1]);
        assert_eq!(world.writers(), [false, true]);
    }
}

#[test]
fn only_controller_leads_again_after_its_restart() {
    let mut world = World::new();
    world.pods[0] = started(0);
    world.run(3, &[0]);
    assert_eq!(world.writers(), [true, false]);
}

#[test]
fn deleted_lease_is_made_again_by_its_holder() {
    let mut world = World::new();
    world.lease = None;
    world.run(3, &[1, 0]);
    assert_eq!(world.lease.unwrap().holder.unwrap(), PODS[0]);
}

#[test]
fn lagging_leader_neither_feeds_nor_writes_until_it_has_caught_up() {
    let mut world = World::new();
    world.see_change(1, "slices", 5);
    assert_eq!([world.report(), world.report()], [Feeder::Here, Feeder::Peer(address(1))]);
    assert_eq!(world.writers(), [false, false]);

    world.see_change(1, "slices", 6);
    world.see_change(0, "slices", 5);
    assert_eq!(world.report(), Feeder::Peer(address(1)));
    world.see_change(0, "slices", 6);
    assert_eq!(world.report(), Feeder::Here);
}

#[test]
fn leader_that_keeps_lagging_hands_the_lease_over_and_feeds_nobody_meanwhile() {
    for (candidates, writers) in [(&[0, 1][..], [false, true]), (&[0], [true, false])] {
        let mut world = World::new();
        world.see_change(1, "slices", 5);
        for _ in 0..5 {
            assert_eq!(world.pods[0].election.holder(), LeaseHolder::Here);
            world.report();
            world.run(1, &[0]);
        }
        assert_eq!(world.pods[0].election.holder(), LeaseHolder::Unknown);

        world.pods[0].handle_standby_lost(1);
        world.run(3, &[0]);
        assert_eq!(world.pods[0].feeder(world.now), Feeder::Peer(address(1)));
        world.run(1, &candidates[1..]);
        world.run(5, candidates);
        assert_eq!(world.writers(), writers);
    }
}

#[test]
fn lag_under_constant_change_ends_once_changes_arrive_in_time() {
    for (changes_behind, feeder) in [(1, Feeder::Here), (2, Feeder::Peer(address(1)))] {
        let mut world = World::new();
        world.see_change(1, "slices", 5);
        assert_eq!([world.report(), world.report()], [Feeder::Here, Feeder::Peer(address(1))]);

        let feeders = [6, 7, 8, 9].map(|version| {
            world.see_change(0, "slices", version - changes_behind);
            world.see_change(1, "slices", version);
            world.report()
        });
        assert_eq!(feeders[1..], [feeder; 3]);
    }
}

#[test]
fn claim_without_a_response_counts_once_a_read_shows_it() {
    for is_stored in [true, false] {
        let mut world = World::new();
        for _ in 0..5 {
            world.now += SECOND * 4;
            let write = world.read(0).unwrap();
            if is_stored {
                world.store(0, &write);
            }
        }
        assert_eq!(world.writers(), [is_stored, false]);

        // The time runs from the claim, not from the read.
        assert!(!world.pods[0].election.is_leader(world.now + SECOND * 6));
    }
}

#[test]
fn standby_is_missed_until_its_proxies_have_had_time_to_move() {
    let mut world = World::new();
    for _ in 0..6 {
        assert!(world.pods[0].is_standby_missing());
        world.report();
    }
    assert!(!world.pods[0].is_standby_missing());
}

#[test]
fn limit_of_silence_outlasts_quick_translations_and_decays() {
    let now = Instant::now();
    let mut silence = SilenceLimit::default();
    silence.handle_translation(SECOND, now);
    silence.handle_translation(Duration::ZERO, now);
    assert_eq!([0, 600, 86_400].map(|age| silence.limit(now + SECOND * age).as_millis()), [4500, 3000, 1500]);

    silence.handle_translation(Duration::MAX, now);
    assert_eq!(silence.limit(now), LEASE_DURATION);
}

#[test]
fn changes_in_flight_bookmarks_and_other_kinds_are_no_lag() {
    let mut world = World::new();
    world.pods[1].progress.handle_event("routes", &CollectionEvent::<ConfigMap>::Bookmark("99".to_owned()));
    world.see_change(1, "only with other values", 99);
    for version in 2..9 {
        world.see_change(0, "slices", version);
        world.see_change(1, "slices", version + 1);
        assert_eq!(world.report(), Feeder::Here);
    }
}

#[test]
fn standby_that_lags_too_gets_no_proxies() {
    let mut world = World::new();
    world.see_change(0, "routes", 4);
    world.see_change(1, "slices", 5);
    assert_eq!([world.report(), world.report()], [Feeder::Here; 2]);
}

#[test]
fn proxies_stay_without_the_api_server_unless_another_controller_may_know_more() {
    let mut world = World::new();
    world.pods[1].named_feeder = Some(Feeder::Peer(address(0)));
    world.run(600, &[]);
    assert_eq!([world.report(), world.pods[1].feeder(world.now)], [Feeder::Here, Feeder::Peer(address(0))]);

    world.pods[0].handle_standby_lost(1);
    assert_eq!(world.pods[0].feeder(world.now), Feeder::Nobody);
    world.pods[0].replicas = 1;
    assert_eq!(world.pods[0].feeder(world.now), Feeder::Here);
}

proptest! {
    #[test]
    fn late_writes_lost_responses_and_restarts_never_make_two_leaders(
        events in prop::collection::vec((0..2_usize, 0..11_u8, 0..4_u32), 0..200),
    ) {
        let mut world = World::new();
        let mut in_flight = [None, None];
        for (pod, event, seconds) in events {
            world.now += SECOND * seconds;
            let write = in_flight[pod].take();
            match event {
                0 => world.pods[pod] = started(pod),
                1 => drop(write.map(|write| world.store(pod, &write))),
                2..6 => world.complete(pod, write),
                6 => world.pods[pod].election.abstain(world.now + HAND_OVER_TIMEOUT),
                _ => in_flight[pod] = world.read(pod),
            }
            prop_assert!(!world.pods.iter().all(|pod| pod.election.is_leader(world.now)));
        }

        world.run(20, &[0, 1]);
        prop_assert!(world.writers().contains(&true));
    }
}
