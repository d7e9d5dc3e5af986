//! Collects the lasting failures towards instances, for `status` and `trace`.
//!
//! It goes by the active rules, so a failure disappears with the settings that have caused it.

use std::collections::{BTreeMap, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use overlay_control::ProblemCode;
use overlay_control::api::{PROXY_NAME, Problem, UpstreamFailure};
use overlay_routes::{Reason, Rule};
use overlay_wire::ShellWord;

use super::ActiveTables;
use super::mesh::CompiledMesh;
use super::site::{CompiledBackend, CompiledSite};
use crate::status::{SharedStatus, problem};
use crate::upstream::{InstancePool, UpstreamInstance, printable};

/// The failures of one proxy, in a stable order.
#[derive(Debug, Default)]
pub(crate) struct FailureReport {
    pub(crate) failures: Vec<UpstreamFailure>,
    pub(crate) problems: Vec<Problem>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReportRole {
    Sites,
    Gateway,
    Mesh,
}

/// The instances of one pool that fail under one transport.
#[derive(Debug, Clone)]
struct FailingInstances {
    first: Arc<UpstreamInstance>,
    reason: Reason,
    cause: String,
    more: usize,
    is_bypassed: bool,
}

/// The subject of one failure in the report.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FailureSubject<'a> {
    site: &'a str,
    service: &'a str,
    address: SocketAddr,
    transport_id: u64,
}

#[derive(Debug)]
struct FailureFinding {
    failing: FailingInstances,
    rules: Vec<usize>,
    /// The next step, if the usual one does not fit.
    advice: Option<String>,
}

struct FailureCollector<'a> {
    role: ReportRole,
    now_ms: u64,
    /// By pool and transport. Thousands of rules may share them.
    checked: HashMap<(*const InstancePool, u64), Option<FailingInstances>>,
    findings: BTreeMap<FailureSubject<'a>, FailureFinding>,
}

impl FailureReport {
    pub(crate) fn of_sites(tables: &ActiveTables, now_ms: u64) -> Self {
        Self::collect(ReportRole::Sites, tables.sites.values(), now_ms)
    }

    pub(crate) fn of_gateway(tables: &ActiveTables, now_ms: u64) -> Self {
        let listeners = tables.listeners.0.values().flat_map(|listeners| listeners.values());
        Self::collect(ReportRole::Gateway, listeners.flat_map(|listener| listener.sites.values()), now_ms)
    }

    /// `local_pools` are those of the server's side, each with its name.
    pub(crate) fn of_mesh(tables: &ActiveTables, local_pools: &[(String, Arc<InstancePool>)], now_ms: u64) -> Self {
        let sites = tables.mesh.frontends.values().flat_map(|frontend| frontend.sites());
        let mut report = Self::collect(ReportRole::Mesh, sites, now_ms);

        let transport_id = CompiledMesh::server_side().plans[0].backends[0].transport.settings_id();
        for (name, pool) in local_pools {
            if report.failures.len() < UpstreamFailure::MAX_REPORTED
                && let Some(failing) = find_failing(pool, transport_id, ReportRole::Mesh, now_ms)
            {
                report.add(ReportRole::Mesh, name, name, FailureFinding { failing, rules: Vec::new(), advice: None });
            }
        }
        report
    }

    /// Adds the rules whose tokens cannot be verified, because their keys are missing. `causes` is by URL.
    /// The problem itself is reported with the issuers.
    pub(crate) fn with_missing_keys(mut self, tables: &ActiveTables, causes: BTreeMap<String, String>) -> Self {
        for (url, cause) in causes {
            let needs_keys = |rule: &Rule| {
                rule.jwt.as_ref().and_then(|jwt| jwt.keys_url.as_ref()).is_some_and(|own| own.0 == url.as_str())
            };
            for site in tables.sites.values() {
                let rules = site.site.rules.iter().enumerate().filter(|(_, rule)| needs_keys(rule));
                let rules: Vec<usize> = rules.map(|(at, _)| at).take(UpstreamFailure::MAX_RULES).collect();
                if rules.is_empty() || self.failures.len() >= UpstreamFailure::MAX_REPORTED {
                    continue;
                }

                self.failures.push(UpstreamFailure {
                    site: site.name.clone(),
                    rules,
                    service: "the server of its keys".to_owned(),
                    instance: "`jwt.keys_url`".to_owned(),
                    address: (Ipv4Addr::UNSPECIFIED, 0).into(),
                    more: 0,
                    reason: Reason::AuthUnavailable.name().to_owned(),
                    cause: printable(&cause),
                    is_bypassed: false,
                });
            }
        }
        self
    }

