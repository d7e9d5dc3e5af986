//! The new daemon's side of a take-over, up to the *switch*, at which it starts to carry the packets. It asks for the descriptors,
//! the state and the flows, and makes its sessions.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_config::Config;
use overlay_control::api::TakeOver;
use overlay_control::{ApiError, Code, first_names};
use overlay_director::PeerTable;
use overlay_forwarder::peers::TunnelPeerKind;
use overlay_forwarder::sibling::SiblingConnection;
use overlay_forwarder::succession::{make_sessions, receive_from_predecessor};
use overlay_routing::gossip::MemberView;
use overlay_wire::HostId;
use overlay_wire::release::{OLDEST_RELEASE, UPGRADE_STEP, is_too_old};
use tokio::task::spawn_blocking;

use super::flows;
use super::link::{HandOverError, HandOverFrame, HandOverLink, STEP_WITHIN};
use super::listener::path_beside;
use super::message::{HandOverHello, HandOverMessage, HandOverMode, HandOverOffer, RunConstants, VERSIONS};
use super::shared_settings::SharedHostSettings;
use crate::changes::saved_driver::{SavedDriver, SavedPeerState};
use crate::process::descriptors::DescriptorStore;
use crate::process::upgrades::{SUCCESSOR_ENV, failure, may_take_over, own_cgroups, own_pod};
use crate::state::packet_path::PacketPath;

/// The names of two kinds of descriptor that are not the daemon's to keep: the socket for packets, and a client of the control socket.
pub(super) const SIBLING: &str = "sibling";
pub(super) const CONNECTION: &str = "connection";

/// How long the predecessor may take to finish its requests, or the probation of an earlier successor.
const OFFER_WITHIN: Duration = Duration::from_secs(100);
/// Flows are copied again while a round brings more than this, which is about 200 flows, but at most this often.
const SMALL_ROUND_BYTES: usize = 32 << 10;
const MAX_ROUNDS: usize = 12;
const ERROR_SUMMARY: &str = "the running daemon did not hand over";

/// The running daemon.
#[derive(Debug)]
pub(crate) struct Predecessor {
    pub(super) link: Arc<HandOverLink>,
    /// Whether it has started this process.
    pub(super) is_parent: bool,
}

/// The predecessor's offer.
#[derive(Debug)]
pub(crate) struct ReceivedOffer {
    pub(super) predecessor: Predecessor,
    pub(super) software: String,
    pub(super) state_formats: u16,
    pub(super) reached: Vec<HostId>,
    /// Why it has stopped already, if it has.
    pub(super) stopped_because: Option<String>,
    /// Clients of the control socket that are between two requests.
    pub(crate) connections: Vec<OwnedFd>,
    /// `None` if it has stopped.
    pub(crate) inherited_run: Option<InheritedRun>,
}

/// The run of a predecessor that still carries packets.
#[derive(Debug)]
pub(crate) struct InheritedRun {
    pub(crate) run: RunConstants,
    link: Arc<HandOverLink>,
    sibling: Arc<SiblingConnection>,
    /// Its peers, as of the last state.
    peers: Vec<SavedPeerState>,
}

