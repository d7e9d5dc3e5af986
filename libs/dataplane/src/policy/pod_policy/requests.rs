//! The NetworkPolicies that allow only some HTTP requests.
//!
//! Policies add up. One that admits a connection without a limit lets every request pass, and so does one whose limit is on audit.

use overlay_wire::kubernetes::policy::PolicyDirection;
use overlay_wire::policy::RequestMatcher;

use super::evaluation::RuleSearch;
use super::rule_list::ListedRule;
use super::{
    CompiledPodPolicy, DenialSource, EndLocation, FlowAge, NetworkPolicySet, OtherEnd, PodClass, PodFlow, PodVerdict,
};
use crate::policy::{FlowEnd, FlowTuple, RequestInspection};

/// One line of a NetworkPolicy's limit.
#[derive(Clone, Copy, Debug)]
pub(in crate::policy) struct AllowedRequests<'a> {
    /// The policy's key.
    pub(in crate::policy) policy: &'a str,
    pub(in crate::policy) requests: &'a RequestMatcher,
    pub(in crate::policy) is_audited: bool,
    /// The end whose unknown labels decide whether the policy admits the connection.
    pub(in crate::policy) unknown: Option<FlowEnd>,
}

impl CompiledPodPolicy {
    /// Whether any NetworkPolicy limits requests.
    #[must_use]
    pub fn has_request_rules(&self) -> bool {
        self.policies.list(PolicyDirection::Ingress).has_limits
    }

    /// Visits the requests that the ingress policy of a local pod allows on an admitted connection. It visits none if the policy allows
    /// every request.
    pub(in crate::policy) fn allowed_requests<'a>(
        &'a self,
        tuple: &FlowTuple,
        visit: &mut dyn FnMut(AllowedRequests<'a>),
    ) {
        let EndLocation::Here(subject) = self.locate(tuple.dst) else { return };
        let subject = &subject.0[PolicyDirection::Ingress as usize];
        if !subject.is_limited {
            return;
        }
        let from = self.locate(tuple.src);
        let flow = PodFlow { tuple, age: FlowAge::Established, names: None };
        let search = RuleSearch::new(&self.policies, PolicyDirection::Ingress, subject, from.as_other_end(), &flow);
        if matches!(from, EndLocation::Masked) || search.is_decided_by_admin() {
            return;
        }
        let mut visit_lines = |rule: &ListedRule, is_audited, unknown| {
            let Some((policy, content)) = self.policies.policy(rule.origin.policy) else { return };
            for requests in content.http.iter().flat_map(|limit| &limit.requests) {
                visit(AllowedRequests { policy, requests, is_audited, unknown });
            }
        };
        match search.limit() {
            Some(RequestInspection::None) => {}
            Some(limit) => {
                search.allowing().for_each(|rule| visit_lines(rule, limit == RequestInspection::Audited, None))
            }
            // The client's labels can be forgotten while its connection lasts.
            None => {
                if let Some(rule) = search.uncertain().find(|rule| rule.limit == RequestInspection::Enforced) {
                    visit_lines(rule, false, Some(FlowEnd::Source));
                }
            }
        }
    }
}

impl NetworkPolicySet {
    /// Like [`Self::judge`], for a flow that cannot be led through the proxy. It is denied if its requests would have to be checked.
    pub(super) fn judge_without_proxy(
        &self,
        direction: PolicyDirection,
        subject: &PodClass,
        other: OtherEnd<'_>,
        flow: &PodFlow<'_>,
    ) -> PodVerdict {
        let (verdict, class) = (self.judge(direction, subject, other, flow), &subject.0[direction as usize]);
        let Some(isolation) = class.isolation.filter(|_| class.is_limited && verdict.allows()) else { return verdict };
        let search = RuleSearch::new(self, direction, class, other, flow);
        if !search.is_decided_by_admin() && search.limit() == Some(RequestInspection::Enforced) {
            return PodVerdict::Denied(DenialSource::Isolation(isolation.policy));
        }
        verdict
    }
}
