//! A limited resource, such as connections or memory, shared so that no client can use all of it.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;

/// A total limit and a limit for each client `K`. Clones share their usage.
#[derive(Clone, Debug)]
pub(crate) struct ClientQuota<K> {
    total: usize,
    /// `None` for a [fair](Self::fair) quota.
    per_client: Option<usize>,
    usage: Arc<Mutex<QuotaUsage<K>>>,
}

#[derive(Debug)]
struct QuotaUsage<K> {
    total: usize,
    clients: HashMap<K, usize>,
}

/// A part of a quota, released on drop.
#[derive(Debug)]
pub(crate) struct QuotaPermit<K: Eq + Hash> {
    usage: Arc<Mutex<QuotaUsage<K>>>,
    client: K,
    units: usize,
}

/// The limit that refused a request. The total is checked first.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum QuotaExceeded {
    Total,
    PerClient,
}

impl<K: Clone + Eq + Hash> ClientQuota<K> {
    pub(crate) fn new(total: usize, per_client: usize) -> Self {
        Self { per_client: Some(per_client), ..Self::fair(total) }
    }

    /// A quota in which no client gets more than it leaves free, so one client can use a lot, but a few cannot use everything.
    /// A client's first slot may have any size, even beyond the total, as long as something is free.
    pub(crate) fn fair(total: usize) -> Self {
        Self { total, per_client: None, usage: Arc::new(Mutex::new(QuotaUsage { total: 0, clients: HashMap::new() })) }
    }

    /// Takes one unit, unless that would exceed a limit.
    pub(crate) fn take(&self, client: K) -> Option<QuotaPermit<K>> {
        self.take_units(client, 1).ok()
    }

    pub(crate) fn take_units(&self, client: K, units: usize) -> Result<QuotaPermit<K>, QuotaExceeded> {
        let mut usage = self.usage.lock();
        let own = usage.clients.get(&client).copied().unwrap_or(0);
        let free = self.total.saturating_sub(usage.total);
        match self.per_client {
            None if own == 0 && free > 0 => {}
            _ if units > free => return Err(QuotaExceeded::Total),
            limit if own + units > limit.unwrap_or(free - units) => return Err(QuotaExceeded::PerClient),
            _ => {}
        }
        usage.total += units;
        usage.clients.insert(client.clone(), own + units);
        Ok(QuotaPermit { usage: Arc::clone(&self.usage), client, units })
    }

    #[cfg(test)]
    pub(crate) fn is_unused(&self) -> bool {
        let usage = self.usage.lock();
        usage.total == 0 && usage.clients.is_empty()
    }
}

impl<K: Eq + Hash> Drop for QuotaPermit<K> {
    fn drop(&mut self) {
        let mut usage = self.usage.lock();
        usage.total -= self.units;
        match usage.clients.get_mut(&self.client) {
            Some(own) if *own > self.units => *own -= self.units,
            _ => drop(usage.clients.remove(&self.client)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_the_total_before_the_limit_per_client() {
        let quota = ClientQuota::new(2, 1);
        let _first = quota.take(1).expect("room");
        assert_eq!(quota.take_units(1, 1).err(), Some(QuotaExceeded::PerClient));
        let _second = quota.take(2).expect("room");
        assert_eq!(quota.take_units(1, 1).err(), Some(QuotaExceeded::Total));
    }

    #[test]
    fn one_may_have_much_and_several_leave_something() {
        let quota = ClientQuota::fair(1000);
        let all_of = |client: u8| -> Vec<_> { std::iter::from_fn(|| quota.take(client)).collect() };
        let mut greedy: Vec<_> = (1..=4).map(all_of).collect();
        assert_eq!(greedy.iter().map(Vec::len).collect::<Vec<_>>(), [500, 250, 125, 62]);
        greedy.remove(0);
        assert!(all_of(5).len() > 200);
        drop(greedy);
        assert!(quota.is_unused());
    }

    #[test]
    fn first_share_may_be_large_while_something_is_left() {
        let quota = ClientQuota::fair(1000);
        let large = quota.take_units(1, 5000).expect("nobody has anything");
        assert!(quota.take(1).is_none() && quota.take(2).is_none());
        drop(large);
        assert!(quota.take(1).is_some());
    }
}
