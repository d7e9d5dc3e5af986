//! Responds to members that pull definitions, within a budget for each and one for all.

use std::collections::BTreeMap;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::definition::message::{CHUNK_BYTES, DefinitionMessage, SyncRequest, SyncResponse};

use super::trials::TrialClock;
use super::{DatagramBudget, send};
use crate::definitions::VersionIndex;
use crate::gossip::limiter::{Bucket, Rate};
use crate::gossip::peer::ANSWER_RATE;
use crate::gossip::transport::GossipTransport;

/// Bytes sent to one member that is reached directly.
const MEMBER_RATE: Rate = Rate { per_second: 1 << 20, burst: 2 << 20 };
/// Bytes sent to all members together.
const TOTAL_RATE: Rate = Rate { per_second: 4 << 20, burst: 8 << 20 };
/// The bytes of a datagram around its message.
const ENVELOPE_BYTES: usize = 128;
/// Encoding a version costs as much as sending this fraction of it.
const ENCODING_COST_DIVISOR: usize = 64;

/// The state that members ask about.
#[derive(Clone, Copy)]
pub(super) struct ServedState<'a> {
    pub(super) index: &'a VersionIndex,
    pub(super) trials: &'a TrialClock,
}

pub(super) struct PullServer {
    members: BTreeMap<HostId, Bucket>,
    total: Bucket,
}

impl PullServer {
    pub(super) fn new(now: Instant) -> Self {
        Self { members: BTreeMap::new(), total: Bucket::full(TOTAL_RATE, now) }
    }

    /// Sends the responses as far as the budgets allow. The member asks again for the rest.
    pub(super) fn respond(
        &mut self,
        transport: &mut GossipTransport,
        ServedState { index, trials }: ServedState<'_>,
        host: HostId,
        nonce: u32,
        requests: &[SyncRequest],
        now: Instant,
    ) -> DatagramBudget {
        if !self.charge(transport, host, ENVELOPE_BYTES * (1 + requests.len() / 4), now) {
            return DatagramBudget::Gossip;
        }

        let mut encoded = BTreeMap::new();
        let mut responses = Vec::new();
        for request in requests {
            let response = match *request {
                SyncRequest::List(subtree) => index.list(subtree),
                SyncRequest::Trial(id) => {
                    SyncResponse::TimeLeft(trials.time_left(id, now).map(|left| left.as_millis() as u32))
                }
                SyncRequest::Fetch(id, number) => match index.get(id) {
                    Some(entry) => {
                        let cost = if encoded.contains_key(&id) { 0 } else { entry.bytes() / ENCODING_COST_DIVISOR };
                        if !self.charge(transport, host, cost, now) {
                            break;
                        }
                        chunk(encoded.entry(id).or_insert_with(|| entry.encode()), number)
                    }
                    None => SyncResponse::Gone,
                },
            };
            responses.push((*request, response));
        }

        for message in DefinitionMessage::pack(nonce, responses) {
            if !self.charge(transport, host, ENVELOPE_BYTES + message.encoded_len(), now) {
                return DatagramBudget::Gossip;
            }
            send(transport, host, message);
        }
        DatagramBudget::Transfer
    }

    pub(super) fn forget(&mut self, host: HostId) {
        self.members.remove(&host);
    }

    /// Takes bytes from the budgets. A member must have answered a probe, or a forged address could direct them at a third party.
    fn charge(&mut self, transport: &mut GossipTransport, host: HostId, bytes: usize, now: Instant) -> bool {
        let Some(peer) = transport.peers.get_mut(&host).filter(|peer| peer.is_path_validated()) else { return false };
        let bytes = bytes as u64;
        if !self.total.has(TOTAL_RATE, bytes, now) {
            return false;
        }

        // A relay has one budget for all of a member's gossip, including its probes.
        let has_budget = if peer.indirect.in_use.is_some() {
            peer.answer_budget.take(ANSWER_RATE, bytes, now)
        } else {
            self.members.entry(host).or_insert_with(|| Bucket::full(MEMBER_RATE, now)).take(MEMBER_RATE, bytes, now)
        };
        has_budget && self.total.take(TOTAL_RATE, bytes, now)
    }
}

fn chunk(encoded: &[u8], number: u16) -> SyncResponse {
    let mut chunks = encoded.chunks(CHUNK_BYTES);
    let count = chunks.len() as u16;
    chunks.nth(number.into()).map_or(SyncResponse::Gone, |bytes| SyncResponse::Chunk { count, bytes: bytes.to_vec() })
}
