//! The names of this host's containers, for the commands that take or show them.

use std::net::IpAddr;

use overlay_control::api::{ContainerMatch, EndpointInfo, Request, Response};
use overlay_control::codes::exit;
use serde::Serialize;

use crate::command::{Context, dns};
use crate::output::{Failure, Outcome, unexpected};
use crate::table::Table;

/// The header of the column with containers' names.
pub(crate) const COLUMN: &str = "CONTAINER";

/// The endpoints of this host.
pub(crate) struct Containers {
    pub(crate) endpoints: Vec<EndpointInfo>,
}

impl Containers {
    /// Asks the daemon.
    pub(crate) fn ask(context: &mut Context<'_>) -> Result<Self, Failure> {
        match context.call(Request::EndpointList)? {
            Response::Endpoints(endpoints) => Ok(Self { endpoints }),
            other => Err(unexpected(&other)),
        }
    }

    /// Asks the daemon for a command that also works without names. There are none if it does not answer.
    pub(crate) fn known(context: &mut Context<'_>) -> Self {
        Self::ask(context).unwrap_or_else(|_| {
            context.disconnect();
            Self { endpoints: Vec::new() }
        })
    }

    /// Finds the containers that a word names.
    pub(crate) fn find(&self, context: &mut Context<'_>, word: &str) -> ContainerMatch {
        let needs_domain = word.contains('.') && self.endpoints.iter().all(|endpoint| endpoint.name != word);
        let status = if needs_domain { dns::status(context).ok() } else { None };
        ContainerMatch::find(&self.endpoints, word, &status.map(|status| status.domain).unwrap_or_default())
    }

    /// Names the endpoints of the one container that a word means. An unknown word is left for the daemon to refuse.
    pub(crate) fn links(&self, context: &mut Context<'_>, word: &str) -> Result<Vec<String>, Failure> {
        let links: Vec<String> = self.find(context, word).one()?.into_iter().map(|link| link.name).collect();
        Ok(if links.is_empty() { vec![word.to_owned()] } else { links })
    }

    /// The name of the container that an endpoint belongs to.
    pub(crate) fn of(&self, endpoint: &str) -> Option<String> {
        self.endpoints.iter().find(|one| one.name == endpoint)?.container().map(str::to_owned)
    }

    /// The name of the container that has an address.
    pub(crate) fn at(&self, address: IpAddr) -> Option<String> {
        self.endpoints.iter().find(|one| one.addresses.contains(&address))?.container().map(str::to_owned)
    }

    /// Removes [`COLUMN`] on a host where no container has a name.
    pub(crate) fn trim(&self, mut table: Table) -> Table {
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
    mut change: impl FnMut(&mut Context<'_>, String) -> Result<Response, Failure>,
) -> Outcome {
    let (mut any_changed, mut all_notes) = (false, Vec::new());
    for link in links {
        match change(context, link)? {
            Response::Done { changed, notes } => {
                any_changed |= changed;
                all_notes.extend(notes);
            }
            other => return Err(unexpected(&other)),
        }
    }
    if context.output.json {
        context.output.object("change", &serde_json::json!({ "changed": any_changed, "notes": all_notes }))?;
    } else if !any_changed {
        context.output.note("unchanged")?;
    } else if all_notes.is_empty() {
        context.output.note(done)?;
    } else {
        all_notes.iter().try_for_each(|note| context.output.note(note))?;
    }
    Ok(exit::OK)
}
