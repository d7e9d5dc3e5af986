//! The NetworkPolicies that allow only some HTTP requests.
//!
//! Policies add up. One that admits a connection without a limit lets every request pass, and so does one whose limit is on audit.

use overlay_wire::kubernetes::policy::PolicyDirection;
use overlay_wire::policy::Requests;

use super::evaluation::Search;
use super::rule_list::Listed;
use super::{CompiledPodPolicy, Counterpart, Flow, FlowAge, Placement, PodClass, PodVerdict, Policies, Source};
use crate::policy::{FlowEnd, Inspection, Tuple};

/// One line of a NetworkPolicy's limit.
#[derive(Clone, Copy, Debug)]
pub(in crate::policy) struct Allowance<'a> {
    /// The policy's key.
    pub(in crate::policy) policy: &'a str,
    pub(in crate::policy) requests: &'a Requests,
    pub(in crate::policy) is_audited: bool,
    /// The end whose unknown labels decide whether the policy admits the connection.
    pub(in crate::policy) unknown: Option<FlowEnd>,
}

impl CompiledPodPolicy {
    /// Whether any NetworkPolicy limits requests.
    #[must_use]
    pub fn limits_requests(&self) -> bool {
        self.policies.list(PolicyDirection::Ingress).has_limits
    }

    /// Visits the requests that the ingress policy of a local pod allows on an admitted connection. It visits none if the policy allows
    /// every request.
    pub(in crate::policy) fn allowed_requests<'a>(&'a self, tuple: &Tuple, visit: &mut dyn FnMut(Allowance<'a>)) {
        let Placement::Here(subject) = self.locate(tuple.dst) else { return };
        let subject = &subject.0[PolicyDirection::Ingress as usize];
        if !subject.is_limited {
            return;
        }
        let from = self.locate(tuple.src);
        let flow = Flow { tuple, age: FlowAge::Established, names: None };
        let search = Search::new(&self.policies, PolicyDirection::Ingress, subject, from.as_other_end(), &flow);
        if matches!(from, Placement::Masked) || search.is_decided_by_admin() {
            return;
        }
        let mut visit_lines = |rule: &Listed, is_audited, unknown| {
            let Some((policy, content)) = self.policies.policy(rule.origin.policy) else { return };
            for requests in content.http.iter().flat_map(|limit| &limit.requests) {
                visit(Allowance { policy, requests, is_audited, unknown });
            }
        };
        match search.limit() {
            Some(Inspection::None) => {}
            Some(limit) => search.allowing().for_each(|rule| visit_lines(rule, limit == Inspection::Audited, None)),
            // The client's labels can be forgotten while its connection lasts.
            None => {
                if let Some(rule) = search.uncertain().find(|rule| rule.limit == Inspection::Enforced) {
                    visit_lines(rule, false, Some(FlowEnd::Source));
                }
            }
        }
    }
}

impl Policies {
    /// Like [`Self::judge`], for a flow that cannot be led through the proxy. It is denied if its requests would have to be checked.
    pub(super) fn judge_without_proxy(
        &self,
        direction: PolicyDirection,
        subject: &PodClass,
        other: Counterpart<'_>,
        flow: &Flow<'_>,
    ) -> PodVerdict {
        let (verdict, class) = (self.judge(direction, subject, other, flow), &subject.0[direction as usize]);
        let Some(isolation) = class.isolation.filter(|_| class.is_limited && verdict.allows()) else { return verdict };
        let search = Search::new(self, direction, class, other, flow);
        if !search.is_decided_by_admin() && search.limit() == Some(Inspection::Enforced) {
            return PodVerdict::Denied(Source::Isolation(isolation.policy));
        }
        verdict
    }
}
