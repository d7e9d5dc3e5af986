//! The TOML file of a cluster's definitions, and the check that those of sites and the mesh have to pass.
//!
//! A *cluster file* can have every kind of definition. A *site file* is one that has only the kinds of sites and the mesh.
//! `docs/reference/cluster-file.md` describes the format.

mod document;
mod emitter;
mod forms;
mod policy;
mod reader;
mod search;
mod secrets;
mod section;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use overlay_wire::definition::{Key, Kind};
use overlay_wire::gossip::sites::{EntryKey, Subject};
use overlay_wire::service::is_service_name;

pub use self::document::Mistake;
pub use self::emitter::{Export, export, is_exportable, is_same, show};
pub use self::reader::ClusterFile;
pub use self::secrets::{SECRET_PREFIX, Secrets, changed_secrets};
use overlay_routes::compose::{Base, SettingSet};
pub use overlay_routes::file::{MAX_FILE_BYTES, decode, parse_table};
use overlay_routes::mesh::{self, ServiceRules};
use overlay_routes::names::site_name;
use overlay_routes::proxy::ProxyDefinition;
use overlay_routes::site::{self, Site};
use overlay_routes::values::{Invalid, quoted};

/// The texts of the definitions in a site file.
pub type Definitions = BTreeMap<EntryKey, String>;

/// The texts of definitions of any kind, in the plain form that the control protocol uses.
pub type PlainTexts = BTreeMap<Key, String>;

/// The name of a definition in the form in which it is stored.
///
/// # Errors
/// When it is no such name.
pub fn name(subject: Subject, text: &str) -> Result<String, Invalid> {
    match subject {
        Subject::Site | Subject::Delegation => site_name(text),
        Subject::Proxy | Subject::Service | Subject::Settings if is_service_name(text) => Ok(text.to_owned()),
        Subject::Mesh => Ok(mesh::NAME.to_owned()),
        _ => Err(Invalid::new(
            "",
            format!("{} is not the name of a {}: use lower-case letters, digits and -", quoted(text), subject.noun()),
        )),
    }
}

/// Checks a definition.
///
/// # Errors
/// The first fault, with its key.
pub fn check(subject: Subject, name: &str, text: &str) -> Result<(), Invalid> {
    match subject {
        Subject::Site => Site::parse(name, &Base::of_site(text)?.text).map(drop),
        // A claimed name is never a wildcard.
        Subject::Delegation => {
            Site::parse("claimed", &site::claimed(&Base::of_delegation(text)?.text, "claimant", None)?).map(drop)
        }
        Subject::Proxy | Subject::Presence => ProxyDefinition::parse(text).map(drop),
        Subject::Service => ServiceRules::parse(name, text).map(drop),
        Subject::Mesh => mesh::settings(text).map(drop),
        Subject::Settings => SettingSet::parse(name, text).map(drop),
    }
}

/// Parses and checks a site file.
///
/// # Errors
/// Every fault, with its line.
pub fn parse(text: &str) -> Result<Definitions, Vec<Invalid>> {
    let file = ClusterFile::parse_site_file(text);
    if !file.mistakes.is_empty() {
        return Err(file.mistakes.into_iter().map(Invalid::from).collect());
    }

    let definitions = file.definitions.into_iter();
    Ok(definitions.filter_map(|(key, text)| Some(((key.kind.subject()?, key.name), text))).collect())
}

/// Writes definitions as a site file that [`parse`] reads. Unlike [`export`], it hides no values.
#[must_use]
pub fn emit(definitions: &Definitions) -> String {
    let mut tables = Vec::new();
    for ((subject, name), text) in definitions {
        let Some(kind) = Kind::of_subject(*subject) else { continue };
        tables.push(emitter::definition(&Key::new(kind, name), site::table(text).unwrap_or_default()));
    }
    tables.join("\n")
}
