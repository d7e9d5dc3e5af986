//! The successor's probation: it shows that it lives and reaches the members, until its predecessor commits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use overlay_config::durable;
use overlay_control::api::TakeOver;
use overlay_control::{ApiError, first_names};
use overlay_director::PeerTable;
use overlay_forwarder::probe::DataPathState;
use overlay_routing::gossip::{DownReason, MemberState, MemberView};
use overlay_wire::HostId;
use tokio::sync::watch;

use super::link::{HandOverError, HandOverLink};
use super::message::HandOverMessage;
use super::successor::{ReceivedOffer, check_members, unreached_members_error};
use crate::process::descriptors::DescriptorStore;
use crate::process::signals::IS_MAIN_PROCESS;
use crate::process::upgrades::{Upgrades, failure};
use crate::state::definitions::DefinitionState;
use crate::state::gossip_view::GossipView;
use crate::storage::StateDir;

/// How long a predecessor watches its successor.
pub(super) const PROBATION: Duration = Duration::from_secs(10);
/// How long a successor may take to reach the members: one that has its sessions, and one that has started afresh.
const PROVEN_WITHIN: Duration = Duration::from_secs(5);
pub(super) const PROVEN_WITHIN_AFTER_RESTART: Duration = Duration::from_secs(15);
const ALIVE_EVERY: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The state of a daemon that has a predecessor.
#[derive(Debug)]
pub(crate) struct Probation {
    link: Arc<HandOverLink>,
    /// The predecessor's release, and why it stopped first, if it did.
    software: String,
    stopped_because: Option<String>,
    /// The members that it reached when it made its offer.
    pub(crate) reached: Vec<HostId>,
    /// Whether it could not read the state files that this release writes.
    has_newer_formats: bool,
    is_committed: watch::Sender<bool>,
    /// Whether a thread that carries packets has failed to respond.
    pub(crate) is_stuck: AtomicBool,
}

impl Probation {
    /// Prepares the probation. This daemon may write from now on if its predecessor has stopped and can read what it writes.
    pub(crate) fn new(offered: ReceivedOffer) -> Arc<Self> {
        let ReceivedOffer { predecessor, software, state_formats, reached, stopped_because, .. } = offered;
        IS_MAIN_PROCESS.store(!predecessor.is_parent, Relaxed);
        let has_newer_formats = state_formats < crate::storage::STATE_FORMATS;
        if stopped_because.is_some() && !has_newer_formats {
            durable::allow_writes();
        }
        let (link, is_committed, is_stuck) = (predecessor.link, watch::Sender::new(false), AtomicBool::new(false));
        Arc::new(Self { link, software, stopped_because, reached, has_newer_formats, is_committed, is_stuck })
    }

    /// Says that this daemon runs, and goes on saying so. The process ends at once if the predecessor takes the host back.
    ///
    /// # Errors
    /// When no thread is left.
    pub(crate) fn begin(
        self: &Arc<Self>,
        took_over: TakeOver,
        upgrades: &Arc<Upgrades>,
        descriptors: &Arc<DescriptorStore>,
    ) -> Result<(), ApiError> {
        upgrades.begin_probation(TakeOver {
            from: self.software.clone(),
            restarted_because: self.stopped_because.clone(),
            ..took_over
        });
        let (probation, upgrades, descriptors) = (Arc::clone(self), Arc::clone(upgrades), Arc::clone(descriptors));
        // On a thread of its own, so that a daemon whose main thread hangs lets go of the host too.
        let await_verdict = move || {
            loop {
                match probation.link.receive_message(PROBATION) {
                    Err(HandOverError::Silent(_)) => {}
                    // A predecessor that has died cannot take the host back.
                    Ok(HandOverMessage::Commit) | Err(HandOverError::Closed) => break,
                    other => {
                        let error = other
                            .err()
                            .unwrap_or_else(HandOverError::unexpected_message)
                            .to_api("the take-over was aborted");
                        eprintln!("{error}");
                        std::process::exit(error.exit().into());
                    }
                }
            }
            IS_MAIN_PROCESS.store(true, Relaxed);
            durable::allow_writes();
            descriptors.own_files();
            upgrades.commit();
            probation.is_committed.send_replace(true);
        };
        let thread = std::thread::Builder::new().name("trial".into());
        thread.spawn(await_verdict).map_err(|error| failure("the successor's probation cannot begin", error))?;
        let probation = Arc::clone(self);
        tokio::spawn(async move {
            while !probation.is_committed()
                && (probation.is_stuck.load(Relaxed) || probation.link.send(&HandOverMessage::Alive).is_ok())
            {
                tokio::time::sleep(ALIVE_EVERY).await;
            }
        });
        Ok(())
    }

    pub(crate) fn is_committed(&self) -> bool {
        *self.is_committed.borrow()
    }

    pub(crate) async fn committed(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.is_committed.subscribe().wait_for(|is_committed| *is_committed).await;
    }

    /// Waits until data probes come back from these members, or the probation is over.
    ///
    /// # Errors
    /// With the names of those that stay silent although they are not gone.
    pub(crate) async fn reach(&self, members: &[HostId], peers: &PeerTable, view: &GossipView) -> Result<(), ApiError> {
        let within = if self.stopped_because.is_some() { PROVEN_WITHIN_AFTER_RESTART } else { PROVEN_WITHIN };
        let deadline = Instant::now() + within;
        loop {
            let view = view.view.load_full();
            check_members(&view.members, members)?;
            // A verdict of "down" has had other members' probes behind it only if some are up.
            let has_witnesses = view.members.iter().any(|member| member.state == MemberState::Up);
            let is_missed = |member: &&MemberView| {
                let is_gone = member.state == MemberState::Down
                    && (has_witnesses || member.down_reason == Some(DownReason::Left));
                let answers =
                    peers.member(member.host).is_some_and(|peer| peer.probes.lock().state() == DataPathState::Up);
                !answers && !is_gone && members.contains(&member.host)
            };
            let missed: Vec<&str> = view.members.iter().filter(is_missed).map(|member| member.name.as_str()).collect();
            if missed.is_empty() || self.is_committed() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let why = format!("no packet came back from {} within {} s", first_names(missed), within.as_secs());
                return Err(unreached_members_error(why));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Tells the predecessor that all members are reached, and allows writes. The migrated files are held until the commit, because
    /// a predecessor that takes the host back could not read them.
    pub(crate) fn prove_member(self: &Arc<Self>, directory: &Arc<StateDir>, definitions: &Arc<DefinitionState>) {
        if self.has_newer_formats {
            directory.hold_staged();
            let (probation, directory, definitions) =
                (Arc::clone(self), Arc::clone(directory), Arc::clone(definitions));
            tokio::spawn(async move {
                probation.committed().await;
                directory.release_staged();
                definitions.wake_saver();
            });
        }
        self.send_proof();
        durable::allow_writes();
    }

    /// The same in standby. With newer formats it allows no write before the commit, because a join would create such files.
    pub(crate) async fn prove_standby(&self) {
        self.send_proof();
        if self.has_newer_formats {
            self.committed().await;
        }
        durable::allow_writes();
    }

    fn send_proof(&self) {
        // If the predecessor is gone, the probation's thread commits.
        let _ = self.link.send(&HandOverMessage::Proven);
    }
}
