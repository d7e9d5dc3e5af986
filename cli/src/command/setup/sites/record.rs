//! The record of the definitions that `setup` and `node add` have written.
//!
//! A definition cannot carry such a mark itself, because hosts refuse keys that they do not know.
//! Each host writes its file first, so that an interrupted command can be repeated. The copy in the cluster's store follows, and
//! lets any other administrator host carry on.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use overlay_config::durable;
use overlay_control::api::{ApiError, SETUP_RECORD};
use overlay_control::codes::Code;
use overlay_routes::site::KeyTable;
use overlay_wire::definition::DefinitionId;
use serde::{Deserialize, Serialize};

use crate::command::definition;

const DIRECTORY: &str = "/var/lib/overlay-setup";
const FILE: &str = "/var/lib/overlay-setup/sites.json";
const VERSION: u32 = 1;

/// The part that an added host takes in sites, from the smallest to the largest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SiteRole {
    /// It takes no part.
    Excluded,
    /// Its containers may claim names.
    InstancesOnly,
    /// It runs the proxy, and its containers may claim names.
    Proxy,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SetupRecord {
    version: u32,
    /// The id of this host. The record of an earlier identity does not count.
    owner: String,
    /// The hosts that `node add` has added, by id, because another machine may take a name.
    pub(super) added: BTreeMap<String, SiteRole>,
    pub(super) written: Vec<(DefinitionId, KeyTable)>,
}

/// The part of the record that all hosts have.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct SharedRecord {
    pub(super) added: BTreeMap<String, SiteRole>,
    pub(super) written: Vec<(DefinitionId, KeyTable)>,
}

impl SharedRecord {
    pub(super) fn key() -> DefinitionId {
        DefinitionId::new(SETUP_RECORD, "setup")
    }
}

impl SetupRecord {
    pub(super) fn load(owner: &str) -> Result<Self, ApiError> {
        let empty = Self { version: VERSION, owner: owner.to_owned(), ..Self::default() };
        if !exists() {
            return Ok(empty);
        }

        let unreadable = |why: String| {
            let next = "remove the file; proxies and delegations that only it has on record then stay as they are";
            ApiError::new(Code::Io, format!("cannot read {FILE}"), why, next)
        };
        let text = definition::read_text(Path::new(FILE)).map_err(|error| unreadable(error.why))?;
        let record: Self = serde_json::from_str(&text).map_err(|error| unreadable(error.to_string()))?;
        if record.version != VERSION {
            return Err(unreadable(format!("its version {} is that of another release", record.version)));
        }
        Ok(if record.owner == owner { record } else { empty })
    }

    pub(super) fn save(&self) -> Result<(), ApiError> {
        let text = definition::to_json(self);
        durable::replace(Path::new(FILE), "new", 0o600, |file| file.write_all(text.as_bytes())).map_err(unwritable)
    }

    pub(super) fn owner(&self) -> &str {
        &self.owner
    }

    /// Adds the cluster's record. A host keeps the smaller of two roles.
    pub(super) fn merge(&mut self, shared: SharedRecord) {
        for (id, role) in shared.added {
            self.added.entry(id).and_modify(|known| *known = role.min(*known)).or_insert(role);
        }
        for (key, table) in shared.written {
            if !self.has_written(&key, &table) {
                self.written.push((key, table));
            }
        }
    }

    pub(super) fn has_written(&self, key: &DefinitionId, table: &KeyTable) -> bool {
        self.written.iter().any(|(known_key, known_table)| known_key == key && known_table == table)
    }
}

pub(super) fn exists() -> bool {
    Path::new(FILE).exists()
}

/// Keeps other commands from changing the record until the result is dropped.
pub(super) fn lock() -> Result<File, ApiError> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY).map_err(unwritable)?;
    let directory = File::open(DIRECTORY).map_err(unwritable)?;
    directory.lock().map_err(unwritable)?;
    Ok(directory)
}

fn unwritable(error: io::Error) -> ApiError {
    ApiError::new(Code::Io, format!("cannot write {FILE}"), error.to_string(), "run as root, and check the disk")
}
