//! Runs the daemon as a member. Parts start in dependency order and stop in reverse.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::Duration;

use overlay_config::Config;
use overlay_control::ApiError;
use overlay_control::api::{MESH_NEEDED_FILE, PROXY_NEEDED_FILE, TakeOver};
use overlay_plumbing::PlumbingHandle;
use overlay_routing::gossip::PresenceReport;
use sd_notify::NotifyState;
use tokio::sync::watch;

use super::assembly::{AssembledMember, assemble_member, learned_file, stop_plumbing};
use super::ports::has_queue;
use super::tasks::RunningMember;
use super::threads::{PacketThreads, STOP_WITHIN};
use super::{NextState, ProcessState, hand_over, next_caller};
use crate::changes::director_handle::DirectorRequest;
use crate::driver::Driver;
use crate::kubernetes::TableFile;
use crate::process::errors::internal;
use crate::process::shutdown::ShutdownMode;
use crate::process::signals::{SignalAction, monotonic, notify};
use crate::state::fast_path;
use crate::storage::save_boot_epoch;
use crate::take_over::{HandOverClient, HandOverPlan, Probation, Successor};

/// If the whole service stops during probation, the predecessor commits within this time. It is then this daemon that announces the stop.
const COMMITTED_WITHIN: Duration = Duration::from_secs(2);

/// Runs this host as a member until it is told to stop, leaves, hands over, or a part of the daemon ends on its own.
///
/// # Errors
/// When an essential resource is missing; the host is as it was then.
pub(super) async fn serve(process: &mut ProcessState, config: Config) -> Result<NextState, ApiError> {
    let mut inherited_run = process.inherited_run.take();
    if let Err(refusal) = process.duplicates.check_start(&config, &process.store).await
        && inherited_run.is_none()
    {
        return Ok(yield_identity(process, refusal));
    }
    let AssembledMember { parts, shared_settings, mut driver, ports, threads, writers, plumbing_thread, left } =
        assemble_member(process, config, inherited_run.as_mut()).await?;
    let (threads, took_over) = match &mut inherited_run {
        Some(inherited_run) => hand_over::take(process, (&parts, &mut driver), inherited_run, (ports, threads)).await?,
        None => {
            // A successor that has failed may have left its program.
            let _ = ports.sockets.encapsulator.as_ref().map(|encapsulator| encapsulator.attach());
            let (threads, barrier) = PacketThreads::start(&parts, ports, threads)?;
            barrier.open();
            (threads, TakeOver::default())
        }
    };
    let probation = process.begin_probation(took_over)?;
    parts.packet_path.offloader.get().inspect(|fast_path| fast_path.begin());
    let first_version = writers.boot_epoch.as_ref().map(|epoch| epoch.value).filter(|_| inherited_run.is_some());
    let mut displaced = pin!(process.duplicates.displaced(Arc::clone(&parts.gossip_view), driver.boot_epoch()));
    let mut running = RunningMember::start(process, (Arc::clone(&parts), shared_settings), (driver, threads), writers);
    if inherited_run.is_none() {
        start_writers(process, &mut running).await;
    }
    let proof = async {
        let Some(probation) = probation else { return Ok(()) };
        let members = inherited_run.map_or_else(|| probation.reached.clone(), |inherited_run| inherited_run.reached());
        probation.reach(&members, &parts.peer_table, &parts.gossip_view).await?;
        probation.prove_member(parts.member_state.store.directory(), &parts.definitions);
        // If this fails, the next run's records are corrected when they come back from the members.
        let _ = first_version.map(|version| save_boot_epoch(&parts.settings.config.load().paths.state_dir, version));
        Ok(())
    };
    let mut end = tokio::select! {
        proven = proof => proven.err().map(StopReason::Failed),
        end = supervise(process, &running, left.clone()) => Some(end),
    };
    if end.is_none() && !running.has_writers() {
        start_writers(process, &mut running).await;
    }
    let end = loop {
        let next = match end.take() {
            Some(end) => end,
            None => tokio::select! {
                end = supervise(process, &running, left.clone()) => end,
                presence = &mut displaced => StopReason::Displaced(presence),
            },
        };
        let StopReason::TakeOverRequested(caller) = next else { break next };
        let Some(successor) = Successor::greet(caller, &process.upgrades, &process.events).await else { continue };
        let successor = Box::new(successor);
        let has_device = has_queue(&parts.settings.config.load().overlay.interface, &process.descriptors);
        match successor.plan(&running.shared_settings) {
            Err(refusal) => successor.terminate(&refusal).await,
            Ok(HandOverPlan::StopFirst(why)) => break StopReason::Replaced(successor, why),
            Ok(_) if !has_device => {
                break StopReason::Replaced(successor, "the TUN device was recreated in the meantime".to_owned());
            }
            Ok(HandOverPlan::SideBySide(version)) => {
                match hand_over::hand_over_running(process, running, (*successor, version)).await {
                    Ok(next) => {
                        process.text.clone_from(&parts.settings.file_text.lock());
                        return Ok(next);
                    }
                    Err(resumed) => running = *resumed,
                }
            }
        }
    };
    if let (StopReason::Signal, Some(probation)) = (&end, process.on_probation()) {
        let _ = tokio::time::timeout(COMMITTED_WITHIN, probation.committed()).await;
    }
    let reached = hand_over::reachable_members(&parts);
    stop(process, running, plumbing_thread, &end).await;
    process.text.clone_from(&parts.settings.file_text.lock());
    Ok(match end {
        StopReason::Signal | StopReason::TakeOverRequested(_) => NextState::Stop,
        StopReason::Left => NextState::Standby(None),
        StopReason::Displaced(presence) => match process.duplicates.reclaim(presence) {
            Ok(()) => NextState::TakeBack,
            Err(refusal) => yield_identity(process, refusal),
        },
        StopReason::Failed(error) => NextState::Failed(error),
        StopReason::Replaced(successor, why) => {
            // The parts hold the device and the ports, which the successor is about to open.
            drop(parts);
            hand_over::hand_over_stopped(process, *successor, why, reached).await
        }
    })
}

