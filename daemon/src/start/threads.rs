//! The threads of the packet path: the workers, and one each for handshakes, for the fast path and for saving flows.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use overlay_control::ApiError;
use overlay_dataplane::{Engine, SavedWhile};
use overlay_forwarder::handshake::HandshakeThread;
use overlay_forwarder::shared::{HandshakeMessage, WorkerCommand};
use overlay_forwarder::wireguard::WireguardKeyPair;
use overlay_forwarder::worker::{ReceiveProgress, Worker, WorkerParts};

use super::ports::PacketPorts;
use crate::process::errors::internal;
use crate::requests::MemberParts;
use crate::state::packet_path::PacketPath;
use crate::storage::flows::{FlowSaver, FlowStore, SaverParts};

/// How long stopping waits for the handshake thread to accept the message, and for the plumbing to settle.
pub(super) const STOP_WITHIN: Duration = Duration::from_secs(1);

/// A worker's end of its channel: the commands, and the descriptor that is readable while one waits.
pub(super) type WorkerInbox = (Receiver<WorkerCommand>, OwnedFd);

/// The resources that move into the threads.
pub(super) struct ThreadInputs {
    /// One inbox per worker.
    pub(super) worker_inboxes: Vec<WorkerInbox>,
    pub(super) keys: WireguardKeyPair,
    pub(super) handshake_messages: Receiver<HandshakeMessage>,
}

/// The running threads.
pub(super) struct PacketThreads {
    workers: Vec<JoinHandle<()>>,
    handshakes: JoinHandle<()>,
    offload: Option<JoinHandle<()>>,
    saver: Option<FlowSaver>,
}

/// Holds the workers and the handshake thread back. They end if it is dropped unopened.
pub(super) struct StartBarrier(Sender<()>, usize);

impl StartBarrier {
    pub(super) fn open(self) {
        // A thread that has ended is reported as such.
        (0..self.1).for_each(|_| _ = self.0.send(()));
    }
}

impl PacketThreads {
    /// Starts the workers, and the threads for handshakes and the fast path. No packet is read before the barrier opens.
    pub(super) fn start(
        parts: &MemberParts,
        ports: PacketPorts,
        inputs: ThreadInputs,
    ) -> Result<(Self, StartBarrier), ApiError> {
        let (PacketPorts { device, queues, sockets, .. }, ThreadInputs { worker_inboxes, keys, handshake_messages }) =
            (ports, inputs);
        let (open, opened) = crossbeam_channel::unbounded();
        let barrier = StartBarrier(open, queues.len() + 1);
        let PacketPath { shared, conntrack, .. } = &*parts.packet_path;
        let mut workers = Vec::new();
        let progress = ReceiveProgress::of_workers((0..queues.len()).map(|index| sockets.receive(index).udp));
        for (index, ((queue, progress), (commands, wake))) in
            queues.into_iter().zip(progress).zip(worker_inboxes).enumerate()
        {
            let worker = WorkerParts {
                device: device.clone(),
                queue,
                engine: Engine::for_worker(conntrack, shared.start),
                commands,
                wake,
                receive: sockets.receive(index),
                send: sockets.send(index),
                listen_port: parts.settings.config.load().overlay.listen_port,
            };
            let thread = std::thread::Builder::new().name(format!("worker-{index}"));
            let (worker, opened) = (Worker::new(Arc::clone(shared), worker), opened.clone());
            let thread =
                worker.and_then(|worker| thread.spawn(move || worker.with_progress(progress).run_after(&opened)));
            workers.push(thread.map_err(|error| internal("a worker thread cannot start", error))?);
        }

        let thread = HandshakeThread::new(Arc::clone(shared), keys, handshake_messages, sockets.first())
            .with_device_keys(parts.host_info.device_keys.clone())
            .with_workers(workers.len());
        let handshakes = std::thread::Builder::new()
            .name("handshakes".into())
            .spawn(move || opened.recv().map_or((), |()| thread.run()));
        let handshakes = handshakes.map_err(|error| internal("the handshake thread cannot start", error))?;

        let thread = std::thread::Builder::new().name("offload".into());
        let offload = parts.packet_path.offloader.get().cloned().map(|fast_path| thread.spawn(move || fast_path.run()));
        let offload = offload.transpose().map_err(|error| internal("the fast path's thread cannot start", error))?;
        Ok((Self { workers, handshakes, offload, saver: None }, barrier))
    }

    /// Starts the thread that saves flows.
    pub(super) fn start_saving(&mut self, parts: &MemberParts) {
        let saver = FlowSaver::start(SaverParts {
            store: flow_store(parts),
            state_dir: parts.settings.config.load().paths.state_dir.clone(),
            table: Arc::clone(&parts.packet_path.conntrack),
            metrics: Arc::clone(&parts.flow_saves),
            events: parts.events.clone(),
            problem_table: Arc::clone(&parts.problem_table),
        });
        let failed =
            |error: &_| parts.events.warn("flows-not-saved", None, format!("their thread cannot start: {error}"));
        self.saver = saver.inspect_err(failed).ok();
    }

    /// Saves the flows once more while packets pass, and ends that thread.
    pub(super) async fn stop_saving(&mut self) {
        if let Some(saver) = self.saver.take() {
            let _ = tokio::task::spawn_blocking(move || saver.finish(SavedWhile::Running)).await;
        }
    }

    /// Says which thread has ended on its own, if one that packets depend on has.
    pub(super) fn failure(&self) -> Option<&'static str> {
        if self.workers.iter().any(JoinHandle::is_finished) {
            return Some("a worker thread ended");
        }
        if self.offload.as_ref().is_some_and(JoinHandle::is_finished) {
            return Some("the fast path's thread ended");
        }
        self.handshakes.is_finished().then_some("the handshake thread ended")
    }

    /// Waits for the workers, which the caller has asked to stop, saves the flows one last time, and stops the handshake
    /// thread.
    pub(super) async fn finish(self, packet_path: &PacketPath) {
        let Self { workers, handshakes, offload, saver } = self;
        packet_path.offloader.get().inspect(|fast_path| fast_path.stop());
        let ending = move || {
            let _ = offload.map(JoinHandle::join);
            let ended: Vec<_> = workers.into_iter().map(JoinHandle::join).collect();
            let saved = if ended.iter().all(Result::is_ok) { SavedWhile::Stopped } else { SavedWhile::Running };
            saver.into_iter().for_each(|saver| saver.finish(saved));
        };
        let _ = tokio::task::spawn_blocking(ending).await;
        // The port must be free for what comes next. The thread drains its queue all the time, so there is space.
        if packet_path.shared.handshakes.send_timeout(HandshakeMessage::Stop, STOP_WITHIN).is_ok() {
            let _ = tokio::task::spawn_blocking(move || handshakes.join()).await;
        }
    }
}

/// The file of this host's flows.
pub(super) fn flow_store(parts: &MemberParts) -> FlowStore {
    let state_dir = &parts.settings.config.load().paths.state_dir;
    FlowStore::new(state_dir, parts.host_info.id, overlay_forwarder::device::own_uid())
}
