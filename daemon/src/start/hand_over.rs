//! The start's part in a take-over: getting the host from another daemon, and giving a running member to a successor.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use overlay_config::{Config, durable};
use overlay_control::api::TakeOver;
use overlay_control::{ApiError, Code};
use overlay_director::ClusterView;
use overlay_forwarder::peers::TunnelPeerKind;
use overlay_forwarder::probe::DataPathState;
use overlay_forwarder::shared::HandshakeMessage;
use overlay_routing::gossip::IndirectPath;
use overlay_wire::HostId;

use super::ports::PacketPorts;
use super::tasks::RunningMember;
use super::threads::{PacketThreads, ThreadInputs};
use super::{AfterHandOver, LaunchMode, NextState, ProcessState, locks};
use crate::driver::Driver;
use crate::process::descriptors::DescriptorStore;
use crate::process::shutdown::ShutdownMode;
use crate::process::upgrades::failure;
use crate::requests::MemberParts;
use crate::take_over::{
    HandOverSource, InheritedRun, Predecessor, ProbationOutcome, ReceivedOffer, RunConstants, Successor, check_members,
};

/// How long a predecessor waits for a moment without requests. After that, those under way are finished and new ones wait.
const IDLE_WAIT: Duration = Duration::from_secs(3);

/// Gets the locks, from a predecessor if there is one. Returns its offer, and leaves a handle to it in `failure_reporter`.
///
/// # Errors
/// When another daemon keeps the host.
pub(super) async fn acquire_locks(
    config: &Config,
    (arrival, after_hand_over): (LaunchMode, AfterHandOver),
    descriptors: &DescriptorStore,
    failure_reporter: &mut Option<Predecessor>,
) -> Result<Option<ReceivedOffer>, ApiError> {
    let (runtime_dir, state_dir) = (&config.paths.runtime_dir, &config.paths.state_dir);
    locks::directory(runtime_dir)?;
    locks::directory(state_dir)?;
    let paths = [runtime_dir.join(format!("{}.lock", config.overlay.interface)), state_dir.join("overlayd.lock")];
    let find = || if arrival == LaunchMode::TakeOver { Predecessor::find(&config.paths.socket) } else { Ok(None) };
    let (mut found, mut has_waited) = (find()?, false);
    loop {
        if let Some(predecessor) = found {
            *failure_reporter = Some(predecessor.failure_reporter());
            durable::forbid_writes();
            let offered = predecessor.ask(config, descriptors).await?;
            return locks::lock(paths, descriptors).await.map(|()| Some(offered));
        }
        let Err(error) = locks::lock(paths.clone(), descriptors).await else {
            durable::allow_writes();
            return Ok(None);
        };
        // The daemon that holds the locks may have been starting.
        found = find()?;
        match (error.code == Code::AlreadyRunning.name(), arrival, after_hand_over) {
            (true, ..) if found.is_some() => {}
            (true, LaunchMode::TakeOver, AfterHandOver::Exit) => {
                let why = "it offers no hand-over beside this control socket";
                return Err(ApiError { why: why.to_owned(), next: "stop it first".to_owned(), ..error });
            }
            (true, _, AfterHandOver::Linger) if !std::mem::replace(&mut has_waited, true) => {
                tracing::info!("{}; this daemon starts when that has stopped", error.what);
            }
            (true, _, AfterHandOver::Linger) => {}
            _ => return Err(error),
        }
    }
}

/// Takes the packets over from a predecessor whose first state the driver has. Returns the running threads.
///
/// # Errors
/// When the predecessor fails, a member does not answer, or this daemon is told to stop.
pub(super) async fn take(
    process: &mut ProcessState,
    (parts, driver): (&MemberParts, &mut Driver),
    inherited_run: &mut InheritedRun,
    (mut ports, inputs): (PacketPorts, ThreadInputs),
) -> Result<(PacketThreads, TakeOver), ApiError> {
    let view_before = parts.gossip_view.view.load_full();
    let mut silent = inherited_run.make_sessions(&parts.peer_table, ports.sockets.first()).await?;
    let refused = inherited_run.copy_flows(&parts.packet_path).await?;
    if refused > 0 {
        let why = format!("{refused} flows do not fit in the new tables; raise limits.conntrack_entries");
        parts.events.warn("flows-not-restored", None, why);
    }
    driver.load(inherited_run.state().await?);
    let view = parts.gossip_view.view.load_full();
    check_members(&view.members, &inherited_run.reached())?;
    // Handshakes that went to an outdated key or relay say nothing about this daemon. The probation still tests those members.
    silent.retain(|member| handshake_path_to(*member, &view_before) == handshake_path_to(*member, &view));
    inherited_run.check_unreached(&silent)?;
    if process.signals.stop().now_or_never().is_some() {
        return Err(failure("the successor was told to stop", "a signal came before the switch"));
    }
    // New queues and sockets get packets at once, so they are opened last.
    ports.grow(&parts.settings.config.load(), inputs.worker_inboxes.len(), &process.descriptors)?;
    let encapsulator = ports.sockets.encapsulator.clone();
    let (threads, barrier) = PacketThreads::start(parts, ports, inputs)?;
    let (took_over, last) =
        inherited_run.switch((&parts.packet_path, &parts.peer_table), move || barrier.open()).await?;
    let _ = parts.packet_path.shared.handshakes.try_send(HandshakeMessage::Confirm);
    tracing::info!(
        pause_us = took_over.pause_us,
        flows = took_over.flows,
        "this daemon carries the packets from now on"
    );
    last.into_iter().for_each(|state| driver.load(state));
    if let Some(Err(error)) = encapsulator.map(|encapsulator| encapsulator.attach()) {
        tracing::warn!(cause = %error, "the predecessor's program goes on encapsulating");
    }
    Ok((threads, took_over))
}

