//! The control side's interface to the workers.

#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Receiver;
use overlay_wire::PeerIndex;

use crate::shared::{WorkerCommand, WorkerReport};

/// How long the workers may take to report their counters.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// All workers of the daemon.
#[derive(Clone, Debug)]
pub struct WorkerPool(Arc<[WorkerHandle]>);

impl WorkerPool {
    /// The workers in the order of their queues.
    #[must_use]
    pub fn new(workers: Vec<WorkerHandle>) -> Self {
        Self(workers.into())
    }

    /// How many there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Gives the first worker a command; false when its queue is full or it has ended.
    pub(crate) fn send_to_first(&self, command: WorkerCommand) -> bool {
        self.0.first().is_some_and(|worker| worker.send(command))
    }

    /// Stops all workers for a successor, and waits until they have decided their last packets. Returns whether all did so in time.
    #[must_use]
    pub fn hand_over(&self, timeout: Duration) -> bool {
        let (done, finished) = crossbeam_channel::bounded(self.0.len());
        let asked = self.0.iter().filter(|worker| worker.send(WorkerCommand::HandOver(done.clone()))).count();
        asked == self.0.len() && (0..asked).all(|_| finished.recv_timeout(timeout).is_ok())
    }

    /// Has the first worker treat this packet as if read from the device; false when its queue is full or it has ended.
    pub fn inject(&self, packet: Vec<u8>) -> bool {
        self.send_to_first(WorkerCommand::Inject(packet))
    }

    /// Has the first worker write packets to the device, past the filter; false when its queue is full or it has ended.
    pub fn deliver(&self, packets: Vec<Vec<u8>>) -> bool {
        self.send_to_first(WorkerCommand::Deliver(packets))
    }

    /// Has the first worker send padded probes, each inner list as one run; false when its queue is full or it has ended.
    pub fn probe(&self, peer: PeerIndex, runs: Vec<Vec<Vec<u8>>>) -> bool {
        self.send_to_first(WorkerCommand::Probe(peer, runs))
    }

    /// Wakes all workers after the tables or services changed, so that they decide pending packets again.
    pub fn notify_tables_changed(&self) {
        self.0.iter().for_each(|worker| _ = worker.send(WorkerCommand::TablesChanged));
    }

    /// Stops all workers; set `remove_device` to remove the device with the daemon.
    pub fn stop(&self, remove_device: bool) {
        self.0.iter().for_each(|worker| _ = worker.send(WorkerCommand::Stop { remove_device }));
    }

    /// The sum of all workers' counters; `None` if one does not answer within a second.
    pub async fn report(&self) -> Option<WorkerReport> {
        let ask = |worker: &WorkerHandle| {
            let (answer, answered) = tokio::sync::oneshot::channel();
            worker.send(WorkerCommand::Counters(answer)).then_some(answered)
        };
        let answers = self.0.iter().map(ask).collect::<Option<Vec<_>>>()?;
        let gather = async {
            let mut sum = WorkerReport::default();
            for answer in answers {
                sum.merge(&answer.await.ok()?);
            }
            Some(sum)
        };
        tokio::time::timeout(ANSWER_WITHIN, gather).await.ok()?
    }
}

/// The control side's handle to a worker's command queue.
#[derive(Clone, Debug)]
pub struct WorkerHandle {
    commands: crossbeam_channel::Sender<WorkerCommand>,
    wake: Arc<OwnedFd>,
}

impl WorkerHandle {
    /// A bounded command queue with its wake-up descriptor.
    ///
    /// # Errors
    /// When no descriptor is left.
    pub fn channel() -> std::io::Result<(Self, Receiver<WorkerCommand>, OwnedFd)> {
        use std::os::fd::FromRawFd;
        let (commands, receiver) = crossbeam_channel::bounded(4096);
        // SAFETY: eventfd takes its arguments by value; the new descriptor is owned by nothing else.
        let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        if fd < 0 {
            return Err(std::io::Error::last_os_error());
        }
        // SAFETY: as above.
        let wake = unsafe { OwnedFd::from_raw_fd(fd) };
        let theirs = wake.try_clone()?;
        Ok((Self { commands, wake: Arc::new(wake) }, receiver, theirs))
    }

    /// Queues a command and wakes the worker; false when the queue is full or the worker has ended.
    pub fn send(&self, command: WorkerCommand) -> bool {
        let sent = self.commands.try_send(command).is_ok();
        let one = 1u64.to_ne_bytes();
        // SAFETY: an eventfd write reads eight bytes.
        unsafe { libc::write(self.wake.as_raw_fd(), one.as_ptr().cast(), one.len()) };
        sent
    }
}
