//! Counts the connections that each limit refuses, for the metrics and the log.

use std::net::IpAddr;

use parking_lot::Mutex;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionLimit {
    Client,
    Proxy,
    Descriptors,
}

impl ConnectionLimit {
    const ALL: [Self; 3] = [Self::Client, Self::Proxy, Self::Descriptors];

    /// Its label in the metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Client => "max_client_connections",
            Self::Proxy => "max_connections",
            Self::Descriptors => "open_files",
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ConnectionRefusals(Mutex<[RefusalCounter; ConnectionLimit::ALL.len()]>);

#[derive(Debug, Default)]
struct RefusalCounter {
    total: u64,
    unlogged: Option<UnloggedRefusals>,
}

/// The refusals by one limit since they were last logged.
#[derive(Debug)]
pub(crate) struct UnloggedRefusals {
    pub(crate) limit: ConnectionLimit,
    pub(crate) first_client: IpAddr,
    pub(crate) count: u64,
}

impl ConnectionRefusals {
    pub(crate) fn totals(&self) -> [(ConnectionLimit, u64); ConnectionLimit::ALL.len()] {
        let tallies = self.0.lock();
        ConnectionLimit::ALL.map(|limit| (limit, tallies[limit as usize].total))
    }

    pub(crate) fn take_unlogged(&self) -> Vec<UnloggedRefusals> {
        self.0.lock().iter_mut().filter_map(|tally| tally.unlogged.take()).collect()
    }

    pub(super) fn count(&self, limit: ConnectionLimit, client: IpAddr) {
        let tally = &mut self.0.lock()[limit as usize];
        tally.total += 1;
        tally.unlogged.get_or_insert(UnloggedRefusals { limit, first_client: client, count: 0 }).count += 1;
    }
}
