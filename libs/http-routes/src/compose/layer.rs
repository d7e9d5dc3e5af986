//! A *layer*: the rules of one definition or one set of shared settings, and which of them take the requests of a region of paths.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use overlay_wire::service::claim::is_within;

use super::closed_reason::ClosedReason;
use super::merge;
use crate::keys::{HasKeys as _, KeyScope};
use crate::matching::{describe, fits_path, loose, rank};
use crate::rule::Rule;
use crate::site::{self, DESTINATIONS, KeyTable, Site};
use crate::values::{RuleTarget, ValidationError};

/// The target of the rules that leave the destination to another layer.
const PLACEHOLDER: &str = "placeholder:of-another-layer";

/// The keys of a rule that keep clients out without asking who they are.
const LISTS_AND_LIMITS: [&str; 4] = ["visitors", "sources", "deny_sources", "rate_limit"];
pub(super) const LOGINS: [&str; 3] = ["basic_auth", "jwt", "forward_auth"];
/// The keys that mean something only beside a login.
pub(super) const LOGIN_OPTIONS: [&str; 2] = ["skip_login", "return_url"];

/// The paths of one composed rule, apart from those that a narrower rule takes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PathRegion {
    Exact(String),
    /// It has no final slash.
    Prefix(String),
}

impl PathRegion {
    pub(super) fn path(&self) -> &str {
        let (Self::Exact(path) | Self::Prefix(path)) = self;
        path
    }

    /// The regions that become this one when a prefix is stripped.
    pub(super) fn before_stripping(&self, prefix: &str) -> Vec<Self> {
        match self {
            Self::Exact(path) if path == "/" => vec![Self::Exact(prefix.to_owned()), Self::Exact(format!("{prefix}/"))],
            Self::Exact(path) => vec![Self::Exact(format!("{prefix}{path}"))],
            Self::Prefix(path) => vec![Self::Prefix(format!("{prefix}{path}"))],
        }
    }

    /// The region after the prefix `from` is replaced by `to`.
    pub(super) fn with_prefix_replaced(&self, from: &str, to: &str) -> Self {
        let path = match self.path().strip_prefix(from).unwrap_or_default() {
            "" => to.to_owned(),
            rest => format!("{}{rest}", to.trim_end_matches('/')),
        };
        match self {
            Self::Exact(_) => Self::Exact(path),
            Self::Prefix(_) => Self::Prefix(path),
        }
    }

    /// The key of a rewrite or a redirect that leads to this region.
    pub(super) fn rewrite_key(&self) -> &'static str {
        match self {
            Self::Exact(_) => "path",
            Self::Prefix(_) => "prefix",
        }
    }
}

#[derive(Debug)]
pub(super) struct RuleLayer {
    pub(super) site: Site,
    /// In the order of precedence. The last takes everything.
    pub(super) entries: Vec<LayerEntry>,
}

/// A rule of a layer.
#[derive(Debug)]
pub(super) struct LayerEntry {
    pub(super) rule: Rule,
    /// Its paths. For a regular expression, a prefix that has them all.
    pub(super) region: PathRegion,
    loose_path: String,
    /// Its name, and its conditions other than `path` and `exact`.
    pub(super) conditions: KeyTable,
    /// Its other keys.
    pub(super) keys: KeyTable,
    pub(super) is_default: bool,
}

impl RuleLayer {
    /// `name` is that of the set, or empty.
    pub(super) fn parse(name: &str, mut table: KeyTable) -> Result<Self, ValidationError> {
        if !DESTINATIONS.iter().any(|key| table.contains_key(*key)) {
            table.insert("to".to_owned(), PLACEHOLDER.into());
        }
        let site = Site::parse("layer", &site::text(table))?;

        let mut entries: Vec<LayerEntry> = (0..site.rules.len()).map(|at| LayerEntry::new(name, &site, at)).collect();
        entries.sort_by_key(|entry| Reverse(rank(&entry.rule)));
        Ok(Self { site, entries })
    }

    pub(super) fn targets(&self) -> BTreeSet<RuleTarget> {
        self.site.targets().into_iter().filter(|target| !is_placeholder(target)).collect()
    }

    /// The rules that may win in a region, the best first. The last has no further conditions.
    pub(super) fn candidates(&self, region: &PathRegion) -> Vec<&LayerEntry> {
        let mut found = Vec::new();
        for entry in self.entries.iter().filter(|entry| entry.covers(region)) {
            found.push(entry);
            if !entry.has_conditions() {
                break;
            }
        }
        found
    }

    /// The rule that wins in a region if no further condition is met.
    pub(super) fn winner(&self, region: &PathRegion) -> &LayerEntry {
        self.candidates(region).pop().unwrap_or(self.default())
    }

    pub(super) fn default(&self) -> &LayerEntry {
        self.entries.last().expect("a site with a destination has a default rule")
    }

    /// The rules that would win in a region for a server that ignores case and final slashes.
    pub(super) fn loosely_matching(&self, region: &PathRegion) -> Vec<&LayerEntry> {
        let path = loose(region.path());
        let winner = rank(&self.winner(region).rule);
        let is_alike = |entry: &&LayerEntry| match (&entry.region, region) {
            _ if entry.rule.regex.is_some() || entry.covers(region) => false,
            (PathRegion::Prefix(_), _) => is_within(&path, &entry.loose_path),
            (PathRegion::Exact(_), PathRegion::Exact(_)) => path == entry.loose_path,
            (PathRegion::Exact(_), PathRegion::Prefix(_)) => false,
        };
        self.entries.iter().take_while(|entry| rank(&entry.rule) > winner).filter(is_alike).collect()
    }

