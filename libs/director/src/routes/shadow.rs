//! Compiles the shadow policy with the same names as the active one.

use std::sync::Arc;

use overlay_dataplane::policy::CompiledShadow;
use overlay_dataplane::{CompiledPolicy, ServedPorts};
use overlay_routing::gossip::Gossip;
use overlay_routing::policy::stored;
use overlay_wire::policy::{FilterRule, PolicySet};

use crate::proxy_requirements::ExtendedPolicy;
use crate::rules::PolicyNames;
use crate::services::CatalogueManager;
use crate::step_context::StepContext;

#[derive(Debug, Default)]
pub(super) struct ShadowFeed {
    revision: Option<u64>,
    /// `None` too if this release cannot read them. The host's findings then say so.
    rules: Option<Arc<PolicySet>>,
    extended: ExtendedPolicy,
}

impl ShadowFeed {
    pub(super) fn is_outdated(&self, context: &StepContext<'_>) -> bool {
        stored::shadow(context.gossip.definitions()).map(|(revision, _)| revision) != self.revision
    }

    pub(super) fn compile(
        &mut self,
        gossip: &Gossip,
        proxy_rules: &[FilterRule],
        before: Option<&CompiledShadow>,
        services: &CatalogueManager,
        names: &PolicyNames<'_>,
    ) -> Option<CompiledShadow> {
        let Some((revision, text)) = stored::shadow(gossip.definitions()) else {
            *self = Self::default();
            return None;
        };
        if self.revision.replace(revision) != Some(revision) {
            self.rules = text.parse().ok().map(Arc::new);
        }

        let set = self.extended.with_proxy_rules(self.rules.clone()?, proxy_rules);
        let policy = before.map_or(&CompiledPolicy::default(), |it| &it.policy).recompile(&set, names);
        Some(CompiledShadow {
            revision,
            policy: policy.with_served(ServedPorts::new(services.served.clone(), &set, names)),
        })
    }
}
