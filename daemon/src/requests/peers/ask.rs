//! Asking a peer on demand, for `doctor`: its UDP port, the data path, sizes and its clock, all within [`TOTAL_TIMEOUT`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use getrandom::SysRng;
use overlay_control::api::{PeerKind as ShownKind, PeerStatus, PingProgress};
use overlay_director::PeerTable;
use overlay_forwarder::peers::TunnelPeerKind;
use overlay_forwarder::underlay::refusal::is_refused;
use overlay_forwarder::{probe, sizes, worker};
use overlay_routing::gossip::{MemberState, MemberView};
use overlay_wire::{Encapsulation, HostId, PeerIndex, Prefix};
use rand_core::{Rng as _, UnwrapErr};
use tokio::sync::{mpsc, oneshot};

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::changes::member_probes::{MemberAnswer, MemberProbe};
use crate::health::doctor::{self, CarrierProtocol, EchoResult, PathSizes, PeerFindings, UdpProbeResult};
use crate::requests::peers::PeerReport;
use crate::requests::peers::indirect_paths;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;

/// The overall timeout. The waits below add up to a third of it, and a slow round trip may lengthen each round of the
/// size search.
pub(crate) const TOTAL_TIMEOUT: Duration = Duration::from_secs(15);

/// The number of attempts per query, and their interval.
const TRIES: u32 = 3;
const TRY_EVERY: Duration = Duration::from_millis(400);
/// The timeout of the last attempt.
const LAST_TRY_TIMEOUT: Duration = Duration::from_millis(700);
/// The timeout for a refusal by the peer's host, counted from the second attempt. It outlasts the other attempts.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(1300);
/// Rounds in which sizes are searched, sizes in one round, echoes of each size, and how long a round may take beyond the
/// usual round trip.
const SIZE_ROUNDS: usize = 4;
const STEPS_PER_ROUND: u16 = 8;
const ECHOES_PER_SIZE: u32 = 2;
const SIZE_ROUND: Duration = Duration::from_millis(500);
/// A round trip longer than this is not waited for.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(500);
/// The smallest size tried, which every IPv4 host accepts (RFC 791).
const MIN_SIZE: u16 = 576;
/// Unreachable members are contacted at least every 6 s, so a member heard within this time still gets through.
const HEARD_WITHIN: Duration = Duration::from_secs(7);
/// The most clocks queried when no peer is named.
const MAX_CLOCKS: usize = 16;
/// Paths that are measured at once when no peer is named, and how long that may take.
const MAX_CONCURRENT_PATHS: usize = 16;
const PATHS_TIMEOUT: Duration = Duration::from_secs(8);

pub(crate) struct PeerAnswers {
    pub asked: PeerFindings,
    /// How far its clock is ahead, in seconds.
    pub clock: Option<i64>,
}

/// The addresses and carrier protocol of an echo.
#[derive(Clone, Copy)]
struct EchoTarget {
    from: IpAddr,
    to: IpAddr,
    carrier: CarrierProtocol,
}

/// The members whose clocks are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClockSample {
    /// Enough to judge this host's clock.
    Few,
    All,
}

/// Asks members and measures the paths to them.
#[derive(Debug)]
pub(crate) struct PeerProber {
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) peer_table: Arc<PeerTable>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) peer_report: Arc<PeerReport>,
}

