//! The inputs from which a site is composed: its definition or delegation (the permission for containers' labels to claim its name),
//! the paths that labels claim (its *parts*), and the named *sets* of shared settings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_wire::service::claim::{ClaimOptions, is_within};
use overlay_wire::service::is_service_name;
use overlay_wire::service::visitor::VisitorEntry;
use serde_json::Value;

use super::closed_reason::ClosedReason;
use super::foreign::ForeignGuard;
use super::outer::OuterGuards;
use super::set::SettingSet;
use crate::ProxyDefinition;
use crate::admission::NameScope;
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
    /// The sets that it names, or gets from around it.
    pub settings: BTreeSet<String>,
    /// Whether services may share its names without naming each other.
    pub is_shared: bool,
    /// Whether it declines the guards around it: the sets of its proxies, and the definitions that cover its name.
    pub stands_alone: bool,
    /// The definitions around it that have guards.
    pub outer: Vec<Arc<OuterGuards>>,
    /// Those of `settings` that it names itself, if others have been added.
    own_settings: BTreeSet<String>,
    /// Those of `settings` that come from around it, each with the clients that may skip its login.
    inherited: BTreeMap<String, Option<Value>>,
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
        Ok(Self { text: site::text(table), settings, stands_alone: inherits == Some(false), ..Self::default() })
    }

    /// The guards that it imposes on the definitions within its names, where they appear under `title`.
    ///
    /// # Errors
    /// When it is not valid.
    pub fn outer_guards(&self, title: String) -> Result<OuterGuards, ValidationError> {
        let mut guards = OuterGuards::of(title, &self.text)?;
        guards.stands_alone = self.stands_alone;
        guards.settings.clone_from(&self.settings);
        Ok(guards)
    }

    /// Adds the guards around it: the sets of the proxies that serve it, and the definitions in `outer`.
    #[must_use]
    pub fn surrounded_by<'a>(
        mut self,
        proxies: impl IntoIterator<Item = (&'a str, &'a ProxyDefinition)>,
        outer: Vec<Arc<OuterGuards>>,
        scope: NameScope,
        all: &SettingSets,
    ) -> Self {
        let inherits = !self.stands_alone;
        let mut proxies = proxies.into_iter().filter(|(_, proxy)| inherits && !proxy.settings.is_empty()).peekable();
        if proxies.peek().is_none() && outer.is_empty() {
            return self;
        }
        let Ok(mut table) = site::table(&self.text) else { return self };

        let names_clients = |name: &String| matches!(all.get(name), Some(Ok(set)) if set.has_allow_list());
        let is_open =
            rules(&table).chain([&table]).any(|rule| rule.contains_key("sources") || rule.contains_key("visitors"))
                || self.settings.iter().any(names_clients);

        let named = table.get("proxies").map(items);
        let is_served_by = |proxy: &str| named.is_none_or(|named| named.iter().any(|it| it == proxy));
        for (_, proxy) in proxies.filter(|(name, _)| is_served_by(name)) {
            self.inherited.extend(proxy.settings.iter().map(|set| (set.clone(), None)));
        }
        for guards in outer {
            // Its guards never see the requests of another proxy.
            if guards.proxies.is_empty() || guards.proxies.iter().any(|proxy| is_served_by(proxy)) {
                self.inherit(guards, all);
            }
        }
        self.own_settings = self.settings.clone();
        self.settings.extend(self.inherited.keys().cloned());

        // `sources` and `visitors` open an inner name to outside clients, and those from around it are meant to restrict.
        let has_list = self.settings.iter().any(names_clients) || self.outer.iter().any(|it| it.has_allow_list());
        if scope == NameScope::Inner && !is_open && has_list {
            table.insert("private".to_owned(), true.into());
            self.text = site::text(table);
        }
        self
    }

    fn inherit(&mut self, guards: Arc<OuterGuards>, all: &SettingSets) {
        let sets: Vec<&String> = guards.settings.iter().filter(|set| restricts(all, set)).collect();
        if sets.is_empty() && !guards.has_own_guards() {
            return;
        }

        for set in sets {
            let skip_login = self.inherited.entry(set.clone()).or_insert_with(|| guards.skip_login.clone());
            if *skip_login != guards.skip_login {
                *skip_login = None;
            }
        }
        if guards.layer.is_some() {
            self.inherited.insert(guards.title.clone(), None);
        }
        self.outer.push(guards);
    }

    /// Whether anything has to be added to its own keys.
    #[must_use]
    pub fn needs_composing(&self) -> bool {
        !self.settings.is_empty() || !self.outer.is_empty()
    }

    /// If a set comes from around it, the clients that may skip the set's login.
    pub(super) fn inherited_exemption(&self, set: &str) -> Option<Option<&Value>> {
        self.inherited.get(set).map(Option::as_ref)
    }

    /// Whether it names a set itself that it also gets from around it.
    pub(super) fn repeats(&self, set: &str) -> bool {
        self.own_settings.contains(set)
    }

    /// Whether a name in `settings` stands for a definition around it, and not for a set.
    #[must_use]
    pub fn is_outer(&self, name: &str) -> bool {
        self.outer.iter().any(|guards| guards.title == name)
    }

    /// Whether a definition around it has brought in a layer.
    pub(super) fn is_from_outer(&self, name: &str) -> bool {
        self.outer.iter().any(|guards| guards.title == name || guards.settings.contains(name))
    }
}

/// Whether a set keeps clients out. One that cannot be used closes its paths.
#[must_use]
pub fn is_guard(all: &SettingSets, set: &str) -> bool {
    !matches!(all.get(set), Some(Ok(set)) if !set.is_guard())
}

