//! Handles `overlay_control::api::DnsRequest`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use overlay_control::ApiError;
use overlay_control::ProblemCode;
use overlay_control::api::{DnsRequest, DnsStatus, Problem, Response};
use overlay_plumbing::PlumbingHandle;

use crate::discovery::names::NameState;
use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::requests::done;
use crate::state::host_info::StaticHostInfo;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;

#[derive(Debug)]
pub(crate) struct DnsRequests {
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) name_state: Arc<NameState>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) problem_table: Arc<ProblemTable>,
    pub(crate) settings: Arc<DaemonSettings>,
}

impl DnsRequests {
    pub(crate) async fn dns(&self, request: DnsRequest) -> Result<Response, ApiError> {
        match request {
            DnsRequest::Status | DnsRequest::RelayStatus => Ok(Response::Dns(self.dns_status())),
            DnsRequest::SetServers { endpoint, servers } => {
                let changed =
                    self.plumbing.change(async move |plumber| plumber.set_dns_servers(&endpoint, &servers)).await?;
                Ok(done(changed, Vec::new()))
            }
            DnsRequest::SetNames { endpoint, names } => {
                let changed = self
                    .plumbing
                    .change(async move |plumber| plumber.set_names(&endpoint, &names))
                    .await
                    .map_err(ApiError::from)?;
                Ok(done(changed, Vec::new()))
            }
        }
    }

    pub(crate) fn dns_status(&self) -> DnsStatus {
        let (config, zone, counters) =
            (self.settings.config.load(), self.name_state.zone.load(), &self.name_state.counters);
        let (hosts, containers) = zone.count();
        // An address may be missing, for example if IPv6 is off.
        let is_served =
            |address: &&IpAddr| self.name_state.served_at.get().is_none_or(|served| served.contains(address));
        let enabled = self.problem_table.of(&[ProblemSource::Names]).is_empty() && config.dns.enabled;
        let policy = &self.packet_path.shared.snapshot.load_full().tables.policy;
        let containers_here = self.plumbing.labels().borrow().clone();
        let unjudged =
            containers_here.known.keys().filter(|it| policy.judges_queries() && !policy.judges_queries_of(**it));
        DnsStatus {
            enabled,
            domain: config.dns.domain.clone(),
            cluster_domain: self.name_state.upstreams.cluster.load().as_ref().map(|dns| dns.domain.clone()),
            servers: self.host_info.addresses.iter().filter(|_| enabled).filter(is_served).copied().collect(),
            forward: self.name_state.upstreams.servers().iter().map(SocketAddr::ip).collect(),
            hosts: hosts as u64,
            containers: containers as u64,
            answered: counters.answered.load(Relaxed),
            forwarded: counters.forwarded.load(Relaxed),
            refused: counters.refused.load(Relaxed),
            has_domain_rules: policy.judges_queries(),
            unjudged: unjudged.copied().collect(),
        }
    }
}

/// The problem that `status` shows when outside names have no upstream server.
pub(crate) fn problem(name_state: &NameState, settings: &DaemonSettings) -> Option<Problem> {
    let servers = name_state.upstreams.unusable_servers().filter(|_| settings.config.load().dns.enabled)?;
    Some(Problem {
        code: ProblemCode::DnsForward.into(),
        what: "containers cannot resolve external names".to_owned(),
        why: format!("/etc/resolv.conf names no server that this host can ask: {}", servers.join(", ")),
        next:
            "name one there, or in the file: `forward = [\"192.0.2.53\"]` in [dns]; `forward = []` where none is wanted"
                .to_owned(),
    })
}
