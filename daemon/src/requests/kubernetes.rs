//! Requests of `overlay-kubernetes`: tables and reports.

pub(super) mod dry_run;
mod issuer_state;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use overlay_control::api::{KubernetesRequest, KubernetesStatus, Problem, Response};
use overlay_control::{ApiError, Code, ProblemCode};
use overlay_director::HostKind;
use overlay_services::kubernetes::{ReceiveError, TableReceiver};
use overlay_wire::Prefix;
use overlay_wire::kubernetes::TableChanges;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::kubernetes::{HistoryTask, KubernetesState, TableFile};
use crate::process::errors::ended;
use crate::requests::done;
use crate::requests::policy::barrier::PolicyBarrier;
use crate::state::gossip_view::GossipView;
use crate::state::settings::DaemonSettings;

/// The most Service ranges of a cluster; every packet is compared with each. A cluster that does not publish its ranges has one for each
/// ClusterIP.
const MAX_RANGES: usize = 4096;
/// The most unusable ranges that `status` names.
const MAX_SHOWN: usize = 8;
/// How long a stricter policy waits for the disk before it comes into force anyway.
const SAVE_WAIT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct KubernetesRequests {
    pub(super) director: Arc<DirectorHandle>,
    pub(super) file: TableFile,
    pub(super) gossip_view: Arc<GossipView>,
    pub(super) policy_barrier: Arc<PolicyBarrier>,
    /// Keeps the flows that policies are tried on.
    pub(crate) history: HistoryTask,
    pub(super) problem_table: Arc<ProblemTable>,
    pub(super) settings: Arc<DaemonSettings>,
    pub(super) state: Arc<KubernetesState>,
}

impl KubernetesRequests {
    pub(super) async fn handle(&self, request: KubernetesRequest) -> Result<Response, ApiError> {
        match request {
            KubernetesRequest::Piece { position, changes, is_last: false } => {
                self.state.receiver.lock().handle_chunk(position, self.checked(changes)).map_err(refused)?;
                Ok(done(false, Vec::new()))
            }
            KubernetesRequest::Piece { position, changes, is_last: true } => {
                self.apply(|receiver| receiver.handle_last_chunk(position, self.checked(changes))).await
            }
            KubernetesRequest::Difference { position, changes } => {
                self.apply(|receiver| receiver.handle_difference(position, self.checked(changes))).await
            }
            KubernetesRequest::Report { problems, kube_proxy } => {
                self.state.handle_report(problems, kube_proxy, Instant::now());
                Ok(self.status())
            }
            KubernetesRequest::Figures(latest) => {
                let (mut metrics, now) = (self.state.metrics.lock(), Instant::now());
                metrics.handle_program(latest, now);
                let (drops, view) = (&self.history.packet_path.shared.pod_drops, self.gossip_view.view.load());
                metrics.collect_drops(drops, &view.identities, now);
                Ok(done(false, Vec::new()))
            }
            KubernetesRequest::Status => Ok(self.status()),
            KubernetesRequest::Try(request) => {
                crate::requests::kubernetes::dry_run::run(&self.history, &self.state, request).await
            }
        }
    }

    /// Leaves out and reports the ranges that cannot be used. One bad range must not freeze all Services.
    fn checked(&self, mut changes: TableChanges) -> TableChanges {
        if let Some(cluster) = &mut changes.cluster {
            let problems = remove_unusable(&mut cluster.service_ranges, &self.settings.config.load().overlay.pool);
            self.problem_table.set(ProblemSource::KubernetesRanges, problems);
        }
        changes
    }

    /// Changes the tables and waits until the packet path and the kernel have them.
    async fn apply(
        &self,
        change: impl FnOnce(&mut TableReceiver) -> Result<(), ReceiveError>,
    ) -> Result<Response, ApiError> {
        let underlay = self.state.underlay();
        change(&mut self.state.receiver.lock()).map_err(refused)?;
        if underlay != self.state.underlay() {
            self.director.underlay_changed.notify_one();
        }
        self.state.changed.send_replace(Some(SystemTime::now()));
        // A separate task keeps running if the request times out.
        let policies = self.state.are_policies_behind().then(|| {
            let (state, policy_barrier, file) =
                (Arc::clone(&self.state), Arc::clone(&self.policy_barrier), self.file.clone());
            tokio::spawn(async move {
                let save = async {
                    let state = Arc::clone(&state);
                    // The task that saves the tables reports failures.
                    let _ =
                        tokio::time::timeout(SAVE_WAIT, tokio::task::spawn_blocking(move || state.save(&file))).await;
                };
                state.update_policies(save).await.map_err(|_| ended("compiler of policies"))?;
                policy_barrier.apply(DirectorRequest::Gates).await
            })
        });
        self.director.call(DirectorRequest::Kubernetes).await?;
        if let Some(policies) = policies {
            policies.await.map_err(|_| ended("compiler of policies"))??;
        }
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
            pool: self.settings.config.load().overlay.pool.clone(),
            service_traffic: *self.state.traffic.lock(),
            policies: (view.kind == HostKind::Node).then(|| self.state.policy_status()),
            pod: crate::process::upgrades::own_pod(),
        })
    }
}

/// Removes the ranges that would cut the node off, since no packet to a Service range is forwarded untranslated.
fn remove_unusable(ranges: &mut Vec<Prefix>, pool: &[Prefix]) -> Vec<Problem> {
    let (mut problems, mut kept) = (Vec::new(), 0);
    ranges.retain(|range| {
        let why = match pool.iter().find(|pool| pool.overlaps(range)) {
            Some(pool) => format!("it overlaps {pool}, from which pods and other containers get their addresses"),
            None if range.is_default_route() || range.is_reserved() => {
                "such addresses are never a Service's".to_owned()
            }
            None if kept == MAX_RANGES => format!("there are more than {MAX_RANGES} ranges"),
            None => {
                kept += 1;
                return true;
            }
        };
        problems.push(Problem {
            code: ProblemCode::KubernetesObject.into(),
            what: format!("Services with an address in {range} are not reachable"),
            why,
            next: "correct the ServiceCIDR objects (`kubectl get servicecidrs`) or OVERLAY_SERVICE_RANGES".to_owned(),
        });
        false
    });
    problems.truncate(MAX_SHOWN);
    problems
}

fn refused(error: ReceiveError) -> ApiError {
    let (code, next) = match error {
        ReceiveError::OutOfSequence(_) => (Code::Conflict, "send the full tables in a new session"),
        ReceiveError::TooLarge => {
            (Code::Invalid, "delete Services, endpoints or policies; the tables from before stay active")
        }
    };
    ApiError::new(code, "the Kubernetes tables are refused", error.to_string(), next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_range_that_would_take_pods_or_the_default_route_is_left_out() {
        let all = ["10.0.0.0/8", "10.42.7.0/24", "10.96.0.0/12", "::/0", "127.0.0.0/8", "fd96::/112"];
        let mut ranges: Vec<Prefix> = all.map(|text| text.parse().unwrap()).to_vec();
        let problems = remove_unusable(&mut ranges, &["10.42.0.0/16".parse().unwrap()]);
        assert_eq!(ranges.iter().map(ToString::to_string).collect::<Vec<_>>(), ["10.96.0.0/12", "fd96::/112"]);
        assert_eq!(problems.len(), 4);
        assert!(problems[1].what.contains("10.42.7.0/24") && problems[1].why.contains("10.42.0.0/16"));
    }
}
