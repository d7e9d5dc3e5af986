//! Runs the health checks of this host's instances on schedule, a bounded number at a time, and saves the state that a
//! restart needs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use getrandom::SysRng;
use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_dataplane::{FlowTuple, PacketTables, direct};
use overlay_wire::packet::protocol;
use overlay_wire::service::{CheckProbe, Health};
use rand_core::{Rng as _, UnwrapErr};
use tokio::sync::watch;

use super::check_queue::CheckQueue;
use super::flow_file::SavePacing;
use super::{ServiceFlowFile, flow_log, probe};
use crate::discovery::services::ServiceState;
use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;

/// Interval between saves of check results.
const SAVE_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct CheckParts {
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) problem_table: Arc<ProblemTable>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<DaemonSettings>,
}

/// Runs until `stop` changes.
pub(crate) async fn run(parts: Arc<CheckParts>, flows: ServiceFlowFile, stop: watch::Receiver<bool>) {
    // Side by side: no check waits for the disk.
    tokio::join!(check(&parts, stop.clone()), save_periodically(&parts, &flows, stop));
}

async fn check(parts: &Arc<CheckParts>, mut stop: watch::Receiver<bool>) {
    let registry = Arc::clone(&parts.service_state.registry);
    let queue = Arc::new(CheckQueue::new());
    let mut changed = registry.subscribe();
    loop {
        let (due, next) =
            registry.handle_timeout(Instant::now(), || f64::from(UnwrapErr(SysRng).next_u32()) / f64::from(u32::MAX));
        for due in due {
            let (parts, queue) = (Arc::clone(parts), Arc::clone(&queue));
            tokio::spawn(async move {
                // While the policy has HTTP rules, a check of a local container is marked as the daemon's own traffic.
                let needs_socket_mark = probe::target(&due.probe).is_some_and(|at| {
                    let tables = &parts.packet_path.shared.snapshot.load().tables;
                    tables.policy.has_request_rules() && tables.is_own_container(at.ip())
                });
                let mark = needs_socket_mark.then(|| parts.settings.config.load().plumbing.mark_socket);
                let Some((health, mut output)) = queue.run(&due, probe::run(&due.probe, due.timeout, mark)).await
                else {
                    return;
                };
                let snapshot = parts.packet_path.shared.snapshot.load();
                if health == Health::Critical
                    && let Some(rule) = missing_rule(&snapshot.tables, &due.probe, &due.service)
                {
                    // First, because lists show the beginning.
                    output.insert_str(0, &format!("needs `{rule}`, the policy refuses this host: "));
                }
                parts.service_state.registry.handle_result(&due, health, output);
            });
        }
        tokio::select! {
            _ = stop.changed() => return,
            () = tokio::time::sleep_until(next.into()) => {}
            Ok(()) = changed.changed() => {}
        }
    }
}

/// Saves at each interval, and once more when stopping.
async fn save_periodically(parts: &Arc<CheckParts>, flows: &ServiceFlowFile, mut stop: watch::Receiver<bool>) {
    let mut saving = SavePacing::default();
    let mut ticker = crate::process::clock::ticker(SAVE_EVERY);
    loop {
        let is_last = tokio::select! {
            _ = stop.changed() => true,
            _ = ticker.tick() => false,
        };
        if is_last {
            saving = saving.without_pause();
        }
        let (parts, flows, mut next) = (Arc::clone(parts), flows.clone(), saving);
        let saved = tokio::task::spawn_blocking(move || {
            save_all(&parts, &flows, &mut next);
            next
        });
        saving = saved.await.unwrap_or(saving);
        if is_last {
            return;
        }
    }
}

