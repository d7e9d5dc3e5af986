//! Has the cipher thread seal bulk traffic in its lane's session, and sends the result.

use std::ops::Range;
use std::time::Instant;

use parking_lot::MutexGuard;

use super::Transmitter;
use super::outgoing::{Inner, Outgoing, padded};
use super::outlet::{DatagramWriter, Framing};
use crate::counters::PathDrop;
use crate::sizes::PADDING;
use crate::underlay::OuterFragments;
use crate::wireguard::lanes::{FlowHash, Label};
use crate::wireguard::order::{FlushFirst, Sender};
use crate::wireguard::{DATA_OVERHEAD, HANDSHAKE_MAX};
use crate::worker::cipher::{Job, Marks, prefetch};
use crate::worker::turn::{LaneRoute, LockedPeer};

/// A super-packet is worth a job from this size on. Sealing a smaller one takes less than waking a thread twice.
const BULK_BYTES: usize = 8 << 10;
/// The most that a job holds. All jobs under way together stay within the peer's replay window.
const MAX_PACKETS: usize = 192;
const MAX_BYTES: usize = 200 << 10;

/// Padded packets, and later their datagrams.
pub(in crate::worker) struct SealJob {
    runs: Vec<Run>,
    marks: Marks,
    /// The place of each packet in `plain`.
    packets: Vec<Range<usize>>,
    plain: Box<[u8]>,
    sealed: Box<[u8]>,
    /// To the other workers, a job is one more worker with an unsent batch.
    sender: Sender,
}

/// The segments of one super-packet.
struct Run {
    route: LaneRoute,
    inner: Inner,
    fragments: OuterFragments,
    label: Label,
    /// Their numbers in the job, and how many of them have been sealed.
    packets: Range<usize>,
    sealed: usize,
}

impl SealJob {
    fn new() -> Self {
        Self {
            runs: Vec::new(),
            marks: Marks::default(),
            packets: Vec::with_capacity(MAX_PACKETS),
            plain: vec![0; MAX_BYTES].into_boxed_slice(),
            sealed: vec![0; MAX_BYTES + MAX_PACKETS * DATA_OVERHEAD + HANDSHAKE_MAX].into_boxed_slice(),
            sender: Sender::default(),
        }
    }

    fn used_bytes(&self) -> usize {
        self.packets.last().map_or(0, |last| last.end)
    }

    fn has_room_for(&self, outgoing: &Outgoing<'_>) -> bool {
        self.packets.len() + outgoing.count() <= MAX_PACKETS && self.used_bytes() + room_for(outgoing) <= MAX_BYTES
    }

    /// Cuts and pads the packets. Returns their bytes without the padding.
    fn push(&mut self, route: &LaneRoute, outgoing: &Outgoing<'_>, inner: Inner, is_from_own_port: bool) -> u64 {
        let first = self.packets.len();
        let mut bytes = 0;
        for index in 0..outgoing.count() {
            let start = self.used_bytes();
            let len = outgoing.emit(index, &mut self.plain[start..]);
            let end = start + padded(len, inner.mtu);
            self.plain[start + len..end].fill(0);
            self.packets.push(start..end);
            bytes += len as u64;
        }

        self.marks.insert(inner.flow.0);
        self.runs.push(Run {
            route: route.clone(),
            inner,
            fragments: outgoing.fragments(inner.mtu),
            label: Label { is_from_own_port, ..Label::default() },
            packets: first..self.packets.len(),
            sealed: 0,
        });
        bytes
    }

    /// The place in `sealed` of the datagram of a packet.
    fn datagram(packets: &[Range<usize>], number: usize) -> Range<usize> {
        let packet = &packets[number];
        packet.start + number * DATA_OVERHEAD..packet.end + (number + 1) * DATA_OVERHEAD
    }
}

impl Job for SealJob {
    fn run(&mut self) {
        for run in &mut self.runs {
            let Some(lane) = run.route.sessions.get(run.inner.flow) else { continue };
            let mut lane = lane.lock();
            while let Err(flush_first) = lane.order.reserve(&mut self.sender, run.packets.len() as u64) {
                match flush_first {
                    // Others have sealed much between two runs. A job cannot be sent in parts, so they stop waiting for its start.
                    FlushFirst::Own => self.sender.handle_flush(),
                    FlushFirst::Other(batch) => {
                        MutexGuard::unlocked(&mut lane, || batch.wait());
                        lane.order.forget(&batch);
                    }
                }
            }

            run.label = Label { is_from_own_port: run.label.is_from_own_port, ..lane.label };
            for number in run.packets.clone() {
                prefetch(&self.plain[self.packets[number].end..], false);
                prefetch(&self.sealed[Self::datagram(&self.packets, number).end..], true);
                let out = &mut self.sealed[Self::datagram(&self.packets, number).start..];
                if lane.session.seal(&self.plain[self.packets[number].clone()], out).is_err() {
                    break;
                }
                run.sealed += 1;
            }
        }
    }
}

