//! The election of an address's announcer on its link, and the answers to ARP and neighbour discovery. It follows the conflict
//! detection of RFC 5227, with shorter times.
//!
//! The *announcer* is the host that answers for an address; the *standbys* are ranked to take it over.
//! The first standbys probe the announcer. When it falls silent they claim the address, one after another, and announce it if nobody
//! objects. An announcer probes for its own addresses too, so it finds a second one as soon as the link joins them.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::neighbour::{ElectionRole, ElectionTag, FrameKind, MacAddress, NeighbourFrame};

/// How many standbys probe. The others move up when gossip reports those ahead of them as down.
const PROBING_STANDBYS: u8 = 3;
/// How often a standby probes, and how long the first one waits without an answer: four probes.
const WATCH_EVERY: Duration = Duration::from_millis(300);
const SILENCE_TIMEOUT: Duration = Duration::from_millis(1200);
/// The same while a machine outside the cluster has the address.
const WATCH_NON_MEMBER_EVERY: Duration = Duration::from_secs(1);
const NON_MEMBER_TIMEOUT: Duration = Duration::from_millis(3500);
/// How much longer each further standby waits.
const STANDBY_STAGGER: Duration = Duration::from_millis(400);
/// The number of probes in a claim, and the pause after each.
const CLAIM_PROBES: u8 = 3;
const CLAIM_PAUSE: Duration = Duration::from_millis(150);
/// How often an announcer probes for each address, and the least pause between its probes for all of them.
const CHECK_EVERY: Duration = Duration::from_millis(600);
const CHECK_PAUSE: Duration = Duration::from_millis(100);
/// The pauses after the announcements of a new announcer. The last one repeats.
const ANNOUNCE_PAUSES: [Duration; 5] = [
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(4),
    Duration::from_secs(5),
    Duration::from_secs(60),
];
/// Marks the `turn` field as holding an announcer's seniority.
const SENIORITY_FLAG: u8 = 0x80;
/// An announcer gives way to a non-member that claims the address twice within this time (RFC 5227, section 2.4).
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);
/// How long an isolated announcer keeps an address while a standby still reaches other members.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(3);

/// An address that this host could announce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressCandidacy {
    /// The number of the interface that is in the address's network.
    pub link: u32,
    /// That interface's hardware address.
    pub mac: MacAddress,
    /// This host's rank: how many hosts should take the address before this one.
    pub turn: u8,
}

/// This host's role for an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnnouncerStatus {
    /// It would take the address over.
    Standby,
    /// It announces the address.
    Announcing {
        /// How often it has found that another member announced it meanwhile.
        rivals: u32,
    },
    /// This machine outside the cluster uses the address.
    Blocked(MacAddress),
}

/// The owner of the address, as a standby sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ObservedOwner {
    Unknown,
    Member(MacAddress),
    NonMember(MacAddress),
    /// Its announcer has given it up.
    Nobody,
}

#[derive(Debug, Clone, Copy)]
enum ElectionState {
    Standby { owner: ObservedOwner, heard: Instant },
    Claiming { probes_left: u8 },
    Announcing(AnnouncingState),
}

#[derive(Debug, Clone, Copy)]
struct AnnouncingState {
    since: Instant,
    /// How many announcements were sent, and when the next is due.
    announced: usize,
    announce_at: Instant,
    probed_at: Instant,
    /// When a non-member last claimed the address.
    non_member_at: Option<Instant>,
    /// How often it has met another member that announced the address, and when last.
    rivals: u32,
    conflict_at: Option<Instant>,
    /// The time since which this host has been isolated while a standby reaches members.
    isolated_since: Option<Instant>,
}

impl AnnouncingState {
    fn new(now: Instant) -> Self {
        Self {
            since: now,
            announced: 0,
            announce_at: now,
            probed_at: now,
            non_member_at: None,
            rivals: 0,
            conflict_at: None,
            isolated_since: None,
        }
    }
}

/// One address.
#[derive(Debug)]
struct AddressElection {
    address: IpAddr,
    candidacy: AddressCandidacy,
    state: ElectionState,
    probe_at: Instant,
}