    /// Leaves it for the next report to the daemon.
    pub(crate) fn publish(self, status: &SharedStatus) {
        status.change_state(|state| state.failures = self.failures);
        status.set_problems("upstreams", self.problems);
    }

    fn collect<'a>(role: ReportRole, sites: impl Iterator<Item = &'a Arc<CompiledSite>>, now_ms: u64) -> Self {
        let mut collector = FailureCollector { role, now_ms, checked: HashMap::new(), findings: BTreeMap::new() };
        for site in sites {
            collector.check_site(site);
        }

        let mut report = Self::default();
        for (subject, finding) in collector.findings.into_iter().take(UpstreamFailure::MAX_REPORTED) {
            report.add(role, subject.site, subject.service, finding);
        }
        report
    }

    fn add(&mut self, role: ReportRole, site: &str, service: &str, finding: FailureFinding) {
        let FailureFinding { failing, mut rules, advice } = finding;
        rules.sort_unstable();
        rules.dedup();
        rules.truncate(UpstreamFailure::MAX_RULES);

        let next = advice.unwrap_or_else(|| next_step(role, &failing));
        let failure = UpstreamFailure {
            site: site.to_owned(),
            rules,
            service: service.to_owned(),
            instance: failing.first.name.clone(),
            address: failing.first.address,
            more: failing.more,
            reason: failing.reason.name().to_owned(),
            cause: failing.cause,
            is_bypassed: failing.is_bypassed,
        };

        let code = if role == ReportRole::Mesh { ProblemCode::MeshUnserved } else { ProblemCode::SiteUnserved };
        let what = format!("requests for {site} fail at an instance of {service}");
        self.problems.push(problem(code, what, &failure, next));
        self.failures.push(failure);
    }
}

impl<'a> FailureCollector<'a> {
    fn check_site(&mut self, site: &'a CompiledSite) {
        for (rule, plan) in site.plans.iter().enumerate() {
            // Mirrors are left out, because no client waits for them.
            for backend in plan.backends.iter().chain(plan.forward_auth.as_deref()) {
                self.check_backend(site, rule, backend, backend.transport.settings_id());
            }
            if let Some(login) = plan.forward_auth.as_deref() {
                self.check_backend(site, rule, login, login.transport.login_id());
            }
        }
    }

    fn check_backend(&mut self, site: &'a CompiledSite, rule: usize, backend: &'a CompiledBackend, transport_id: u64) {
        let checked = self.checked.entry((Arc::as_ptr(&backend.pool), transport_id));
        let Some(failing) =
            checked.or_insert_with(|| find_failing(&backend.pool, transport_id, self.role, self.now_ms))
        else {
            return;
        };

        // A server need not listen at every address of its name.
        if backend.transport.is_to_url && failing.is_bypassed {
            return;
        }

        let subject =
            FailureSubject { site: &site.name, service: &backend.name, address: failing.first.address, transport_id };
        let finding = self.findings.entry(subject).or_insert_with(|| FailureFinding {
            failing: failing.clone(),
            rules: Vec::new(),
            advice: url_advice(site, rule, backend, failing),
        });
        finding.rules.push(rule);
    }
}

