//! Short-lived hosts in a cluster with a real issuer.

use overlay_wire::HostId;
use overlay_wire::membership::{EPHEMERAL_LABEL, MemberLabels, MemberRights, SignedCertificate};

use super::certified::{NOW, SECOND, ca, issuer};
use super::sim::{Sim, address, key, own_host};
use crate::gossip::{
    AbsenceTracker, Gossip, GossipConfig, MemberIntroduction, MembershipConfig, OverdueMembers, OwnHost, cluster_id,
};
use crate::membership::{Issuer, TokenRequest};

/// The seconds of silence after which a host is removed.
const TIMEOUT: u32 = 20;

/// Node 0 is the issuer.
struct Fleet {
    sim: Sim,
    issuer: Issuer,
    absences: AbsenceTracker,
    /// The number of hosts that have joined, which also picks the next one's key.
    joined: usize,
}

impl Fleet {
    fn new(lasting: usize, ephemeral: usize) -> Self {
        let issuer = issuer(&Sim::new(1, 0));
        let mut fleet = Self { sim: Sim::new(0, 84), issuer, absences: AbsenceTracker::default(), joined: 0 };
        (0..lasting).for_each(|node| fleet.join(node, MemberLabels::new()));
        (lasting..lasting + ephemeral).for_each(|node| fleet.join(node, ephemeral_label(TIMEOUT)));
        fleet.sim.run_until(SECOND * 60, |sim| {
            sim.converged()
                && sim.nodes.iter().all(|node| node.gossip.members().len() == sim.nodes.len() - 1)
                && sim.all_up()
        });
        fleet
    }

    /// Starts a new host as this node.
    fn join(&mut self, node: usize, labels: MemberLabels) {
        let identity = key(self.joined);
        self.joined += 1;
        let name = format!("host-{:05}", self.joined);
        let rights = if node == 0 { MemberRights::ISSUER } else { MemberRights::NONE };
        let request =
            TokenRequest { uses: 1, ttl_secs: 60, labels, rights, name: None, subnets: Vec::new(), allow: Vec::new() };
        let pending = self.issuer.admit(&identity.public(), &name, &request, NOW).expect("a subnet is free");
        let certificate = self.issuer.commit(pending).expect("fresh");

        let prefixes = certificate.certificate.grants.iter().map(|grant| grant.prefix()).collect();
        let own = OwnHost { name, prefixes, ..own_host(node) };
        let mut seed = [0; 32];
        seed[..16].copy_from_slice(&identity.host_id().0);
        let config =
            GossipConfig { identity, cluster: cluster_id("prod"), own, members: Vec::new(), foreign: Vec::new() };
        let mut gossip = Gossip::new(config, seed, self.sim.now, 1000).expect("valid");
        let introduce = |issuer: &SignedCertificate| MemberIntroduction {
            certificate: issuer.clone(),
            endpoints: vec![address(0)],
        };
        let membership = MembershipConfig {
            unix_now: NOW,
            trusted: vec![ca(1).public()],
            certificate: Some(certificate),
            introductions: self
                .sim
                .nodes
                .first()
                .and_then(|first| first.gossip.certificate())
                .map(introduce)
                .into_iter()
                .collect(),
            is_issuer: node == 0,
            ..MembershipConfig::default()
        };
        gossip.set_membership(membership, self.sim.now).expect("valid");
        match self.sim.nodes.get_mut(node) {
            Some(place) => (place.gossip, place.alive) = (gossip, true),
            None => self.sim.push(gossip, address(node)),
        }
    }

    /// Runs the cluster, and the issuer's watch as the daemon does. Returns its last finding.
    fn run(&mut self, seconds: u32) -> OverdueMembers {
        let mut overdue = OverdueMembers::default();
        for _ in 0..seconds {
            self.sim.run_for(SECOND);
            overdue = self.absences.observe(&self.sim.nodes[0].gossip.members(), self.sim.now);
            if !overdue.gone.is_empty() {
                self.remove(&overdue.gone);
            }
        }
        self.sim.sent.clear();
        self.sim.nodes.iter_mut().for_each(|node| node.events.clear());
        overdue
    }

    /// Runs until the second lasting host knows so many others.
    fn await_members(&mut self, count: usize) {
        let is_reached = (0..150).any(|_| {
            self.run(1);
            self.members_at(1) == count
        });
        assert!(is_reached, "{} members, not {count}, after {} hosts", self.members_at(1), self.joined);
    }

    fn remove(&mut self, hosts: &[HostId]) {
        let gossip = &mut self.sim.nodes[0].gossip;
        self.issuer.hear(gossip.heard());
        gossip.publish_authority(self.issuer.removal_records(hosts).expect("they fit"), self.sim.now);
        self.issuer.hear(gossip.heard());
        if let Some(pending) = self.issuer.catch_up() {
            assert!(!self.issuer.commit(pending).expect("fresh").is_behind);
        }
    }

    fn members_at(&self, node: usize) -> usize {
        self.sim.nodes[node].gossip.members().len()
    }

    /// The size of the ledger and of the records that a member saves.
    fn stored_bytes(&self) -> usize {
        let records = self.sim.nodes[1].gossip.records_to_save();
        self.issuer.state_bytes().len() + records.iter().map(|record| record.body.len()).sum::<usize>()
    }
}

fn ephemeral_label(timeout_s: u32) -> MemberLabels {
    MemberLabels::from([(EPHEMERAL_LABEL.to_owned(), timeout_s.to_string())])
}