impl PeerProber {
    /// Runs all probes against one peer.
    pub(crate) async fn ask_peer(&self, status: &PeerStatus) -> PeerAnswers {
        let member = status.id;
        let view = match member {
            Some(host) => self.member(host).await,
            None => None,
        };
        let endpoint = view.as_ref().and_then(|view| view.endpoint);
        let targets =
            view.as_ref().map(|view| targets(&self.host_info, view, status.encapsulation)).unwrap_or_default();
        let (udp, data, clock) =
            tokio::join!(self.ask_port(member, endpoint), self.echo(&targets), self.ask_clock(member));
        let heard = self.peer_report.data_heard(member);
        let sizes = match targets.iter().zip(&data).find(|(_, answered)| **answered > 0) {
            Some((target, _)) => self.find_size(member, *target).await,
            None => None,
        };
        let carried = |(target, answered): (&EchoTarget, &u32)| EchoResult {
            carrier: target.carrier,
            sent: TRIES,
            answered: *answered,
            heard,
        };
        // A certified member has no entry in the file, so this host's default applies.
        let config = self.settings.config.load();
        let entry = config.members.iter().find(|own| own.name == status.name);
        let asked_of_it = entry.and_then(|own| own.encapsulation).unwrap_or(config.overlay.encapsulation);
        let configured = member.map(|_| asked_of_it);
        let lacks_path = |it: &&MemberView| {
            !matches!(it.state, MemberState::Up | MemberState::Suspect)
                || it.bypass.is_some()
                || it.refused_release.is_some()
        };
        let asked = PeerFindings {
            peer: status.name.clone(),
            endpoint,
            bypass: status.no_direct_path.as_ref().and_then(|_| status.describe_path()),
            no_path: (view.as_ref().filter(lacks_path))
                .map(|view| indirect_paths::no_direct_path(&self.gossip_view, &config, view)),
            udp,
            data: targets.iter().zip(&data).map(carried).collect(),
            plain_unused: configured.filter(|kind| !kind.is_encrypted() && status.encapsulation.is_encrypted()),
            sizes,
            no_clock: clock.is_none().then(|| no_clock(status, udp)),
        };
        PeerAnswers { asked, clock: clock.map(seconds) }
    }

    /// Asks reachable members for their clocks. Returns the name of each that answered, and how many seconds it is ahead.
    pub(crate) async fn ask_clocks(&self, sample: ClockSample) -> Vec<(String, i64)> {
        let view = self.gossip_view.view.load_full();
        let count = if sample == ClockSample::All { usize::MAX } else { MAX_CLOCKS };
        let reachable = || view.members.iter().filter(|member| member.state.is_reachable()).take(count);

        let answers = self.ask_clocks_of(reachable().map(|member| member.host).collect()).await;
        let mut offsets: Vec<_> =
            reachable().filter_map(|member| Some((member.name.clone(), *answers.get(&member.host)?))).collect();
        offsets.sort();
        offsets
    }

    /// The same for these members, by their ids.
    pub(crate) async fn ask_clocks_of(&self, mut waiting: BTreeSet<HostId>) -> BTreeMap<HostId, i64> {
        let mut offsets = BTreeMap::new();
        if waiting.is_empty() {
            return offsets;
        }
        let Some(mut answers) = self.probe(waiting.iter().copied().collect(), MemberProbe::Clock).await else {
            return offsets;
        };

        let deadline = tokio::time::Instant::now() + LAST_TRY_TIMEOUT;
        while !waiting.is_empty() {
            let Ok(Some(answer)) = tokio::time::timeout_at(deadline, answers.recv()).await else { break };
            match answer {
                MemberAnswer::Clock { host, ahead_ms } if waiting.remove(&host) => {
                    offsets.insert(host, seconds(ahead_ms));
                }
                MemberAnswer::NoClock { host } => _ = waiting.remove(&host),
                MemberAnswer::Clock { .. } | MemberAnswer::Reached { .. } => {}
            }
        }
        offsets
    }

    /// Measures the paths to reachable members. In a large cluster each run starts at another member.
    pub(crate) async fn ask_sizes(&self) -> Vec<(String, PathSizes)> {
        let view = self.gossip_view.view.load_full();
        let mut members: Vec<&MemberView> = view.members.iter().filter(|member| member.state.is_reachable()).collect();
        if members.len() > MAX_CONCURRENT_PATHS {
            let first = UnwrapErr(SysRng).next_u32() as usize % members.len();
            members.rotate_left(first);
            members.truncate(MAX_CONCURRENT_PATHS);
        }
        let mut paths = Vec::new();
        for member in members {
            paths.push(tokio::time::timeout(PATHS_TIMEOUT, self.measure(member)));
        }
        futures_util::future::join_all(paths).await.into_iter().filter_map(|found| found.ok().flatten()).collect()
    }

