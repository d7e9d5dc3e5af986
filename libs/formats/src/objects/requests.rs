//! The annotation that limits a NetworkPolicy to some HTTP requests.
//!
//! Protocols are declared, never guessed, so the limit applies to the TCP ports that the ingress rules name. Any other traffic could
//! carry unchecked requests, and a limited policy allows none of it.

use overlay_wire::kubernetes::policy::{
    HTTP_ANNOTATION, KubernetesPolicy, PolicyDirection, PolicyPorts, PolicyProtocol, PolicyTier, RequestLimit,
    RuleAction,
};
use overlay_wire::policy::RequestMatcher;

use super::diagnostic::{PolicyDiagnostic, PolicyFallback, PolicyFault, PolicyPart};

/// The most lines and bytes of the annotation. The proxy gets a copy for each connection, and reads it for each request.
const MAX_LINES: usize = 64;
const MAX_BYTES: usize = 8192;

/// Parses the annotation's lines, and skips the blank ones.
pub(super) fn lines(text: &str) -> Result<Vec<RequestMatcher>, PolicyFault> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let parse = |line: &str| {
        line.parse()
            .map_err(|_| PolicyFault::invalid("line", line, "methods and paths, as in GET,HEAD /items,/users/*/name"))
    };
    match lines.clone().count() {
        0 => Err(PolicyFault::Has("no requests")),
        count if count > MAX_LINES || text.len() > MAX_BYTES => Err(PolicyFault::Has("more than 64 lines or 8 KiB")),
        _ => lines.map(parse).collect(),
    }
}

/// Gives a policy its limit, and takes from its ingress rules whatever the limit cannot cover.
pub(super) fn limit(
    policy: &mut KubernetesPolicy,
    limit: Result<RequestLimit, PolicyFault>,
    diagnostics: &mut Vec<PolicyDiagnostic>,
) {
    let part = PolicyPart::Annotation(HTTP_ANNOTATION);
    let Some(rules) = &mut policy.ingress else {
        let fault = PolicyFault::Has("no ingress rules to limit");
        return diagnostics.push(PolicyDiagnostic { part, fault, fallback: PolicyFallback::Unchecked });
    };
    let limit = if policy.tier == PolicyTier::Namespace {
        limit
    } else {
        Err(PolicyFault::Has("a meaning only on a NetworkPolicy"))
    };
    let limit = match limit {
        Ok(limit) => limit,
        Err(fault) => {
            rules.iter_mut().filter(|rule| rule.action == RuleAction::Accept).for_each(|rule| rule.ports.clear());
            return diagnostics.push(PolicyDiagnostic { part, fault, fallback: PolicyFallback::NoIngress });
        }
    };
    let (is_audited, mut is_checked) = (limit.audit || policy.audit, true);
    for (index, rule) in rules.iter_mut().enumerate().filter(|(_, rule)| !rule.ports.iter().all(is_declared)) {
        // An audit must not stop any traffic.
        let fallback = if is_audited {
            is_checked = false;
            PolicyFallback::Unchecked
        } else {
            rule.ports.retain(is_declared);
            if rule.ports.is_empty() { PolicyFallback::MatchesNothing } else { PolicyFallback::EntryLeftOut }
        };
        let fault =
            PolicyFault::Has("traffic other than listed TCP ports, which the annotation overlay/http cannot limit");
        diagnostics.push(PolicyDiagnostic { part: PolicyPart::Rule(PolicyDirection::Ingress, index), fault, fallback });
    }
    policy.http = is_checked.then_some(limit);
}

/// Whether these are particular TCP ports.
fn is_declared(ports: &PolicyPorts) -> bool {
    match *ports {
        PolicyPorts::All | PolicyPorts::Numbered { first: 0, .. } => false,
        PolicyPorts::Numbered { protocol, .. } => protocol == PolicyProtocol::Tcp,
        PolicyPorts::Named { protocol, .. } => protocol == Some(PolicyProtocol::Tcp),
    }
}
