//! Instances (the backends of services), and the pools from which a rule chooses. Both outlive changes of the sites.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32};

use arc_swap::ArcSwap;
use overlay_control::api::PoolInstance;
use overlay_routes::Reason;
use overlay_routes::backend_url::SERVER_ID;
use overlay_routes::balance::{self, InstanceHealth, RetryBudget, WeightedInstance};

use super::connect::UpstreamTransport;
use super::connections::ConnectionPool;
use super::failures::InstanceFailures;
use crate::digest;
use crate::signal::OnceSignal;

#[derive(Debug)]
pub(crate) struct UpstreamInstance {
    pub(crate) address: SocketAddr,
    /// The daemon that leads to it, if its address is on another host's loopback.
    pub(crate) relay: Option<SocketAddr>,
    /// Its id and host, for people.
    pub(crate) name: String,
    /// The value of the cookie that leads to it, on every proxy.
    pub(crate) affinity_token: String,
    pub(crate) health: InstanceHealth,
    /// Raised when it has been drained or removed, has failed its check, or has lost its host.
    pub(crate) ended: OnceSignal,
    /// Whether it may still be sending after that.
    pub(crate) may_be_running: AtomicBool,
    /// Whether a pool of the active tables lists it.
    pub(crate) is_listed: AtomicBool,
    pub(crate) failures: InstanceFailures,
    /// Whether it has shown that a login holds for a whole connection.
    pub(super) binds_logins: AtomicBool,
    /// In the mesh, the port of a ticket that leads to it.
    pub(crate) ticket_port: AtomicU16,
    /// The connections that all clients of a site share.
    pub(crate) connections: ConnectionPool,
}

impl UpstreamInstance {
    pub(crate) fn new(spec: &PoolInstance) -> Self {
        // The servers of a URL differ only in their addresses.
        let id = if spec.id == SERVER_ID { spec.address.to_string() } else { spec.id.clone() };

        Self {
            address: spec.address,
            relay: spec.relay,
            name: format!("{} on {}", spec.id, spec.host),
            affinity_token: format!("{:016x}", digest::short(&[&spec.host, &id])),
            health: InstanceHealth::default(),
            ended: OnceSignal::default(),
            may_be_running: AtomicBool::new(false),
            is_listed: AtomicBool::new(true),
            failures: InstanceFailures::default(),
            binds_logins: AtomicBool::new(false),
            ticket_port: AtomicU16::new(spec.address.port()),
            connections: ConnectionPool::default(),
        }
    }
}

/// An instance that gets new requests.
#[derive(Debug)]
pub(crate) struct PoolMember {
    pub(crate) instance: Arc<UpstreamInstance>,
    /// Its share; 0 for a standby, which gets only the requests that are bound to it or that no other can take.
    pub(crate) weight: u16,
}

impl WeightedInstance for PoolMember {
    fn weight(&self) -> u16 {
        self.weight.max(1)
    }

    fn health(&self) -> &InstanceHealth {
        &self.instance.health
    }
}

/// The instances of one service that may serve a site.
#[derive(Debug, Default)]
pub(crate) struct InstancePool {
    pub(crate) members: ArcSwap<Vec<PoolMember>>,
    pub(super) budget: RetryBudget,
    pub(crate) in_flight: AtomicU32,
}

impl InstancePool {
    /// Raises a limit on attempts to connect, so that every address of a URL gets one.
    pub(crate) fn max_connects(&self, transport: &UpstreamTransport, usual: usize) -> usize {
        if transport.is_to_url { usual.max(self.members.load().len()) } else { usual }
    }

    /// Whether it has an instance that is not a standby.
    pub(crate) fn has_ready_member(&self) -> bool {
        self.members.load().iter().any(|member| member.weight > 0)
    }

    /// Chooses an instance, if possible one that has not been tried.
    pub(crate) fn choose(&self, tried: &[SocketAddr], now_ms: u64) -> Result<Arc<UpstreamInstance>, Reason> {
        let members = self.members.load();
        let reason = if members.is_empty() { Reason::NoInstance } else { Reason::CircuitOpen };
        prefer_untried(&members, |_| true, tried, now_ms)
            .or_else(|| find_restarting(members.iter(), now_ms))
            .ok_or(reason)
    }

    /// The usable instance for a key, by rendezvous hashing. All proxies agree, and only a lost instance's keys move.
    pub(crate) fn find_by_key(&self, key: &[u8], now_ms: u64) -> Option<Arc<UpstreamInstance>> {
        let key = digest::short(&[&String::from_utf8_lossy(key)]).to_string();
        let members = self.members.load();
        let usable = members.iter().filter(|member| !member.instance.health.is_ejected(now_ms));
        let best =
            usable.max_by_key(|member| (member.weight > 0, digest::short(&[&key, &member.instance.affinity_token])))?;
        Some(Arc::clone(&best.instance))
    }

    /// The instance that a cookie leads to, if it is still usable.
    pub(crate) fn find_by_token(&self, affinity_token: &[u8], now_ms: u64) -> Option<Arc<UpstreamInstance>> {
        let members = self.members.load();
        let mut instances = members.iter().map(|member| &member.instance);
        instances
            .find(|instance| {
                instance.affinity_token.as_bytes() == affinity_token && !instance.health.is_ejected(now_ms)
            })
            .cloned()
    }
}

/// Balances among the usable members. Standbys come second, and those that were tried come last.
pub(super) fn prefer_untried(
    members: &[PoolMember],
    is_usable: impl Fn(&PoolMember) -> bool,
    tried: &[SocketAddr],
    now_ms: u64,
) -> Option<Arc<UpstreamInstance>> {
    let is_untried = |member: &PoolMember| is_usable(member) && !tried.contains(&member.instance.address);

    let is_fit = |member: &PoolMember| is_untried(member) && !member.instance.health.is_ejected(now_ms);
    let needs_standby = !members.iter().any(|member| member.weight > 0 && is_fit(member)) && members.iter().any(is_fit);
    let is_preferred =
        |member: &PoolMember| if needs_standby { is_fit(member) } else { member.weight > 0 && is_untried(member) };

    let mut chosen = balance::choose(members, is_preferred, fastrand::u64(..), now_ms);
    if chosen.is_none() {
        chosen = balance::choose(members, is_untried, fastrand::u64(..), now_ms);
    }
    if chosen.is_none() && !tried.is_empty() {
        chosen = balance::choose(members, is_usable, fastrand::u64(..), now_ms);
    }
    chosen.map(|member| Arc::clone(&member.instance))
}

/// An instance that is worth waiting for although it accepts no connections. A plain client would wait too.
pub(super) fn find_restarting<'a>(
    members: impl Iterator<Item = &'a PoolMember>,
    now_ms: u64,
) -> Option<Arc<UpstreamInstance>> {
    let restarting: Vec<_> = members.filter(|member| member.instance.failures.may_be_restarting(now_ms)).collect();
    fastrand::choice(restarting).map(|member| Arc::clone(&member.instance))
}

#[cfg(test)]
mod tests;