    /// Measures one path, unless it loses small packets too.
    async fn measure(&self, member: &MemberView) -> Option<(String, PathSizes)> {
        // The first target has the same addresses for every encapsulation.
        let target = *targets(&self.host_info, member, Encapsulation::Wireguard).first()?;
        self.largest_of(target, &[MIN_SIZE], LAST_TRY_TIMEOUT).await?;
        Some((member.name.clone(), self.find_size(Some(member.host), target).await?))
    }

    async fn probe(&self, members: Vec<HostId>, probe: MemberProbe) -> Option<mpsc::Receiver<MemberAnswer>> {
        let (listener, answers) = mpsc::channel(64 + members.len());
        self.director.changes.send(DirectorRequest::Ask(members, probe, listener)).await.ok().map(|()| answers)
    }

    async fn member(&self, host: HostId) -> Option<MemberView> {
        let (answer, answered) = oneshot::channel();
        self.director.changes.send(DirectorRequest::Member(host, answer)).await.ok()?;
        answered.await.ok().flatten()
    }

    /// Probes the UDP port; `None` for a foreign peer.
    async fn ask_port(&self, member: Option<HostId>, endpoint: Option<SocketAddr>) -> Option<UdpProbeResult> {
        let member = member?;
        let refusal = async {
            // A member that answers never gets the byte.
            tokio::time::sleep(TRY_EVERY).await;
            match endpoint {
                Some(to) => is_refused(to, self.settings.config.load().plumbing.mark_socket, REFUSAL_TIMEOUT)
                    .await
                    .unwrap_or(false),
                None => false,
            }
        };
        let refused = tokio::select! {
            // Only an answer ends the wait for a refusal.
            Some(round_trip) = self.reach(member) => return Some(UdpProbeResult::Answered { round_trip }),
            refused = refusal => refused,
        };
        if refused {
            return Some(UdpProbeResult::Refused);
        }
        let last = self.member(member).await.and_then(|view| view.last_heard);
        Some(UdpProbeResult::Silent { heard: last.is_some_and(|last| last.elapsed() < HEARD_WITHIN) })
    }

    /// Probes a member with retries, and returns the round-trip time of the first answer.
    async fn reach(&self, member: HostId) -> Option<Duration> {
        let begun = Instant::now();
        for left in (0..TRIES).rev() {
            let mut answers = self.probe(vec![member], MemberProbe::Reach).await?;
            let wait = if left > 0 { TRY_EVERY } else { LAST_TRY_TIMEOUT };
            let answer = tokio::time::timeout(wait, async {
                while let Some(answer) = answers.recv().await {
                    if let MemberAnswer::Reached { host, round_trip } = answer
                        && host == member
                    {
                        return Some(round_trip.unwrap_or_else(|| begun.elapsed()));
                    }
                }
                None
            });
            if let Ok(Some(round_trip)) = answer.await {
                return Some(round_trip);
            }
        }
        None
    }

    /// Queries a member's clock with retries, and returns its lead in milliseconds.
    async fn ask_clock(&self, member: Option<HostId>) -> Option<i64> {
        let member = member?;
        for left in (0..TRIES).rev() {
            let mut answers = self.probe(vec![member], MemberProbe::Clock).await?;
            let wait = if left > 0 { TRY_EVERY } else { LAST_TRY_TIMEOUT };
            let answer = tokio::time::timeout(wait, async {
                while let Some(answer) = answers.recv().await {
                    match answer {
                        MemberAnswer::Clock { host, ahead_ms } if host == member => return Some(ahead_ms),
                        // It may be about to come up: asked again below.
                        MemberAnswer::NoClock { host } if host == member => std::future::pending().await,
                        _ => {}
                    }
                }
                None
            });
            if let Ok(Some(ahead)) = answer.await {
                return Some(ahead);
            }
        }
        None
    }

