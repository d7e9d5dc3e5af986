//! Describes verdicts, for `trace`, the log and `policy try`.

use overlay_wire::kubernetes::policy::{HTTP_ANNOTATION, PolicyDirection, PolicyTier};

use super::{CompiledPodPolicy, DenialSource, NetworkPolicySet, PodVerdict, PodVerdicts, RuleRef};
use crate::pending;
use crate::policy::FlowTuple;

impl NetworkPolicySet {
    /// Names a rule, as in `NetworkPolicy shop/web, ingress rule 2`.
    #[must_use]
    pub fn describe_rule(&self, direction: PolicyDirection, rule: RuleRef) -> String {
        let name = self.rule(direction, rule).map(|rule| &rule.name).filter(|name| !name.is_empty());
        let name = name.map_or_else(String::new, |name| format!(" {name:?}"));
        format!("{}, {direction} rule {}{name}", self.describe_policy(rule.policy), rule.place + 1)
    }

    /// Says why a pod's policy denies a flow, or would without audit.
    #[must_use]
    pub(crate) fn describe_denial(&self, direction: PolicyDirection, source: DenialSource) -> String {
        match source {
            DenialSource::Rule(rule) => format!("{} denies it", self.describe_rule(direction, rule)),
            DenialSource::Isolation(policy) => {
                format!("{} isolates the pod, and no {direction} rule allows it", self.describe_policy(policy))
            }
        }
    }

    /// Says what was decided in one direction.
    #[must_use]
    pub(crate) fn describe_verdict(&self, direction: PolicyDirection, verdict: PodVerdict) -> String {
        let wait = format!("packets wait up to {} s for them, then they are denied", pending::WAIT.as_secs());
        match verdict {
            PodVerdict::Open => "no policy decides, so it passes".to_owned(),
            PodVerdict::Accepted(rule)
                if direction == PolicyDirection::Ingress
                    && self.policy(rule.policy).is_some_and(|(_, it)| it.http.is_some()) =>
            {
                format!(
                    "{} allows it, for the requests in the annotation {HTTP_ANNOTATION}",
                    self.describe_rule(direction, rule)
                )
            }
            PodVerdict::Accepted(rule) => format!("{} allows it", self.describe_rule(direction, rule)),
            PodVerdict::Audited(source) => {
                format!(
                    "{}, but the policy is on audit, so it passes and is logged",
                    self.describe_denial(direction, source)
                )
            }
            PodVerdict::Denied(source) => self.describe_denial(direction, source),
            PodVerdict::Vacant => "this node knows no pod with that address".to_owned(),
            PodVerdict::AwaitsSubject => format!("the pod's labels are not known here; {wait}"),
            PodVerdict::Undecided(rule) => {
                let rule = self.describe_rule(direction, rule);
                format!("{rule} needs the labels of the other pod; it passes, because no enforced policy can deny it")
            }
            PodVerdict::AwaitsCounterpart(rule) => {
                format!(
                    "{} needs the labels of the other pod, which are not known here; {wait}",
                    self.describe_rule(direction, rule)
                )
            }
        }
    }

    fn describe_policy(&self, number: u32) -> String {
        let Some((key, policy)) = self.policy(number) else { return format!("policy {number}") };
        match policy.tier {
            PolicyTier::Admin(priority) => format!("{} {key} (Admin, priority {priority})", policy.kind()),
            PolicyTier::Namespace => format!("{} {key}", policy.kind()),
            PolicyTier::Baseline(priority) => format!("{} {key} (Baseline, priority {priority})", policy.kind()),
        }
    }
}

impl CompiledPodPolicy {
    /// Describes the verdict that stops a flow on this node, or else all its verdicts. The list may be empty.
    #[must_use]
    pub fn describe_verdicts(&self, tuple: &FlowTuple, verdicts: &PodVerdicts) -> Vec<String> {
        let describe = |(direction, verdict)| {
            let (preposition, address) =
                if direction == PolicyDirection::Egress { ("from", tuple.src) } else { ("to", tuple.dst) };
            let pod =
                self.pod(address).map_or_else(|| address.to_string(), |it| format!("{}/{}", it.namespace, it.name));
            format!("{direction} {preposition} {pod}: {}", self.policies.describe_verdict(direction, verdict))
        };
        match verdicts.obstacle() {
            Some(obstacle) => vec![describe(obstacle)],
            None if self.policies.is_empty() => Vec::new(),
            None => verdicts.by_direction().map(describe).collect(),
        }
    }
}
