//! The entries of a site's `visitors`: the list of who may open it.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Prefix;
use crate::policy::{is_name, project};

/// One entry of a list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub enum VisitorEntry {
    /// The clients with these addresses, other than devices.
    Range(Prefix),
    /// All devices.
    Devices,
    /// One device.
    Device(String),
    /// The containers of a network.
    Network(String),
    /// The containers of a compose project, or of one of its services.
    Project(String, Option<String>),
}

/// The error for a text that is not an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("write an address, a prefix without host bits, devices, device:NAME, net:NAME or project:NAME")]
pub struct VisitorError;

impl VisitorEntry {
    /// Its addresses, if it is a range.
    #[must_use]
    pub fn range(&self) -> Option<Prefix> {
        if let Self::Range(range) = self { Some(*range) } else { None }
    }

    /// Whether it stands for one device or for all.
    #[must_use]
    pub fn is_about_devices(&self) -> bool {
        matches!(self, Self::Devices | Self::Device(_))
    }

    /// Whether it stands for the device of this name.
    #[must_use]
    pub fn has_device(&self, name: &str) -> bool {
        matches!(self, Self::Devices) || matches!(self, Self::Device(own) if own == name)
    }

    /// Whether it includes another entry, whatever containers there are.
    fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Range(wide), Self::Range(narrow)) => wide.covers(narrow),
            (Self::Devices, Self::Device(_)) => true,
            (Self::Project(project, None), Self::Project(other, _)) => project == other,
            _ => self == other,
        }
    }
}

/// Whether every entry of `narrow` lies within one of `wide`.
#[must_use]
pub fn includes(wide: &BTreeSet<VisitorEntry>, narrow: &BTreeSet<VisitorEntry>) -> bool {
    narrow.iter().all(|inner| wide.iter().any(|outer| outer.covers(inner)))
}

/// The visitors that both lists have. Entries of different kinds have none in common, even if a container fits both.
#[must_use]
pub fn common(one: &BTreeSet<VisitorEntry>, other: &BTreeSet<VisitorEntry>) -> BTreeSet<VisitorEntry> {
    let mut both = BTreeSet::new();
    for (narrow, wide) in [(one, other), (other, one)] {
        both.extend(narrow.iter().filter(|inner| wide.iter().any(|outer| outer.covers(inner))).cloned());
    }
    both
}

impl FromStr for VisitorEntry {
    type Err = VisitorError;

    fn from_str(text: &str) -> Result<Self, VisitorError> {
        let visitor = match text.split_once(':') {
            None if text == "devices" => Some(Self::Devices),
            Some(("device", name)) => is_name(name).then(|| Self::Device(name.to_owned())),
            Some(("net", name)) => is_name(name).then(|| Self::Network(name.to_owned())),
            Some(("project", name)) => {
                let (name, service) =
                    name.split_once('/').map_or((name, None), |(name, service)| (name, Some(service)));
                project::selector(name, service).map(|_| Self::Project(name.to_owned(), service.map(str::to_owned)))
            }
            _ => text.parse().ok().or_else(|| text.parse().ok().map(Prefix::host)).map(Self::Range),
        };
        visitor.ok_or(VisitorError)
    }
}

impl fmt::Display for VisitorEntry {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Range(range) => range.fmt(out),
            Self::Devices => out.write_str("devices"),
            Self::Device(name) => write!(out, "device:{name}"),
            Self::Network(name) => write!(out, "net:{name}"),
            Self::Project(name, None) => write!(out, "project:{name}"),
            Self::Project(name, Some(service)) => write!(out, "project:{name}/{service}"),
        }
    }
}

impl TryFrom<String> for VisitorEntry {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse().map_err(|error| format!("{:?} is not a visitor: {error}", format!("{text:.64}")))
    }
}

impl From<VisitorEntry> for String {
    fn from(visitor: VisitorEntry) -> Self {
        visitor.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> BTreeSet<VisitorEntry> {
        text.split_whitespace().map(|word| word.parse().unwrap()).collect()
    }

    #[test]
    fn entries_are_written_as_they_were_read_and_typos_are_refused() {
        for text in ["192.0.2.0/24", "2001:db8::/32", "devices", "device:a", "net:b", "project:c", "project:c/d"] {
            assert_eq!(text.parse::<VisitorEntry>().unwrap().to_string(), text);
        }
        for text in ["", "any", "device", "device:", "devices:a", "net:a b", "192.0.2.1/24", "project:a/", "a,b"] {
            assert_eq!(text.parse::<VisitorEntry>(), Err(VisitorError), "{text}");
        }
    }

    #[test]
    fn two_lists_have_the_narrower_entries_in_common() {
        let one = list("10.0.0.0/8 192.0.2.1 devices project:a/web net:a");
        let other = list("10.1.0.0/16 192.0.2.0/24 device:phone project:a net:b");
        assert_eq!(common(&one, &other), list("10.1.0.0/16 192.0.2.1 device:phone project:a/web"));
        assert!(includes(&one, &common(&one, &other)) && !includes(&one, &other));
    }
}
