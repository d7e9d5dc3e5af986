//! The answers to health checks. Status, headers and fields are those that load balancers know from kube-proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_control::time::Timestamp;
use overlay_wire::Prefix;
use serde_json::{Value, json};

use crate::tables::HealthCheck;

/// Tells our answers from kube-proxy's.
pub(super) const SERVER_HEADER: &str = "Server: overlayd";

#[derive(Debug, Default)]
pub(super) struct HealthState {
    /// Whether overlayd runs and has the tables.
    pub(super) has_tables: bool,
    pub(super) is_node_leaving: bool,
    pub(super) node_port_ranges: Vec<Prefix>,
    pub(super) balancer_addresses: BTreeSet<IpAddr>,
    pub(super) checks: BTreeMap<u16, HealthCheck>,
}

/// An HTTP response.
#[derive(Debug)]
pub(super) struct HealthResponse {
    status: &'static str,
    /// The share of traffic that a load balancer should give this node.
    weight: Option<usize>,
    body: Value,
}

impl HealthState {
    /// Whether checks are answered at this address: where NodePorts are, and at the address of a load balancer, since some
    /// send their checks there.
    pub(super) fn is_served(&self, address: IpAddr) -> bool {
        self.node_port_ranges.iter().any(|range| range.contains(address)) || self.balancer_addresses.contains(&address)
    }

    /// The addresses of the node that are known.
    pub(super) fn node_addresses(&self) -> Vec<IpAddr> {
        self.node_port_ranges.iter().filter(|range| range.is_host()).map(Prefix::addr).collect()
    }

    /// The answer at a Service's port, whatever the path.
    pub(super) fn about_service(&self, port: u16) -> Option<HealthResponse> {
        let HealthCheck { service, local_endpoints } = self.checks.get(&port)?;
        let (namespace, name) = service.split_once('/')?;
        let body = json!({
            "service": {"namespace": namespace, "name": name},
            "localEndpoints": local_endpoints,
            "serviceProxyHealthy": self.has_tables,
        });
        Some(HealthResponse {
            status: status(self.has_tables && *local_endpoints > 0),
            weight: Some(*local_endpoints),
            body,
        })
    }

    /// The answer at the node's port. A node that is leaving fails `/healthz`, so that load balancers drain it.
    pub(super) fn about_node(&self, path: &str, now: Timestamp) -> HealthResponse {
        let mut body = json!({"lastUpdated": now, "currentTime": now, "healthy": self.has_tables});
        let status = match path {
            "/livez" => status(self.has_tables),
            "/healthz" => {
                body["nodeEligible"] = json!(!self.is_node_leaving);
                status(self.has_tables && !self.is_node_leaving)
            }
            _ => {
                body = json!({"error": "ask for /healthz or /livez"});
                "404 Not Found"
            }
        };
        HealthResponse { status, weight: None, body }
    }
}

impl HealthResponse {
    /// The response to a request with this method (RFC 9112).
    pub(super) fn emit(&self, method: &str) -> String {
        let body = format!("{:#}\n", self.body);
        let weight = self.weight.map(|weight| format!("X-Load-Balancing-Endpoint-Weight: {weight}\r\n"));
        format!(
            "HTTP/1.1 {}\r\n{SERVER_HEADER}\r\nContent-Type: application/json\r\nX-Content-Type-Options: nosniff\r\n{}\
             Content-Length: {}\r\nConnection: close\r\n\r\n{}",
            self.status,
            weight.unwrap_or_default(),
            body.len(),
            if method == "HEAD" { "" } else { &body },
        )
    }
}

fn status(is_healthy: bool) -> &'static str {
    if is_healthy { "200 OK" } else { "503 Service Unavailable" }
}
