//! The pools of the mesh's server side. Each has one instance on this host.
//! While that instance has failures to report, its pool outlives the tickets (the mesh's addresses for clients) that lead to it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use overlay_control::api::PoolInstance;
use parking_lot::Mutex;

use super::pool::{InstancePool, PoolMember, UpstreamInstance};

/// The pools by the name of their service or container, and by their instance's address.
#[derive(Debug, Default)]
pub(crate) struct LocalPools(Mutex<BTreeMap<(String, SocketAddr), Arc<InstancePool>>>);

impl LocalPools {
    /// Makes a pool for one ticket. It shares the instance with other tickets, but not the budget for retries.
    pub(crate) fn for_ticket(&self, name: &str, address: SocketAddr) -> Arc<InstancePool> {
        let mut pools = self.0.lock();
        let shared = pools.entry((name.to_owned(), address)).or_insert_with(|| {
            let spec =
                PoolInstance { address, host: "this host".to_owned(), id: name.to_owned(), weight: 1, relay: None };
            pool_of(Arc::new(vec![PoolMember { instance: Arc::new(UpstreamInstance::new(&spec)), weight: 1 }]))
        });
        pool_of(shared.members.load_full())
    }

    /// Forgets the pools that no ticket uses, unless they have a failure to report. Returns the others with their names.
    pub(crate) fn sweep(&self, now_ms: u64) -> Vec<(String, Arc<InstancePool>)> {
        let mut pools = self.0.lock();
        pools.retain(|_, pool| {
            let members = pool.members.load_full();
            // The pool has one reference, and this function another.
            let has_tickets = Arc::strong_count(&members) > 2;
            has_tickets || members.iter().any(|member| !member.instance.failures.lasting(now_ms).is_empty())
        });
        pools.iter().map(|((name, _), pool)| (name.clone(), Arc::clone(pool))).collect()
    }
}

fn pool_of(members: Arc<Vec<PoolMember>>) -> Arc<InstancePool> {
    let pool = InstancePool::default();
    pool.members.store(members);
    Arc::new(pool)
}