/// The same, or whether it has a rate limit or a lowest version of TLS.
#[must_use]
pub fn restricts(all: &SettingSets, set: &str) -> bool {
    is_guard(all, set) || matches!(all.get(set), Some(Ok(set)) if set.has_limits())
}

/// The guards of labels that have no part in a site any more.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RetainedGuards {
    /// Those that hold for all its paths.
    pub everywhere: ClaimOptions,
    /// The sets whose `visitors`, `private` and `client_ca` hold for the whole name, although only a path names them.
    pub name_sets: BTreeSet<String>,
    /// The lists of single paths.
    pub paths: Vec<(String, BTreeSet<VisitorEntry>)>,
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
    /// The targets whose containers ask another proxy for a guard.
    pub foreign_guards: BTreeMap<RuleTarget, ForeignGuard>,
    retained: RetainedGuards,
    sets: SettingSets,
}

impl SiteRecipe {
    /// Creates a recipe with those of the sets that the base and the parts name.
    #[must_use]
    pub fn new(name: &str, base: BaseDefinition, parts: Vec<ClaimedPart>, all: &SettingSets) -> Self {
        let named = base.settings.iter().chain(parts.iter().flat_map(|part| &part.options.settings));
        let mut sets: SettingSets = named.filter_map(|name| Some((name.clone(), all.get(name)?.clone()))).collect();
        sets.extend(base.outer.iter().filter_map(|guards| Some((guards.title.clone(), Ok(guards.layer.clone()?)))));
        Self { name: name.to_owned(), base, parts, sets, ..Self::default() }
    }

    /// Adds the guards of labels that have no part in it any more.
    pub fn keep(&mut self, guards: &RetainedGuards, all: &SettingSets) {
        let named = guards.everywhere.settings.iter().chain(&guards.name_sets);
        self.sets.extend(named.filter_map(|name| Some((name.clone(), all.get(name)?.clone()))));
        self.retained = guards.clone();
    }

    /// Whether what some parts ask for holds for the whole name: the part without a path asks for it, or all do.
    fn is_for_whole_name(&self, asks: impl Fn(&ClaimOptions) -> bool) -> bool {
        let root = self.parts.iter().find(|part| part.path.is_empty());
        root.is_some_and(|root| asks(&root.options))
            || !self.parts.is_empty() && self.parts.iter().all(|part| asks(&part.options))
    }

    pub(super) fn is_private_by_label(&self) -> bool {
        self.retained.everywhere.is_private || self.is_for_whole_name(|options| options.is_private)
    }

    /// The lists that labels have put on the whole name.
    pub(super) fn label_visitor_lists(&self) -> impl Iterator<Item = BTreeSet<VisitorEntry>> {
        let of_root = self.parts.iter().filter(|part| part.path.is_empty()).flat_map(|part| &part.options.visitors);
        of_root.chain(&self.retained.everywhere.visitors).cloned()
    }

    /// The lists that labels have put on single paths, themselves or by naming a set.
    pub(super) fn path_visitor_lists(&self) -> Vec<(&str, BTreeSet<VisitorEntry>)> {
        let mut lists: Vec<_> = self.retained.paths.iter().map(|(path, list)| (path.as_str(), list.clone())).collect();
        for ClaimedPart { path, options, .. } in &self.parts {
            let own = options.visitors.clone().filter(|_| !path.is_empty());
            let sets = options.settings.iter().filter(|set| !self.covers_name(set));
            let of_sets = sets.filter_map(|set| self.set(set).ok()?.visitors());
            lists.extend(own.into_iter().chain(of_sets).map(|list| (path.as_str(), list)));
        }
        lists
    }

    /// Whether a set's `visitors`, `private` and `client_ca` hold for the whole name.
    pub(super) fn covers_name(&self, set: &str) -> bool {
        self.base.settings.contains(set)
            || self.retained.everywhere.settings.contains(set)
            || self.retained.name_sets.contains(set)
            || self.is_for_whole_name(|options| options.settings.contains(set))
    }

    /// Whether a label names a set for a part, or has left it on the name.
    pub(super) fn is_named_by_label(&self, set: &str, part: Option<&ClaimedPart>) -> bool {
        self.retained.everywhere.settings.contains(set) || part.is_some_and(|part| part.options.settings.contains(set))
    }

    /// The usable sets that cover the whole name.
    pub(super) fn name_sets(&self) -> impl Iterator<Item = (&String, &SettingSet)> {
        self.usable_sets().filter(|(name, _)| self.covers_name(name))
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
            || self.retained.everywhere.settings.contains(set)
            || self.parts.iter().all(|part| part.options.settings.contains(set))
    }

    /// The part with the longest prefix of a path.
    pub(super) fn part_at(&self, path: &str) -> Option<&ClaimedPart> {
        self.parts.iter().filter(|part| is_within(path, &part.path)).max_by_key(|part| part.path.len())
    }

    /// The sets that hold for a part, or for the paths without one.
    pub(super) fn settings_of<'a>(&'a self, part: Option<&'a ClaimedPart>) -> BTreeSet<&'a String> {
        let of_part = part.into_iter().flat_map(|part| &part.options.settings);
        self.base.settings.iter().chain(&self.retained.everywhere.settings).chain(of_part).collect()
    }

    /// The prefixes at which a part or a list begins or ends.
    pub(super) fn boundaries(&self) -> impl Iterator<Item = &String> {
        let of_parts = self.parts.iter().flat_map(|part| {
            let ends = part.options.except.iter().filter(|path| is_within(path, &part.path));
            ends.chain([&part.path])
        });
        of_parts.chain(self.retained.paths.iter().map(|(path, _)| path))
    }
}
