//! The messages of the model. The owner's come from a real issuer, and the thief's are signed here.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Instant;

use overlay_routing::gossip::MembershipConfig;
use overlay_routing::membership::{Issuer, IssuerError, PendingChange, RecoveryKey};
use overlay_wire::gossip::{Grant, Record, RecordKind};
use overlay_wire::membership::{AuthorityBody, Certificate, SerialNumber, SignedCertificate};
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

use crate::model::hosts::{NOW, authority, certify, cluster, first_issuer, identity, joined, start, subnet, terms};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Message {
    /// A revokes h5.
    Revocation,
    /// A names B.
    Rotation,
    /// B repeats the revocation.
    RepeatedRevocation,
    /// B retires A.
    Finish,
    /// The recovery key names N.
    Recovery,
    /// The records of h5 with its certificate of A, and of B.
    FirstCertificate,
    RenewedCertificate,
    /// A names X, in a higher version.
    ThiefNamesX,
    /// X retires A.
    ThiefFinishes,
    /// A rewrites the revocation, so that it has h2 in place of h5.
    ThiefRewritesRevocation,
    /// A certifies h4 for the subnet of h5, with an earlier serial.
    ThiefTakesPrefix,
    /// Another key names X, in a record of the recovery key.
    ThiefRecovers,
}

/// The messages that h4 can send at any time. It also replays the first records of h5.
pub(super) const FORGED: &[Message] = &[
    Message::FirstCertificate,
    Message::ThiefNamesX,
    Message::ThiefFinishes,
    Message::ThiefRewritesRevocation,
    Message::ThiefTakesPrefix,
    Message::ThiefRecovers,
];

pub(super) fn recovery_key(number: u64) -> RecoveryKey {
    RecoveryKey::generate(&mut ChaCha8Rng::seed_from_u64(number))
}

impl Message {
    pub(super) fn records(self) -> Vec<Record> {
        static RECORDS: LazyLock<BTreeMap<Message, Vec<Record>>> =
            LazyLock::new(|| of_owner().into_iter().chain(of_thief()).collect());
        RECORDS[&self].clone()
    }
}

fn commit<T>(issuer: &mut Issuer, change: impl FnOnce(&Issuer) -> Result<PendingChange<T>, IssuerError>) -> T {
    issuer.commit(change(issuer).unwrap()).unwrap()
}

fn of_owner() -> Vec<(Message, Vec<Record>)> {
    let issuer = &mut first_issuer();
    let rotation = commit(issuer, |issuer| issuer.begin_rotation(&authority('B'), &[]));
    let renewed = commit(issuer, |issuer| issuer.renew(&certify('A', terms(5)), NOW));
    let finish = commit(issuer, |issuer| issuer.finish_rotation(&[]));

    let revoke = |issuer: &mut Issuer| {
        let mut records = commit(issuer, |issuer| issuer.revoke(identity(5).host_id()));
        records.retain(|record| record.key.shard != 0);
        records
    };
    vec![
        (Message::Revocation, revoke(&mut first_issuer())),
        (Message::Rotation, rotation),
        (Message::RepeatedRevocation, revoke(issuer)),
        (Message::Finish, finish),
        (Message::Recovery, vec![recovery_key(1).recover(&cluster(), &authority('N').public(), None, 2)]),
        (Message::FirstCertificate, claim(5, certify('A', terms(5)), 1)),
        (Message::RenewedCertificate, claim(5, renewed, 2)),
    ]
}

fn of_thief() -> Vec<(Message, Vec<Record>)> {
    let public = |letter| *authority(letter).public().as_bytes();
    let sign = |letter, shard, body| vec![authority(letter).record(&cluster(), shard, 99, &body).unwrap()];
    let naming = AuthorityBody::Keys { key: public('A'), successor: Some(public('X')), retired: Vec::new() };
    let finish = AuthorityBody::Keys { key: public('X'), successor: None, retired: vec![authority('A').id()] };
    let senior = Certificate { admitted: SerialNumber(0), grants: vec![Grant::explicit(subnet(5))], ..terms(4) };
    let mut recovery = recovery_key(2).recover(&cluster(), &authority('X').public(), None, 99);
    recovery.key.owner = recovery_key(1).id().as_owner();
    vec![
        (Message::ThiefNamesX, sign('A', 0, naming)),
        (Message::ThiefFinishes, sign('X', 0, finish)),
        (Message::ThiefRewritesRevocation, sign('A', 1, AuthorityBody::Revoked(vec![identity(2).host_id()]))),
        (Message::ThiefTakesPrefix, claim(4, certify('A', senior), 1)),
        (Message::ThiefRecovers, vec![recovery]),
    ]
}

/// The records with which a host shows a certificate and claims the subnet of h5.
fn claim(host: u8, certificate: SignedCertificate, epoch: u8) -> Vec<Record> {
    let trusted = vec![authority('A').public(), authority('B').public()];
    let membership = MembershipConfig { trusted, certificate: Some(certificate), ..joined(host) };
    let gossip = start(host, &[subnet(5)], membership, epoch, Instant::now());
    let of_kind = |kind| gossip.records().find(|record| record.key.kind == kind).unwrap().clone();
    vec![of_kind(RecordKind::CERTIFICATE), of_kind(RecordKind::HOST)]
}
