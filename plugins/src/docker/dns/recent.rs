//! A cache of the answers for the short names that one container has just looked up.
//!
//! Docker's resolver answers those from its own memory. Without this, a busy container would pay a trip to the daemon for each.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

/// How long an answer is used again. It is far below the time that a container needs to start.
pub(super) const CACHE_TTL: Duration = Duration::from_millis(20);
/// The responses that are kept for one query. Each has replicas in another order, so clients still spread over them.
const RESPONSES_PER_QUERY: usize = 8;
const MAX_ANSWERS: usize = 256;
const MAX_QUERY_BYTES: usize = 512;

#[derive(Debug, Default)]
pub(super) struct RecentAnswers {
    /// The time at which all of them expire.
    expires_at: Option<Instant>,
    /// Responses by their query, both without the id.
    responses: HashMap<Vec<u8>, VecDeque<Vec<u8>>>,
    count: usize,
}

impl RecentAnswers {
    /// Returns the next of a query's responses, once there are enough.
    pub(super) fn get(&mut self, query: &[u8], now: Instant) -> Option<Vec<u8>> {
        let (id, question) = query.split_at_checked(2).filter(|_| self.is_fresh(now))?;
        let responses = self.responses.get_mut(question).filter(|responses| responses.len() == RESPONSES_PER_QUERY)?;
        responses.rotate_left(1);
        Some([id, responses.back()?].concat())
    }

    pub(super) fn insert(&mut self, query: &[u8], response: &[u8], now: Instant) {
        if !self.is_fresh(now) {
            *self = Self { expires_at: Some(now + CACHE_TTL), ..Self::default() };
        }
        let ([_, _, question @ ..], [_, _, answer @ ..]) = (query, response) else { return };
        if self.count == MAX_ANSWERS || query.len() > MAX_QUERY_BYTES {
            return;
        }
        let responses = self.responses.entry(question.to_vec()).or_default();
        if responses.len() < RESPONSES_PER_QUERY {
            responses.push_back(answer.to_vec());
            self.count += 1;
        }
    }

    fn is_fresh(&self, now: Instant) -> bool {
        self.expires_at.is_some_and(|expires_at| now < expires_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_repeated_in_turn_under_the_new_id_and_only_briefly() {
        let now = Instant::now();
        let mut recent = RecentAnswers::default();
        for order in 0..RESPONSES_PER_QUERY as u8 {
            assert_eq!(recent.get(b"\0\x09db", now), None);
            recent.insert(b"\0\x01db", &[0, 1, order], now);
        }
        for order in 0..RESPONSES_PER_QUERY as u8 {
            assert_eq!(recent.get(b"\0\x09db", now), Some(vec![0, 9, order]));
        }

        assert_eq!(recent.get(b"\0\x09db", now + CACHE_TTL), None);
        recent.insert(b"\0\x03web", &[0, 3, 0], now + CACHE_TTL);
        assert_eq!(recent.get(b"\0\x09db", now + CACHE_TTL), None);
    }
}
