//! The problems that keep network policies from working as they are written, for `status`.

use std::time::{Duration, Instant};

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_director::PodStats;
use overlay_wire::Prefix;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;
use overlay_wire::policy::{FilterAction, FilterRule, RuleProtocol, Selector};

/// How long a pod's labels may be missing before it is a problem. The agent needs a moment after a restart.
const LABEL_GRACE: Duration = Duration::from_secs(5);
/// The most pods that one problem names.
const MAX_NAMED: usize = 4;

/// Reports the pods of this node whose labels are missing or too large.
pub(crate) fn pod_problems(pod_stats: &PodStats, now: Instant) -> Vec<Problem> {
    let late = pod_stats.awaited.iter().filter(|(_, since)| now.saturating_duration_since(**since) >= LABEL_GRACE);
    let missing = abbreviated_list(late.map(|(name, _)| name)).map(|pods| Problem {
        code: ProblemCode::KubernetesLabels.into(),
        what: format!("pods are cut off, because their network policies are not known: {pods}"),
        why: "the agent has not sent these pods or their namespaces; it cannot reach the API server, or they were deleted".to_owned(),
        next: "see whether `kubectl get pods -A` has them; if so, read `kubectl -n overlay-system logs POD -c agent`".to_owned(),
    });
    let too_large = abbreviated_list(pod_stats.too_large.iter()).map(|pods| Problem {
        code: ProblemCode::KubernetesLabels.into(),
        what: format!("other nodes drop the flows of these pods wherever a network policy needs their labels: {pods}"),
        why: "each has more labels and named ports than one node tells another: 200 together, in at most 16 KiB"
            .to_owned(),
        next: "give the pods fewer or shorter labels".to_owned(),
    });
    missing.into_iter().chain(too_large).collect()
}

/// Reports the first rule that allows all ports between all pods. Rules are asked before network policies, which then never decide.
pub(crate) fn allow_all_problem(rules: &[FilterRule], pool: &[Prefix]) -> Option<Problem> {
    let has_all_pods = |end: &Selector| match end {
        Selector::Any => true,
        Selector::Prefix(prefix) => pool.iter().any(|pool| prefix.covers(pool)),
        Selector::Network(name) => name == DEFAULT_NETWORK,
        Selector::Label { .. }
        | Selector::Host(_)
        | Selector::Service(_)
        | Selector::Device(_)
        | Selector::Domain(_)
        | Selector::Published => false,
    };
    let has_all_ports =
        |rule: &FilterRule| rule.ports.is_empty() && (rule.protocol == RuleProtocol::Any || rule.protocol.has_ports());
    let (number, rule) = (1..).zip(rules).find(|(_, rule)| {
        rule.action == FilterAction::Allow && has_all_ports(rule) && has_all_pods(&rule.from) && has_all_pods(&rule.to)
    })?;
    Some(Problem {
        code: ProblemCode::KubernetesRule.into(),
        what: format!("network policies have no effect on what rule {number} allows: `{rule}`"),
        why: "the overlay's own rules are evaluated first, and the first one that matches decides".to_owned(),
        next: "remove the rule or narrow it (`overlayctl policy show`, `overlayctl policy apply FILE`)".to_owned(),
    })
}

fn abbreviated_list<'a>(mut names: impl Iterator<Item = &'a String>) -> Option<String> {
    let named: Vec<&str> = names.by_ref().take(MAX_NAMED).map(String::as_str).collect();
    match names.count() {
        _ if named.is_empty() => None,
        0 => Some(named.join(", ")),
        more => Some(format!("{} and {more} more", named.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::policy::PolicySet;

    use super::*;

    #[test]
    fn missing_labels_are_a_problem_only_after_a_while() {
        let start = Instant::now();
        let mut pod_stats =
            PodStats { awaited: (0..6).map(|pod| (format!("a/{pod}"), start)).collect(), ..PodStats::default() };
        assert_eq!(pod_problems(&pod_stats, start), []);
        pod_stats.too_large.push("a/big".to_owned());
        let [missing, too_large] = &pod_problems(&pod_stats, start + LABEL_GRACE)[..] else { panic!("two problems") };
        assert!(missing.what.ends_with(": a/0, a/1, a/2, a/3 and 2 more") && too_large.what.ends_with(": a/big"));
    }

    #[test]
    fn only_a_rule_that_opens_everything_between_pods_is_reported() {
        let problem = |text: &str| {
            allow_all_problem(&text.parse::<PolicySet>().unwrap().rules, &["10.42.0.0/16".parse().unwrap()])
                .map(|it| it.what)
        };
        assert!(problem("deny udp from any to any\nallow any from any to any").unwrap().contains("rule 2"));
        assert!(problem("allow tcp from 10.0.0.0/8 to net:default").is_some());
        for narrow in
            ["allow tcp/53 from any to any", "allow icmp from any to any", "allow any from 10.42.1.0/24 to any"]
        {
            assert_eq!(problem(narrow), None, "{narrow}");
        }
    }
}
