//! The keys of a configuration file: one table that says everything about each of them.
//!
//! The table is in `keys.rs`. A row gives a key's field, type, format and default, whether a reload applies it, and its
//! text in the manual. Reading, defaults, `overlayctl config show`, the difference of a reload and the tables of
//! `docs/reference/configuration.md` all follow from it.
//!
//! To add a key, add a row and run `UPDATE_GOLDEN=1 cargo lab test config`, which rewrites the manual. A check
//! that compares it with other keys belongs in `check/cross.rs`. A whole new section also needs a field in `Config`,
//! and a line each in `keys::by_section`, `raw::read_file` and `Config::values`.
//!
//! `[[member]]`, `[[peer]]`, `[service.NAME]` and `[[instance]]` may be written many times, and are not in the table.

mod choices;
mod format;
mod keys;
mod section;

use serde::{Deserialize, Serialize};

pub use choices::{ContainerAccess, LogLevel, LogLevelError};
pub use keys::{
    DnsConfig, HostPlumbingConfig, LimitsConfig, LogConfig, MetricsConfig, NodeConfig, OverlayConfig, PathsConfig,
    RelayConfig, ServicesConfig,
};
pub(crate) use section::ConfigSection;

/// When a change takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ApplyMode {
    /// At the reload.
    Live,
    /// At the next start; a reload refuses it.
    Restart,
}

/// One key's row in the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigKey {
    /// Its section, as in `plumbing`.
    pub section: &'static str,
    /// Its name inside the section, as in `tables.local`.
    pub name: &'static str,
    /// Its default, as `overlayctl config show` prints it; `None`: the key is absent unless it is written.
    pub default: Option<String>,
    /// The manual's text for a default that is not a fixed value.
    pub default_text: Option<&'static str>,
    /// Its unit and range, for the manual.
    pub range: Option<&'static str>,
    /// When a change takes effect.
    pub applies: ApplyMode,
    /// Its description in the manual, in Markdown.
    pub manual: &'static str,
}

impl ConfigKey {
    /// The key path, as in `plumbing.tables.local`.
    #[must_use]
    pub fn path(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }
}

/// Every key of the table, section by section.
pub fn keys() -> impl Iterator<Item = ConfigKey> {
    keys::by_section().into_iter().flatten()
}

/// A value that `config show` prints, as it is written in a file.
#[must_use]
pub fn as_toml(shown: &str) -> String {
    if format!("value = {shown}").parse::<toml::Table>().is_ok() {
        return shown.to_owned();
    }
    match shown.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(list) => format!("[\"{}\"]", list.replace(", ", "\", \"")),
        None => format!("\"{shown}\""),
    }
}
