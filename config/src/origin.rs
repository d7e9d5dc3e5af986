//! Where each value of a configuration came from: a default, the membership, the file or the command line.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::endpoint::ConfiguredEndpoint;
use crate::problem::FileLocation;

/// Which layer a value came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OriginLayer {
    /// The table of defaults.
    Default,
    /// The membership that `init` or `join` made.
    Membership,
    /// The configuration file.
    File,
    /// A change made by the command line.
    Cli,
}

/// Where a value came from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueOrigin {
    /// The layer.
    pub layer: OriginLayer,
    /// The file, absent for a default.
    pub file: Option<String>,
    /// The line in the file, from 1.
    pub line: Option<usize>,
}

impl fmt::Display for ValueOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.file, self.line) {
            _ if self.layer == OriginLayer::Membership => f.write_str("membership"),
            (Some(file), Some(line)) => write!(f, "{file}:{line}"),
            (Some(file), None) => f.write_str(file),
            (None, _) => f.write_str("default"),
        }
    }
}

/// The place of every value that is not a default.
#[derive(Debug, Clone, Default)]
pub struct ValueOrigins(pub(crate) BTreeMap<String, (OriginLayer, FileLocation)>, Vec<ConfiguredEndpoint>);

impl ValueOrigins {
    /// `node.endpoints` as it was written, with its names. A new field of `Node` would break code that constructs one.
    pub(crate) fn written_endpoints(&self) -> &[ConfiguredEndpoint] {
        &self.1
    }

    pub(crate) fn set_written_endpoints(&mut self, endpoints: Vec<ConfiguredEndpoint>) {
        self.1 = endpoints;
    }

    /// Records where a key was written. The places of a list's elements go under `KEY[INDEX]`, for the cross checks.
    pub(crate) fn insert_written(
        &mut self,
        key: &str,
        place: FileLocation,
        elements: impl IntoIterator<Item = FileLocation>,
    ) {
        self.0.insert(key.to_owned(), (OriginLayer::File, place));
        for (index, place) in elements.into_iter().enumerate() {
            self.0.insert(format!("{key}[{index}]"), (OriginLayer::File, place));
        }
    }

    /// Where a key was written; `None` if it has its default.
    pub(crate) fn place(&self, key: &str) -> Option<&FileLocation> {
        self.0.get(key).map(|(_, place)| place)
    }

    /// Where the value of `key` came from. A key below a written one (a list element) has the written one's place.
    #[must_use]
    pub fn of(&self, key: &str) -> ValueOrigin {
        match self.0.get(key) {
            Some((layer, place)) => ValueOrigin {
                layer: *layer,
                file: Some(place.file.to_string()),
                line: (place.line > 0).then_some(place.line),
            },
            None => ValueOrigin { layer: OriginLayer::Default, file: None, line: None },
        }
    }
}
