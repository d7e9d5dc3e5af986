//! The queries of containers that `flow watch` and a recording want to know of.

use std::net::IpAddr;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The most that wait to be taken. Further ones are left out.
const MAX_WAITING: usize = 1024;

/// One query.
#[derive(Debug)]
pub(crate) struct NotedLookup {
    pub(crate) client: IpAddr,
    pub(crate) name: String,
    /// The rule or default that has refused it. Otherwise it has got records that lead to no flow by themselves, such as SRV.
    pub(crate) refused_by: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Lookups {
    waiting: Mutex<Vec<NotedLookup>>,
    pub(crate) arrival: Notify,
}

impl Lookups {
    pub(super) fn note(&self, lookup: NotedLookup) {
        let mut waiting = self.waiting.lock();
        if waiting.len() < MAX_WAITING {
            waiting.push(lookup);
        }
        self.arrival.notify_one();
    }

    pub(crate) fn take(&self) -> Vec<NotedLookup> {
        std::mem::take(&mut self.waiting.lock())
    }
}
