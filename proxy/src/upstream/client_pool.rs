//! The proxy's connections for one client of the mesh. They bear that client's address, so no other may use them.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_routes::Reason;
use overlay_routes::balance::InstanceHealth;
use parking_lot::Mutex;

use super::connections::ConnectionPool;
use super::pool::{InstancePool, PoolMember, UpstreamInstance, find_restarting, prefer_untried};

#[derive(Debug)]
pub(crate) struct ClientPool {
    ticket: IpAddr,
    /// By the instance's address.
    upstreams: Mutex<HashMap<SocketAddr, Arc<ClientUpstream>>>,
}

/// One client's connections to one instance.
#[derive(Debug)]
pub(super) struct ClientUpstream {
    /// The address through which they are opened.
    pub(super) ticket: IpAddr,
    pub(super) connections: ConnectionPool,
    /// The failed attempts to connect. A rule may refuse this client alone, so they do not count for others.
    pub(super) reachability: InstanceHealth,
}

impl ClientPool {
    pub(crate) fn new(ticket: IpAddr) -> Self {
        Self { ticket, upstreams: Mutex::default() }
    }

    /// Closes the connections that have been idle for too long.
    pub(crate) fn sweep(&self, now_ms: u64) {
        self.upstreams.lock().retain(|_, upstream| {
            upstream.connections.sweep(now_ms);
            let is_leased = Arc::strong_count(upstream) > 1;
            is_leased || !upstream.connections.is_empty() || upstream.reachability.has_failed_lately(now_ms)
        });
    }

    pub(super) fn upstream(&self, instance: &UpstreamInstance) -> Arc<ClientUpstream> {
        let mut upstreams = self.upstreams.lock();
        let upstream = upstreams.entry(instance.address).or_insert_with(|| {
            Arc::new(ClientUpstream {
                ticket: self.ticket,
                connections: ConnectionPool::default(),
                reachability: InstanceHealth::default(),
            })
        });
        Arc::clone(upstream)
    }

    /// Like [`InstancePool::choose`], among the instances of the client's address family that accept its connections.
    pub(super) fn choose(
        &self,
        pool: &InstancePool,
        tried: &[SocketAddr],
        now_ms: u64,
    ) -> Result<Arc<UpstreamInstance>, Reason> {
        let members = pool.members.load();
        let upstreams = self.upstreams.lock();
        let has_family = |member: &PoolMember| member.instance.address.is_ipv4() == self.ticket.is_ipv4();
        let outage = |member: &PoolMember| {
            let health = &upstreams.get(&member.instance.address)?.reachability;
            health.is_unreachable(now_ms).then_some(health)
        };

        let is_usable = |member: &PoolMember| has_family(member) && outage(member).is_none();
        if let Some(instance) = prefer_untried(&members, is_usable, tried, now_ms) {
            return Ok(instance);
        }

        // If all that this client can reach are ejected, they are still better than none.
        for member in members.iter() {
            if has_family(member) && outage(member).is_none_or(|health| health.take_probe(now_ms)) {
                return Ok(Arc::clone(&member.instance));
            }
        }

        let reason = if members.iter().any(has_family) { Reason::CircuitOpen } else { Reason::NoInstance };
        find_restarting(members.iter().filter(|member| has_family(member)), now_ms).ok_or(reason)
    }
}