/// The state shared by all elections.
#[derive(Debug)]
struct FrameSender {
    host: [u8; 8],
    reach: u8,
    /// When the announcer was last called.
    now: Instant,
    outbox: VecDeque<(u32, NeighbourFrame)>,
}

/// The elections of all addresses that this host could announce.
#[derive(Debug)]
pub struct EdgeAnnouncer {
    elections: BTreeMap<IpAddr, AddressElection>,
    sender: FrameSender,
    /// When this host last probed for all its addresses at once.
    probed_all_at: Option<Instant>,
}

impl EdgeAnnouncer {
    /// An announcer without addresses.
    #[must_use]
    pub fn new(host: HostId, now: Instant) -> Self {
        let host = host.0.first_chunk().copied().unwrap_or_default();
        Self {
            elections: BTreeMap::new(),
            sender: FrameSender { host, reach: 0, now, outbox: VecDeque::new() },
            probed_all_at: None,
        }
    }

    /// Replaces the addresses, and says how many other members this host reaches. Addresses that are left out are released.
    pub fn set_candidacies(&mut self, desired: &BTreeMap<IpAddr, AddressCandidacy>, reach: u8, now: Instant) {
        self.reclaim_after_stall(now);
        self.sender.reach = reach;
        self.elections.retain(|address, election| {
            let AddressCandidacy { link, mac, .. } = election.candidacy;
            let stays = desired.get(address).is_some_and(|next| (next.link, next.mac) == (link, mac));
            if !stays {
                election.release(&mut self.sender, now);
            }
            stays
        });
        for (&address, &candidacy) in desired {
            let state = ElectionState::Standby { owner: ObservedOwner::Unknown, heard: now };
            let election =
                self.elections.entry(address).or_insert(AddressElection { address, candidacy, state, probe_at: now });
            let has_crossed = (election.candidacy.turn < PROBING_STANDBYS) != (candidacy.turn < PROBING_STANDBYS);
            if has_crossed && matches!(election.state, ElectionState::Standby { .. }) {
                election.state = state;
            }
            election.candidacy = candidacy;
            if let ElectionState::Announcing(announcing) = &mut election.state {
                announcing.isolated_since.take_if(|_| reach > 0);
            }
        }
    }

    /// Goes on announcing an address that a predecessor on this host has announced `since` then. Call it after [`Self::set_candidacies`].
    pub fn resume(&mut self, address: IpAddr, since: Instant, rivals: u32, now: Instant) {
        if let Some(election) = self.elections.get_mut(&address) {
            let announcing =
                AnnouncingState { since, announced: ANNOUNCE_PAUSES.len(), rivals, ..AnnouncingState::new(now) };
            election.state = ElectionState::Announcing(announcing);
        }
    }

    /// The addresses that this host announces, each with the time when it began.
    pub fn tenures(&self) -> impl Iterator<Item = (IpAddr, Instant)> {
        let since = |state| {
            if let ElectionState::Announcing(AnnouncingState { since, .. }) = state { Some(since) } else { None }
        };
        self.elections.values().filter_map(move |election| Some((election.address, since(election.state)?)))
    }

    /// Hands an address over to its first standby.
    pub fn release(&mut self, address: IpAddr, now: Instant) {
        if let Some(election) = self.elections.get_mut(&address) {
            election.release(&mut self.sender, now);
        }
    }

    /// Handles a frame that has arrived on a link.
    pub fn handle_frame(&mut self, link: u32, frame: &NeighbourFrame, now: Instant) {
        self.reclaim_after_stall(now);
        // A request's source address is in use by its sender.
        if let FrameKind::Request { source: Some(address) } = frame.kind {
            self.dispatch(link, &NeighbourFrame { kind: FrameKind::Announcement, address, tag: None, ..*frame }, now);
        }
        self.dispatch(link, frame, now);
    }

