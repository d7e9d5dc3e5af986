//! Determines which program handles each kind of Service traffic on a node that has, or had, a kube-proxy.
//!
//! Our chains come after kube-proxy's, so its rules decide for as long as they are in the kernel, whether it runs or not. Pods'
//! packets are translated before those rules see them.

use std::time::{Duration, Instant};

use overlay_control::ProblemCode;
use overlay_control::api::{KubeProxy, KubeProxyMode, Problem, ServiceTraffic, TrafficHandler};
use overlay_plumbing::kube_proxy;

/// Grace period for rules whose kube-proxy is gone. Every update stops it for a while.
const STALE_AFTER: Duration = Duration::from_secs(30);
/// The shortest pause between two scans of legacy iptables.
const LEGACY_PAUSE: Duration = Duration::from_secs(3);
/// The minimum ratio of a pause to the duration of the scan before it.
const LEGACY_PAUSE_FACTOR: u32 = 100;

/// The state of the process, according to the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KubeProxyProcess {
    Running(KubeProxyMode),
    Absent,
    /// The agent is silent.
    Unknown,
}

/// Looks for kube-proxy's rules in the kernel.
#[derive(Debug, Default)]
pub(super) struct RuleFinder {
    found: Option<KubeProxyMode>,
    /// The last findings in legacy iptables, and when to look again.
    legacy: Option<(Option<KubeProxyMode>, Instant)>,
}

impl RuleFinder {
    /// The mode whose rules are in the kernel. If the kernel does not answer, the last answer stands.
    pub(super) async fn find(&mut self, process: KubeProxyProcess) -> Option<KubeProxyMode> {
        match tokio::task::spawn_blocking(kube_proxy::rules).await {
            Ok(Ok(None)) => self.found = self.find_legacy(process).await,
            Ok(Ok(found)) => (self.found, self.legacy) = (found, None),
            failure => tracing::debug!(?failure, "cannot look for the rules of kube-proxy"),
        }
        self.found
    }

    async fn find_legacy(&mut self, process: KubeProxyProcess) -> Option<KubeProxyMode> {
        let now = Instant::now();
        // A running kube-proxy keeps its rules, so a large table is not read again and again.
        let is_valid = |(found, until): &(Option<KubeProxyMode>, Instant)| {
            now < *until || found.map(KubeProxyProcess::Running) == Some(process)
        };
        if let Some((found, _)) = self.legacy.filter(is_valid) {
            return found;
        }
        let found = tokio::task::spawn_blocking(kube_proxy::legacy_rules).await.ok().flatten();
        self.legacy = Some((found, now + LEGACY_PAUSE.max(now.elapsed() * LEGACY_PAUSE_FACTOR)));
        found
    }
}

/// Tracks kube-proxy's state over time.
#[derive(Debug, Default)]
pub(super) struct KubeProxyTracker {
    /// The time when rules were first seen without a process.
    abandoned_at: Option<Instant>,
}

impl KubeProxyTracker {
    /// The handler of each kind of traffic, and the problems of that split.
    pub(super) fn handle_observation(
        &mut self,
        process: KubeProxyProcess,
        rules: Option<KubeProxyMode>,
        now: Instant,
    ) -> (ServiceTraffic, Option<Problem>) {
        let running = match process {
            KubeProxyProcess::Running(mode) => Some(mode),
            KubeProxyProcess::Absent | KubeProxyProcess::Unknown => None,
        };
        let mode = running.filter(|mode| *mode != KubeProxyMode::Unknown).or(rules).or(running);
        let handler =
            |sign: Option<KubeProxyMode>| sign.map_or(TrafficHandler::Overlayd, |_| TrafficHandler::KubeProxy);
        let traffic = ServiceTraffic {
            pods: TrafficHandler::Overlayd,
            node: handler(rules),
            outside: handler(rules),
            health_checks: handler(running),
            kube_proxy: mode.map(|mode| KubeProxy { mode, running: running.is_some(), has_rules: rules.is_some() }),
        };
        let is_abandoned = rules.is_some() && process == KubeProxyProcess::Absent;
        self.abandoned_at = is_abandoned.then(|| self.abandoned_at.unwrap_or(now));
        let is_stale = self.abandoned_at.is_some_and(|since| now.saturating_duration_since(since) > STALE_AFTER);
        let problem = match mode {
            Some(mode) if is_stale => Some(stale(mode)),
            Some(KubeProxyMode::Ipvs) if running.is_some() => Some(ipvs()),
            _ => None,
        };
        (traffic, problem)
    }
}

fn stale(mode: KubeProxyMode) -> Problem {
    Problem {
        code: ProblemCode::KubernetesProxy.into(),
        what: format!("kube-proxy is not running, but its {mode} rules are still active"),
        why: "they come before the overlay's, and send traffic from the node and from outside to endpoints that may be gone"
            .to_owned(),
        next: "run `kube-proxy --cleanup` on this node or reboot it; or start kube-proxy again".to_owned(),
    }
}

fn ipvs() -> Problem {
    Problem {
        code: ProblemCode::KubernetesProxy.into(),
        what: "kube-proxy runs in IPVS mode, which the overlay does not support".to_owned(),
        why: "it makes every ClusterIP an address of the node, so packets for Services may not reach the overlay"
            .to_owned(),
        next: "set its mode to nftables or iptables; or stop it and run `kube-proxy --cleanup` on this node".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use KubeProxyMode::{Iptables, Ipvs, Nftables, Unknown};
    use TrafficHandler::{KubeProxy as Theirs, Overlayd as Ours};

    use super::*;

    #[test]
    fn traffic_follows_the_rules_and_health_checks_follow_the_process() {
        for (process, rules, expected) in [
            (KubeProxyProcess::Absent, None, (Ours, Ours, None)),
            (KubeProxyProcess::Running(Nftables), None, (Ours, Theirs, Some(Nftables))),
            (KubeProxyProcess::Running(Unknown), Some(Iptables), (Theirs, Theirs, Some(Iptables))),
            (KubeProxyProcess::Absent, Some(Iptables), (Theirs, Ours, Some(Iptables))),
        ] {
            let (traffic, problem) = KubeProxyTracker::default().handle_observation(process, rules, Instant::now());
            assert_eq!((traffic.node, traffic.health_checks, traffic.kube_proxy.map(|it| it.mode)), expected);
            assert_eq!((traffic.pods, traffic.outside, problem), (Ours, traffic.node, None));
        }
    }

    #[test]
    fn rules_are_a_problem_after_half_a_minute_without_their_process() {
        let (mut observer, start) = (KubeProxyTracker::default(), Instant::now());
        let mut at = |seconds, process, rules| {
            observer.handle_observation(process, rules, start + Duration::from_secs(seconds)).1
        };
        assert_eq!(at(0, KubeProxyProcess::Absent, Some(Nftables)), None);
        assert_eq!(at(20, KubeProxyProcess::Running(Nftables), Some(Nftables)), None);
        assert_eq!(at(40, KubeProxyProcess::Absent, Some(Nftables)), None);
        assert!(at(71, KubeProxyProcess::Absent, Some(Nftables)).unwrap().next.contains("kube-proxy --cleanup"));
        assert_eq!(at(72, KubeProxyProcess::Unknown, Some(Nftables)), None);
        assert_eq!([at(73, KubeProxyProcess::Absent, None), at(200, KubeProxyProcess::Absent, None)], [None, None]);
        assert!(at(201, KubeProxyProcess::Running(Ipvs), None).unwrap().what.contains("IPVS"));
    }
}