impl Predecessor {
    /// Connects to the daemon with this control socket. Returns `None` if none runs that can hand over.
    ///
    /// # Errors
    /// When this user may not ask, or the daemon is another user's.
    pub(crate) fn find(control_socket: &Path) -> Result<Option<Self>, ApiError> {
        let path = path_beside(control_socket);
        let refusal = |why: String| ApiError::new(Code::Permission, ERROR_SUMMARY, why, "run both as the same user");
        let stream = match UnixStream::connect(&path) {
            Ok(stream) => stream,
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                return Err(refusal(format!("{} is open only to root and the daemon's user", path.display())));
            }
            Err(_) => return Ok(None),
        };
        // The owner has made the socket. `rustix` cannot return the peer's credentials if its process is in another container.
        let uid = path.metadata().map_err(|error| failure(ERROR_SUMMARY, error))?.uid();
        if !may_take_over(uid) {
            return Err(refusal(format!("user {uid} listens at {}", path.display())));
        }
        let link = HandOverLink::new(stream).map_err(|error| failure(ERROR_SUMMARY, error))?;
        Ok(Some(Self { link: Arc::new(link), is_parent: std::env::var_os(SUCCESSOR_ENV).is_some() }))
    }

    /// Asks for the hand-over, and takes the descriptors.
    ///
    /// # Errors
    /// When the predecessor refuses or fails.
    pub(crate) async fn ask(self, config: &Config, descriptors: &DescriptorStore) -> Result<ReceivedOffer, ApiError> {
        let software = crate::process::release::software();
        let hello = HandOverHello {
            versions: VERSIONS,
            software,
            cgroups: own_cgroups(),
            pod: own_pod(),
            shared_settings: SharedHostSettings::of(config),
        };
        let (offer, mut received) = on_link(&self.link, |link| {
            link.send(&HandOverMessage::Hello(hello))?;
            let mut received = Vec::new();
            loop {
                match link.receive(OFFER_WITHIN)? {
                    HandOverFrame::Descriptors(some) => received.extend(some),
                    HandOverFrame::Message(HandOverMessage::Offer(offer)) => return Ok((offer, received)),
                    HandOverFrame::Message(_) | HandOverFrame::Flows(..) => {
                        return Err(HandOverError::unexpected_message());
                    }
                }
            }
        })
        .await?;
        check_release(&offer.software)?;

        let mut named =
            |needed| received.extract_if(.., |(name, _)| name == needed).map(|(_, fd)| fd).collect::<Vec<_>>();
        let (connections, sibling) = (named(CONNECTION), named(SIBLING).pop());
        descriptors.share_files();
        descriptors.inherit(received);
        let HandOverOffer { software, state_formats, reached, handing } = offer;
        let (stopped_because, inherited_run) = match (handing, sibling) {
            (HandOverMode::Stopped(why), _) => (Some(why), None),
            (HandOverMode::Running(version, run), Some(end)) if (VERSIONS.0..=VERSIONS.1).contains(&version) => {
                let (link, sibling) = (Arc::clone(&self.link), Arc::new(SiblingConnection::new(end)));
                (None, Some(InheritedRun { run: *run, link, sibling, peers: Vec::new() }))
            }
            (HandOverMode::Running(..), _) => return Err(HandOverError::unexpected_message().to_api(ERROR_SUMMARY)),
        };
        Ok(ReceivedOffer {
            predecessor: self,
            software,
            state_formats,
            reached,
            stopped_because,
            connections,
            inherited_run,
        })
    }

    /// A handle with which to [report](report_failure) a failure later.
    pub(crate) fn failure_reporter(&self) -> Self {
        Self { link: Arc::clone(&self.link), is_parent: self.is_parent }
    }
}

/// Refuses a predecessor whose release is too old. It carries on, and shows the error in its `status`.
pub(super) fn check_release(software: &str) -> Result<(), ApiError> {
    if !is_too_old(software) {
        return Ok(());
    }
    let why = format!("it runs {software}, and a take-over needs {OLDEST_RELEASE} or later");
    Err(ApiError::new(Code::Unsupported, "this host cannot be upgraded while it runs", why, UPGRADE_STEP))
}

/// Refuses to cut off a member that the predecessor reaches, and whose release is too old for this one.
pub(crate) fn check_members(members: &[MemberView], reached: &[HostId]) -> Result<(), ApiError> {
    let too_old = members.iter().filter(|member| member.refused_release.is_some() && reached.contains(&member.host));
    let names = first_names(too_old.map(|member| &member.name));
    if names.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(
        Code::Unsupported,
        format!("the upgrade would cut this host off from {names}"),
        format!("a release before {OLDEST_RELEASE} runs there"),
        format!("first, on {names}, {UPGRADE_STEP}"),
    ))
}

/// Tells the predecessor why this daemon cannot take over, so that its `status` shows it.
pub(crate) fn report_failure(predecessor: &Predecessor, error: &ApiError) {
    predecessor.link.send_last(&HandOverMessage::Failed(error.clone()));
    // Its answer says that it has taken note, so it does not report a bare exit code first.
    let _ = predecessor.link.receive(Duration::from_secs(1));
}

impl InheritedRun {
    /// Fetches the driver's state, or what has changed of it.
    ///
    /// # Errors
    /// When the predecessor fails, here and in all other steps.
    pub(crate) async fn state(&mut self) -> Result<SavedDriver, ApiError> {
        let state =
            on_link(&self.link, |link| link.send(&HandOverMessage::AskState).and_then(|()| receive_state(link)))
                .await?;
        self.peers.clone_from(&state.peers);
        Ok(state)
    }

    /// Makes an unconfirmed session with each peer that the predecessor has one with.
    ///
    /// # Errors
    /// When a member that the predecessor still reaches does not answer.
    pub(crate) async fn make_sessions(
        &mut self,
        table: &PeerTable,
        sockets: [Option<Arc<OwnedFd>>; 2],
    ) -> Result<Vec<HostId>, ApiError> {
        let needed = self
            .peers
            .iter()
            .filter(|it| it.has_session && (it.is_reached || !matches!(it.kind(), TunnelPeerKind::Member(_))));
        let mut peers: Vec<_> = needed.filter_map(|it| table.find_peer(&it.kind())).collect();
        peers.retain(|peer| peer.state.lock().tunnel.is_some());
        let sibling = Arc::clone(&self.sibling);
        let silent =
            on_link(&self.link, move |_| make_sessions(peers, &sockets, &sibling).map_err(|_| HandOverError::Closed))
                .await?;
        Ok(silent
            .iter()
            .filter_map(|peer| if let TunnelPeerKind::Member(host) = peer.kind { Some(host) } else { None })
            .collect())
    }

