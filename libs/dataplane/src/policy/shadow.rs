//! The shadow policy: a candidate that is compiled beside the active policy, and evaluated but not enforced.
//! The packet path never asks it; flow events are judged by it afterwards.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_routing::fib::Fib;

use super::{CompiledPolicy, DecidedBy, FilterDecision, FlowTuple, LabelUse};
use crate::end::{EndClass, OwnerLocation};

/// The shadow policy.
#[derive(Clone, Debug)]
pub struct CompiledShadow {
    /// Its revision.
    pub revision: u64,
    /// Its rules, with the ports that registrations would open under them.
    pub policy: CompiledPolicy,
}

impl CompiledPolicy {
    /// The policy with a candidate beside it.
    #[must_use]
    pub fn with_shadow(self, shadow: Option<CompiledShadow>) -> Self {
        Self { shadow: shadow.map(Arc::new), ..self }
    }

    /// The candidate.
    #[must_use]
    pub fn shadow(&self) -> Option<&CompiledShadow> {
        self.shadow.as_deref()
    }

    /// Decides a flow as if this policy had been active. `is_expired` says that it was opened after its DNS answers had expired.
    #[must_use]
    pub fn foresee(
        &self,
        tuple: &FlowTuple,
        ends: (EndClass, EndClass),
        labels: LabelUse,
        is_expired: bool,
    ) -> FilterDecision {
        self.as_if_renewed(is_expired, |age| self.decide_aged(tuple, ends, labels, age))
    }

    /// The refusal of a container's call to a published port, which the target sees as `masked`.
    #[must_use]
    pub fn predict_masked(&self, masked: &FlowTuple, sender: IpAddr) -> Option<FilterDecision> {
        let of_snat_address = self.decide(masked, EndClass::Member, EndClass::Member);
        let of_sender = self.decide(&FlowTuple { src: sender, ..*masked }, EndClass::Member, EndClass::Member);
        match of_sender.by {
            DecidedBy::Rule(_) => {
                (!of_sender.allows() && !of_snat_address.by.precedes(of_sender.by)).then_some(of_sender)
            }
            _ if matches!(of_snat_address.by, DecidedBy::Rule(_)) => None,
            _ => self.published_closed_refusal(),
        }
    }

    /// Whether an address stands in for containers that call a published port.
    #[must_use]
    pub fn is_snat_address(&self, address: IpAddr) -> bool {
        self.published.is_snat_address(address)
    }

    /// The filter that this host would have under the shadow policy.
    #[must_use]
    pub fn shadow_filter(&self, owners: &Fib<OwnerLocation>) -> Option<CompiledPolicy> {
        let CompiledPolicy { set, matcher, published_closed_rule, served, named_allows, request_rule_ports, .. } =
            self.shadow()?.policy.clone();
        let filter = CompiledPolicy {
            set,
            matcher,
            published_closed_rule,
            served,
            named_allows,
            request_rule_ports,
            ..self.clone()
        };
        Some(filter.with_shadow(None).with_learned(self.learned(), owners))
    }
}