/// The rule that would let this host probe one of its own containers, if the policy refuses that.
fn missing_rule(tables: &PacketTables, probe: &CheckProbe, service: &str) -> Option<String> {
    let to = probe::target(probe)?;
    let src = tables.local.host.iter().copied().find(|own| own.is_ipv4() == to.is_ipv4())?;
    let (dst, dst_port) = (to.ip(), to.port());
    let tuple = FlowTuple { src, dst, protocol: protocol::TCP, src_port: 0, dst_port };
    let ends = direct(tables, &tuple, |_| false)?;
    let is_refused = !tables.policy.decide(&tuple, ends.0, ends.1).allows();
    // A check of the host has no service.
    let target = if service.is_empty() { dst.to_string() } else { format!("service:{service}") };
    is_refused.then(|| format!("allow tcp/{dst_port} from {src} to {target}"))
}

/// Reports the failing checks that the policy refuses.
fn denied_checks(parts: &CheckParts) -> Option<Problem> {
    let snapshot = parts.packet_path.shared.snapshot.load_full();
    let failing = parts.service_state.registry.checks().into_iter().filter(|check| check.health == Health::Critical);
    let (ids, rules): (Vec<String>, Vec<String>) = failing
        .filter_map(|check| Some((check.id, missing_rule(&snapshot.tables, &check.spec.probe, &check.service)?)))
        .unzip();
    let rule = rules.first()?;
    Some(Problem {
        code: ProblemCode::CheckDenied.into(),
        what: format!(
            "the policy blocks these health checks, so their instances get no connections: {}",
            first_names(ids)
        ),
        why: "checks connect from this host, and no rule allows that".to_owned(),
        next: format!("add `{rule}` to the policy; `overlayctl check list` has the rule for each check"),
    })
}

/// Saves the registry and the flows, writes the flow log, and updates the problems.
fn save_all(parts: &CheckParts, flows: &ServiceFlowFile, saving: &mut SavePacing) {
    parts.service_state.registry.find_listeners();
    parts.service_state.registry.explain_failures(Instant::now());
    parts.service_state.registry.flush();
    flows.save(&parts.packet_path.shared.translator, saving);
    parts.problem_table.set(ProblemSource::Checks, denied_checks(parts));
    let path = &parts.settings.config.load().services.flow_log;
    let failure =
        path.as_ref().and_then(|path| flow_log::write(&parts.gossip_view, &parts.packet_path, path, SAVE_EVERY).err());
    let before = parts.problem_table.set(ProblemSource::FlowLog, failure.clone());
    if let Some(problem) = failure.filter(|problem| !before.contains(problem)) {
        tracing::warn!(why = %problem.why, "{}", problem.what);
    }
}

#[cfg(test)]
mod tests {
    use overlay_dataplane::policy::HostResolver;
    use overlay_dataplane::{CompiledPolicy, LocalAddresses};
    use overlay_wire::Prefix;

    use super::*;

    /// One service with one instance.
    struct Names;

    impl HostResolver for Names {
        fn prefixes(&self, _: &str) -> Option<Vec<Prefix>> {
            None
        }

        fn service(&self, name: &str) -> Option<Vec<Prefix>> {
            (name == "web").then(|| vec!["10.42.1.7/32".parse().unwrap()])
        }
    }

    #[test]
    fn check_that_the_policy_refuses_names_the_rule_that_lets_it_pass() {
        let refusal = |policy: &str, url: &str| {
            let local = LocalAddresses {
                host: vec!["10.42.1.1".parse().unwrap()],
                prefixes: vec!["10.42.1.0/24".parse().unwrap()],
                ..LocalAddresses::default()
            };
            let policy = CompiledPolicy::compile(&policy.parse().unwrap(), &Names);
            missing_rule(
                &PacketTables { policy, local, ..PacketTables::default() },
                &CheckProbe::Http(url.to_owned()),
                "web",
            )
        };
        let url = "http://10.42.1.7:8080/healthz";
        let rule = refusal("default deny", url).unwrap();
        assert_eq!(rule, "allow tcp/8080 from 10.42.1.1 to service:web");
        assert_eq!(refusal(&format!("{rule}\ndefault deny"), url), None);
        assert_eq!(refusal("default members", url), None);
        // For targets other than local containers, the policy is not the cause.
        assert_eq!(refusal("default deny", "http://192.0.2.1/"), None);
    }
}
