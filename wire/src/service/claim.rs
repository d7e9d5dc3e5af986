//! An instance's claim to sites: its names, its path, and the shared settings that it asks for.
//!
//! A *claim* is an instance's request to serve a site's name. Its *guards* are the options that restrict access to that name.
//!
//! A claim of names alone travels as [`HOSTS_META`]. Any other travels whole in [`SITE_META`], so a host never sees its names without
//! its guards: not while a part of the metadata is under way, and not with a release that knows only names.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::visitor::{self, VisitorEntry, VisitorError};
use super::{HOSTS_META, TimeSpan, is_service_name};

/// The key of the metadata that has a claim as `WORD=VALUE` pairs, with spaces between them.
pub const SITE_META: &str = "overlay-site";
/// The key of the metadata that lists the guards in a container's labels for another proxy.
pub const FOREIGN_GUARDS_META: &str = "overlay-foreign-guards";
/// The same for a container whose only such guards are limits.
pub const FOREIGN_LIMITS_META: &str = "overlay-foreign-limits";

/// The most entries of a list other than the names.
const MAX_LISTED: usize = 32;
const MAX_PATH_BYTES: usize = 128;
/// The words that 0.6.0 puts after `visitors`, in its records and its saved instances. They do not make the claim private.
const VISITORS_SUFFIX: &str = " private=true private-before=0.6.0";

/// A claim.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SiteClaim {
    /// The names, which have not been checked.
    pub names: Vec<String>,
    /// The prefix of its requests, without a final slash; empty for all.
    pub path: String,
    /// The treatment of those requests.
    pub options: ClaimOptions,
}

/// The parts of a claim beside its names and path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClaimOptions {
    /// The names of the shared settings.
    pub settings: BTreeSet<String>,
    /// The services with which it shares its names.
    pub share: BTreeSet<String>,
    /// The prefixes whose requests it must not get.
    pub except: BTreeSet<String>,
    /// Whether the instance gets paths without the claimed prefix.
    pub strips: bool,
    /// Whether the instance speaks TLS.
    pub is_https: bool,
    /// Whether its names are served only through the overlay.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_private: bool,
    /// The allow-list of clients for its names. Two lists with nothing in common leave an empty one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub visitors: Option<BTreeSet<VisitorEntry>>,
    /// The wait for a response's head.
    pub timeout: Option<TimeSpan>,
    /// The reason why the claim cannot be read. It must then get no requests.
    pub fault: Option<String>,
}

impl ClaimOptions {
    /// Adds the guards of another claim: its sets, its privacy and its visitors.
    pub fn add_guards(&mut self, other: &Self) {
        self.settings.extend(other.settings.iter().cloned());
        self.is_private |= other.is_private;
        if let Some(theirs) = &other.visitors {
            self.visitors =
                Some(self.visitors.as_ref().map_or_else(|| theirs.clone(), |own| visitor::common(own, theirs)));
        }
    }

    /// Whether it has all those guards of another claim.
    #[must_use]
    pub fn has_guards_of(&self, other: &Self) -> bool {
        let admits_no_more = |theirs| self.visitors.as_ref().is_some_and(|own| visitor::includes(theirs, own));
        self.settings.is_superset(&other.settings)
            && (self.is_private || !other.is_private)
            && other.visitors.as_ref().is_none_or(admits_no_more)
    }
}

/// Why a word of a claim is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ClaimError {
    #[error(
        "unknown key; the valid keys are host, path, strip, except, settings, share, timeout, scheme, private and visitors"
    )]
    UnknownWord,
    #[error("write a path such as /api, with letters, digits and `-._~`, and at most {MAX_PATH_BYTES} characters")]
    Path,
    #[error("write names with lower-case letters, digits and -, and commas between them")]
    Name,
    #[error("a list has at most {MAX_LISTED} entries")]
    TooMany,
    #[error("it must be true or false")]
    Switch,
    #[error("it must be http or https")]
    Scheme,
    #[error("write a duration above zero, such as 30s or 5m")]
    Timeout,
    #[error(transparent)]
    Visitor(#[from] VisitorError),
}

impl SiteClaim {
    /// The words beside `host`.
    pub const WORDS: &[&str] =
        &["path", "strip", "except", "settings", "share", "timeout", "scheme", "private", "visitors"];

