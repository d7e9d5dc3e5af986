//! Failure detection: probe rounds, verification before a member is declared down, and rumours from other members.
//!
//! Only a reply to this host's own probe or INTRODUCE proves that a member is reachable from here. A rumour only
//! prompts this host to check for itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::{GossipMessage, PlainStatus};
use rand_core::Rng as _;

use super::indirect_state::DatagramPath;
use super::peer::{FailureVerification, INDIRECT_PROBE_RATE, LossHistory, ProbeStage};
use super::peers::GossipPeers;
use super::transport::GossipTransport;
use super::view::{DownReason, GossipEvent, MemberState};

/// Time from the start of one round of a verification to the next.
const ROUND_GAP: Duration = Duration::from_millis(500);
/// The minimum time from the first failed round to a verdict, since real loss comes in bursts.
const VERDICT_FLOOR: Duration = Duration::from_secs(3);
/// Up to this many members, all are probed in every tick.
const SMALL_CLUSTER: usize = 8;
/// Members of a large cluster probed in one tick.
const PROBES_PER_TICK: usize = 4;
/// Members asked to probe for us in one round.
const HELPERS: usize = 3;
/// The minimum interval between rumour-triggered checks of one member.
const RUMOUR_GAP: Duration = Duration::from_secs(5);
/// The maximum number of concurrent probes on behalf of other members.
const MAX_INDIRECT_PROBES: usize = 1024;
/// The maximum number of failed rounds in one verification that count as loss.
const MAX_LOSSES: u32 = 4;
/// How long a probe for another host may take.
const INDIRECT_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the probe rounds, and probes for other members.
pub(super) struct FailureDetector {
    last_probed: Option<HostId>,
    indirect_probes: IndirectProbes,
    /// Loss of round trips to members that are alive.
    loss: LossHistory,
}

/// A probe made for another member.
#[derive(Debug, Clone, Copy)]
struct IndirectProbe {
    requester: HostId,
    nonce: u64,
    target: HostId,
    sent: Instant,
}

/// The probes made for others. In a partition every member asks for help at once, so no request may cost a pass over all of them.
#[derive(Default)]
struct IndirectProbes {
    by_nonce: BTreeMap<u64, IndirectProbe>,
    /// The same nonces, the oldest first.
    by_age: BTreeSet<(Instant, u64)>,
}

impl IndirectProbes {
    /// Forgets those that have expired, and tells whether one more fits.
    fn make_space(&mut self, now: Instant) -> bool {
        while let Some(&(sent, nonce)) = self.by_age.first()
            && now.saturating_duration_since(sent) >= INDIRECT_PROBE_TIMEOUT
        {
            self.by_age.pop_first();
            self.by_nonce.remove(&nonce);
        }
        self.by_age.len() < MAX_INDIRECT_PROBES
    }

    fn insert(&mut self, nonce: u64, indirect_probe: IndirectProbe) {
        self.by_nonce.insert(nonce, indirect_probe);
        self.by_age.insert((indirect_probe.sent, nonce));
    }

    /// Ends the probe that `target` has answered.
    fn take(&mut self, nonce: u64, target: HostId) -> Option<IndirectProbe> {
        let indirect_probe = *self.by_nonce.get(&nonce).filter(|indirect_probe| indirect_probe.target == target)?;
        self.by_age.remove(&(indirect_probe.sent, nonce));
        self.by_nonce.remove(&nonce)
    }

    fn forget(&mut self, host: HostId) {
        self.by_nonce.retain(|_, indirect_probe| indirect_probe.requester != host && indirect_probe.target != host);
        self.by_age.retain(|(_, nonce)| self.by_nonce.contains_key(nonce));
    }
}

/// A round that was answered. [`Self::finish`] must follow once the member is marked as up.
#[must_use]
pub(super) struct AnsweredRound {
    host: HostId,
    /// The address that the answer has newly proven.
    validated: Option<SocketAddr>,
    /// Whether the probe delivered a new plain status to the member.
    heard: bool,
    /// Whether our plain status has changed since the probe was sent.
    outdated: bool,
}

impl FailureDetector {
    pub(super) fn new(own: HostId) -> Self {
        // Each host starts at a different member. Otherwise hosts that started together would probe in lockstep.
        Self { last_probed: Some(own), indirect_probes: IndirectProbes::default(), loss: LossHistory::default() }
    }