fn find_failing(pool: &InstancePool, transport_id: u64, role: ReportRole, now_ms: u64) -> Option<FailingInstances> {
    let members = pool.members.load();

    let mut failing = Vec::new();
    for member in members.iter() {
        let mut streaks = member.instance.failures.lasting(now_ms);
        streaks.retain(|streak| streak.transport_id == transport_id);
        if role == ReportRole::Mesh {
            // Each client connects under its own address, so the policy may be refusing that one.
            streaks.retain(|streak| !streak.is_unreachable());
        }
        failing.extend(streaks.pop().map(|streak| (&member.instance, streak)));
    }

    let count = failing.len();
    let (first, streak) = failing.into_iter().min_by_key(|(_, streak)| streak.is_unreachable())?;
    Some(FailingInstances {
        first: Arc::clone(first),
        more: count - 1,
        is_bypassed: streak.is_unreachable() && count < members.len(),
        reason: streak.reason,
        cause: streak.cause,
    })
}

fn url_advice(
    site: &CompiledSite,
    rule: usize,
    backend: &CompiledBackend,
    failing: &FailingInstances,
) -> Option<String> {
    if !backend.transport.is_to_url {
        return None;
    }

    let address = failing.first.address;
    let is_auth = site.plans[rule].forward_auth.as_deref().is_some_and(|auth| std::ptr::eq(auth, backend));
    let verifies = site.site.rules[rule].tls.as_ref().is_none_or(|tls| tls.verify);
    // Other rules would inherit a key of the site.
    let is_whole_site = site.site.is_default_rule(0);

    Some(match failing.reason {
        Reason::ConnectTimeout if failing.first.relay.is_some() => {
            let port = overlay_wire::loopback_relay::PORT;
            format!("let the proxy call TCP port {port} of the server's host, in the policy and in any firewall there")
        }
        Reason::ConnectFailed | Reason::ConnectTimeout if address.ip().is_loopback() => {
            format!("check that the server listens on its host: `ss -tlnp sport = :{}`", address.port())
        }
        Reason::BackendTls if is_auth => format!("check the server with `curl {}` on this host", backend.name),
        Reason::BackendTls if !verifies || failing.cause.contains("cipher suite") => {
            "turn on TLS 1.3, or 1.2 with ECDHE and AES-GCM, at the server, because the proxy has no CBC suites; \
             or use its http:// URL on a network that you trust"
                .to_owned()
        }
        Reason::BackendTls if is_whole_site => {
            let set = format!("overlayctl site set {} --set", ShellWord(&site.name));
            format!(
                "if the certificate is at fault, trust it with `{set} tls.ca=@FILE`, or any with `{set} tls.verify=false`"
            )
        }
        Reason::BackendTls => {
            let rule = site.site.rule_name(rule);
            format!(
                "change `tls` or the URL of rule {rule} in `overlayctl site export`, and run `overlayctl site apply FILE`"
            )
        }
        Reason::BackendClosed | Reason::BackendInvalid => {
            "read the server's log, and check that the URL's scheme and the rule's `protocol` fit it".to_owned()
        }
        _ => return None,
    })
}

fn next_step(role: ReportRole, failing: &FailingInstances) -> String {
    let address = failing.first.address;

    let advice = match (failing.reason, role) {
        (Reason::ConnectFailed | Reason::ConnectTimeout, _) => {
            let proxy = if role == ReportRole::Gateway { "NAMESPACE/PROXY-POD" } else { PROXY_NAME };
            let trace = format!("overlayctl trace {} {} --port {}", ShellWord(&proxy), address.ip(), address.port());
            return format!("check that the instance listens there; `{trace}` says whether a rule refuses it");
        }
        (Reason::AuthUnavailable, _) => "read the log of the login's service; the site stays closed until that works",
        (Reason::Timeout, _) => "read the instance's log, or raise the rule's timeout",
        (Reason::BackendTls, ReportRole::Gateway) => {
            "compare its certificate with the BackendTLSPolicy or the annotations"
        }
        (Reason::BackendTls, _) => "compare the instance's certificate with the rule's `tls.name` and `tls.ca`",
        (_, ReportRole::Gateway) => "read the pod's log, and check that it speaks the `appProtocol` of its Service",
        (_, ReportRole::Mesh) => {
            "read the instance's log, and check that this port speaks the clients' version of HTTP"
        }
        (_, ReportRole::Sites) => "read the instance's log, and check that the rule's `protocol` and `tls` fit it",
    };
    advice.to_owned()
}

#[cfg(test)]
mod tests;
