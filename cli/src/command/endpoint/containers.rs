//! The names of this host's containers, for the commands that take or show them.

use std::net::IpAddr;

use overlay_control::api::{ContainerMatch, Done, EndpointInfo, call};
use serde::Serialize;

use crate::command::Context;
use crate::output::{CliError, CliResult};
use crate::table::TextTable;

/// The header of the column with containers' names.
pub(crate) const COLUMN: &str = "CONTAINER";

/// The endpoints of this host.
pub(crate) struct LocalContainers {
    pub(crate) endpoints: Vec<EndpointInfo>,
}

impl LocalContainers {
    /// Asks the daemon.
    pub(crate) fn ask(context: &mut Context<'_>) -> Result<Self, CliError> {
        Ok(Self { endpoints: context.call(call::EndpointList)? })
    }

    /// Asks the daemon, for commands that also work without names. The list is empty if it does not answer.
    pub(crate) fn ask_or_empty(context: &mut Context<'_>) -> Self {
        Self::ask(context).unwrap_or_else(|_| {
            context.disconnect();
            Self { endpoints: Vec::new() }
        })
    }

    /// Finds the containers that a word names.
    pub(crate) fn find(&self, context: &mut Context<'_>, word: &str) -> ContainerMatch {
        let needs_domain = word.contains('.') && self.endpoints.iter().all(|endpoint| endpoint.name != word);
        let status = if needs_domain { context.call(call::dns::Status).ok() } else { None };
        ContainerMatch::find(&self.endpoints, word, &status.map(|status| status.domain).unwrap_or_default())
    }

    /// Names the endpoints of the one container that a word means. An unknown word is left for the daemon to refuse.
    pub(crate) fn links(&self, context: &mut Context<'_>, word: &str) -> Result<Vec<String>, CliError> {
        let links: Vec<String> = self.find(context, word).one()?.into_iter().map(|link| link.name).collect();
        Ok(if links.is_empty() { vec![word.to_owned()] } else { links })
    }

    /// The name of the container that an endpoint belongs to.
    pub(crate) fn name_by_endpoint(&self, endpoint: &str) -> Option<String> {
        self.endpoints.iter().find(|one| one.name == endpoint)?.container().map(str::to_owned)
    }

    /// The name of the container that has an address.
    pub(crate) fn name_by_address(&self, address: IpAddr) -> Option<String> {
        self.endpoints.iter().find(|one| one.addresses.contains(&address))?.container().map(str::to_owned)
    }

    /// Removes [`COLUMN`] on a host where no container has a name.
    pub(crate) fn remove_unused_column(&self, mut table: TextTable) -> TextTable {
        if self.endpoints.iter().all(|endpoint| endpoint.container().is_none()) {
            table.remove_column(COLUMN);
        }
        table
    }
}

/// An item of a JSON list, with the name of its container.
#[derive(Serialize)]
pub(crate) struct WithContainer<'a, T> {
    #[serde(flatten)]
    pub(crate) item: &'a T,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) container: Option<String>,
}

/// Makes a change to each link of a container, and reports them as one.
pub(crate) fn change_links(
    context: &mut Context<'_>,
    links: Vec<String>,
    done: &str,
    mut change: impl FnMut(&mut Context<'_>, String) -> Result<Done, CliError>,
) -> CliResult {
    let (mut any_changed, mut all_notes) = (false, Vec::new());
    for link in links {
        let Done { changed, notes } = change(context, link)?;
        any_changed |= changed;
        all_notes.extend(notes);
    }
    context.print_change(Done { changed: any_changed, notes: all_notes }, done)
}
