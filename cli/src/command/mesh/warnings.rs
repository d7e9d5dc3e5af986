//! Warns of the settings of a service that the mesh breaks or ignores.

use overlay_routes::mesh::ServiceRules;
use overlay_wire::ShellWord;
use overlay_wire::service::{BalancingAlgorithm, PortProtocol, ServiceDefinition, ServiceMode, ServicePort};

use crate::units;

/// The warnings for a service in the mesh. `instance_ports` count if the definition has no ports.
pub(super) fn all(
    name: &str,
    definition: &ServiceDefinition,
    instance_ports: &[ServicePort],
    rules: &ServiceRules,
) -> Vec<String> {
    let mut warnings = Vec::new();
    if definition.mode == ServiceMode::Headless {
        return warnings;
    }

    if rules.ports.is_empty() {
        let ports = if definition.ports.is_empty() { instance_ports } else { &definition.ports };
        warnings.extend(doubtful_ports(name, ports));
    }

    let has_cookie = rules.site.rules.iter().any(|rule| rule.affinity.is_some());
    if !definition.affinity.timeout.is_zero() && !has_cookie {
        warnings.push(format!(
            "warning: --affinity does not apply to requests in the mesh; \
             for clients that keep cookies, use `overlayctl service set {} --set affinity=COOKIE`",
            ShellWord(&name)
        ));
    }

    if definition.lb != BalancingAlgorithm::default() {
        let lb = definition.lb;
        warnings.push(format!("warning: --lb {lb} does not apply to requests for {name}; the mesh balances by load"));
    }
    warnings
}

/// The switch covers all TCP ports, but its user may have thought of only one.
fn doubtful_ports(name: &str, ports: &[ServicePort]) -> Option<String> {
    let tcp: Vec<_> = ports.iter().filter(|port| port.protocol == PortProtocol::Tcp).collect();
    if tcp.len() < 2 || tcp.iter().all(|port| is_named_http(port)) {
        return None;
    }

    let numbers = units::list(&tcp.iter().map(|port| port.port).collect::<Vec<_>>());
    Some(format!(
        "warning: the ports {numbers} of {name} must all speak HTTP without TLS, or their clients fail; \
         name those that do with `overlayctl service set {} --set 'ports=[PORT]'`",
        ShellWord(&name)
    ))
}

fn is_named_http(port: &ServicePort) -> bool {
    matches!(port.name.split('-').next(), Some("http" | "http2" | "h2c" | "grpc"))
}
