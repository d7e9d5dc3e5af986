//! The inputs from which a site is composed: its definition or delegation (the permission for containers' labels to claim its name),
//! the paths that labels claim (its *parts*), and the named *sets* of shared settings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_wire::service::claim::{ClaimOptions, is_within};
use overlay_wire::service::is_service_name;
use overlay_wire::service::visitor::VisitorEntry;

use super::closed_reason::ClosedReason;
use super::set::SettingSet;
use crate::ProxyDefinition;
use crate::closed::{items, rules};
use crate::site::{self, KeyTable};
use crate::values::{RuleTarget, ValidationError, quoted, read};

/// The key by which a site or a delegation names sets.
pub const SETTINGS_KEY: &str = "settings";
/// The key by which a site or a delegation declines the guards around it.
pub const INHERIT_KEY: &str = "inherit";
/// The key by which a delegation lets any services share a name.
const SHARE_KEY: &str = "share";

/// The sets by name, each with the reason if it cannot be read.
pub type SettingSets = BTreeMap<String, Result<Arc<SettingSet>, ValidationError>>;

/// The definition of a site or a delegation, split into the keys for proxies and those for the daemon.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BaseDefinition {
    /// The keys for proxies, which have not been checked.
    pub text: String,
    /// The sets that it names.
    pub settings: BTreeSet<String>,
    /// Whether services may share its names without naming each other.
    pub is_shared: bool,
    /// Whether it declines the sets of its proxies, and differs from a delegation around it on purpose.
    pub stands_alone: bool,
}

impl BaseDefinition {
    /// Splits the definition of a site.
    ///
    /// # Errors
    /// When `settings` is not a list of names.
    pub fn of_site(text: &str) -> Result<Self, ValidationError> {
        Self::of_table(site::table(text)?)
    }

    /// Splits the definition of a delegation.
    ///
    /// # Errors
    /// When `settings` or `share` is invalid.
    pub fn of_delegation(text: &str) -> Result<Self, ValidationError> {
        let mut table = site::table(text)?;
        let share = table.remove(SHARE_KEY).map(read).transpose().map_err(|fault| fault.below(SHARE_KEY))?;
        Ok(Self { is_shared: share.unwrap_or_default(), ..Self::of_table(table)? })
    }

    fn of_table(mut table: KeyTable) -> Result<Self, ValidationError> {
        site::make_lists(&mut table, &[SETTINGS_KEY])?;
        let named = table.remove(SETTINGS_KEY).map(read).transpose().map_err(|fault| fault.below(SETTINGS_KEY))?;

        let settings: BTreeSet<String> = named.unwrap_or_default();
        if let Some(name) = settings.iter().find(|name| !is_service_name(name)) {
            let why = format!("{} is not the name of a set; write several as [\"a\", \"b\"]", quoted(name));
            return Err(ValidationError::new(SETTINGS_KEY, why));
        }
        let inherits = table.remove(INHERIT_KEY).map(read).transpose().map_err(|fault| fault.below(INHERIT_KEY))?;
        Ok(Self { text: site::text(table), settings, is_shared: false, stands_alone: inherits == Some(false) })
    }

    /// Adds the sets of the proxies that serve it. `is_inner` says whether the name lies in the overlay's domain.
    #[must_use]
    pub fn with_sets_of<'a>(
        mut self,
        proxies: impl IntoIterator<Item = (&'a str, &'a ProxyDefinition)>,
        is_inner: bool,
        all: &SettingSets,
    ) -> Self {
        let mut proxies = proxies.into_iter().filter(|(_, proxy)| !proxy.settings.is_empty()).peekable();
        if self.stands_alone || proxies.peek().is_none() {
            return self;
        }
        let Ok(mut table) = site::table(&self.text) else { return self };

        // `sources` and `visitors` open an inner name to outside clients, and a proxy's are meant to restrict.
        let names_clients = |name: &String| matches!(all.get(name), Some(Ok(set)) if set.has_allow_list());
        let is_open =
            rules(&table).chain([&table]).any(|rule| rule.contains_key("sources") || rule.contains_key("visitors"))
                || self.settings.iter().any(names_clients);

        let named = table.get("proxies").map(items);
        let serving = proxies.filter(|(name, _)| named.is_none_or(|named| named.iter().any(|it| it == name)));
        self.settings.extend(serving.flat_map(|(_, proxy)| proxy.settings.iter().cloned()));

        if is_inner && !is_open && self.settings.iter().any(names_clients) {
            table.insert("private".to_owned(), true.into());
            self.text = site::text(table);
        }
        self
    }
}

