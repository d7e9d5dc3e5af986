//! Has the cipher thread open bulk traffic of the lanes' sessions, and delivers the result.
//!
//! A job takes the whole arena of its batch along, and the worker goes on with another, so nothing is copied.

use std::sync::Arc;
use std::time::Instant;

use overlay_wire::lanes::DataHeader;

use super::sealed::{Came, Unsealer};
use super::{ARENA, Carrier, UDP_AT};
use crate::counters::PathDrop;
use crate::snapshot::Snapshot;
use crate::underlay::UdpMessage;
use crate::wireguard::lanes::{Label, ReceivingSession};
use crate::wireguard::{DATA_OVERHEAD, OpenError, Opened, message_kind, receiver_index};
use crate::worker::Worker;
use crate::worker::cipher::{Job, Marks, prefetch};
use crate::worker::turn::Turn;

/// A batch is worth a job from this size on. That is less than a full batch of datagrams that the kernel has not joined.
const BULK_BYTES: usize = 16 << 10;

/// The messages of one batch that go to the cipher thread.
pub(in crate::worker) struct OpenJob {
    messages: Vec<Message>,
    /// Their senders, by the upper 24 bits of the receiver index.
    marks: Marks,
    /// The datagrams lie at its end. Their packets follow each other from its start.
    arena: Box<[u8]>,
    /// The result for each datagram.
    results: Vec<Result<Opened, OpenError>>,
}

/// A message whose datagrams all have this receiver index and label.
struct Message {
    /// Its place in the batch.
    number: usize,
    received: UdpMessage,
    index: u32,
    label: Label,
    session: ReceivingSession,
}

impl OpenJob {
    fn new() -> Self {
        Self { messages: Vec::new(), marks: Marks::default(), arena: vec![0; ARENA].into(), results: Vec::new() }
    }

    /// Whether it has this message of the current batch.
    pub(super) fn has(&self, number: usize) -> bool {
        self.messages.iter().any(|message| message.number == number)
    }

    fn clear(&mut self) {
        self.messages.clear();
        self.marks = Marks::default();
        self.results.clear();
    }
}

impl Job for OpenJob {
    fn run(&mut self) {
        let (front, received) = self.arena.split_at_mut(UDP_AT);
        let mut used = 0;

        for message in &self.messages {
            let mut session = message.session.lock();
            let UdpMessage { bytes, segment, .. } = &message.received;
            for start in bytes.clone().step_by(*segment) {
                let end = bytes.end.min(start + segment);
                prefetch(&received[end..], true);
                prefetch(&front[used + segment..], true);
                let datagram = &mut received[start..end];
                Label::take(datagram);
                let result = session.open(datagram, &mut front[used..]);
                used += result.map_or(0, |opened| opened.len);
                self.results.push(result);
            }
        }
    }
}

/// The receiver index and the label of a message, if all its datagrams are WireGuard data and have the same.
fn common_label(bytes: &[u8], segment: usize) -> Option<(u32, Label)> {
    let read = |datagram: &[u8]| {
        let is_data = message_kind(datagram) == Some(4) && datagram.len() >= DATA_OVERHEAD;
        Some((receiver_index(datagram).filter(|_| is_data)?, Label::read(datagram)))
    };

    let mut labels = bytes.chunks(segment).map(read);
    let first = labels.next()??;
    labels.all(|label| label == Some(first)).then_some(first)
}

impl Worker {
    /// Picks the messages of the batch that go to the cipher thread. The others are opened before them, so if any of those may belong
    /// to the same flow as a job, all jobs are delivered now and the whole batch stays here.
    #[inline]
    pub(super) fn begin_job(&mut self, snapshot: &Snapshot, now: Instant, count: usize) -> Option<Box<OpenJob>> {
        let bytes = self.inbound.udp_batch.bytes();
        if count == 0 || bytes < BULK_BYTES && self.inbound.jobs.is_empty() {
            return None;
        }

        self.inbound.jobs.bulk_bytes += bytes;
        if !self.inbound.jobs.is_on() {
            self.finish_opening(snapshot, now);
            return None;
        }

        let mut job = self.inbound.jobs.spare.pop().unwrap_or_else(|| Box::new(OpenJob::new()));
        if !self.fill_job(&mut job, snapshot, now, count) {
            job.clear();
            self.finish_opening(snapshot, now);
        }
        if job.messages.is_empty() {
            self.inbound.jobs.spare.push(job);
            return None;
        }
        Some(job)
    }

