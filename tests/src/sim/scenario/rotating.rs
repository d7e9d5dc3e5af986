//! The life of an authority through crashes and partitions: joins, renewals, a rotation, a theft and a recovery.
//!
//! - S29: once a host has retired a key, it never trusts that key again, nor any key that the old one names.
//! - S30: a revoked host stays revoked at every host that has heard of it.
//! - S31: each step ends at all hosts once the faults do, and a recovery brings all rightful hosts together again.

mod cluster;

use std::time::Duration;

use overlay_routing::gossip::{Gossip, MemberIntroduction, PastMember, cluster_id};
use overlay_routing::membership::{CaKey, Issuer, RecoveryKey, RecoveryPlan, ca_id};
use overlay_wire::gossip::Record;
use overlay_wire::membership::{AuthorityBody, CaId, SignedCertificate};
use rand_chacha::ChaCha20Rng;
use rand_core::SeedableRng as _;

use super::Request;
use crate::sim::cast;
use crate::sim::fault::Fault;
use crate::sim::outcome::{Outcome, Row};
use crate::sim::violation::Violation;
use cluster::AuthorityCluster;

/// The host that the owner revokes, and the one on which the owner recovers.
const REVOKED: usize = 3;
const RECOVERER: usize = 4;
/// Past two thirds of a certificate's validity.
const RENEWAL_AGE: Duration = Duration::from_secs(21 * 24 * 3600);

type Step = Result<(), Box<Violation>>;

pub(super) fn run(request: &Request) -> Result<Outcome, Box<Violation>> {
    let mut totals = [0; 5];
    let mut last = None;
    for seed in (request.seed..).take(request.runs(1)) {
        let mut cluster = AuthorityCluster::new(&Request { seed, nodes: request.nodes.max(7), ..*request })?;
        let recovery_key = RecoveryKey::generate(&mut ChaCha20Rng::seed_from_u64(seed));
        announce_recovery_key(&mut cluster, &recovery_key)?;
        join_revoke_and_renew(&mut cluster)?;
        rotate(&mut cluster)?;
        let refused = resist_the_retired_key(&mut cluster)?;
        let misled = recover_from_theft(&mut cluster, &recovery_key)?;

        let counts = [cluster.joins, cluster.renewals, cluster.crashes, refused, misled];
        totals.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
        last = Some(cluster.world);
    }

    let names =
        ["joins", "renewals", "crashes", "records of a retired key refused", "hosts taken by the thief and recovered"];
    let rows = names.into_iter().zip(totals).map(|(name, total)| Row::shown(name, total as f64, "")).collect();
    Ok(request.outcome("authority", &last.expect("there is at least one run"), rows))
}

fn key(number: u8) -> CaKey {
    CaKey::from_bytes(&[number; 32])
}

/// The owner's second key.
fn successor() -> CaKey {
    key(2)
}

fn trusts_only(gossip: &Gossip, key: CaId) -> bool {
    gossip.trusted().iter().map(ca_id).eq([key])
}

fn announce_recovery_key(cluster: &mut AuthorityCluster, key: &RecoveryKey) -> Step {
    cluster.with_host(0, |gossip, now| gossip.pin_recovery_key(key.id(), now))?;
    cluster.publish(vec![key.announce(&cluster_id(cast::CLUSTER), None)])
}

fn join_revoke_and_renew(cluster: &mut AuthorityCluster) -> Step {
    cluster.join(cast::JOINERS[0])?;
    cluster.world.apply(Fault::Revoke(REVOKED))?;
    cluster.disturb()?;
    cluster.settle("a join and a revocation", |gossip| gossip.revoked().len() == 1)?;

    cluster.advance_clocks(RENEWAL_AGE)?;
    cluster.disturb()?;
    let unix = cluster.unix();
    cluster.settle("renewals", |gossip| gossip.certificate().is_some_and(|own| own.certificate.renewal_due() > unix))
}

fn rotate(cluster: &mut AuthorityCluster) -> Step {
    cluster.change_issuer(|issuer, revoked| issuer.begin_rotation(&successor(), revoked))?;
    cluster.renew_issuer()?;
    cluster.disturb()?;
    cluster.join(cast::JOINERS[1])?;
    cluster.settle("the start of a rotation", |gossip| gossip.trusted().len() == 2)?;

    // The hostile member behaves until the rotation is over.
    let renewed = cluster.renew(&cast::certificate(cluster.liar()));
    cluster.forge(Vec::new(), renewed)?;
    for host in cluster.rightful() {
        cluster.with_host(host, Gossip::renew_certificate)?;
    }
    let is_renewed = |held: &SignedCertificate| held.certificate.ca == successor().id();
    cluster.settle("renewals with the new key", |gossip| {
        let members = gossip.members();
        members.iter().filter_map(|member| member.authority.certificate()).chain(gossip.certificate()).all(is_renewed)
    })?;

    cluster.change_issuer(Issuer::finish_rotation)?;
    cluster.disturb()?;
    cluster.settle("the end of a rotation", |gossip| trusts_only(gossip, successor().id()))
}