    /// Sends a few small echoes to all targets at once, and returns the reply count of each.
    async fn echo(&self, targets: &[EchoTarget]) -> Vec<u32> {
        let rounds = targets.iter().map(|target| EchoSession::begin(&self.packet_path, *target, TRIES));
        let rounds: Vec<EchoSession> = rounds.collect();
        for sequence in 1..=TRIES {
            rounds.iter().for_each(|echoes| echoes.send(sequence, probe::PAYLOAD));
            let last = sequence == TRIES;
            let deadline = Instant::now() + if last { LAST_TRY_TIMEOUT } else { TRY_EVERY / 2 };
            let done = |echoes: &EchoSession| echoes.answered() == sequence;
            while Instant::now() < deadline && !(last && rounds.iter().all(done)) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        rounds.into_iter().map(|echoes| echoes.end().len() as u32).collect()
    }

    /// Finds the largest packet that is echoed. Each round tries many sizes at once and narrows the range.
    async fn find_size(&self, member: Option<HostId>, target: EchoTarget) -> Option<PathSizes> {
        let peer = self.peer_table.find_peer(&TunnelPeerKind::Member(member?))?;
        let (advertised, outside, overhead) = advertised_size(&self.packet_path, peer.index)?;
        let wait = SIZE_ROUND + peer.probes.lock().round_trip().unwrap_or_default().min(MAX_ROUND_TRIP);
        let mut sizes = PathSizes { advertised, largest: advertised.min(MIN_SIZE), overhead, route: None };
        if self.largest_of(target, &[advertised], wait).await.is_some() {
            return Some(PathSizes { largest: advertised, ..sizes });
        }
        sizes.route = doctor::describe_route(outside, self.settings.config.load().plumbing.mark_socket);
        let mut refused = advertised;
        for _ in 0..2 * SIZE_ROUNDS {
            let gap = refused - sizes.largest;
            if gap <= 1 {
                // On a busy host all echoes of one size may have been late, and then there are larger ones that come back.
                if refused == advertised || self.largest_of(target, &[refused], wait).await.is_none() {
                    break;
                }
                (sizes.largest, refused) = (refused, advertised);
                continue;
            }
            let between =
                |part: u16| sizes.largest + (u32::from(gap) * u32::from(part) / u32::from(STEPS_PER_ROUND)) as u16;
            let mut tried: Vec<u16> = (1..STEPS_PER_ROUND).map(between).filter(|size| *size > sizes.largest).collect();
            tried.dedup();
            let largest = self.largest_of(target, &tried, wait).await.unwrap_or(sizes.largest);
            refused = tried.into_iter().find(|size| *size > largest).unwrap_or(refused);
            sizes.largest = sizes.largest.max(largest);
        }
        // The first full-size echoes may have been lost by chance, so try again before reporting it.
        let again = self.largest_of(target, &[advertised], wait).await;
        Some(PathSizes { largest: again.unwrap_or(sizes.largest), ..sizes })
    }

    /// The largest of these sizes that comes back.
    async fn largest_of(&self, target: EchoTarget, tried: &[u16], wait: Duration) -> Option<u16> {
        let headers = if target.to.is_ipv4() { 28 } else { 48 };
        let echoes = EchoSession::begin(&self.packet_path, target, tried.len() as u32 * ECHOES_PER_SIZE);
        for (sequence, size) in (1..).zip(tried.iter().flat_map(|size| [size; ECHOES_PER_SIZE as usize])) {
            echoes.send(sequence, usize::from(*size).saturating_sub(headers));
        }
        let size_of = |sequence: u32| tried.get(((sequence - 1) / ECHOES_PER_SIZE) as usize).copied();
        let deadline = Instant::now() + wait;
        let complete = |answered: &[u32]| {
            answered.iter().filter_map(|sequence| size_of(*sequence)).max() == tried.iter().max().copied()
        };
        while Instant::now() < deadline && !complete(&echoes.sequences()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        echoes.end().into_iter().filter_map(size_of).max()
    }
}

/// Echoes in flight to one target.
struct EchoSession {
    packet_path: Arc<PacketPath>,
    target: EchoTarget,
    number: u64,
    id: u16,
}

impl EchoSession {
    fn begin(packet_path: &Arc<PacketPath>, target: EchoTarget, count: u32) -> Self {
        let id = (UnwrapErr(SysRng).next_u32() >> 16) as u16;
        let progress = PingProgress {
            peer: String::new(),
            address: Some(target.to),
            encapsulation: Encapsulation::Wireguard,
            endpoint: None,
            replies: Vec::new(),
            done: false,
        };
        Self {
            packet_path: Arc::clone(packet_path),
            target,
            number: packet_path.shared.pings.begin(progress, id, count),
            id,
        }
    }

    fn send(&self, sequence: u32, payload: usize) {
        let EchoTarget { from, to, .. } = self.target;
        if let Some(packet) = probe::echo_request(from, to, self.id, sequence as u16, payload) {
            self.packet_path.shared.pings.sent(self.number, sequence, Instant::now());
            self.packet_path.workers.inject(packet);
        }
    }

    /// The echoes that came back.
    fn sequences(&self) -> Vec<u32> {
        let replies =
            self.packet_path.shared.pings.progress(self.number).map(|progress| progress.replies).unwrap_or_default();
        replies.into_iter().filter(|reply| reply.rtt_us.is_some()).map(|reply| reply.sequence).collect()
    }

    fn answered(&self) -> u32 {
        self.sequences().len() as u32
    }

    fn end(self) -> Vec<u32> {
        self.packet_path.shared.pings.finish(self.number);
        self.sequences()
    }
}

/// The addresses of a member that must answer, one for each protocol that carries packets to it.
fn targets(host_info: &StaticHostInfo, view: &MemberView, encapsulation: Encapsulation) -> Vec<EchoTarget> {
    let prefixes = view.host_record.iter().flat_map(|record| &record.prefixes);
    let own = |ipv4: bool| host_info.addresses.iter().copied().find(|own| own.is_ipv4() == ipv4);
    let mut found: Vec<EchoTarget> = Vec::new();
    for to in prefixes.map(Prefix::host_address) {
        let carrier = match (encapsulation, to.is_ipv4()) {
            (Encapsulation::Wireguard, _) => CarrierProtocol::Wireguard,
            (Encapsulation::Gre, _) => CarrierProtocol::Gre,
            (Encapsulation::Ipip, true) => CarrierProtocol::Ipv4,
            (Encapsulation::Ipip, false) => CarrierProtocol::Ipv6,
        };
        if let Some(from) = own(to.is_ipv4())
            && !found.iter().any(|target| target.carrier == carrier)
        {
            found.push(EchoTarget { from, to, carrier });
        }
    }
    found
}

/// The inner MTU of a peer, its underlay address, and what its encapsulation adds.
fn advertised_size(packet_path: &PacketPath, index: PeerIndex) -> Option<(u16, IpAddr, u16)> {
    let snapshot = packet_path.shared.snapshot.load();
    let advertised = u16::try_from(worker::inner_mtu(&snapshot, index)).ok()?;
    sizes::outer(snapshot.peer(index)?).map(|(to, overhead)| (advertised, to, overhead))
}

fn no_clock(status: &PeerStatus, udp: Option<UdpProbeResult>) -> String {
    let name = &status.name;
    match udp {
        _ if status.kind == ShownKind::Foreign => format!("{name} is a foreign peer and does not report its time"),
        Some(UdpProbeResult::Answered { .. }) => {
            format!("{name} did not report its time: its release cannot, or the response was lost")
        }
        _ => format!("{name} does not answer, so its clock is not known"),
    }
}

/// Milliseconds as seconds, rounded.
fn seconds(ms: i64) -> i64 {
    (ms + 500).div_euclid(1000)
}
