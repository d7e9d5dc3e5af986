//! Names: what `overlay_control::api::DnsRequest` means.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;

use overlay_control::ApiError;
use overlay_control::api::{DnsRequest, DnsStatus, Problem, Response};

use super::{Api, done};
use crate::core::Core;

impl Api {
    pub(super) async fn dns(&self, request: DnsRequest) -> Result<Response, ApiError> {
        match request {
            DnsRequest::Status => Ok(Response::Dns(self.dns_status())),
            DnsRequest::SetNames { endpoint, names } => {
                let changed = self.core.plumbing.set_names(endpoint, names).await.map_err(ApiError::from)?;
                Ok(done(changed, Vec::new()))
            }
        }
    }

    fn dns_status(&self) -> DnsStatus {
        let (config, zone, counters) = (self.core.config.load(), self.core.zone.load(), &self.core.name_counters);
        let (hosts, containers) = zone.count();
        // One of them may not be there, as where IPv6 is off.
        let is_served = |address: &&IpAddr| self.core.names_at.get().is_none_or(|served| served.contains(address));
        let enabled = self.core.names_problem.get().is_none() && config.dns.enabled;
        DnsStatus {
            enabled,
            domain: config.dns.domain.clone(),
            servers: self.core.host_addresses.iter().filter(|_| enabled).filter(is_served).copied().collect(),
            forward: self.core.upstreams.servers().iter().map(SocketAddr::ip).collect(),
            hosts: hosts as u64,
            containers: containers as u64,
            answered: counters.answered.load(Relaxed),
            forwarded: counters.forwarded.load(Relaxed),
            refused: counters.refused.load(Relaxed),
        }
    }
}

/// Names of the outside that nobody can be asked for, for `status`.
pub(super) fn problem(core: &Core) -> Option<Problem> {
    let servers = core.upstreams.useless().filter(|_| core.config.load().dns.enabled)?;
    Some(Problem {
        code: "DNS_FORWARD".to_owned(),
        what: "containers get no names of the outside".to_owned(),
        why: format!("/etc/resolv.conf names no server that this host can ask: {}", servers.join(", ")),
        next:
            "name one there, or in the file: `forward = [\"192.0.2.53\"]` in [dns]; `forward = []` where none is wanted"
                .to_owned(),
    })
}