    /// Reads the claim in an instance's metadata. A faulty one keeps its names, so that they can be closed.
    #[must_use]
    pub fn parse(meta: &BTreeMap<String, String>) -> Option<Self> {
        let mut claim = Self::default();
        if let Some(names) = meta.get(HOSTS_META) {
            claim.names = names.split(',').map(str::to_owned).collect();
        }

        let text = meta.get(SITE_META).map_or("", |text| text.strip_suffix(VISITORS_SUFFIX).unwrap_or(text));
        for pair in text.split_whitespace() {
            let (word, value) = pair.split_once('=').unwrap_or((pair, ""));
            if let Err(error) = claim.set(word, value) {
                claim.options.fault = Some(format!("`{pair:.64}` in {SITE_META}: {error}"));
            }
        }
        if claim.names.is_empty() {
            return None;
        }

        if meta.contains_key(HOSTS_META) && meta.contains_key(SITE_META) {
            claim.options.fault =
                Some(format!("write the whole claim in the metadata {SITE_META}, without {HOSTS_META}"));
        }
        Some(claim)
    }

    /// Sets one word. A list grows if its word is repeated.
    ///
    /// # Errors
    /// When the word is unknown, or its value is invalid.
    pub fn set(&mut self, word: &str, value: &str) -> Result<(), ClaimError> {
        let options = &mut self.options;
        match word {
            "host" => {
                let names = value.split(',').map(|name| name.trim().trim_end_matches('.').to_ascii_lowercase());
                self.names.extend(names);
            }
            "path" => self.path = path(value)?,
            "except" => extend(&mut options.except, value, path)?,
            "settings" => extend(&mut options.settings, value, name)?,
            "share" => extend(&mut options.share, value, name)?,
            "visitors" => extend(options.visitors.get_or_insert_default(), value, |text| Ok(text.parse()?))?,
            "strip" => options.strips = value.parse().map_err(|_| ClaimError::Switch)?,
            "private" => options.is_private = value.parse().map_err(|_| ClaimError::Switch)?,
            "scheme" if matches!(value, "http" | "https") => options.is_https = value == "https",
            "scheme" => return Err(ClaimError::Scheme),
            "timeout" => {
                let timeout = value.parse().ok().filter(|timeout: &TimeSpan| !timeout.is_zero());
                options.timeout = Some(timeout.ok_or(ClaimError::Timeout)?);
            }
            _ => return Err(ClaimError::UnknownWord),
        }
        Ok(())
    }

    /// Whether it has nothing but names.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.path.is_empty() && self.options == ClaimOptions::default()
    }

    /// Returns the key and the value of its metadata.
    #[must_use]
    pub fn emit(&self) -> (String, String) {
        let names = self.names.join(",");
        if self.is_plain() {
            return (HOSTS_META.to_owned(), names);
        }

        // A space would begin another word. The name stays invalid.
        let mut words = vec![format!("host={}", names.replace(char::is_whitespace, "?"))];
        let options = &self.options;
        if !self.path.is_empty() {
            words.push(format!("path={}", self.path));
        }
        words.extend(options.except.iter().map(|path| format!("except={path}/")));
        for (word, list) in [("settings", &options.settings), ("share", &options.share)] {
            if !list.is_empty() {
                words.push(format!("{word}={}", Vec::from_iter(list.iter().cloned()).join(",")));
            }
        }
        words.extend(options.strips.then(|| "strip=true".to_owned()));
        words.extend(options.is_https.then(|| "scheme=https".to_owned()));
        words.extend(options.is_private.then(|| "private=true".to_owned()));
        words.extend(options.timeout.map(|timeout| format!("timeout={timeout}")));
        if let Some(visitors) = &options.visitors {
            let visitors: Vec<String> = visitors.iter().map(VisitorEntry::to_string).collect();
            words.push(format!("visitors={}", visitors.join(",")));
        }
        (SITE_META.to_owned(), words.join(" "))
    }
}

/// Whether a path is a prefix or lies below it. The prefix has no final slash.
#[must_use]
pub fn is_within(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn extend<T: Ord>(
    list: &mut BTreeSet<T>,
    value: &str,
    parse: fn(&str) -> Result<T, ClaimError>,
) -> Result<(), ClaimError> {
    for entry in value.split(',') {
        if list.len() == MAX_LISTED {
            return Err(ClaimError::TooMany);
        }
        list.insert(parse(entry.trim())?);
    }
    Ok(())
}

fn name(text: &str) -> Result<String, ClaimError> {
    if is_service_name(text) { Ok(text.to_owned()) } else { Err(ClaimError::Name) }
}

/// Accepts only paths that all servers read alike, apart from their case.
fn path(text: &str) -> Result<String, ClaimError> {
    let is_segment = |segment: &str| {
        let is_unreserved = segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte));
        is_unreserved && !segment.is_empty() && !segment.ends_with('.')
    };

    let path = text.strip_suffix('/').unwrap_or(text);
    if text.starts_with('/') && path.len() <= MAX_PATH_BYTES && path.split('/').skip(1).all(is_segment) {
        Ok(path.to_owned())
    } else {
        Err(ClaimError::Path)
    }
}