fn yield_identity(process: &ProcessState, refusal: ApiError) -> NextState {
    process.events.warn("identity-cloned", None, format!("{}; {}", refusal.what, refusal.next));
    NextState::Standby(Some(refusal))
}

async fn start_writers(process: &ProcessState, running: &mut RunningMember) {
    running.start_writers(process).await;
    fail_closed_after_commit(running.parts.plumbing.clone(), process.probation.clone());
    process.duplicates.note_started();
    crate::process::last_good::save(&running.parts.settings.file_text.lock());
    running.parts.events.info("started", None, format!("overlayd {} is up", crate::process::release::software()));
    notify(&[NotifyState::Ready]);
}

/// Lets the plumbing drop unmarked packets once no predecessor can take the host back, since that may set no marks.
fn fail_closed_after_commit(plumbing: PlumbingHandle, probation: Option<Arc<Probation>>) {
    tokio::spawn(async move {
        if let Some(probation) = probation {
            probation.committed().await;
        }
        let allowed = plumbing.change(async |plumber| {
            plumber.allow_failing_closed();
            Ok(())
        });
        // It fails only if the daemon is stopping.
        let _ = allowed.await;
    });
}

/// Stops the tasks, then the packet path. The plumbing is removed only if this host leaves the cluster.
async fn stop(process: &ProcessState, running: RunningMember, plumbing_thread: JoinHandle<()>, end: &StopReason) {
    let (parts, has_left, had_writers) =
        (Arc::clone(&running.parts), matches!(end, StopReason::Left), running.has_writers());
    let leaves = has_left && !parts.member_state.store.keeps_plumbing();
    parts.events.info("stopping", None, end.reason());
    if matches!(end, StopReason::Signal | StopReason::Failed(_)) {
        notify(&[NotifyState::Stopping]);
    }
    let how = if matches!(end, StopReason::Replaced(..) | StopReason::Displaced(_)) {
        ShutdownMode::Graceful
    } else {
        ShutdownMode::Immediate
    };
    // The predecessor of a daemon on probation takes the host back.
    let announce_stop = |driver: Driver| {
        if process.on_probation().is_some() && !has_left { drop(driver.stop_silently()) } else { driver.leave() }
    };
    let threads = running.stop(how, announce_stop).await;
    process.descriptors.close_members();
    // Containers outlive the daemon: tables, links and routes stay, and the next start finds everything in place.
    parts.packet_path.workers.stop(leaves);
    threads.finish(&parts.packet_path).await;
    if had_writers {
        learned_file(&parts).finish(&parts.packet_path, &parts.events).await;
    }
    if has_left {
        parts.definitions.erase().await;
        parts.service_state.registry.erase_removals();
        parts.sites.erase();
        parts.policy_state.names.erase();
        parts.mesh.erase();
        for file in [crate::flow_watch::RECORDING_FILE, crate::flow_watch::SHADOW_FILE] {
            let _ = parts.member_state.store.directory().remove(file);
        }
        for name in [PROXY_NEEDED_FILE, MESH_NEEDED_FILE] {
            let _ = std::fs::remove_file(parts.settings.config.load().paths.socket.with_file_name(name));
        }
        fast_path::remove(&parts.settings.config.load().overlay.interface);
    }
    if leaves {
        learned_file(&parts).remove();
        // A file that stays does no harm: it names the identity that wrote it.
        let _ = TableFile::new(parts.member_state.store.directory(), parts.host_info.id).remove();
        stop_plumbing(&parts.plumbing).await;
        let _ = tokio::task::spawn_blocking(move || plumbing_thread.join()).await;
    } else if how == ShutdownMode::Graceful {
        // A held thread ends without removing anything.
        let _ = parts.plumbing.hold().await;
        let _ = parts.plumbing.stop().await;
    } else if tokio::time::timeout(STOP_WITHIN, parts.plumbing.flush()).await.is_err() {
        tracing::info!("the host plumbing was busy at shutdown; it resumes at the next start");
    }
}

