//! Forwarded queries in flight: at most one per name and type. Identical queries that arrive meanwhile share its
//! response, and those with other flags or options wait their turn. A forger therefore has only one query to hit,
//! however often it is triggered (the birthday attack of RFC 5452, section 5).

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::Rc;

use overlay_services::DnsQuestion;
use tokio::sync::{Mutex, OnceCell};

/// Concurrent queries per client and question: the usual one, and one with other flags or options.
const MAX_PER_CLIENT: usize = 2;

/// The response that identical queries share; `None` if no server answered.
pub(super) type SharedResponse = Rc<OnceCell<Option<Vec<u8>>>>;

/// The queries in flight, by question.
#[derive(Debug, Default)]
pub(super) struct InFlightQueries(RefCell<HashMap<DnsQuestion, InFlightQuery>>);

#[derive(Debug, Default)]
struct InFlightQuery {
    upstream_lock: Rc<Mutex<()>>,
    /// Keyed by every part of a query that affects the response.
    variants: HashMap<Vec<u8>, QueryVariant>,
}

#[derive(Debug)]
struct QueryVariant {
    first: IpAddr,
    waiting: usize,
    answer: SharedResponse,
}

/// One client's wait for a response.
pub(super) struct QueryWaiter<'a> {
    flights: &'a InFlightQueries,
    question: DnsQuestion,
    cache_key: Vec<u8>,
    /// Whether no identical query is in flight.
    pub(super) is_first: bool,
    /// Locked while a query for this question is upstream.
    pub(super) upstream_lock: Rc<Mutex<()>>,
    pub(super) answer: SharedResponse,
}

impl InFlightQueries {
    /// Joins or starts the flight for a query; `None` if the client has started too many for this question.
    pub(super) fn join(&self, question: DnsQuestion, cache_key: Vec<u8>, client: IpAddr) -> Option<QueryWaiter<'_>> {
        let mut flights = self.0.borrow_mut();
        let in_flight = flights.entry(question.clone()).or_default();
        let is_first = !in_flight.variants.contains_key(&cache_key);
        if is_first && in_flight.variants.values().filter(|variant| variant.first == client).count() >= MAX_PER_CLIENT {
            return None;
        }
        let fresh = || QueryVariant { first: client, waiting: 0, answer: SharedResponse::default() };
        let variant = in_flight.variants.entry(cache_key.clone()).or_insert_with(fresh);
        variant.waiting += 1;
        let (upstream_lock, answer) = (Rc::clone(&in_flight.upstream_lock), Rc::clone(&variant.answer));
        Some(QueryWaiter { flights: self, question, cache_key, is_first, upstream_lock, answer })
    }
}

impl QueryWaiter<'_> {
    /// Stops waiting. A response that has arrived is not shared with later queries.
    fn leave(&self) {
        let mut flights = self.flights.0.borrow_mut();
        let Some(in_flight) = flights.get_mut(&self.question) else { return };
        if let Some(variant) = in_flight.variants.get_mut(&self.cache_key)
            && Rc::ptr_eq(&variant.answer, &self.answer)
        {
            variant.waiting -= 1;
            if variant.waiting == 0 || self.answer.initialized() {
                in_flight.variants.remove(&self.cache_key);
            }
        }
        if in_flight.variants.is_empty() {
            flights.remove(&self.question);
        }
    }
}

impl Drop for QueryWaiter<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked() -> DnsQuestion {
        let query = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03www\x03org\x00\x00\x01\x00\x01";
        overlay_services::question(query).unwrap().1
    }

    #[test]
    fn same_questions_share_an_answer_and_others_a_turn() {
        let (flights, [one, two]) =
            (InFlightQueries::default(), ["10.42.1.4", "10.42.1.5"].map(|ip| ip.parse().unwrap()));
        let first = flights.join(asked(), vec![1], one).unwrap();
        let same = flights.join(asked(), vec![1], two).unwrap();
        let other = flights.join(asked(), vec![2], one).unwrap();
        assert!(Rc::ptr_eq(&first.answer, &same.answer) && !Rc::ptr_eq(&first.answer, &other.answer));
        assert!(Rc::ptr_eq(&first.upstream_lock, &other.upstream_lock));
        assert_eq!([&first, &same, &other].map(|waiter| waiter.is_first), [true, false, true]);
        // One client cannot make a queue; another one is served all the same.
        assert!(flights.join(asked(), vec![3], one).is_none());
        let third = flights.join(asked(), vec![3], two).unwrap();
        // A query that comes after the response is sent again, in its turn.
        first.answer.set(Some(vec![7])).unwrap();
        drop(first);
        let later = flights.join(asked(), vec![1], two).unwrap();
        assert!(!Rc::ptr_eq(&later.answer, &same.answer) && Rc::ptr_eq(&later.upstream_lock, &same.upstream_lock));
        drop((same, other, third, later));
        assert!(flights.0.borrow().is_empty());
    }
}
