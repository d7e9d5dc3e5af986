//! Requests of `overlay-kubernetes`: tables and reports.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use overlay_control::api::{KubernetesRequest, KubernetesStatus, Response};
use overlay_control::{ApiError, Code};
use overlay_services::kubernetes::{ReceiveError, Receiver};
use overlay_wire::Prefix;
use overlay_wire::kubernetes::TableChanges;

use super::done;
use crate::director_handle::{Change, DirectorHandle};
use crate::gossip_view::GossipView;
use crate::kubernetes::KubernetesState;
use crate::settings::Settings;

/// The most Service ranges of a cluster; every packet is compared with each. A cluster that does not publish its ranges has one for each
/// ClusterIP.
const MAX_RANGES: usize = 4096;

/// Answers requests about Kubernetes.
#[derive(Debug)]
pub(crate) struct KubernetesRequests {
    /// The way to the director.
    pub(super) director: Arc<DirectorHandle>,
    /// What gossip last reported.
    pub(super) gossip_view: Arc<GossipView>,
    /// The configuration.
    pub(super) settings: Arc<Settings>,
    /// The tables.
    pub(super) state: Arc<KubernetesState>,
}

impl KubernetesRequests {
    pub(super) async fn handle(&self, request: KubernetesRequest) -> Result<Response, ApiError> {
        match request {
            KubernetesRequest::Piece { position, changes, is_last: false } => {
                self.check(&changes)?;
                self.state.receiver.lock().handle_piece(position, changes).map_err(refused)?;
                Ok(done(false, Vec::new()))
            }
            KubernetesRequest::Piece { position, changes, is_last: true } => {
                self.check(&changes)?;
                self.apply(|receiver| receiver.handle_last_piece(position, changes)).await
            }
            KubernetesRequest::Difference { position, changes } => {
                self.check(&changes)?;
                self.apply(|receiver| receiver.handle_difference(position, changes)).await
            }
            KubernetesRequest::Report { problems } => {
                self.state.handle_report(problems, Instant::now());
                Ok(self.status())
            }
            KubernetesRequest::Status => Ok(self.status()),
        }
    }

    fn check(&self, changes: &TableChanges) -> Result<(), ApiError> {
        let ranges = changes.cluster.as_ref().map_or(&[][..], |cluster| &cluster.service_ranges);
        check_ranges(ranges, &self.settings.config.load().overlay.pool)
    }

    /// Changes the tables and waits until the packet path has them.
    async fn apply(
        &self,
        change: impl FnOnce(&mut Receiver) -> Result<(), ReceiveError>,
    ) -> Result<Response, ApiError> {
        change(&mut self.state.receiver.lock()).map_err(refused)?;
        self.state.changed.send_replace(Some(SystemTime::now()));
        self.director.call(Change::Kubernetes).await?;
        Ok(done(true, Vec::new()))
    }

    fn status(&self) -> Response {
        let (receiver, view) = (self.state.receiver.lock(), self.gossip_view.view.load());
        let (tables, gateway) = (receiver.tables(), view.gateways.chosen.as_ref());
        Response::Kubernetes(KubernetesStatus {
            position: receiver.position(),
            changed: self.state.changed.borrow().map(Into::into),
            service_ranges: gateway.map_or(tables.service_ranges(), |gateway| &gateway.ranges).to_vec(),
            services: tables.keys().len() as u64,
            endpoints: tables.endpoint_count() as u64,
            gateways: view.gateways.names.clone(),
        })
    }
}

/// Refuses ranges that would cut the node off: no packet to a Service range is forwarded untranslated.
fn check_ranges(ranges: &[Prefix], pool: &[Prefix]) -> Result<(), ApiError> {
    let why = |range: &Prefix| match pool.iter().find(|pool| pool.overlaps(range)) {
        Some(pool) => Some(format!("the Service range {range} overlaps the pool {pool}")),
        None => (range.is_default_route() || range.is_reserved()).then(|| format!("{range} cannot be a Service range")),
    };
    let too_many = || (ranges.len() > MAX_RANGES).then(|| format!("there are more than {MAX_RANGES} Service ranges"));
    let next = "correct the ServiceCIDR objects or OVERLAY_SERVICE_RANGES; the tables from before stay in force";
    let found = too_many().or_else(|| ranges.iter().find_map(why));
    found.map_or(Ok(()), |why| Err(ApiError::new(Code::Invalid, "the Kubernetes tables are refused", why, next)))
}

fn refused(error: ReceiveError) -> ApiError {
    let (code, next) = match error {
        ReceiveError::OutOfSequence(_) => (Code::Conflict, "send the tables whole, in a new session"),
        ReceiveError::TooLarge => (Code::Invalid, "delete Services or endpoints; the tables from before stay in force"),
    };
    ApiError::new(code, "the Kubernetes tables are refused", error.to_string(), next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_range_that_would_take_pods_or_the_default_route_is_refused() {
        let check = |range: &str| check_ranges(&[range.parse().unwrap()], &["10.42.0.0/16".parse().unwrap()]);
        assert!(check("10.96.0.0/12").is_ok() && check("fd96::/112").is_ok());
        for range in ["10.0.0.0/8", "10.42.7.0/24", "::/0", "127.0.0.0/8"] {
            assert!(check(range).unwrap_err().why.contains(range), "{range}");
        }
    }
}