/// The reason for no longer running as a member.
#[derive(Debug)]
enum StopReason {
    /// A signal asked for it.
    Signal,
    /// This host left the cluster.
    Left,
    /// A part of the daemon ended on its own, or the daemon failed its probation.
    Failed(ApiError),
    /// Members follow a newer run of this identity.
    Displaced(PresenceReport),
    /// A process wants to take over.
    TakeOverRequested(HandOverClient),
    /// A successor needs this daemon to stop first, for this reason.
    Replaced(Box<Successor>, String),
}

impl StopReason {
    fn reason(&self) -> &str {
        match self {
            Self::Signal => "asked to stop",
            Self::Left => "this host leaves the cluster",
            Self::Failed(error) => &error.why,
            Self::Displaced(_) => "members follow a newer run of this identity, from a copy of this host",
            Self::TakeOverRequested(_) | Self::Replaced(..) => "a successor takes over",
        }
    }
}

/// How often the workers are asked whether they respond. Each check wakes all of them.
fn watchdog_interval() -> Duration {
    let timeout = std::env::var("WATCHDOG_USEC").ok().and_then(|it| it.parse().ok()).map(Duration::from_micros);
    timeout.map_or(Duration::MAX, |timeout| timeout / 6).min(Duration::from_secs(5))
}

/// Waits for a signal to stop, for a successor, for this host to leave, or for a part to end on its own. Feeds the watchdog.
async fn supervise(process: &mut ProcessState, running: &RunningMember, mut left: watch::Receiver<bool>) -> StopReason {
    let (parts, mut check) = (&*running.parts, crate::process::clock::ticker(Duration::from_secs(1)));
    let (mut ask_at, ask_every) = (tokio::time::Instant::now(), watchdog_interval());
    let mut firewall = parts.plumbing.firewall_changes();
    if running.must_stop {
        return StopReason::Signal;
    }
    loop {
        tokio::select! {
            asked = process.signals.next() => match asked {
                SignalAction::Stop => return StopReason::Signal,
                SignalAction::Reload => {
                    notify(&[NotifyState::Reloading, monotonic()]);
                    // The outcome is recorded as an event by the director.
                    let _ = parts.director.call(DirectorRequest::Reload).await;
                    notify(&[NotifyState::Ready]);
                }
            },
            // The caller is heard elsewhere, because this future may be dropped.
            caller = next_caller(&process.hand_over_listener, process.probation.as_deref()), if running.has_writers() => {
                return StopReason::TakeOverRequested(caller);
            }
            // The sender lives in the parts, which outlive this.
            Ok(_) = left.wait_for(|left| *left) => return StopReason::Left,
            Ok(()) = firewall.changed() => {
                parts.packet_path.offloader.get().inspect(|fast_path| fast_path.handle_firewall_change());
            }
            now = check.tick() => {
                if let Some(cause) = running.threads.failure() {
                    return StopReason::Failed(internal("a part of the daemon ended on its own", cause));
                }
                if now < ask_at && process.probation.as_ref().is_none_or(|probation| probation.is_committed()) {
                    continue;
                }
                ask_at = now + ask_every;

                // The watchdog is fed only while every loop responds.
                let responds = parts.packet_path.workers.report().await.is_some();
                process.probation.iter().for_each(|probation| probation.is_stuck.store(!responds, Relaxed));
                if responds {
                    notify(&[NotifyState::Watchdog]);
                }
            }
        }
    }
}
