//! The owner revokes h5, rotates from the key A to B, and recovers to N. The hostile h4 holds A throughout, and makes the key X.
//!
//! Any message that was ever sent can reach any host at any time, again or never. That covers loss, reordering, every partition, and
//! any member as the messenger. Hosts restart at any time.

mod host;
mod messages;

use stateright::{Model, Property};

use super::replay::{Replayed, StateId};
use super::{assert_holds, check, is_large};
use host::{Host, Input, Memory, View};
use messages::{FORGED, Message};

struct AuthorityModel {
    /// The honest hosts that run. The first is the owner's issuer.
    hosts: Vec<Replayed<Host>>,
    forged: &'static [Message],
}

impl AuthorityModel {
    fn new(honest_hosts: u8, forged: &'static [Message], memory: Memory) -> Self {
        Self { hosts: (1..=honest_hosts).map(|number| Replayed::new(Host::new(number, memory))).collect(), forged }
    }

    fn any(&self, state: &[StateId], holds: impl Fn(&View) -> bool) -> bool {
        self.hosts.iter().zip(state).any(|(host, id)| holds(&host.view(*id)))
    }

    fn any_pair(&self, state: &[StateId], holds: impl Fn(&View, &View) -> bool) -> bool {
        let views: Vec<_> = self.hosts.iter().zip(state).map(|(host, id)| host.view(*id)).collect();
        views.iter().enumerate().any(|(at, one)| views[..at].iter().any(|other| holds(one, other)))
    }
}

impl Model for AuthorityModel {
    type State = Vec<StateId>;
    type Action = (usize, Input);

    fn init_states(&self) -> Vec<Self::State> {
        vec![vec![StateId::default(); self.hosts.len()]]
    }

    fn actions(&self, state: &Self::State, actions: &mut Vec<Self::Action>) {
        let owner = self.hosts[0].view(state[0]);
        actions.extend(owner.next_commands().map(|command| (0, Input::Command(command))));
        for host in 0..self.hosts.len() {
            actions.push((host, Input::Restart));
            actions.extend(self.forged.iter().chain(&owner.sent).map(|message| (host, Input::Deliver(*message))));
        }
    }

    fn next_state(&self, state: &Self::State, (host, input): Self::Action) -> Option<Self::State> {
        let next = self.hosts[host].step(state[host], input)?;
        let mut state = state.clone();
        state[host] = next;
        Some(state)
    }

    fn format_action(&self, (host, input): &Self::Action) -> String {
        format!("h{}: {input:?}", host + 1)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("a retired key never counts again", |model, state| {
                !model.any(state, |host| !host.trusted.is_disjoint(&host.ever_retired))
            }),
            Property::<Self>::always("a retired key names no further successor", |model, state| {
                !model.any(state, |host| host.ever_retired.contains(&'A') && host.trusted.len() != 1)
            }),
            Property::<Self>::always("a revocation never ends", |model, state| {
                !model.any(state, |host| {
                    host.ever_revoked.iter().any(|out| host.members.contains_key(out) || !host.revoked.contains(out))
                })
            }),
            Property::<Self>::always("hosts with the same records trust the same keys", |model, state| {
                !model.any_pair(state, |one, other| {
                    one.authority_records == other.authority_records && one.trusted != other.trusted
                })
            }),
            Property::<Self>::always("hosts with the same records give a prefix the same owner", |model, state| {
                !model.any_pair(state, |one, other| one.members == other.members && one.owner != other.owner)
            }),
            Property::<Self>::always("rivals are never trusted in silence", |model, state| {
                !model
                    .any(state, |host| host.trusted.is_superset(&['B', 'X'].into()) && host.rivals != ['B', 'X'].into())
            }),
            Property::<Self>::always("a recovery overrides everything, and only it does", |model, state| {
                !model.any(state, |host| host.has_heard_recovery != (host.trusted == ['N'].into()))
            }),
            Property::<Self>::sometimes("one host follows the owner, and another the thief", |model, state| {
                model.any(state, |host| host.trusted == ['B'].into())
                    && model.any(state, |host| host.trusted == ['X'].into())
            }),
            Property::<Self>::sometimes("a host is recovered from the thief", |model, state| {
                model.any(state, |host| host.has_heard_recovery && host.ever_retired.contains(&'X'))
            }),
            Property::<Self>::sometimes("a host names rivals", |model, state| {
                model.any(state, |host| !host.rivals.is_empty())
            }),
            Property::<Self>::sometimes("two hosts give the prefix to the thief", |model, state| {
                model.any_pair(state, |one, other| one.members == other.members && one.owner == Some(4))
            }),
        ]
    }
}

#[test]
fn final_decisions_hold_in_every_order_against_a_member_with_the_old_key() {
    let honest_hosts = if is_large() { 3 } else { 2 };
    assert_holds(AuthorityModel::new(honest_hosts, FORGED, Memory::Decisions));
}

/// The control.
#[test]
fn checker_finds_the_retired_key_that_returns_if_trust_is_worked_out_from_records() {
    let model = AuthorityModel::new(1, &[Message::ThiefNamesX], Memory::NewestRecords);
    let report = check(model).unwrap_err();
    println!("{report}");
    assert!(report.starts_with("broken: a retired key never counts again"), "{report}");
    assert!(report.contains("Command(Finish)") && report.contains("Deliver(ThiefNamesX)"), "{report}");
}
