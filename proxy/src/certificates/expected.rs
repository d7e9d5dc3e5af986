//! The names that should have a certificate file. Without one their handshakes fail, and they never fall back to plain HTTP.

use std::collections::BTreeSet;

use overlay_routes::names::certificate_names;

use crate::tables::{CompiledSite, Tables};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Expected {
    /// The names that a file has ever covered. They are saved.
    pub(super) covered: BTreeSet<String>,
    /// The entries of the directory that are not in use.
    pub(super) unused: Vec<String>,
    /// Whether the directory or one of those entries cannot be read, and so could be for any name.
    pub(super) has_unreadable: bool,
}

impl Expected {
    /// The reason why a host name of a site should have a file. A mere sign of that is enough if passwords would travel in clear.
    pub(super) fn reason(&self, served: &CompiledSite, host: &str, tables: &Tables) -> Option<&'static str> {
        if !self.covered.is_empty() && certificate_names(host).any(|name| self.covered.contains(&name)) {
            return Some("the file that covered the name is gone");
        }
        if !served.authenticates {
            return None;
        }
        if self.has_unreadable || self.unused.iter().any(|entry| entry.contains(host)) {
            return Some("it asks for credentials, and a file that may be its own cannot be used");
        }
        let is_elsewhere = tables.certified_elsewhere.contains(&served.name);
        is_elsewhere.then_some("it asks for credentials, and only other hosts of its proxy have its file")
    }
}
