//! The names that should have a certificate file.
//!
//! Without one their handshakes fail, and they never fall back to plain HTTP.

use std::collections::BTreeSet;

use overlay_routes::names::certificate_names;

use crate::tables::{ActiveTables, CompiledSite};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ExpectedFiles {
    /// The names that a file has ever covered. They are saved.
    pub(super) covered: BTreeSet<String>,
    /// The entries of the directory that are not in use.
    pub(super) unused: Vec<String>,
    /// Whether the directory or one of those entries cannot be read, and so could be for any name.
    pub(super) has_unreadable: bool,
}

/// The reason why a name should have a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MissingFile {
    Removed,
    Unusable,
    OnOtherHosts,
}

impl MissingFile {
    pub(super) fn explanation(self) -> &'static str {
        match self {
            Self::Removed => "the file that covered the name is gone",
            Self::Unusable => "it asks for credentials, and a file that may be its own cannot be used",
            Self::OnOtherHosts => "it asks for credentials, and only other hosts of its proxy have its file",
        }
    }
}

impl ExpectedFiles {
    /// Decides whether a host name of a site should have a file.
    pub(super) fn reason(&self, site: &CompiledSite, host: &str, tables: &ActiveTables) -> Option<MissingFile> {
        if !self.covered.is_empty() && certificate_names(host).any(|name| self.covered.contains(&name)) {
            return Some(MissingFile::Removed);
        }

        // Weaker evidence counts only if passwords would otherwise travel in clear.
        if !site.authenticates {
            return None;
        }
        if self.has_unreadable || self.unused.iter().any(|entry| entry.contains(host)) {
            return Some(MissingFile::Unusable);
        }
        tables.certified_elsewhere.contains(&site.name).then_some(MissingFile::OnOtherHosts)
    }
}
