//! h1 tries a change that nobody confirms. Hosts meet in pairs, restart and have their clocks set back.
//!
//! The hostile h3 goes back to a snapshot from the time of the trial, clock included, and then offers the trial as if it still ran.

use std::time::{Duration, Instant};

use overlay_routing::definitions::{DefinitionEdit, Definitions};
use overlay_routing::gossip::{Gossip, MemberIntroduction};
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind};
use overlay_wire::gossip::sites::EntryTrial;
use stateright::{Model, Property};

use super::hosts::{NOW, address, cluster, joined, saved, start, subnet};
use super::replay::{Machine, Replayed, StateId};
use super::{assert_holds, is_large};

/// So long that the seconds of the meetings do not matter.
const TRIAL: Duration = Duration::from_secs(1800);
const MEETING: Duration = Duration::from_secs(6);
const HOSTILE: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Event {
    /// Two hosts exchange datagrams, and the third is cut off. Hosts are counted from 0 here.
    Meet(usize, usize),
    TrialEnds,
    Restart(usize),
    SetClockBack(usize),
    HostileRewinds,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct HostView {
    /// Whether the trial is active; `None` while the host lacks the version.
    is_on_trial: Option<bool>,
    has_ever_lapsed: bool,
    is_clock_back: bool,
    /// Whether the trial's timer is an estimate, because the host has restarted and met nobody since.
    is_estimate: bool,
}

#[derive(Default, PartialEq, Eq, Hash)]
struct View {
    hosts: [HostView; 3],
    has_ended: bool,
    has_snapshot: bool,
}

struct Cluster {
    hosts: Vec<Gossip>,
    began: Instant,
    now: Instant,
    view: View,
}

fn key() -> DefinitionId {
    DefinitionId::new(DefinitionKind::SERVICE, "shop")
}

impl Cluster {
    fn new() -> Self {
        let now = Instant::now();
        let hosts = (1..=3).map(|host| start(host, &[subnet(host)], joined(host), 1, now)).collect();
        let mut cluster = Self { hosts, began: now, now, view: View::default() };
        (0..3).for_each(|host| cluster.set_clock(host));

        let trial = EntryTrial { until_ms: cluster.wall_ms(0) + TRIAL.as_millis() as u64, before: None };
        let edit = DefinitionEdit::Write {
            key: key(),
            base: None,
            content: Content { text: Some("{}".into()), trial: Some(trial) },
        };
        let entries = cluster.hosts[0].sign_edits(vec![edit], NOW * 1000).unwrap();
        cluster.hosts[0].commit_definitions(entries, now);
        cluster
    }

    fn wall_ms(&self, host: usize) -> u64 {
        let error = if self.view.hosts[host].is_clock_back { 2 * TRIAL } else { Duration::ZERO };
        NOW * 1000 + (self.now - self.began).as_millis() as u64 - error.as_millis() as u64
    }

    fn set_clock(&mut self, host: usize) {
        let wall_ms = self.wall_ms(host);
        self.hosts[host].set_wall_clock(wall_ms, self.now);
    }

    fn disk(&self, host: usize) -> Definitions {
        let held = self.hosts[host].definitions();
        let mut definitions = Definitions::decode(&held.encode(&cluster()), &cluster()).unwrap();
        definitions.decode_trials(&held.encode_trials());
        definitions
    }

    fn restart(&mut self, host: usize, disk: &Definitions) {
        let number = host as u8 + 1;
        let epoch = (self.hosts[host].boot_epoch() / 1000 + 1) as u8;
        self.hosts[host] = start(number, &[subnet(number)], saved(&self.hosts[host]), epoch, self.now);
        self.set_clock(host);
        self.hosts[host].load_definitions(disk, self.now);
        self.view.hosts[host].is_estimate = !disk.is_empty();
    }

    fn meet(&mut self, pair: [usize; 2]) {
        let addresses = pair.map(|host| address(host as u8 + 1));
        let mut hosts = self.hosts.get_disjoint_mut(pair).unwrap();
        for (host, other) in [(0, 1), (1, 0)] {
            let certificate = hosts[other].certificate().unwrap().clone();
            hosts[host].introduce(MemberIntroduction { certificate, endpoints: vec![addresses[other]] }, self.now);
        }

        let end = self.now + MEETING;
        while self.now < end {
            hosts.iter_mut().for_each(|gossip| gossip.handle_timeout(self.now));
            while let Some((from, transmit)) = (0..2).find_map(|from| Some((from, hosts[from].poll_transmit()?))) {
                if transmit.to == addresses[1 - from] {
                    hosts[1 - from].handle_datagram(addresses[from], &transmit.bytes, self.now);
                }
            }
            self.now += MEETING / 6;
        }

        let is_known =
            pair.iter().any(|host| self.view.hosts[*host].is_on_trial.is_some() && !self.view.hosts[*host].is_estimate);
        let is_estimate = !is_known && pair.iter().any(|host| self.view.hosts[*host].is_estimate);
        pair.into_iter().for_each(|host| self.view.hosts[host].is_estimate = is_estimate);
    }

    fn observe(&mut self) {
        for host in 0..3 {
            self.set_clock(host);
            let entry = self.hosts[host].definitions().current(&key());
            let is_on_trial = entry.map(|entry| entry.text_at(self.wall_ms(host)).is_some());
            self.view.hosts[host].is_on_trial = is_on_trial;
            self.view.hosts[host].has_ever_lapsed |= is_on_trial == Some(false);
        }
    }
}

struct Hosts;

impl Machine for Hosts {
    type Input = Event;
    type View = View;

    fn run(&self, events: &[Event]) -> View {
        let mut cluster = Cluster::new();
        let mut snapshot = None;
        cluster.observe();
        for event in events {
            match *event {
                Event::Meet(one, other) => cluster.meet([one, other]),
                Event::TrialEnds => {
                    snapshot = Some(cluster.disk(HOSTILE)).filter(|disk| !disk.is_empty());
                    cluster.view.has_snapshot = snapshot.is_some();
                    cluster.view.has_ended = true;
                    cluster.now += TRIAL + TRIAL / 2;
                }
                Event::Restart(host) => cluster.restart(host, &cluster.disk(host)),
                Event::SetClockBack(host) => cluster.view.hosts[host].is_clock_back = true,
                Event::HostileRewinds => {
                    cluster.view.hosts[HOSTILE].is_clock_back = true;
                    cluster.restart(HOSTILE, snapshot.as_ref().unwrap());
                }
            }
            cluster.observe();
        }
        cluster.view
    }
}

struct TrialModel {
    cluster: Replayed<Hosts>,
    /// The honest hosts that restart and lose the time.
    faulty: &'static [usize],
}

impl Model for TrialModel {
    type State = StateId;
    type Action = Event;

    fn init_states(&self) -> Vec<StateId> {
        vec![StateId::default()]
    }

    fn actions(&self, state: &StateId, actions: &mut Vec<Event>) {
        let view = self.cluster.view(*state);
        actions.extend([Event::Meet(0, 1), Event::Meet(0, HOSTILE), Event::Meet(1, HOSTILE)]);
        actions.extend(self.faulty.iter().flat_map(|host| [Event::Restart(*host), Event::SetClockBack(*host)]));
        actions.extend((!view.has_ended).then_some(Event::TrialEnds));
        actions.extend(view.has_snapshot.then_some(Event::HostileRewinds));
    }

    fn next_state(&self, state: &StateId, event: Event) -> Option<StateId> {
        self.cluster.step(*state, event)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("a lapsed trial never returns", |model, state| {
                let honest = &model.cluster.view(*state).hosts[..HOSTILE];
                !honest.iter().any(|host| host.has_ever_lapsed && host.is_on_trial == Some(true))
            }),
            Property::<Self>::always("no host with the right time has a trial after its end", |model, state| {
                let view = model.cluster.view(*state);
                !view.has_ended || view.hosts.iter().all(|host| host.is_clock_back || host.is_on_trial != Some(true))
            }),
            Property::<Self>::sometimes(
                "the hostile host runs a trial that has lapsed on a host with a wrong clock",
                |model, state| {
                    let [_, honest, hostile] = model.cluster.view(*state).hosts;
                    honest.has_ever_lapsed
                        && honest.is_clock_back
                        && hostile.has_ever_lapsed
                        && hostile.is_on_trial == Some(true)
                },
            ),
        ]
    }
}

#[test]
fn lapsed_trial_never_returns_in_any_order_of_meetings_restarts_and_clocks() {
    let faulty: &[usize] = if is_large() { &[0, 1] } else { &[1] };
    assert_holds(TrialModel { cluster: Replayed::new(Hosts), faulty });
}