/// The state that a handshake with a member depends on.
#[derive(PartialEq, Eq)]
struct HandshakePath {
    boot_epoch: Option<u64>,
    indirect_path: Option<IndirectPath>,
    relay_boot_epoch: Option<u64>,
}

fn handshake_path_to(host: HostId, view: &ClusterView) -> HandshakePath {
    let member = |host: HostId| view.members.iter().find(|member| member.host == host);
    let boot_epoch = |host: HostId| Some(member(host)?.host_record.as_ref()?.boot_epoch);

    let indirect_path = member(host).and_then(|member| member.bypass);
    let relay_boot_epoch = if let Some(IndirectPath::Relay(relay)) = indirect_path { boot_epoch(relay) } else { None };
    HandshakePath { boot_epoch: boot_epoch(host), indirect_path, relay_boot_epoch }
}

/// The members that data probes come back from.
pub(super) fn reachable_members(parts: &MemberParts) -> Vec<HostId> {
    let peers = parts.peer_table.all_peers().into_iter().filter(|peer| peer.probes.lock().state() == DataPathState::Up);
    peers.filter_map(|peer| if let TunnelPeerKind::Member(host) = peer.kind { Some(host) } else { None }).collect()
}

/// Gives a running member to a successor. Returns the member if the successor has failed before the switch.
pub(super) async fn hand_over_running(
    process: &mut ProcessState,
    mut running: RunningMember,
    (mut successor, version): (Successor, u16),
) -> Result<NextState, Box<RunningMember>> {
    let _ = tokio::time::timeout(IDLE_WAIT, process.server.wait_until_idle()).await;
    let (parts, path) = (Arc::clone(&running.parts), Arc::clone(&running.parts.packet_path));
    running.stop_writers(ShutdownMode::Graceful).await;
    running.threads.stop_saving().await;
    // A plumbing thread that has ended changes nothing either.
    let _ = parts.plumbing.hold().await;
    durable::forbid_writes();
    path.offloader.get().inspect(|fast_path| fast_path.hold());
    let run = RunConstants {
        wireguard_secret: parts.host_info.keys.secret().into(),
        translator_seed: path.shared.translator.seed(),
        age: Duration::from_millis(path.shared.translator.now_ms(Instant::now())),
        probe_id: path.shared.probe_id,
        workers: running.shared_settings.workers,
        edge_addresses: parts.plumbing.edge_rules().borrow().addresses.clone(),
    };
    let source = HandOverSource { packet_path: Arc::clone(&path), director: Arc::clone(&parts.director) };
    let sockets = (&*process.descriptors, &*process.server);
    let (take_back_state, served) =
        successor.serve((version, run, reachable_members(&parts)), source, sockets, &mut process.signals).await;
    let end_sibling = || path.shared.sibling.swap(None).inspect(|sibling| sibling.close());
    let Some(take_back_state) = take_back_state else {
        successor.terminate(&served.err().unwrap_or_else(|| failure("the hand-over failed", "it ended early"))).await;
        end_sibling();
        durable::allow_writes();
        path.offloader.get().inspect(|fast_path| fast_path.resume());
        // The successor's handshakes have used up capacity at the peers, and changed whose turn it is to renew a session.
        let _ = path.shared.handshakes.try_send(HandshakeMessage::RenewAll);
        running.must_stop = successor.must_stop;
        running.start_writers(process).await;
        return Err(Box::new(running));
    };
    process.descriptors.share_files();
    process.server.idle.lock().clear();
    let mut retired = running.retire().await;
    let outcome = match served {
        Ok(()) => successor.watch(&mut process.signals, || retired.stop_answering()).await,
        Err(error) => successor.take_back(&error).await,
    };
    end_sibling();
    retired.end(outcome).await;
    process.take_back_state = take_back_state;
    Ok(after(outcome, &successor))
}

/// Lets a successor replace a daemon that has stopped everything, for this reason.
pub(super) async fn hand_over_stopped(
    process: &mut ProcessState,
    mut successor: Successor,
    why: String,
    reachable_members: Vec<HostId>,
) -> NextState {
    process.events.info("take-over", None, format!("this daemon stops before its successor starts: {why}"));
    let outcome = successor
        .replace_stopped(why, reachable_members, (&process.descriptors, &process.server), &mut process.signals)
        .await;
    after(outcome, &successor)
}

fn after(outcome: ProbationOutcome, successor: &Successor) -> NextState {
    match outcome {
        _ if successor.must_stop => NextState::Stop,
        ProbationOutcome::Committed => NextState::HandedOver,
        ProbationOutcome::TakenBack => NextState::TakeBack,
    }
}
