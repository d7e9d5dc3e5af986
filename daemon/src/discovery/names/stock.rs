//! Slots and memory shared between clients. No client gets more than it leaves for all the others, so a lone client can
//! use a lot, but a few clients can never use everything.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// Something that there is only so much of.
#[derive(Clone, Debug)]
pub(crate) struct Stock {
    size: usize,
    taken: Arc<Mutex<Taken>>,
}

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    clients: HashMap<Option<IpAddr>, usize>,
}

/// What a client has of it, until this is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    stock: Stock,
    client: Option<IpAddr>,
    size: usize,
}

impl Stock {
    /// All of it.
    pub(crate) fn new(size: usize) -> Self {
        Self { size, taken: Arc::default() }
    }

    /// A share for a client, by its address; those without one count as one client. Who has nothing yet gets a share of any size
    /// while something is left.
    pub(crate) fn take(&self, client: Option<IpAddr>, size: usize) -> Option<Share> {
        let mut taken = self.taken.lock();
        let own = taken.clients.get(&client).copied().unwrap_or_default();
        let left = self.size.saturating_sub(taken.all);
        let is_fair = if own == 0 { left > 0 } else { own + size <= left.saturating_sub(size) };
        if !is_fair {
            return None;
        }
        taken.all += size;
        taken.clients.insert(client, own + size);
        Some(Share { stock: self.clone(), client, size })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut taken = self.stock.taken.lock();
        taken.all -= self.size;
        let own = taken.clients.remove(&self.client).unwrap_or_default() - self.size;
        if own > 0 {
            taken.clients.insert(self.client, own);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_may_have_much_and_several_leave_something() {
        let stock = Stock::new(1000);
        let all_of =
            |last: u8| -> Vec<Share> { std::iter::from_fn(|| stock.take(Some([10, 42, 1, last].into()), 1)).collect() };
        let mut greedy: Vec<Vec<Share>> = (1..=4).map(all_of).collect();
        assert_eq!(greedy.iter().map(Vec::len).collect::<Vec<_>>(), [500, 250, 125, 62]);
        // What one gives back is there for those who have less.
        greedy.remove(0);
        assert!(all_of(5).len() > 200);
        drop(greedy);
        let taken = stock.taken.lock();
        assert!(taken.clients.is_empty() && taken.all == 0);
    }

    #[test]
    fn first_share_may_be_large_while_something_is_left() {
        let stock = Stock::new(1000);
        let large = stock.take(None, 5000).expect("nobody has anything");
        assert!(stock.take(None, 1).is_none() && stock.take(Some([10, 42, 1, 4].into()), 1).is_none());
        drop(large);
        assert!(stock.take(None, 1).is_some());
    }
}