/// The records by which the holder of a key revokes hosts, and hands the cluster to a key of its own.
fn takeover(stolen: &CaKey, own: &CaKey, victims: &[usize]) -> Vec<Record> {
    let cluster = cluster_id(cast::CLUSTER);
    let public = |key: &CaKey| *key.public().as_bytes();
    let mut victims: Vec<_> = victims.iter().map(|host| cast::identity(*host).host_id()).collect();
    victims.sort_unstable();
    let records = [
        stolen.record(&cluster, 1, u64::MAX, &AuthorityBody::Revoked(victims)),
        stolen.record(
            &cluster,
            0,
            99,
            &AuthorityBody::Keys { key: public(stolen), successor: Some(public(own)), retired: Vec::new() },
        ),
        own.record(
            &cluster,
            0,
            99,
            &AuthorityBody::Keys { key: public(own), successor: None, retired: vec![stolen.id()] },
        ),
    ];
    records.into_iter().map(|record| record.expect("the records are small")).collect()
}

/// Returns the number of records that hosts have refused meanwhile.
fn resist_the_retired_key(cluster: &mut AuthorityCluster) -> Result<u64, Box<Violation>> {
    let mut refused = 0;
    let count =
        |cluster: &AuthorityCluster| cluster.engines().map(|gossip| gossip.counters().records_refused).sum::<u64>();
    for _ in 0..3 {
        let before = count(cluster);
        cluster.forge(takeover(&cast::authority(), &key(9), &[0]), None)?;
        cluster.run_for(Duration::from_secs(1))?;
        refused += count(cluster) - before;
        cluster.disturb()?;
    }
    cluster.settle("the attack with a retired key", |gossip| trusts_only(gossip, successor().id()))?;
    Ok(refused)
}

/// Returns the number of hosts that had followed the thief.
fn recover_from_theft(cluster: &mut AuthorityCluster, recovery_key: &RecoveryKey) -> Result<u64, Box<Violation>> {
    cluster.run_for(Duration::from_secs(2))?;
    let theft = cluster.unix();
    let rightful = cluster.rightful();
    cluster.forge(takeover(&successor(), &key(10), &[RECOVERER, cast::JOINERS[0]]), None)?;
    cluster.run_for(Duration::from_secs(1))?;
    let misled = cluster.engines().filter(|gossip| trusts_only(gossip, key(10).id())).count();
    cluster.restart(RECOVERER)?;

    let gossip = cluster.world.nodes[RECOVERER].engine().expect("it has just started");
    let members = gossip.members_since(theft).expect("its history began long before");
    let plan = RecoveryPlan::new(gossip.host_id(), members, &[], &[cast::own_host(cluster.liar()).name]);
    let plan = plan.expect("the hostile member is known");
    let revoked: Vec<_> =
        plan.left_out.iter().map(|member| member.host).chain([cast::identity(REVOKED).host_id()]).collect();
    let statement = recovery_key.recover(&cluster_id(cast::CLUSTER), &key(3).public(), None, theft);
    let issuer =
        Issuer::recovered(key(3), cast::issuer_config(), &plan, &revoked, 0, theft).expect("the plan is small");

    let certificate_of = |member: &PastMember| {
        issuer.issued().find(|signed| signed.certificate.name == member.name()).expect("it is kept").clone()
    };
    let own = certificate_of(plan.own.as_ref().expect("it is certified"));
    let introduction = |member| MemberIntroduction {
        certificate: certificate_of(member),
        endpoints: member.contact.endpoints.clone(),
    };
    let kept = plan.kept.iter().map(introduction).collect();
    let records = issuer.authority_records().expect("they fit");

    cluster.replace_issuer(RECOVERER, issuer);
    cluster.publish([vec![statement], records].concat())?;
    cluster.with_host(RECOVERER, |gossip, now| {
        gossip.set_certificate(own, now).expect("its key is trusted now");
        gossip.set_issuer(true);
        gossip.introduce_all(kept, now);
    })?;

    // The stolen issuer is left out, so each host has all others but that one.
    let expected = rightful.len() - 2;
    cluster
        .settle("a recovery", |gossip| trusts_only(gossip, key(3).id()) && gossip.members_answering() == expected)?;
    Ok(misled as u64)
}