    /// The regular expressions that may match in a region.
    pub(super) fn regex_entries(&self, region: &PathRegion) -> Vec<&LayerEntry> {
        let path = loose(region.path());
        self.entries.iter().filter(|entry| entry.rule.regex.is_some() && is_within(&path, &entry.loose_path)).collect()
    }
}

impl LayerEntry {
    fn new(layer: &str, site: &Site, at: usize) -> Self {
        let mut rule = site.rules[at].clone();
        rule.to.0.retain(|(target, _)| !is_placeholder(target));
        rule.name = Some(format!("{layer} {}", site.rule_name(at)).trim_start().to_owned());

        let is_condition = |key: &str| Rule::key(key).is_some_and(|key| key.scope == KeyScope::Match);
        let (mut conditions, mut keys): (KeyTable, KeyTable) =
            rule.to_table().into_iter().partition(|(key, _)| is_condition(key));
        conditions.retain(|key, _| key != "path" && key != "exact");
        merge::group_limits(&mut keys, format!("{layer} rule {}", at + 1).trim_start());

        let region = match (&rule.exact, literal_start(&rule)) {
            (Some(exact), _) => PathRegion::Exact(exact.0.clone()),
            (_, Some(start)) => PathRegion::Prefix(start[..start.rfind('/').unwrap_or(0)].to_owned()),
            _ => PathRegion::Prefix(rule.prefix().to_owned()),
        };
        Self { loose_path: loose(region.path()), region, conditions, keys, is_default: site.is_default_rule(at), rule }
    }

    fn covers(&self, region: &PathRegion) -> bool {
        let is_prefix = self.rule.exact.is_none() && self.rule.regex.is_none();
        (is_prefix || matches!(region, PathRegion::Exact(_))) && fits_path(&self.rule, region.path())
    }

    /// Its rank by the kind and length of its path.
    pub(super) fn path_rank(&self) -> [usize; 2] {
        let [kind, length, ..] = rank(&self.rule);
        [kind, length]
    }

    /// Its rank by its other conditions.
    pub(super) fn condition_rank(&self) -> [usize; 3] {
        let [_, _, rest @ ..] = rank(&self.rule);
        rest
    }

    pub(super) fn has_conditions(&self) -> bool {
        self.condition_rank() != [0; 3]
    }

    pub(super) fn destination(&self) -> Option<&serde_json::Value> {
        DESTINATIONS.iter().find_map(|key| self.keys.get(*key))
    }

    /// Those of its keys that keep clients out.
    pub(super) fn guard_keys(&self) -> KeyTable {
        let mut keys = self.keys.clone();
        keys.retain(|key, _| {
            let key = key.as_str();
            LISTS_AND_LIMITS.contains(&key)
                || LOGINS.contains(&key)
                || self.rule.authenticates() && LOGIN_OPTIONS.contains(&key)
        });
        keys
    }

    pub(super) fn forwards(&self) -> bool {
        !self.rule.to.0.is_empty()
    }

    /// Whether it is a rule that the proxy answers itself, which may be there to hide a path.
    pub(super) fn blocks(&self) -> bool {
        self.destination().is_some() && !self.forwards() && !self.is_default
    }

    /// Whether its regular expression may match on both sides of a path.
    pub(super) fn may_straddle(&self, path: &str) -> bool {
        let Some(start) = literal_start(&self.rule) else { return false };
        !is_within(self.region.path(), path) && format!("{path}/").to_lowercase().starts_with(&start.to_lowercase())
    }

    /// Returns its keys for a narrower region, whose rule matches a longer prefix.
    pub(super) fn keys_in(&self, region: &PathRegion) -> Result<KeyTable, ClosedReason> {
        let mut keys = self.keys.clone();
        if *region == self.region {
            return Ok(keys);
        }

        for key in ["rewrite", "redirect"] {
            let Some(change) = keys.get_mut(key).and_then(|change| change.as_object_mut()) else { continue };
            let has_groups = change.get("path").and_then(|path| path.as_str()).is_some_and(|path| path.contains('$'));
            if has_groups && self.rule.regex.is_some() {
                return Err(self.entangled_reason());
            }
            if let Some(prefix) = change.remove("prefix") {
                let with_prefix_replaced =
                    region.with_prefix_replaced(self.rule.prefix(), prefix.as_str().unwrap_or("/"));
                change.insert(with_prefix_replaced.rewrite_key().to_owned(), with_prefix_replaced.path().into());
            }
        }
        Ok(keys)
    }

    pub(super) fn entangled_reason(&self) -> ClosedReason {
        ClosedReason::Entangled(describe(&self.rule))
    }
}

fn is_placeholder(target: &RuleTarget) -> bool {
    target.to_string() == PLACEHOLDER
}

/// A text with which every match of a rule's regular expression begins.
fn literal_start(rule: &Rule) -> Option<&str> {
    let source = rule.regex.as_ref()?.source().trim_start_matches('^');
    if source.contains('|') || !source.starts_with('/') {
        return Some("");
    }

    let is_literal = |letter: char| letter.is_ascii_alphanumeric() || "/-_".contains(letter);
    let rest = source.trim_start_matches(is_literal);
    let is_last_repeated = rest.starts_with(['?', '*', '+', '{']);
    Some(&source[..source.len() - rest.len() - usize::from(is_last_repeated)])
}
