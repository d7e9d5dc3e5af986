//! The networks that administrators have defined: their stored form, the review of changes, and the step that applies them.

mod review;
mod stored;
#[cfg(test)]
mod tests;

use overlay_routing::definitions::Definitions;
use overlay_routing::gossip::GossipEvent;
use overlay_wire::definition::DefinitionKind;

pub use self::review::{NetworkReviewContext, check_name, check_pool, review};
pub use self::stored::{MAX_DEFINED_NETWORKS, NetworkCorrection, StoredNetwork, defined_networks, plain_text};
use crate::DirectorStep;
use crate::step_context::StepContext;

/// Gives gossip the defined networks whenever they change.
#[derive(Debug, Default)]
pub(crate) struct NetworkFeed {
    seen: Definitions,
}

impl NetworkFeed {
    pub(crate) fn handle_event(&mut self, event: &GossipEvent, context: &mut StepContext<'_>) {
        if !matches!(event, GossipEvent::DefinitionsChanged) {
            return;
        }

        let current = context.gossip.definitions();
        context.scheduler.mark_if(!current.has_same(&self.seen, DefinitionKind::NETWORK), DirectorStep::Networks);
        self.seen = current.clone();
    }

    pub(crate) fn publish(context: &mut StepContext<'_>) {
        let current = context.gossip.definitions();
        for name in current.of_kind(DefinitionKind::NETWORK).map(|entry| &entry.key().name) {
            if StoredNetwork::read(current, name, context.unix_ms) == StoredNetwork::Unreadable {
                context.out.warn(
                    "network-unreadable",
                    Some(name),
                    "this release cannot use its definition; upgrade this host",
                );
            }
        }

        let defined = defined_networks(current, context.unix_ms);
        context.gossip.set_defined_networks(defined);
    }
}