    /// Starts one tick's probes: every member in a small cluster, or the next few in a large one.
    pub(super) fn probe_tick(&mut self, transport: &mut GossipTransport, now: Instant) {
        let mut hosts: Vec<HostId> = transport
            .peers
            .after(self.last_probed)
            .filter(|peer| peer.channel.is_some() && peer.probe.is_none() && peer.verification.next.is_none())
            .filter(|peer| peer.state != MemberState::New)
            .map(|peer| peer.host)
            .take(SMALL_CLUSTER + 1)
            .collect();
        if hosts.len() > SMALL_CLUSTER {
            hosts.truncate(PROBES_PER_TICK);
        }
        for host in hosts {
            self.last_probed = Some(host);
            transport.start_probe(host, now);
        }
    }

    /// Advances a round whose deadline has passed.
    pub(super) fn probe_deadline(&self, transport: &mut GossipTransport, host: HostId, now: Instant) {
        let Some(peer) = transport.peers.get_mut(&host) else { return };
        let (timeout, repetition) = (peer.probe_timeout(), peer.probe_repeat_delay().unwrap_or_default());
        let is_reachable = peer.state.is_reachable();
        let Some(probe) = peer.probe.as_mut() else { return };
        if probe.stage == ProbeStage::Indirect {
            let others_reach_it = probe.others_reach_it;
            self.round_failed(transport, host, others_reach_it, now);
            return;
        }
        if probe.stage == ProbeStage::First {
            let nonce = transport.rng.next_u64();
            probe.stage = ProbeStage::Direct;
            // Measured from now, so that the retry gets its full time even if the timer was handled late.
            probe.deadline = now + (timeout - repetition.min(timeout));
            probe.repeated = Some((nonce, now));
            let (message, to) = (GossipMessage::Probe { nonce, plain: probe.plain }, probe.to);
            transport.send_on(host, &message, to);
            return;
        }
        if !is_reachable {
            // No verdict is pending, and the next first contact will be sent anyway.
            peer.probe = None;
            return;
        }
        probe.stage = ProbeStage::Indirect;
        probe.deadline = now + timeout.max(Duration::from_millis(200));
        let nonce = probe.nonce;
        let helpers = transport.random_reachable(HELPERS, host);
        if helpers.is_empty() {
            self.round_failed(transport, host, false, now);
            return;
        }
        helpers
            .into_iter()
            .for_each(|helper| transport.send(helper, &GossipMessage::IndirectProbe { nonce, target: host }));
    }

    fn round_failed(&self, transport: &mut GossipTransport, host: HostId, reached_by_others: bool, now: Instant) {
        let has_helpers = transport.peers.values().any(|peer| peer.host != host && peer.state == MemberState::Up);
        let Some(peer) = transport.peers.get_mut(&host) else { return };
        let sent = 1 + u32::from(peer.probe.take().is_some_and(|probe| probe.repeated.is_some()));
        // Loss is measured with this member and with all members. The higher figure sets the number of rounds.
        let own = if peer.rounds.has_enough() { peer.rounds.loss_percent() } else { 0 };
        let loss_before = own.max(self.loss.loss_percent());
        (0..sent).for_each(|_| peer.outcomes.push(true));
        peer.rounds.push(true);
        let next_round = (peer.round_began + ROUND_GAP).max(now);
        if !peer.state.is_reachable() {
            return;
        }
        let verification = &mut peer.verification;
        if verification.failed == 0 {
            *verification = FailureVerification { started: Some(now), loss_before, ..FailureVerification::default() };
        }
        verification.failed += 1;
        verification.reached_by_others += u32::from(reached_by_others);
        verification.next = Some(next_round);
        let long_enough = verification.started.is_some_and(|at| now.saturating_duration_since(at) >= VERDICT_FLOOR);
        let verdict = verification.failed >= verification.rounds_needed(has_helpers) && long_enough;
        let (failed, by_others) = (verification.failed, verification.reached_by_others);
        if peer.state == MemberState::Up {
            peer.state = MemberState::Suspect;
            peer.since = now;
        }
        if failed == 2 {
            // It may have restarted, and its own first contact may not reach us.
            peer.restart_contact(now);
        }
        if peer.is_failing() {
            peer.indirect.next_search = Some(now);
        }
        if verdict && by_others * 2 >= failed {
            // Others can reach it, so only our path is broken. Restart the count.
            peer.verification = FailureVerification {
                started: Some(now),
                loss_before,
                next: Some(now + ROUND_GAP * 2),
                ..Default::default()
            };
            peer.verification.failed = 1;
            if peer.state != MemberState::Degraded {
                peer.state = MemberState::Degraded;
                peer.since = now;
                peer.validated_source = None;
                transport.drop_indirect_path(host);
                transport.outbox.emit(GossipEvent::MemberDegraded { host });
            }
        } else if verdict {
            transport.member_down(host, DownReason::NoAnswer, now);
        } else if !reached_by_others {
            let helpers = transport.random_reachable(HELPERS, host);
            helpers.into_iter().for_each(|helper| transport.send(helper, &GossipMessage::Suspect { host }));
        }
    }

