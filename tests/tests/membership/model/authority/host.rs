//! An honest host of the model: the real gossip state machine, and an observer that remembers its decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use overlay_routing::gossip::{Gossip, MembershipConfig};
use overlay_routing::membership::ca_id;
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::HostId;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::membership::CaId;

use super::messages::{Message, recovery_key};
use crate::model::hosts::{authority, identity, joined, saved, start, subnet};
use crate::model::replay::Machine;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Input {
    Deliver(Message),
    Restart,
    Command(Command),
}

/// The owner's commands on the issuer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Command {
    Revoke,
    Rotate,
    Finish,
    Recover,
}

/// The source of a host's trust.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Memory {
    /// The product's: decisions, once made, are kept.
    Decisions,
    /// The fix taken out: trust is worked out anew from the keys of the last start and the newest version of each record.
    NewestRecords,
}

#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct View {
    pub(super) trusted: BTreeSet<char>,
    pub(super) rivals: BTreeSet<char>,
    pub(super) revoked: BTreeSet<u8>,
    /// The signatures of the authorities' records.
    pub(super) authority_records: BTreeSet<[u8; 64]>,
    /// The key that certifies each member, and whether its HOST record is known.
    pub(super) members: BTreeMap<u8, (char, bool)>,
    /// The owner of the subnet of h5.
    pub(super) owner: Option<u8>,
    pub(super) ever_retired: BTreeSet<char>,
    /// A recovery empties this.
    pub(super) ever_revoked: BTreeSet<u8>,
    pub(super) has_heard_recovery: bool,
    /// The messages that the owner has sent from here.
    pub(super) sent: BTreeSet<Message>,
}

impl View {
    /// The commands that the daemon would accept. It signs only while it trusts its own key.
    pub(super) fn next_commands(&self) -> impl Iterator<Item = Command> {
        let has_sent = |message| self.sent.contains(&message);
        let has_rotated = has_sent(Message::Rotation);
        let may_sign = self.trusted.contains(if has_rotated { &'B' } else { &'A' });
        let commands = [
            (Command::Revoke, may_sign && !has_rotated && !has_sent(Message::Revocation)),
            (Command::Rotate, may_sign && !has_rotated),
            (Command::Finish, may_sign && has_rotated && !has_sent(Message::Finish)),
            (Command::Recover, !has_sent(Message::Recovery)),
        ];
        commands.into_iter().filter_map(|(command, is_accepted)| is_accepted.then_some(command))
    }

    fn messages_of(&self, command: Command) -> Vec<Message> {
        match command {
            Command::Revoke => vec![Message::Revocation],
            Command::Rotate if self.sent.contains(&Message::Revocation) => {
                vec![Message::Rotation, Message::RepeatedRevocation]
            }
            Command::Rotate => vec![Message::Rotation, Message::RenewedCertificate],
            Command::Finish => vec![Message::Finish],
            Command::Recover => vec![Message::Recovery],
        }
    }
}

pub(super) struct Host {
    number: u8,
    memory: Memory,
    joined: MembershipConfig,
    recovery_key: CaId,
    letters: BTreeMap<CaId, char>,
    numbers: BTreeMap<HostId, u8>,
}

impl Host {
    pub(super) fn new(number: u8, memory: Memory) -> Self {
        Self {
            number,
            memory,
            joined: joined(number),
            recovery_key: recovery_key(1).id(),
            letters: "ABNX".chars().map(|letter| (authority(letter).id(), letter)).collect(),
            numbers: (1..=5).map(|host| (identity(host).host_id(), host)).collect(),
        }
    }

    fn start(&self, membership: MembershipConfig, now: Instant) -> Gossip {
        start(self.number, &[subnet(self.number)], membership, 1, now)
    }

    fn observe(&self, gossip: &Gossip, view: &mut View) {
        let trusted: BTreeSet<char> = gossip.trusted().iter().map(|key| self.letters[&ca_id(key)]).collect();
        view.ever_retired.extend(view.trusted.difference(&trusted));
        view.trusted = trusted;
        view.revoked = gossip.revoked().iter().map(|host| self.numbers[host]).collect();
        view.ever_revoked.extend(&view.revoked);
    }

    fn describe(&self, gossip: &Gossip, view: &mut View) {
        view.rivals = gossip.authority_view().competing_keys.iter().map(|key| self.letters[key]).collect();
        let records = gossip.heard().authority.into_iter().chain(gossip.authority_view().recovery_statement);
        view.authority_records = records.map(|record| record.signature).collect();
        for member in gossip.members() {
            let key = self.letters[&member.authority.certificate().unwrap().certificate.ca];
            view.members.insert(self.numbers[&member.host], (key, member.host_record.is_some()));
        }
        view.owner = match gossip.rib().owner(subnet(5).addr()) {
            Some(PrefixOwner::Member(host)) => Some(self.numbers[&host]),
            _ => None,
        };
    }
}

impl Machine for Host {
    type Input = Input;
    type View = View;

    fn run(&self, inputs: &[Input]) -> View {
        let now = Instant::now();
        let mut gossip = self.start(self.joined.clone(), now);
        gossip.pin_recovery_key(self.recovery_key, now);
        let mut view = View::default();
        self.observe(&gossip, &mut view);
        let mut pinned = gossip.trusted().to_vec();
        let mut newest: BTreeMap<RecordKey, Record> = BTreeMap::new();

        for input in inputs {
            let messages = match *input {
                Input::Deliver(message) => vec![message],
                Input::Command(command) => {
                    let messages = view.messages_of(command);
                    view.sent.extend(&messages);
                    messages
                }
                Input::Restart => {
                    pinned = gossip.trusted().to_vec();
                    gossip = self.start(saved(&gossip), now);
                    Vec::new()
                }
            };
            if messages.contains(&Message::Recovery) && !std::mem::replace(&mut view.has_heard_recovery, true) {
                view.ever_revoked.clear();
            }

            let records: Vec<Record> = messages.into_iter().flat_map(Message::records).collect();
            if self.memory == Memory::NewestRecords {
                for record in records.into_iter().filter(|record| record.key.kind == RecordKind::AUTHORITY) {
                    if newest.get(&record.key).is_none_or(|held| held.version < record.version) {
                        newest.insert(record.key, record);
                    }
                }
                let remembered = newest.values().cloned().collect();
                gossip = self.start(
                    MembershipConfig { trusted: pinned.clone(), certificate: None, remembered, ..self.joined.clone() },
                    now,
                );
            } else {
                gossip.publish_authority(records, now);
            }
            self.observe(&gossip, &mut view);
        }
        self.describe(&gossip, &mut view);
        view
    }
}
