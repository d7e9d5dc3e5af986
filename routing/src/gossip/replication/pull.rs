//! One pull from one member: it descends into the subtrees whose digests differ, and fetches the versions that this host lacks.
//!
//! Requests go out in rounds of one datagram. The descent is depth first, so its memory is bounded whatever the member responds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use overlay_wire::definition::message::{
    CHUNK_BYTES, DefinitionMessage, IdSubtree, MAX_REQUESTS, SyncRequest, SyncResponse,
};
use overlay_wire::definition::{MAX_VERSION_BYTES, VersionId};

use crate::definitions::{DefinitionEntry, VersionIndex};

/// The wait for responses beyond two round trips.
const RETRY: Duration = Duration::from_millis(100);
/// A pull ends after this many rounds in a row without any response.
const MAX_SILENT_ROUNDS: u32 = 12;
/// A pull ends after this long without a new version. The largest takes about 40 s through a relay.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);
/// The most chunks of incomplete versions. An honest member causes those of two versions, and a few more.
const MAX_HELD_CHUNKS: usize = 4096;
/// The most requests that wait. A round that meets only the largest versions causes about 53,000.
const MAX_QUEUED: usize = 1 << 17;

pub(super) struct DefinitionPull {
    pub(super) nonce: u32,
    /// Whether a version was replaced before it arrived, so that another pull has to follow.
    pub(super) is_outdated: bool,
    /// The requests that have not been sent. The last goes first.
    queue: Vec<SyncRequest>,
    in_flight: BTreeSet<SyncRequest>,
    /// The chunks of incomplete versions, by number.
    chunks: BTreeMap<VersionId, BTreeMap<u16, Vec<u8>>>,
    /// The trials that it has asked about.
    trials: BTreeSet<u64>,
    retry_at: Instant,
    silent_rounds: u32,
    progress_at: Instant,
}

/// The next step of a pull.
pub(super) enum PullStep {
    Wait,
    Send(DefinitionMessage),
    Finished,
    Failed,
}

impl DefinitionPull {
    pub(super) fn new(nonce: u32, now: Instant) -> Self {
        Self {
            nonce,
            is_outdated: false,
            queue: vec![SyncRequest::List(IdSubtree::ROOT)],
            in_flight: BTreeSet::new(),
            chunks: BTreeMap::new(),
            trials: BTreeSet::new(),
            retry_at: now,
            silent_rounds: 0,
            progress_at: now,
        }
    }

    pub(super) fn awaits(&self, request: &SyncRequest) -> bool {
        self.in_flight.contains(request)
    }

    /// Handles the response to a request in flight. Returns the version that it completes, which is not verified yet.
    pub(super) fn handle_response(
        &mut self,
        index: &VersionIndex,
        request: SyncRequest,
        response: SyncResponse,
    ) -> Option<DefinitionEntry> {
        self.in_flight.remove(&request);
        self.silent_rounds = 0;

        match (request, response) {
            (SyncRequest::List(subtree), SyncResponse::Digests(digests)) => {
                let mut differing: Vec<SyncRequest> = subtree
                    .children()
                    .zip(*digests)
                    .filter(|(child, digest)| index.digest(*child) != *digest)
                    .map(|(child, _)| SyncRequest::List(child))
                    .collect();

                // Pulls from several members begin at different places, and so share the work.
                let start = (self.nonce as usize).checked_rem(differing.len()).unwrap_or(0);
                differing.rotate_left(start);
                self.queue.extend(differing);
            }
            (SyncRequest::List(_), SyncResponse::Ids(ids)) => {
                self.queue.extend(ids.into_iter().map(|id| SyncRequest::Fetch(id, 0)))
            }
            (SyncRequest::Fetch(id, number), SyncResponse::Chunk { count, bytes }) => {
                return self.handle_chunk(id, number, count, bytes);
            }
            (SyncRequest::Trial(_), _) => {}
            _ => self.is_outdated = true,
        }
        None
    }

    /// Asks how much time these trials have left, before it ends.
    pub(super) fn ask_about(&mut self, trials: impl Iterator<Item = u64>) {
        self.queue.extend(trials.filter(|id| self.trials.insert(*id)).map(SyncRequest::Trial));
    }

    /// Notes that the member has supplied a genuine version.
    pub(super) fn note_progress(&mut self, now: Instant) {
        self.progress_at = now;
    }

    pub(super) fn poll_step(
        &mut self,
        mut has: impl FnMut(VersionId) -> bool,
        round_trip: Duration,
        now: Instant,
    ) -> PullStep {
        if !self.in_flight.is_empty() && now < self.retry_at {
            return PullStep::Wait;
        }

        self.chunks.retain(|id, _| !has(*id));
        let held_chunks: usize = self.chunks.values().map(BTreeMap::len).sum();
        if self.silent_rounds >= MAX_SILENT_ROUNDS
            || now >= self.progress_at + PROGRESS_TIMEOUT
            || held_chunks > MAX_HELD_CHUNKS
            || self.queue.len() > MAX_QUEUED
        {
            return PullStep::Failed;
        }

        while self.in_flight.len() < MAX_REQUESTS
            && let Some(request) = self.queue.pop()
        {
            if !matches!(request, SyncRequest::Fetch(id, _) if has(id)) {
                self.in_flight.insert(request);
            }
        }
        if self.in_flight.is_empty() {
            return PullStep::Finished;
        }

        self.silent_rounds += 1;
        self.retry_at = now + RETRY + 2 * round_trip;
        PullStep::Send(DefinitionMessage::Requests(self.nonce, self.in_flight.iter().copied().collect()))
    }

    pub(super) fn poll_timeout(&self) -> Instant {
        self.retry_at
    }

    fn handle_chunk(&mut self, id: VersionId, number: u16, count: u16, bytes: Vec<u8>) -> Option<DefinitionEntry> {
        let count = count.min(MAX_VERSION_BYTES.div_ceil(CHUNK_BYTES) as u16);
        if number == 0 {
            self.queue.extend((1..count).map(|number| SyncRequest::Fetch(id, number)));
        }

        let chunks = self.chunks.entry(id).or_default();
        chunks.insert(number, bytes);
        if chunks.len() < count.into() {
            return None;
        }

        let whole: Vec<u8> = self.chunks.remove(&id)?.into_values().flatten().collect();
        let entry = DefinitionEntry::decode(&whole).ok().filter(|entry| entry.id() == id);
        self.is_outdated |= entry.is_none();
        entry
    }
}