    /// Checks that the predecessor has lost these members too, as of the last state.
    ///
    /// # Errors
    /// With the names of those that it still reaches.
    pub(crate) fn check_unreached(&self, silent: &[HostId]) -> Result<(), ApiError> {
        let is_missed = |it: &&SavedPeerState| {
            it.is_reached && silent.iter().any(|host| it.kind() == TunnelPeerKind::Member(*host))
        };
        let names: Vec<&str> = self.peers.iter().filter(is_missed).map(|it| it.name.as_str()).collect();
        if names.is_empty() {
            Ok(())
        } else {
            Err(unreached_members_error(format!("no handshake was answered by {}", first_names(names))))
        }
    }

    /// The members that the predecessor reached at the last state.
    pub(crate) fn reached(&self) -> Vec<HostId> {
        let reached = self.peers.iter().filter(|it| it.is_reached);
        reached.filter_map(|it| if let TunnelPeerKind::Member(host) = it.kind() { Some(host) } else { None }).collect()
    }

    /// Copies all flows.
    pub(crate) async fn copy_flows(&self, path: &Arc<PacketPath>) -> Result<usize, ApiError> {
        let path = Arc::clone(path);
        on_link(&self.link, move |link| {
            link.send(&HandOverMessage::AskFlows).and_then(|()| Ok(flows::receive(link, &path)?.refused))
        })
        .await
    }

    /// Catches up with the flows, has the predecessor stop, and calls `start_workers`. Returns the predecessor's last state.
    pub(crate) async fn switch(
        &mut self,
        (path, table): (&Arc<PacketPath>, &PeerTable),
        start_workers: impl FnOnce() + Send + 'static,
    ) -> Result<(TakeOver, Option<SavedDriver>), ApiError> {
        let own = |it: &SavedPeerState| Some((it.receiver, table.find_peer(&it.kind())?));
        let peers: HashMap<_, _> = self.peers.iter().filter_map(own).collect();
        self.sibling.set_peers(peers.iter().map(|(receiver, peer)| (*receiver, peer.index)).collect());
        path.shared.sibling.store(Some(Arc::clone(&self.sibling)));
        let (path, sibling) = (Arc::clone(path), Arc::clone(&self.sibling));
        on_link(&self.link, move |link| {
            for _ in 0..MAX_ROUNDS {
                link.send(&HandOverMessage::AskFlows)?;
                if flows::receive(link, &path)?.bytes <= SMALL_ROUND_BYTES {
                    break;
                }
            }
            let paused_at = Instant::now();
            link.send(&HandOverMessage::Switch)?;
            for (receiver, sequence) in flows::receive(link, &path)?.sequences {
                peers.get(&receiver).inspect(|peer| peer.state.lock().gre_sequence = sequence);
            }
            start_workers();
            let pause_us = paused_at.elapsed().as_micros() as u64;
            let (shared, workers) = (Arc::clone(&path.shared), path.workers.clone());
            let receiver = std::thread::Builder::new().name("take-over".into());
            receiver.spawn(move || receive_from_predecessor(&shared, &sibling, &workers)).map_err(HandOverError::Io)?;
            let took_over = TakeOver { pause_us, flows: path.conntrack.len() as u64, ..TakeOver::default() };
            match receive_state(link).and_then(|state| flows::receive(link, &path).map(|_| state)) {
                // It has died, and this daemon is all that the host has.
                Err(HandOverError::Closed) => Ok((took_over, None)),
                state => Ok((took_over, Some(state?))),
            }
        })
        .await
    }
}

fn receive_state(link: &HandOverLink) -> Result<SavedDriver, HandOverError> {
    match link.receive_message(STEP_WITHIN)? {
        HandOverMessage::State(state) => Ok(*state),
        _ => Err(HandOverError::unexpected_message()),
    }
}

/// The error of a successor that misses members.
pub(super) fn unreached_members_error(why: String) -> ApiError {
    let next =
        "try again, as those members may have failed just then; otherwise run `overlayctl config diff` and `doctor`";
    ApiError::new(Code::TakeOver, "the successor reaches fewer peers", why, next)
}

/// Runs blocking steps on a thread of their own.
async fn on_link<T: Send + 'static>(
    link: &Arc<HandOverLink>,
    steps: impl FnOnce(&HandOverLink) -> Result<T, HandOverError> + Send + 'static,
) -> Result<T, ApiError> {
    let link = Arc::clone(link);
    spawn_blocking(move || steps(&link))
        .await
        .map_err(|error| failure(ERROR_SUMMARY, error))?
        .map_err(|error| error.to_api(ERROR_SUMMARY))
}