    /// Runs the timers that have expired.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.reclaim_after_stall(now);
        let count = self.elections.values().filter(|it| matches!(it.state, ElectionState::Announcing(_))).count();
        let check_every = CHECK_EVERY.max(CHECK_PAUSE * count as u32);
        // With many addresses, the probes take turns, so that a second announcer of them is soon found.
        let newest = self.elections.values().filter_map(AddressElection::probed_at).max();
        if check_every > CHECK_EVERY && newest.is_some_and(|at| at + WATCH_EVERY <= now) {
            let announced = self.elections.values_mut().filter(|it| it.probed_at().is_some());
            announced.min_by_key(|it| it.probed_at()).into_iter().for_each(|oldest| oldest.probe_at = now);
        }
        self.elections.values_mut().for_each(|election| election.handle_timeout(&mut self.sender, check_every, now));
    }

    /// When [`Self::handle_timeout`] is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let due = self.elections.values().filter_map(AddressElection::poll_timeout).min()?;
        Some(due.min(self.sender.now + WATCH_EVERY))
    }

    /// The next frame to send, with its link.
    pub fn poll_transmit(&mut self) -> Option<(u32, NeighbourFrame)> {
        self.sender.outbox.pop_front()
    }

    /// This host's status for each address.
    pub fn statuses(&self) -> impl Iterator<Item = (IpAddr, AnnouncerStatus)> {
        self.elections.iter().map(|(address, election)| match election.state {
            ElectionState::Announcing(AnnouncingState { rivals, .. }) => {
                (*address, AnnouncerStatus::Announcing { rivals })
            }
            ElectionState::Standby { owner: ObservedOwner::NonMember(mac), .. } => {
                (*address, AnnouncerStatus::Blocked(mac))
            }
            ElectionState::Standby { .. } | ElectionState::Claiming { .. } => (*address, AnnouncerStatus::Standby),
        })
    }

    fn dispatch(&mut self, link: u32, frame: &NeighbourFrame, now: Instant) {
        let is_addressed = |it: &&mut AddressElection| it.candidacy.link == link && it.candidacy.mac != frame.from;
        let Some(election) = self.elections.get_mut(&frame.address).filter(is_addressed) else { return };
        let has_conflict =
            election.probed_at().is_some() && frame.tag.is_some_and(|tag| tag.role == ElectionRole::Announcing);
        election.handle_frame(&mut self.sender, frame, now);
        // A link that was split has two announcers for the other addresses too.
        if has_conflict && self.probed_all_at.is_none_or(|at| at + SILENCE_TIMEOUT <= now) {
            self.probed_all_at = Some(now);
            self.elections.values_mut().filter(|it| it.probed_at().is_some()).for_each(|it| it.probe_at = now);
        }
    }

    /// Claims all addresses again after a stall, before answering for them, because another host may have taken over.
    fn reclaim_after_stall(&mut self, now: Instant) {
        if now.saturating_duration_since(std::mem::replace(&mut self.sender.now, now)) <= SILENCE_TIMEOUT {
            return;
        }
        for election in self.elections.values_mut() {
            match &mut election.state {
                ElectionState::Standby { heard, .. } => *heard = now,
                ElectionState::Claiming { .. } | ElectionState::Announcing(_) => election.claim(now),
            }
        }
    }
}

impl AddressElection {
    /// When this host last probed for the address; `None` unless it announces it.
    fn probed_at(&self) -> Option<Instant> {
        if let ElectionState::Announcing(announcing) = self.state { Some(announcing.probed_at) } else { None }
    }

    fn poll_timeout(&self) -> Option<Instant> {
        match self.state {
            ElectionState::Standby { .. } => self.claim_at().map(|at| at.min(self.probe_at)),
            ElectionState::Claiming { .. } => Some(self.probe_at),
            ElectionState::Announcing(announcing) => Some(announcing.announce_at.min(self.probe_at)),
        }
    }

    /// When a standby claims the address unless it hears from its owner; `None` if it is too far behind to watch.
    fn claim_at(&self) -> Option<Instant> {
        let ElectionState::Standby { owner, heard } = self.state else { return None };
        let rank = u32::from(Some(self.candidacy.turn).filter(|rank| *rank < PROBING_STANDBYS)?);
        Some(match owner {
            ObservedOwner::Nobody => heard + CLAIM_PAUSE * rank,
            ObservedOwner::NonMember(_) => heard + NON_MEMBER_TIMEOUT + STANDBY_STAGGER * rank,
            ObservedOwner::Unknown | ObservedOwner::Member(_) => heard + SILENCE_TIMEOUT + STANDBY_STAGGER * rank,
        })
    }

