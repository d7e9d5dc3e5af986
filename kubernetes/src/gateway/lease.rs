//! Reads and writes the Lease for the election.

use std::convert::Infallible;
use std::time::{Duration, Instant, SystemTime};

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::PostParams;
use kube::{Api, ResourceExt as _};
use overlay_control::api::GATEWAY_CONTROLLER;
use tokio::time::{sleep, timeout};

use super::identity::ControllerPod;
use super::role::{LEASE_DURATION, LeaseRecord, LeaseWrite};
use super::state::GatewayController;
use crate::api;
use crate::watch::ApiWatcher;

/// The annotation with the address at which the others reach the holder.
const ADDRESS_ANNOTATION: &str = "overlay/address";
const READ_EVERY: Duration = Duration::from_secs(1);
/// The time for one read or write. A leader can lose one request and still renew in time.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(4500);
/// The time for releasing the Lease, within the pod's grace period of 5 s.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const RELEASE_PAUSE: Duration = Duration::from_millis(100);
const ACTION: &str = "use the Lease overlay-gateway";

pub(super) struct LeaseCandidate<'a> {
    pub(super) controller: &'a GatewayController,
    pub(super) watcher: &'a ApiWatcher,
    pub(super) pod: &'a ControllerPod,
}

impl LeaseCandidate<'_> {
    pub(super) async fn run(&self) -> Infallible {
        loop {
            let next_read = sleep(READ_EVERY);
            let error = self.attempt().await.err();

            // A conflict means that another candidate was faster.
            let error = error.filter(|error| api::status_code(error) != Some(409));
            self.watcher.problems.set(ACTION, Vec::from_iter(error.map(|error| api::problem(ACTION, &error))));
            next_read.await;
        }
    }

    /// Gives the Lease up if this controller has it, so that the next leader need not wait.
    pub(super) async fn resign(&self) {
        self.controller.change_role(|role| role.election.resign());

        // A renewal that was still in flight causes a conflict.
        let release = async {
            while self.attempt().await.is_err() {
                sleep(RELEASE_PAUSE).await;
            }
        };
        if timeout(RELEASE_TIMEOUT, release).await.is_err() {
            tracing::warn!("the Lease cannot be released, and expires by itself");
        }
    }

    async fn attempt(&self) -> kube::Result<()> {
        let controller = self.controller;
        let leases = Api::<Lease>::namespaced(self.watcher.client.clone(), &controller.settings.namespace);

        let existing = self.request(leases.get_opt(GATEWAY_CONTROLLER)).await?;

        let now = Instant::now();
        let step = controller.change_role(|role| role.election.handle_read(existing.as_ref().map(record), now));
        let Some(step) = step else { return Ok(()) };

        let params = PostParams::default();
        let written = match existing {
            Some(lease) => self.request(leases.replace(GATEWAY_CONTROLLER, &params, &self.edited(lease, step))).await?,
            None => self.request(leases.create(&params, &self.edited(Lease::default(), step))).await?,
        };
        controller.change_role(|role| role.election.handle_written(record(&written), now));
        Ok(())
    }

    /// Bounds the time of one request, and notes that the API server has responded.
    async fn request<T>(&self, response: impl Future<Output = kube::Result<T>>) -> kube::Result<T> {
        let result =
            timeout(REQUEST_TIMEOUT, response).await.map_err(|elapsed| kube::Error::Service(elapsed.into()))?;

        // A server that refuses or throttles this request still serves the watches.
        if result.as_ref().err().is_none_or(|error| matches!(api::status_code(error), Some(403 | 409 | 429))) {
            self.controller.change_role(|role| role.handle_api_response(Instant::now()));
        }
        result
    }

    fn edited(&self, mut lease: Lease, step: LeaseWrite) -> Lease {
        lease.metadata.name = Some(GATEWAY_CONTROLLER.to_owned());
        let annotations = lease.metadata.annotations.get_or_insert_default();
        let spec = lease.spec.get_or_insert_default();
        if step == LeaseWrite::Release {
            annotations.remove(ADDRESS_ANNOTATION);
            spec.holder_identity = None;
            return lease;
        }

        annotations.insert(ADDRESS_ANNOTATION.to_owned(), self.pod.address.to_string());
        spec.lease_duration_seconds = LEASE_DURATION.as_secs().try_into().ok();
        spec.renew_time = SystemTime::now().try_into().ok().map(MicroTime);
        if spec.holder_identity.as_ref() != Some(&self.pod.name) {
            spec.holder_identity = Some(self.pod.name.clone());
            spec.acquire_time = spec.renew_time.clone();
            spec.lease_transitions = Some(spec.lease_transitions.map_or(0, |count| count.saturating_add(1)));
        }
        lease
    }
}

fn record(lease: &Lease) -> LeaseRecord {
    let spec = lease.spec.clone().unwrap_or_default();
    let seconds = spec.lease_duration_seconds.and_then(|seconds| u64::try_from(seconds).ok());
    LeaseRecord {
        version: lease.resource_version().unwrap_or_default(),
        holder: spec.holder_identity.filter(|name| !name.is_empty()),
        address: lease.annotations().get(ADDRESS_ANNOTATION).and_then(|address| address.parse().ok()),
        duration: seconds.map_or(LEASE_DURATION, Duration::from_secs),
    }
}
