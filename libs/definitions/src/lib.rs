//! Everything that administrators define for the whole cluster: its type, its file, its changes and their trials.
//!
//! A [`Definition`] is text only on the control socket and in the [store](overlay_routing::definitions), which saves and exchanges
//! it without reading it. The crate is pure, and internal to the project.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod bans;
pub mod definition;
pub mod exposure;
pub mod file;
pub mod hosts;
pub mod http;
pub mod imported;
pub mod proposal;
pub mod stored;
pub mod trial;

use overlay_routing::definitions::{DefinitionEntry, Definitions};
pub use overlay_wire::definition::{DefinitionId, DefinitionKind};

pub use self::definition::{Definition, DefinitionSet};

/// Returns the current versions of sites and the mesh, including removals.
pub fn http_entries(store: &Definitions) -> impl Iterator<Item = &DefinitionEntry> {
    DefinitionKind::HTTP.into_iter().flat_map(|kind| store.of_kind(kind)).map(|entry| &**entry)
}