/// The most bytes that these packets take with their padding.
fn room_for(outgoing: &Outgoing<'_>) -> usize {
    outgoing.count() * outgoing.longest().next_multiple_of(PADDING)
}

impl Transmitter {
    /// Whether packets for a lane's session go into a job. If not, the earlier packets of their flow have been sent on return.
    #[inline]
    pub(super) fn is_for_cipher_thread(&mut self, outgoing: &Outgoing<'_>, flow: FlowHash) -> bool {
        let room = room_for(outgoing);
        let is_behind_job = self.has_job_of(flow);
        if room < BULK_BYTES && !is_behind_job {
            return false;
        }

        self.jobs.bulk_bytes += room;
        if self.jobs.is_on() && outgoing.count() <= MAX_PACKETS && room <= MAX_BYTES {
            return true;
        }
        if is_behind_job {
            self.finish_jobs();
        }
        false
    }

    /// Sends the jobs with earlier packets of a flow that now goes another way, as after a handshake. It unlocks the peer meanwhile.
    #[inline]
    pub(super) fn keep_order(&mut self, locked: &mut LockedPeer<'_>, flow: FlowHash) {
        if self.has_job_of(flow) {
            MutexGuard::unlocked(&mut locked.state, || self.finish_jobs());
            locked.usable = locked.state.tunnel.as_ref().is_some_and(|tunnel| tunnel.has_session());
        }
    }

    #[inline]
    fn has_job_of(&self, flow: FlowHash) -> bool {
        self.jobs.contains(flow.0) || self.next_job.as_ref().is_some_and(|job| job.marks.contains(flow.0))
    }

    /// Returns how many packets were added, and their bytes. No peer may be locked.
    pub(super) fn add_to_job(
        &mut self,
        route: &LaneRoute,
        outgoing: &Outgoing<'_>,
        inner: Inner,
        now: Instant,
    ) -> (u64, u64) {
        let is_from_own_port = self.choose_port(route, inner, outgoing.count(), now);
        if self.next_job.as_ref().is_some_and(|job| !job.has_room_for(outgoing)) {
            self.submit_job();
        }

        let job =
            self.next_job.get_or_insert_with(|| self.jobs.spare.pop().unwrap_or_else(|| Box::new(SealJob::new())));
        (outgoing.count() as u64, job.push(route, outgoing, inner, is_from_own_port))
    }

    /// Passes the job that is being filled to the cipher thread.
    #[inline]
    pub(super) fn submit_job(&mut self) {
        let Some(job) = self.next_job.take() else { return };
        if self.jobs.is_full() {
            self.finish_oldest_job();
        }
        let marks = job.marks;
        self.jobs.submit(job, marks);
    }

    /// Sends all jobs, and waits for them if need be.
    #[cold]
    pub(in crate::worker) fn finish_jobs(&mut self) {
        self.submit_job();
        while !self.jobs.is_empty() {
            self.finish_oldest_job();
        }
    }

    fn finish_oldest_job(&mut self) {
        // The job may be waiting for this worker's own batch.
        self.flush_sockets();
        if let Some(job) = self.jobs.finish_oldest() {
            self.send_job(job);
        }
    }

    pub(super) fn send_job(&mut self, mut job: Box<SealJob>) {
        for run in &job.runs {
            self.send_run(&job, run);
        }
        self.flush_sockets();

        job.sender.handle_flush();
        job.runs.clear();
        job.packets.clear();
        job.marks = Marks::default();
        self.jobs.spare.push(job);
    }

    fn send_run(&mut self, job: &SealJob, run: &Run) {
        let counters = &self.shared.counters;
        let framing = Framing { exit: &run.route.exit, label: run.label, tos: run.inner.tos, fragments: run.fragments };
        let Some(mut writer) = DatagramWriter::new(&mut self.udp, &mut self.lane.ports, &self.shared, framing) else {
            return counters.add(PathDrop::NoPath, run.packets.len() as u64);
        };

        for (sent, number) in run.packets.clone().take(run.sealed).enumerate() {
            let datagram = &job.sealed[SealJob::datagram(&job.packets, number)];
            let copied = writer.push(datagram.len(), |out| {
                out.copy_from_slice(datagram);
                Ok(datagram.len())
            });
            if let Err(reason) = copied {
                return counters.add(reason, (run.packets.len() - sent) as u64);
            }
        }
        if run.sealed < run.packets.len() {
            counters.add(PathDrop::NoSession, (run.packets.len() - run.sealed) as u64);
        }
    }
}
