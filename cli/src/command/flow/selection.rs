//! Lists and cuts the selected flows. A name may have several addresses, and each pair of them takes one request.

use overlay_control::api::{FlowSelector, Flows, call};
use overlay_wire::Prefix;

use crate::args::{FlowFilterArgs, NameOr};
use crate::command::{Context, names};
use crate::output::CliError;

/// Selectors that have no flow in common.
pub(super) struct FlowSelection(Vec<FlowSelector>);

impl FlowSelection {
    pub(super) fn resolve(context: &mut Context<'_>, select: &FlowFilterArgs) -> Result<Self, CliError> {
        let protocol = select.protocol.as_deref().map(super::protocol).transpose()?;
        let sources = ends(context, select.from.as_ref())?;
        let destinations = ends(context, select.to.as_ref())?;

        let mut selectors = Vec::new();
        for &from in &sources {
            for &to in &destinations {
                selectors.push(FlowSelector { from, to, protocol, port: select.port, peer: select.peer.clone() });
            }
        }
        Ok(Self(selectors))
    }

    pub(super) fn is_everything(&self) -> bool {
        self.0.contains(&FlowSelector::default())
    }

    pub(super) fn list(self, context: &mut Context<'_>, limit: u32) -> Result<Flows, CliError> {
        let mut flows = Vec::new();
        for selector in self.0 {
            let listed = context.call(call::FlowList { selector, limit })?;
            flows.extend(listed.flows);

            if listed.more || flows.len() > limit as usize {
                flows.truncate(limit as usize);
                return Ok(Flows { flows, more: true });
            }
        }
        Ok(Flows { flows, more: false })
    }

    /// Returns the number of flows that were cut.
    pub(super) fn kill(self, context: &mut Context<'_>) -> Result<u64, CliError> {
        let mut count = 0;
        for selector in self.0 {
            count += context.call(call::FlowKill { selector })?.count;
        }
        Ok(count)
    }
}

/// The prefixes for one end. `None` matches any address.
fn ends(context: &mut Context<'_>, word: Option<&NameOr<Prefix>>) -> Result<Vec<Option<Prefix>>, CliError> {
    match word {
        Some(word) => Ok(names::prefixes(context, word)?.into_iter().map(Some).collect()),
        None => Ok(vec![None]),
    }
}
