//! The life of an instance: when it gets new work, how long it keeps its connections, and when it has ended.
//!
//! The packet path and the proxies both go by these rules.

use std::collections::BTreeSet;
use std::sync::Arc;

use overlay_wire::service::{Health, OnFail, PortProtocol};

use crate::catalogue::{Catalogue, CatalogueService, HostPresence, ServiceMember};

/// How long connections to a host that is gone are kept, in milliseconds. It may be back from a restart.
pub const AWAY_MS: u64 = 10_000;

/// The state of an instance, for TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstancePhase {
    /// It may get new connections.
    Serving,
    /// It would serve, but its host does not answer. It keeps its connections, because the host may be restarting.
    Away,
    /// It keeps its connections, and gets no new ones.
    Finishing,
    /// Its connections are reset.
    Ended,
}

/// The timers that limit how long an instance keeps its connections.
#[derive(Debug, Clone, Copy, Default)]
pub struct InstanceTimers {
    /// Since when it has been draining.
    pub draining_since_ms: Option<u64>,
    /// Since when its host has been gone.
    pub away_since_ms: Option<u64>,
}

impl InstanceTimers {
    /// Starts the timers that apply to an instance now, and stops the others.
    pub fn update(&mut self, member: &ServiceMember, now_ms: u64) {
        self.draining_since_ms = member.instance.draining.then_some(self.draining_since_ms.unwrap_or(now_ms));
        self.away_since_ms = (member.presence == HostPresence::Gone).then_some(self.away_since_ms.unwrap_or(now_ms));
    }

    /// Returns the time at which the instance's connections are reset, if a timer runs.
    #[must_use]
    pub fn deadline_ms(self, service: &CatalogueService) -> Option<u64> {
        let drain_ms = u64::from(service.definition.drain.as_millis());
        let drained_ms = self.draining_since_ms.map(|since_ms| since_ms + drain_ms);
        let given_up_ms = self.away_since_ms.map(|since_ms| since_ms + AWAY_MS);
        drained_ms.into_iter().chain(given_up_ms).min()
    }
}

/// Returns whether an instance that gets no new flows keeps those that it has, until its [`InstanceTimers`] run out.
#[must_use]
pub fn keeps_flows(service: &CatalogueService, member: &ServiceMember, protocol: PortProtocol) -> bool {
    let has_failed = member.instance.health == Health::Critical && !member.instance.draining;
    !has_failed || protocol == PortProtocol::Tcp && service.definition.on_fail == OnFail::Keep
}

/// Returns the instances of a service, each with its phase.
pub fn phases<'a>(
    service: &'a CatalogueService,
    catalogue: &'a Catalogue,
) -> impl Iterator<Item = (&'a ServiceMember, InstancePhase)> {
    let usable: BTreeSet<*const ServiceMember> = service.usable().map(std::ptr::from_ref).collect();

    service.members.iter().map(move |member| {
        if usable.contains(&std::ptr::from_ref(member)) {
            (member, InstancePhase::Serving)
        } else {
            (member, phase_of_unusable(service, member, catalogue))
        }
    })
}

fn phase_of_unusable(service: &CatalogueService, member: &ServiceMember, catalogue: &Catalogue) -> InstancePhase {
    let has_expired = catalogue.expired.contains(&(Arc::clone(&member.node), member.instance.id.clone()));

    if has_expired || !keeps_flows(service, member, PortProtocol::Tcp) {
        InstancePhase::Ended
    } else if member.is_in_service() && member.instance.health != Health::Critical {
        InstancePhase::Away
    } else {
        InstancePhase::Finishing
    }
}