/// One path of a claimed name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimedPart {
    /// The prefix, without a final slash.
    pub path: String,
    /// The service that has it.
    pub to: RuleTarget,
    /// Whether its instances speak HTTP/2.
    pub speaks_http2: bool,
    /// The options that their labels ask for.
    pub options: ClaimOptions,
}

/// Everything that a composed site depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SiteRecipe {
    /// The site's name.
    pub name: String,
    /// Whether that lies in the overlay's domain.
    pub is_inner: bool,
    /// Its definition or delegation.
    pub base: BaseDefinition,
    /// Its claimed paths; none for a defined site.
    pub parts: Vec<ClaimedPart>,
    /// The guards of labels that have no part in it any more. They hold for all its paths.
    retained_guards: ClaimOptions,
    sets: SettingSets,
}

impl SiteRecipe {
    /// Creates a recipe with those of the sets that the base and the parts name.
    #[must_use]
    pub fn new(name: &str, base: BaseDefinition, parts: Vec<ClaimedPart>, all: &SettingSets) -> Self {
        let named = base.settings.iter().chain(parts.iter().flat_map(|part| &part.options.settings));
        let sets = named.filter_map(|name| Some((name.clone(), all.get(name)?.clone()))).collect();
        Self { name: name.to_owned(), is_inner: false, base, parts, retained_guards: ClaimOptions::default(), sets }
    }

    /// Adds the guards of labels that have no part in it any more.
    pub fn keep(&mut self, guards: &ClaimOptions, all: &SettingSets) {
        self.retained_guards.add_guards(guards);
        self.sets.extend(guards.settings.iter().filter_map(|name| Some((name.clone(), all.get(name)?.clone()))));
    }

    pub(super) fn labels(&self) -> impl Iterator<Item = &ClaimOptions> {
        self.parts.iter().map(|part| &part.options).chain([&self.retained_guards])
    }

    pub(super) fn label_visitor_lists(&self) -> impl Iterator<Item = BTreeSet<VisitorEntry>> {
        self.labels().filter_map(|options| options.visitors.clone())
    }

    /// The sets that are named and can be read.
    pub fn usable_sets(&self) -> impl Iterator<Item = (&String, &SettingSet)> {
        self.sets.iter().filter_map(|(name, set)| Some((name, &**set.as_ref().ok()?)))
    }

    pub(super) fn set(&self, name: &str) -> Result<&SettingSet, ClosedReason> {
        match self.sets.get(name) {
            Some(Ok(set)) => Ok(set),
            Some(Err(fault)) => Err(ClosedReason::UnreadableSet(name.to_owned(), fault.clone())),
            None => Err(ClosedReason::MissingSet(name.to_owned())),
        }
    }

    pub(super) fn applies_everywhere(&self, set: &str) -> bool {
        self.base.settings.contains(set)
            || self.retained_guards.settings.contains(set)
            || self.parts.iter().all(|part| part.options.settings.contains(set))
    }

    /// The part with the longest prefix of a path.
    pub(super) fn part_at(&self, path: &str) -> Option<&ClaimedPart> {
        self.parts.iter().filter(|part| is_within(path, &part.path)).max_by_key(|part| part.path.len())
    }

    /// The sets that hold for a part, or for the paths without one.
    pub(super) fn settings_of<'a>(&'a self, part: Option<&'a ClaimedPart>) -> BTreeSet<&'a String> {
        let of_part = part.into_iter().flat_map(|part| &part.options.settings);
        self.base.settings.iter().chain(&self.retained_guards.settings).chain(of_part).collect()
    }

    /// The prefixes at which a part begins or ends.
    pub(super) fn boundaries(&self) -> impl Iterator<Item = &String> {
        self.parts.iter().flat_map(|part| {
            let ends = part.options.except.iter().filter(|path| is_within(path, &part.path));
            ends.chain([&part.path])
        })
    }
}
