//! Says how far the translation of one object has got on its way to the proxies.

use overlay_routes::kubernetes::ObjectKey;

use crate::gateway::state::ControllerState;

/// Whether the proxies have had time to connect since the controller began to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::gateway) enum GracePeriod {
    Running,
    Over,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProxyDelivery {
    /// A proxy has the object in effect.
    Done,
    /// No proxy is connected.
    NoProxy,
}

pub(super) struct ObjectRollout<'a> {
    pub(super) state: &'a ControllerState,
    pub(super) grace_period: GracePeriod,
    /// The first revision that has the object as it is now.
    pub(super) revision: u64,
}

impl ObjectRollout<'_> {
    /// `None` if a proxy is about to confirm the revision, may still connect, or may be with another controller. The status should wait then.
    pub(super) fn delivery(&self, proxies: &ObjectKey) -> Option<ProxyDelivery> {
        match self.state.sessions.get(proxies).and_then(|sessions| sessions.values().max()) {
            Some(newest) if *newest >= self.revision => Some(ProxyDelivery::Done),
            None if self.state.reconnecting.contains_key(proxies) || self.may_be_fed_elsewhere(proxies) => None,
            None if self.grace_period == GracePeriod::Over => Some(ProxyDelivery::NoProxy),
            _ => None,
        }
    }

    /// A proxy turns ready only once some controller has sent it the routes.
    fn may_be_fed_elsewhere(&self, proxies: &ObjectKey) -> bool {
        let deployment = self.state.objects.deployments.get(proxies);
        self.state.role.is_standby_missing()
            && deployment.is_some_and(|deployment| deployment.status.ready_replicas > 0)
    }
}