#[test]
fn silent_host_is_removed_after_its_time_and_is_told_when_it_returns() {
    let mut fleet = Fleet::new(3, 2);
    let capacity = fleet.issuer.remaining_capacity();
    for node in [2, 3] {
        fleet.sim.nodes[node].alive = false;
    }
    fleet.run(TIMEOUT);
    assert_eq!(fleet.members_at(0), 4);

    fleet.run(40);
    assert_eq!([0, 1, 4].map(|node| fleet.members_at(node)), [3; 3], "the lasting host stays");
    assert_eq!(fleet.issuer.remaining_capacity(), capacity + 1);
    assert!(fleet.issuer.revoked().is_empty());

    // The lasting one has missed the removal, and must not bring the other back.
    for node in [2, 3] {
        fleet.sim.nodes[node].alive = true;
    }
    fleet.run(90);
    assert_eq!([0, 1, 2, 4].map(|node| fleet.members_at(node)), [3; 4]);
    assert_eq!([3, 4].map(|node| fleet.sim.nodes[node].gossip.is_own_removed()), [true, false]);
}

#[test]
fn issuer_removes_the_smaller_side_of_a_partition_and_never_the_larger() {
    let mut fleet = Fleet::new(1, 6);
    fleet.sim.partition(&[0, 1, 2], &[3, 4, 5, 6]);
    assert_eq!(fleet.run(200).doubtful.len(), 4);
    assert_eq!(fleet.members_at(0), 6);

    fleet.sim.cut.clear();
    assert_eq!(fleet.run(90), OverdueMembers::default());
    fleet.sim.partition(&[0, 1, 2, 3], &[4, 5, 6]);
    fleet.run(90);
    assert_eq!(fleet.members_at(0), 3);
}

#[test]
fn removals_outlast_a_rotation() {
    let mut fleet = Fleet::new(2, 1);
    let removed = fleet.sim.nodes[2].gossip.certificate().expect("certified").certificate.clone();
    fleet.remove(&[key(2).host_id()]);

    let pending = fleet.issuer.begin_rotation(&ca(2), &[]).expect("none under way");
    fleet.issuer.commit(pending).expect("fresh");
    let records = fleet.issuer.removal_records(&[]).expect("they fit");
    assert_eq!(records[0].key.owner, ca(2).id().as_owner());
    let body = overlay_wire::membership::AuthorityBody::decode(&records[0].body);
    assert!(matches!(body, Ok(overlay_wire::membership::AuthorityBody::Removed(ranges)) if ranges.removes(&removed)));
}

/// Compile it with `OVERLAY_MANY_HOSTS=1` for the long form.
#[test]
fn hosts_come_and_go_without_the_stored_state_growing() {
    let (total, at_a_time) = if option_env!("OVERLAY_MANY_HOSTS").is_some() { (20_000, 50) } else { (48, 8) };
    let mut fleet = Fleet::new(2, at_a_time);
    let at_start = fleet.stored_bytes();

    // One host never ends, so the removals do not form a single range.
    let mut slots = (3..2 + at_a_time).cycle();
    let mut largest = 0;
    while fleet.joined < total + 2 {
        let ending: Vec<usize> = slots.by_ref().take(at_a_time / 2 - 1).collect();
        ending.iter().for_each(|node| fleet.sim.nodes[*node].alive = false);
        fleet.await_members(1 + at_a_time - ending.len());

        ending.iter().for_each(|node| fleet.join(*node, ephemeral_label(5)));
        fleet.await_members(1 + at_a_time);
        largest = largest.max(fleet.stored_bytes());
        if fleet.joined % 250 < ending.len() {
            println!("{} hosts have joined; {} bytes are stored", fleet.joined, fleet.stored_bytes());
        }
    }
    println!("{} hosts have joined; stored at first {at_start} bytes, at most {largest}", fleet.joined);
    assert!(largest < at_start + 512, "{at_start} bytes grew to {largest}");
}

#[test]
fn issuer_that_hears_the_lasting_hosts_removes_any_number_of_silent_ones() {
    let mut fleet = Fleet::new(2, 5);
    (2..7).for_each(|node| fleet.sim.nodes[node].alive = false);
    fleet.await_members(1);
}

#[test]
fn hosts_that_died_together_block_no_later_removal_and_go_when_one_joins() {
    let mut fleet = Fleet::new(1, 7);
    (3..8).for_each(|node| fleet.sim.nodes[node].alive = false);
    assert_eq!(fleet.run(90).doubtful.len(), 5);

    fleet.sim.nodes[2].alive = false;
    assert_eq!(fleet.run(90).doubtful.len(), 5);
    assert_eq!(fleet.members_at(0), 6);

    fleet.join(2, ephemeral_label(TIMEOUT));
    assert_eq!(fleet.run(30), OverdueMembers::default());
    assert_eq!(fleet.members_at(0), 2);
}

#[test]
fn host_that_joins_on_the_side_of_a_cut_off_issuer_proves_nothing() {
    let mut fleet = Fleet::new(3, 3);
    fleet.sim.partition(&[0], &[1, 2, 3, 4, 5]);
    fleet.run(60);
    fleet.join(6, ephemeral_label(TIMEOUT));
    fleet.sim.partition(&[0, 6], &[1, 2, 3, 4, 5]);
    assert_eq!(fleet.run(60).doubtful.len(), 3);
}

#[test]
fn hosts_that_had_left_before_a_restart_are_still_gone() {
    let fleet = Fleet::new(1, 3);
    let mut members = fleet.sim.nodes[0].gossip.members();
    for member in &mut members {
        (member.state, member.last_heard) = (crate::gossip::MemberState::New, None);
    }
    let later = fleet.sim.now + SECOND * 2 * TIMEOUT;

    assert_eq!(AbsenceTracker::default().observe(&members, later).doubtful.len(), 3);
    let saved = members.iter().map(|member| member.host).collect();
    assert_eq!(AbsenceTracker::restore(saved).observe(&members, later).gone.len(), 3);
}
