//! Queries between daemons: matches the chunks of answers to this host's queries, and has members' queries answered by tasks.

use std::collections::HashMap;
use std::time::Instant;

use futures_util::future::BoxFuture;
use overlay_routing::gossip::GossipEvent;
use overlay_wire::HostId;
use overlay_wire::bucket::{Rate, TokenBucket};
use overlay_wire::gossip::query::{MAX_CHUNK_BYTES, MAX_CHUNKS};
use overlay_wire::gossip::{QueryMessage, QueryPart};
use tokio::sync::oneshot;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::net::quota::ClientQuota;
use crate::process::clock::unix_ms;

/// Concurrent queries from all members, and from one. A query over the limit gets no answer.
const MAX_CONCURRENT: usize = 8;
const MAX_CONCURRENT_PER_MEMBER: usize = 4;
/// The queries that are answered: at most 3.2 MB a second, which leaves gossip its time.
const QUERY_RATE: Rate = Rate { per_second: 200, burst: 200 };
/// Own queries in flight, at most. Their answers fit the queue of gossip's datagrams.
const MAX_PENDING: usize = 64;

/// Works out the answer to a member's query. An `Err` is a refusal, which is ready at once and takes nothing from the limits.
pub(crate) type AnswerQuery = Box<dyn Fn(HostId, &[u8]) -> Result<BoxFuture<'static, Vec<u8>>, Vec<u8>> + Send + Sync>;

struct OpenQuery {
    host: HostId,
    answer_chunks: Vec<Option<Vec<u8>>>,
    done: oneshot::Sender<Vec<u8>>,
}

pub(crate) struct QueryTracker {
    pending: HashMap<u64, OpenQuery>,
    last_nonce: u64,
    quota: ClientQuota<HostId>,
    budget: TokenBucket,
    answer: AnswerQuery,
}

impl QueryTracker {
    pub(crate) fn new(answer: AnswerQuery) -> Self {
        let (quota, budget) = (
            ClientQuota::new(MAX_CONCURRENT, MAX_CONCURRENT_PER_MEMBER),
            TokenBucket::full(QUERY_RATE, Instant::now()),
        );
        // A late answer to the previous run must match nothing.
        Self { pending: HashMap::new(), last_nonce: unix_ms() << 16, quota, budget, answer }
    }

    /// Notes a query, and returns the message to send. Over the limit, `done` is dropped.
    pub(super) fn ask(&mut self, host: HostId, bytes: Vec<u8>, done: oneshot::Sender<Vec<u8>>) -> Option<QueryMessage> {
        self.pending.retain(|_, pending| !pending.done.is_closed());
        (self.pending.len() < MAX_PENDING).then(|| {
            self.last_nonce += 1;
            self.pending.insert(self.last_nonce, OpenQuery { host, answer_chunks: Vec::new(), done });
            QueryMessage { nonce: self.last_nonce, part: QueryPart::Question, bytes }
        })
    }

    /// Begins to answer a query, or collects a chunk. Returns a refusal that is to be sent.
    pub(super) fn handle_event(
        &mut self,
        event: &GossipEvent,
        director: &DirectorHandle,
    ) -> Option<(HostId, QueryMessage)> {
        let GossipEvent::Query { host, message } = event else { return None };
        let (host, nonce) = (*host, message.nonce);
        if message.part != QueryPart::Question {
            self.handle_chunk(host, message);
            return None;
        }
        let answer = match (self.answer)(host, &message.bytes) {
            Ok(answer) => answer,
            Err(refusal) => return Some((host, answer_chunks(nonce, &refusal).pop()?)),
        };
        let slot = self.quota.take(host).filter(|_| self.budget.take(QUERY_RATE, 1, Instant::now()))?;
        let changes = director.changes.clone();
        tokio::spawn(async move {
            let _ = changes.send(DirectorRequest::AnswerQuery(host, answer_chunks(nonce, &answer.await))).await;
            drop(slot);
        });
        None
    }

    /// The member and the size of a chunk that an open query still lacks.
    pub(super) fn awaited_chunk(&self, event: &GossipEvent) -> Option<(HostId, usize)> {
        let GossipEvent::Query { host, message } = event else { return None };
        let QueryPart::Piece { index, .. } = message.part else { return None };
        let pending = self.pending.get(&message.nonce).filter(|pending| pending.host == *host)?;
        pending
            .answer_chunks
            .get(usize::from(index))
            .is_none_or(Option::is_none)
            .then_some((*host, message.bytes.len()))
    }

    fn handle_chunk(&mut self, host: HostId, message: &QueryMessage) {
        let QueryPart::Piece { index, count } = message.part else { return };
        let Some(pending) = self.pending.get_mut(&message.nonce).filter(|pending| pending.host == host) else { return };
        pending.answer_chunks.resize(count.into(), None);
        if let Some(chunk) = pending.answer_chunks.get_mut(usize::from(index)) {
            *chunk = Some(message.bytes.clone());
        }
        if pending.answer_chunks.iter().all(Option::is_some)
            && let Some(OpenQuery { answer_chunks, done, .. }) = self.pending.remove(&message.nonce)
        {
            // The caller may have given up.
            let _ = done.send(answer_chunks.into_iter().flatten().flatten().collect());
        }
    }
}

fn answer_chunks(nonce: u64, answer: &[u8]) -> Vec<QueryMessage> {
    let chunks = answer.chunks(MAX_CHUNK_BYTES).take(MAX_CHUNKS);
    let count = chunks.len() as u8;
    let chunk = |(bytes, index): (&[u8], u8)| QueryMessage {
        nonce,
        part: QueryPart::Piece { index, count },
        bytes: bytes.to_vec(),
    };
    chunks.zip(0..).map(chunk).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_is_joined_in_any_order_and_only_from_the_host_that_was_asked() {
        let (pending, other) = (HostId([1; 16]), HostId([2; 16]));
        let (mut queries, (done, mut answer)) =
            (QueryTracker::new(Box::new(|_, _| Err(Vec::new()))), oneshot::channel());
        let nonce = queries.ask(pending, Vec::new(), done).unwrap().nonce;
        let text: Vec<u8> = (0..3000).map(|number| (number % 251) as u8).collect();
        let parts = answer_chunks(nonce, &text);
        parts.iter().for_each(|chunk| queries.handle_chunk(other, chunk));
        [2, 0, 0].into_iter().for_each(|index| queries.handle_chunk(pending, &parts[index]));
        assert!(answer.try_recv().is_err());
        queries.handle_chunk(pending, &parts[1]);
        assert_eq!((answer.try_recv().unwrap(), queries.pending.len()), (text, 0));
    }
}