    /// Handles the answer to a probe. Returns the round that it ends, unless the probe was made for another member.
    pub(super) fn handle_ack(
        &mut self,
        transport: &mut GossipTransport,
        host: HostId,
        from: DatagramPath,
        nonce: u64,
        now: Instant,
    ) -> Option<AnsweredRound> {
        if let Some(indirect_probe) = self.indirect_probes.take(nonce, host) {
            transport.send(
                indirect_probe.requester,
                &GossipMessage::IndirectAck { nonce: indirect_probe.nonce, target: host },
            );
            return None;
        }
        let peer = transport.peers.get_mut(&host)?;
        let probe = peer.probe?;
        let sent = probe.sent_at(nonce)?;
        peer.probe = None;
        if probe.sent != sent {
            peer.outcomes.push(true);
        }
        peer.outcomes.push(false);
        peer.rounds.push(false);
        // The member answered in the end, so the earlier failed rounds were packet loss.
        (0..peer.verification.failed.min(MAX_LOSSES)).for_each(|_| self.loss.push(true));
        self.loss.push(false);
        peer.record_rtt(now.saturating_duration_since(sent));
        let validated = from.direct().filter(|at| from == probe.to && peer.validated_source != Some(*at));
        if validated.is_some() {
            peer.validated_source = validated;
        }
        let heard = peer.acked_plain_status != probe.plain;
        peer.acked_plain_status = probe.plain;
        let outdated = probe.plain != peer.own_plain_status;
        Some(AnsweredRound { host, validated, heard, outdated })
    }

    /// Probes `target` for another member.
    pub(super) fn handle_indirect_probe(
        &mut self,
        transport: &mut GossipTransport,
        requester: HostId,
        nonce: u64,
        target: HostId,
        now: Instant,
    ) {
        let known = transport.peers.get(&target).is_some_and(|peer| peer.channel.is_some());
        if !known || target == requester {
            return;
        }
        // Without a limit, two members that both ask for help would send each other more than either accepts.
        if !transport
            .peers
            .get_mut(&requester)
            .is_some_and(|peer| peer.indirect_probe_budget.take(INDIRECT_PROBE_RATE, 1, now))
        {
            transport.outbox.counters.rate_limited += 1;
            return;
        }
        if !self.indirect_probes.make_space(now) {
            return;
        }
        let own_nonce = transport.rng.next_u64();
        self.indirect_probes.insert(own_nonce, IndirectProbe { requester, nonce, target, sent: now });
        let Some(plain) = transport.peers.get(&target).map(|peer| peer.own_plain_status) else { return };
        transport.send(target, &GossipMessage::Probe { nonce: own_nonce, plain });
    }

    /// Forgets the probes made for or to a removed member.
    pub(super) fn forget(&mut self, host: HostId) {
        self.indirect_probes.forget(host);
    }
}

impl AnsweredRound {
    /// Reports what the round showed, and probes again if the member needs a newer plain status.
    pub(super) fn finish(self, transport: &mut GossipTransport, now: Instant) {
        let Self { host, validated, heard, outdated } = self;
        if let Some(source) = validated {
            transport.outbox.emit(GossipEvent::SourceValidated { host, source });
        }
        if heard {
            transport.outbox.emit(GossipEvent::PlainStatusHeard { host });
        }
        if outdated {
            transport.start_probe(host, now);
        }
    }
}

/// Marks a member as up, because it answered something that only it could have received. Returns its previous state
/// unless it already counted as up, as a suspect does.
pub(super) fn mark_up(transport: &mut GossipTransport, host: HostId, now: Instant) -> Option<MemberState> {
    let peer = transport.peers.get_mut(&host)?;
    peer.verification = FailureVerification::default();
    peer.contact.next = None;
    let was = peer.state;
    if was == MemberState::Up {
        return None;
    }
    peer.state = MemberState::Up;
    peer.since = now;
    peer.down_reason = None;
    if was == MemberState::Suspect {
        return None;
    }
    (peer.outcomes, peer.rounds) = (LossHistory::default(), LossHistory::default());
    peer.offers.clear();
    peer.paths.note_first_contact(now);
    transport.outbox.emit(GossipEvent::MemberUp { host });
    Some(was)
}

pub(super) fn handle_probe(
    transport: &mut GossipTransport,
    host: HostId,
    from: DatagramPath,
    nonce: u64,
    plain: PlainStatus,
) {
    note_plain(transport, host, plain);
    let Some(ours) = transport.peers.get(&host).map(|peer| peer.own_plain_status) else { return };
    transport.answer(host, &GossipMessage::Ack { nonce, plain: ours, observed: from.direct() }, from);
}