    /// Returns whether the remaining messages may overtake the jobs.
    fn fill_job(&self, job: &mut OpenJob, snapshot: &Snapshot, now: Instant, count: usize) -> bool {
        let mut unsealer = Unsealer::new(&self.shared, &self.progress, Turn::new(snapshot, now));

        for number in 0..count {
            let Some(received) = self.inbound.udp_batch.locate(number).filter(|it| !it.truncated) else { continue };
            let bytes = &self.inbound.arena[UDP_AT..][received.bytes.clone()];

            if let Some((index, label)) = common_label(bytes, received.segment)
                && let Some((_, session)) = unsealer.find_session(index, label)
            {
                job.marks.insert(index >> 8);
                job.messages.push(Message { number, received, index, label, session: Arc::clone(session) });
            } else if let Some(index) = DataHeader::parse(bytes).map(|it| it.index).or_else(|| receiver_index(bytes))
                && (job.marks.contains(index >> 8) || self.inbound.jobs.contains(index >> 8))
            {
                return false;
            }
        }
        true
    }

    /// Passes a job to the cipher thread with the current arena. The rest of its batch has been delivered.
    pub(super) fn submit_job(&mut self, mut job: Box<OpenJob>, snapshot: &Snapshot, now: Instant) {
        std::mem::swap(&mut job.arena, &mut self.inbound.arena);
        let oldest = if self.inbound.jobs.is_full() { self.inbound.jobs.finish_oldest() } else { None };

        let marks = job.marks;
        self.inbound.jobs.submit(job, marks);
        if let Some(oldest) = oldest {
            self.deliver_job(oldest, snapshot, now);
        }
    }

    /// Delivers the jobs that are done.
    #[inline]
    pub(super) fn deliver_opened(&mut self, snapshot: &Snapshot, now: Instant) {
        while let Some(job) = self.inbound.jobs.poll() {
            self.deliver_job(job, snapshot, now);
        }
    }

    /// Delivers all jobs, and waits for them if need be.
    pub(in crate::worker) fn finish_opening(&mut self, snapshot: &Snapshot, now: Instant) {
        while let Some(job) = self.inbound.jobs.finish_oldest() {
            self.deliver_job(job, snapshot, now);
        }
    }

    fn deliver_job(&mut self, mut job: Box<OpenJob>, snapshot: &Snapshot, now: Instant) {
        std::mem::swap(&mut job.arena, &mut self.inbound.arena);
        let mut unsealer = Unsealer::new(&self.shared, &self.progress, Turn::new(snapshot, now));
        let mut results = job.results.iter();

        for Message { received, index, label, session, .. } in &job.messages {
            self.inbound.note_wait(received.waited, now);
            // The peer may have been revoked since the job began.
            let current = unsealer.find_session(*index, *label).filter(|(_, current)| Arc::ptr_eq(current, session));
            let peer = current.map(|(peer, _)| peer);

            for result in results.by_ref().take(received.bytes.len().div_ceil(received.segment)) {
                let start = self.inbound.used;
                self.inbound.used += result.map_or(0, |opened| opened.len);
                let Some(peer) = peer else {
                    self.shared.counters.add(PathDrop::UnknownSession, 1);
                    continue;
                };
                if let Some(len) = unsealer.accept(peer, *result, *label, Came::Directly, received) {
                    let (_, len) =
                        self.inbound.take_inner(start, len, peer.index, received.tos, self.joining, Carrier::Member);
                    unsealer.count_bytes(len);
                }
            }
        }
        drop(unsealer);
        self.deliver_batch(snapshot, now);

        std::mem::swap(&mut job.arena, &mut self.inbound.arena);
        job.clear();
        self.inbound.jobs.spare.push(job);
    }
}