    fn handle_timeout(&mut self, sender: &mut FrameSender, check_every: Duration, now: Instant) {
        if self.claim_at().is_some_and(|at| at <= now) {
            self.claim(now);
        }
        if self.probe_at <= now {
            match self.state {
                ElectionState::Standby { .. } if self.claim_at().is_none() => {}
                ElectionState::Standby { owner, .. } => {
                    let (to, pause) = match owner {
                        ObservedOwner::Member(mac) => (Some(mac), WATCH_EVERY),
                        ObservedOwner::NonMember(mac) => (Some(mac), WATCH_NON_MEMBER_EVERY),
                        ObservedOwner::Unknown | ObservedOwner::Nobody => (None, WATCH_EVERY),
                    };
                    self.probe(sender, ElectionRole::Watching, to, now + pause);
                }
                ElectionState::Claiming { probes_left: 0 } => {
                    (self.state, self.probe_at) =
                        (ElectionState::Announcing(AnnouncingState::new(now)), now + CHECK_EVERY);
                }
                ElectionState::Claiming { probes_left } => {
                    self.state = ElectionState::Claiming { probes_left: probes_left - 1 };
                    self.probe(sender, ElectionRole::Claiming, None, now + CLAIM_PAUSE);
                }
                ElectionState::Announcing(announcing) => {
                    self.state = ElectionState::Announcing(AnnouncingState { probed_at: now, ..announcing });
                    self.probe(sender, ElectionRole::Announcing, None, now + check_every);
                }
            }
        }
        if let ElectionState::Announcing(announcing) = &mut self.state
            && announcing.announce_at <= now
        {
            announcing.announce_at = now + ANNOUNCE_PAUSES[announcing.announced.min(ANNOUNCE_PAUSES.len() - 1)];
            announcing.announced += 1;
            self.send(sender, FrameKind::Announcement, ElectionRole::Announcing, None);
        }
    }

    fn handle_frame(&mut self, sender: &mut FrameSender, frame: &NeighbourFrame, now: Instant) {
        let role = frame.tag.map(|tag| tag.role);
        let claimant = match (frame.kind, role) {
            (_, Some(ElectionRole::Announcing)) => Some(ObservedOwner::Member(frame.from)),
            (FrameKind::Reply { .. } | FrameKind::Announcement, None) => Some(ObservedOwner::NonMember(frame.from)),
            _ => None,
        };
        let is_ahead = |tag: ElectionTag| (tag.turn, tag.host) < (self.candidacy.turn, sender.host);
        let owner = match (self.state, claimant, role) {
            (ElectionState::Announcing(announcing), ..) => {
                return self.defend(sender, announcing, frame, claimant, now);
            }
            (ElectionState::Standby { .. }, ..) if self.claim_at().is_none() => return,
            (_, Some(owner), _) => owner,
            (ElectionState::Claiming { .. }, _, Some(ElectionRole::Claiming)) if frame.tag.is_some_and(is_ahead) => {
                ObservedOwner::Unknown
            }
            (ElectionState::Standby { owner: ObservedOwner::NonMember(_), .. }, ..) => return,
            (ElectionState::Standby { .. }, _, Some(ElectionRole::Claiming)) => ObservedOwner::Unknown,
            (ElectionState::Standby { owner, .. }, _, Some(ElectionRole::Releasing))
                if owner == ObservedOwner::Member(frame.from) =>
            {
                ObservedOwner::Nobody
            }
            _ => return,
        };
        self.state = ElectionState::Standby { owner, heard: now };
    }