/// Notes that `helper` reached `target` for us.
pub(super) fn handle_indirect_ack(peers: &mut GossipPeers, helper: HostId, nonce: u64, target: HostId) {
    if let Some(peer) = peers.get_mut(&target)
        && let Some(probe) = peer.probe.as_mut().filter(|it| it.nonce == nonce && it.stage == ProbeStage::Indirect)
    {
        (probe.others_reach_it, peer.indirect.helper) = (true, Some(helper));
    }
}

/// Another member could not reach `suspect`, so check for ourselves, subject to a rate limit.
pub(super) fn handle_suspect(transport: &mut GossipTransport, suspect: HostId, now: Instant) {
    let Some(peer) = transport.peers.get_mut(&suspect) else { return };
    let recent = peer.last_rumour.is_some_and(|last| now.saturating_duration_since(last) < RUMOUR_GAP);
    if recent || peer.state != MemberState::Up || peer.probe.is_some() {
        return;
    }
    peer.last_rumour = Some(now);
    transport.start_probe(suspect, now);
}

/// Called after this process has stalled, when missing answers are not the members' fault.
pub(super) fn clear_suspicions(peers: &mut GossipPeers, now: Instant) {
    for peer in peers.values_mut() {
        peer.probe = None;
        if peer.state.is_reachable() {
            peer.verification = FailureVerification::default();
            if peer.state == MemberState::Suspect {
                peer.state = MemberState::Up;
                peer.since = now;
            }
        }
    }
}

/// Notes the plain status that came with a probe or its answer.
pub(super) fn note_plain(transport: &mut GossipTransport, host: HostId, plain: PlainStatus) {
    let Some(peer) = transport.peers.get_mut(&host) else { return };
    if peer.their_plain_status != plain {
        peer.their_plain_status = plain;
        transport.outbox.emit(GossipEvent::PlainStatusChanged { host, plain });
    }
}

/// Changes our plain status for a member, and sends it with a probe at once.
pub(super) fn set_plain_status(transport: &mut GossipTransport, member: HostId, plain: PlainStatus, now: Instant) {
    if let Some(peer) = transport.peers.get_mut(&member)
        && peer.own_plain_status != plain
    {
        peer.own_plain_status = plain;
        if peer.state.is_reachable() && peer.probe.is_none() {
            transport.start_probe(member, now);
        }
    }
}

/// Probes every member immediately, for example after this host's address changed. The kernel chooses the source
/// address.
pub(super) fn probe_now(transport: &mut GossipTransport, now: Instant) {
    let hosts: Vec<HostId> = transport.peers.keys().copied().collect();
    for host in hosts {
        let Some(peer) = transport.peers.get_mut(&host) else { continue };
        peer.source = None;
        if peer.state.is_reachable() {
            transport.start_probe(host, now);
        } else {
            peer.restart_contact(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errand_frees_its_place_when_answered_forgotten_or_expired() {
        let (start, mut indirect_probes) = (Instant::now(), IndirectProbes::default());
        let [requester, silent, answering, removed] = [1, 2, 3, 4].map(|byte| HostId([byte; 16]));
        let mut nonces = 0..;
        let mut admitted = |indirect_probes: &mut IndirectProbes, target, attempts: usize, sent| {
            let admit = |nonce: &u64| {
                let indirect_probe = IndirectProbe { requester, nonce: *nonce, target, sent };
                indirect_probes.make_space(sent).then(|| indirect_probes.insert(*nonce, indirect_probe)).is_some()
            };
            nonces.by_ref().take(attempts).filter(admit).count()
        };
        let later = start + INDIRECT_PROBE_TIMEOUT / 2;
        assert_eq!(admitted(&mut indirect_probes, answering, 1, start), 1);
        assert_eq!(admitted(&mut indirect_probes, removed, 2, start), 2);
        assert_eq!(admitted(&mut indirect_probes, silent, 2 * MAX_INDIRECT_PROBES, start), MAX_INDIRECT_PROBES - 3);
        assert!(indirect_probes.take(0, silent).is_none() && indirect_probes.take(0, answering).is_some());
        assert_eq!(admitted(&mut indirect_probes, silent, 9, later), 1);
        indirect_probes.forget(removed);
        assert_eq!(admitted(&mut indirect_probes, silent, 9, later), 2);
        assert_eq!(
            admitted(&mut indirect_probes, silent, MAX_INDIRECT_PROBES, start + INDIRECT_PROBE_TIMEOUT),
            MAX_INDIRECT_PROBES - 3
        );
        assert!(indirect_probes.take(3, silent).is_none());
    }
}