    /// Handles a frame about an address that this host announces.
    fn defend(
        &mut self,
        sender: &mut FrameSender,
        mut announcing: AnnouncingState,
        frame: &NeighbourFrame,
        claimant: Option<ObservedOwner>,
        now: Instant,
    ) {
        let within = |at: Instant, time: Duration| now.saturating_duration_since(at) < time;
        let has_lost = match (claimant, frame.tag) {
            // The one that reaches more members was on the side of the link where the cluster is.
            // Otherwise the one that has announced for longer has the clients.
            (Some(ObservedOwner::Member(_)), Some(tag)) => {
                let own = seniority(announcing.since, now);
                (tag.reach, tag.turn, tag.host) > (sender.reach, own, sender.host)
            }
            (Some(_), _) => announcing.non_member_at.replace(now).is_some_and(|at| within(at, DEFEND_INTERVAL)),
            (None, Some(tag)) if tag.role == ElectionRole::Watching && tag.reach > 0 && sender.reach == 0 => {
                !within(*announcing.isolated_since.get_or_insert(now), ISOLATION_TIMEOUT)
            }
            (None, _) => false,
        };
        if has_lost {
            self.release(sender, now);
            self.state = ElectionState::Standby { owner: claimant.unwrap_or(ObservedOwner::Unknown), heard: now };
            return;
        }
        let is_other_announcer =
            frame.tag.is_some_and(|tag| matches!(tag.role, ElectionRole::Announcing | ElectionRole::Releasing));
        if is_other_announcer && !announcing.conflict_at.is_some_and(|at| within(at, SILENCE_TIMEOUT)) {
            (announcing.rivals, announcing.conflict_at) = (announcing.rivals.wrapping_add(1), Some(now));
        }
        match (frame.kind, frame.tag.map(|tag| tag.role)) {
            // A probe corrects no cache, so the address is defended with announcements (RFC 5227, section 2.4).
            _ if matches!(claimant, Some(ObservedOwner::NonMember(_))) => {
                (announcing.announced, announcing.announce_at) = (0, now)
            }
            // Clients may have learned the other's hardware address.
            (_, Some(ElectionRole::Releasing)) => (announcing.announced, announcing.announce_at) = (0, now),
            (FrameKind::Request { source }, role) => {
                // IPv6 answers the probe of a non-member to all nodes (RFC 4861, section 7.2.4).
                let is_for_all = self.address.is_ipv6() && source.is_none() && role.is_none();
                self.send(
                    sender,
                    FrameKind::Reply { to: source },
                    ElectionRole::Announcing,
                    (!is_for_all).then_some(frame.from),
                );
            }
            _ => {}
        }
        // A second announcer has answered this request too, or has to be told to give way.
        if claimant.is_some() || frame.tag.is_none() && frame.to.is_none() {
            self.probe_at = self.probe_at.min(announcing.probed_at + CLAIM_PAUSE);
        }
        self.state = ElectionState::Announcing(announcing);
    }

    fn claim(&mut self, now: Instant) {
        (self.state, self.probe_at) = (ElectionState::Claiming { probes_left: CLAIM_PROBES }, now);
    }

    fn release(&mut self, sender: &mut FrameSender, now: Instant) {
        if matches!(self.state, ElectionState::Announcing(_)) {
            self.state = ElectionState::Standby { owner: ObservedOwner::Unknown, heard: now };
            self.probe(sender, ElectionRole::Releasing, None, now + WATCH_EVERY);
        }
    }

    fn probe(&mut self, sender: &mut FrameSender, role: ElectionRole, to: Option<MacAddress>, next: Instant) {
        self.probe_at = next;
        self.send(sender, FrameKind::Request { source: None }, role, to);
    }

    fn send(&self, sender: &mut FrameSender, kind: FrameKind, role: ElectionRole, to: Option<MacAddress>) {
        let AddressCandidacy { link, mac, turn } = self.candidacy;
        let turn = if let ElectionState::Announcing(announcing) = self.state {
            seniority(announcing.since, sender.now)
        } else {
            turn
        };
        let tag = Some(ElectionTag { role, reach: sender.reach, turn, host: sender.host });
        sender.outbox.push_back((link, NeighbourFrame { kind, address: self.address, from: mac, to, tag }));
    }
}

/// Encodes the time spent announcing logarithmically, three steps per doubling, with the `SENIORITY_FLAG` bit set.
fn seniority(since: Instant, now: Instant) -> u8 {
    let tenths = now.saturating_duration_since(since).as_millis().min(1 << 40) / 100 + 1;
    SENIORITY_FLAG | tenths.pow(3).ilog2() as u8
}

#[cfg(test)]
mod tests;
