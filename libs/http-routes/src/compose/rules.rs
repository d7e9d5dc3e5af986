//! Splits a site's paths into regions within which no layer changes its rules, and merges the layers' rules for each region.
//! A *layer* is the site's own definition (the *base*) or a set of shared settings. A *part* is a path that containers' labels claim.

use std::collections::BTreeSet;
use std::ptr;

use overlay_wire::gossip::sites::MAX_TEXT_BYTES;
use overlay_wire::service::claim::is_within;
use overlay_wire::service::visitor::VisitorEntry;
use serde_json::{Value, json};

use super::closed_reason::ClosedReason;
use super::layer::{LayerEntry, PathRegion, RuleLayer};
use super::merge::{self, KeyRole};
use super::recipe::{ClaimedPart, SiteRecipe};
use crate::closed::refusing_keys;
use crate::forwarded::{USER, is_alike};
use crate::matching::describe;
use crate::rule::Rule;
use crate::site::{self, KeyTable};
use crate::values::read;

/// The sets that apply to a composed rule, and the reason if it is closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleProvenance {
    /// The sets that hold for it.
    pub settings: Vec<String>,
    /// The reason why it refuses all requests.
    pub closure: Option<ClosedReason>,
}

pub(super) struct RuleComposer<'a> {
    recipe: &'a SiteRecipe,
    base: &'a RuleLayer,
    name: NameGuards,
    /// The lists that labels have put on single paths.
    path_lists: Vec<(&'a str, BTreeSet<VisitorEntry>)>,
}

/// The guards that the whole name has already.
pub(super) struct NameGuards {
    pub(super) visitors: BTreeSet<VisitorEntry>,
    pub(super) is_private: bool,
}

/// The requests of one composed rule: those of a region that one rule of the base takes.
struct RuleCell<'a> {
    region: PathRegion,
    entry: &'a LayerEntry,
    /// The rules of the base that beat `entry` only by their paths, and so no longer do within the region.
    overtaken: Vec<&'a LayerEntry>,
}

/// The rule that one layer has for a cell.
#[derive(Clone, Copy)]
struct LayerChoice<'a> {
    layer: &'a RuleLayer,
    entry: &'a LayerEntry,
    /// Whether only a label has asked for the layer.
    is_by_label: bool,
    /// Whether a definition around the site has brought it in.
    is_outer: bool,
    /// The clients that may skip its login, unless it names some itself.
    exemption: Option<&'a Value>,
}

impl LayerChoice<'_> {
    fn has_visitors(&self) -> bool {
        !self.entry.rule.visitors.is_empty() || !self.layer.site.settings.visitors.is_empty()
    }
}

impl RuleCell<'_> {
    fn is_regex(&self) -> bool {
        self.entry.rule.regex.is_some() && self.region == self.entry.region
    }

    fn conditions(&self) -> KeyTable {
        let mut conditions = self.entry.conditions.clone();
        if self.is_regex() {
            return conditions;
        }

        conditions.remove("regex");
        match &self.region {
            PathRegion::Exact(path) => conditions.insert("exact".to_owned(), json!(path)),
            PathRegion::Prefix(path) if path.is_empty() => None,
            PathRegion::Prefix(path) => conditions.insert("path".to_owned(), json!(path)),
        };
        if self.entry.is_default && self.region != self.entry.region {
            conditions.insert("name".to_owned(), self.region.path().into());
        }
        conditions
    }
}

impl<'a> RuleComposer<'a> {
    pub(super) fn new(recipe: &'a SiteRecipe, base: &'a RuleLayer, name: NameGuards) -> Self {
        Self { recipe, base, name, path_lists: recipe.path_visitor_lists() }
    }

    pub(super) fn rules(&self) -> Result<Vec<(KeyTable, RuleProvenance)>, ClosedReason> {
        let added = self.added_regions();
        let own = self.base.entries.iter().filter(|entry| entry.rule.regex.is_some() || !added.contains(&entry.region));
        let own = own.map(|entry| RuleCell { region: entry.region.clone(), entry, overtaken: Vec::new() });

        let mut rules = Vec::new();
        let mut bytes = 0;
        for cell in added.iter().flat_map(|region| self.cells_in(region)).chain(own) {
            let part = self.recipe.part_at(cell.region.path());
            let (mut rule, closure) = match self.rule(&cell, part) {
                Ok(rule) => (rule, None),
                // No rule is wider, so these requests get 404.
                Err(ClosedReason::Unclaimed) if cell.entry.is_default && cell.region.path().is_empty() && bytes > 0 => {
                    continue;
                }
                Err(closure) => (refusing_keys(), Some(closure)),
            };
            rule.extend(cell.conditions());

            bytes += site::text(rule.clone()).len();
            if bytes > MAX_TEXT_BYTES {
                return Err(ClosedReason::TooLarge);
            }
            let sets = self.recipe.settings_of(part).into_iter();
            let settings = sets.filter(|name| !self.recipe.base.is_outer(name)).cloned().collect();
            rules.push((rule, RuleProvenance { settings, closure }));
        }
        Ok(rules)
    }

    /// The regions that labels and sets cut out of the base's.
    fn added_regions(&self) -> BTreeSet<PathRegion> {
        let of_sets = || self.recipe.usable_sets().flat_map(|(_, set)| &set.layer.entries);

        let mut regions: BTreeSet<PathRegion> = self.recipe.boundaries().cloned().map(PathRegion::Prefix).collect();
        regions.extend(of_sets().map(|entry| entry.region.clone()));
        for part in self.recipe.parts.iter().filter(|part| strips_prefix(part)) {
            regions.extend(
                self.base.entries.iter().chain(of_sets()).flat_map(|entry| entry.region.before_stripping(&part.path)),
            );
        }
        regions.remove(&PathRegion::Prefix(String::new()));
        regions
    }

    fn cells_in(&self, region: &PathRegion) -> Vec<RuleCell<'a>> {
        let candidates = self.base.candidates(region);

        let mut cells = Vec::new();
        for (at, entry) in candidates.iter().enumerate() {
            let overtaken = candidates[..at].iter().filter(|better| better.condition_rank() < entry.condition_rank());
            cells.push(RuleCell { region: region.clone(), entry, overtaken: overtaken.copied().collect() });
        }
        cells
    }

    fn rule(&self, cell: &RuleCell<'a>, part: Option<&'a ClaimedPart>) -> Result<KeyTable, ClosedReason> {
        if let Some(fault) = part.and_then(|part| part.options.fault.clone()) {
            return Err(ClosedReason::BadClaim(fault));
        }
        let straddles = cell.is_regex() && self.recipe.boundaries().any(|path| cell.entry.may_straddle(path));
        if straddles && !cell.entry.blocks() {
            return Err(cell.entry.entangled_reason());
        }

        let choices = self.choices(cell, part)?;
        self.check_whole_name_keys(part)?;
        let deciding_rule = deciding_rule(&choices)?;
        if deciding_rule.is_some_and(|deciding_rule| ptr::eq(deciding_rule, cell.entry))
            && self.skips_guards(cell, part)
        {
            return Err(cell.entry.entangled_reason());
        }

        let is_excepted =
            |part: &ClaimedPart| part.options.except.iter().any(|path| is_within(cell.region.path(), path));
        let claimant = match deciding_rule {
            Some(_) => None,
            None => Some(part.filter(|part| !is_excepted(part)).ok_or(ClosedReason::Unclaimed)?),
        };

        let mut keys = self.limits(&choices)?;
        for choice in &choices {
            let describes_backend = deciding_rule.is_none_or(|deciding_rule| {
                let is_for_base = ptr::eq(deciding_rule, cell.entry) && !choice.is_by_label;
                ptr::eq(deciding_rule, choice.entry) || is_for_base && choice.entry.destination().is_none()
            });
            let mut own = choice.entry.keys_in(&cell.region)?;
            own.retain(|key, _| describes_backend || merge::role(key) != KeyRole::Backend);
            merge::insert_all(&mut keys, &own)?;
        }

        // Another spelling of a partner's path leads to the part around it, so that one's stripping counts too.
        let is_around = |part: &&ClaimedPart| claimant.is_some() && is_within(cell.region.path(), &part.path);
        let stripping: Vec<&ClaimedPart> =
            self.recipe.parts.iter().filter(is_around).filter(|part| strips_prefix(part)).collect();

        let mut all = choices.clone();
        for choice in choices.iter().filter(|_| deciding_rule.is_none_or(LayerEntry::forwards)) {
            for entry in overlapping_rules(cell, choice, deciding_rule, &stripping)? {
                let mut guards = entry.keys.iter().filter(|(key, _)| merge::role(key) == KeyRole::Guard);
                guards.try_for_each(|(key, value)| merge::insert(&mut keys, key, value))?;
                all.push(LayerChoice { entry, ..*choice });
            }
        }
        keys.remove("skip_login");
        keys.extend(skip_login_ranges(&all).map(|ranges| ("skip_login".to_owned(), ranges)));
        check_identity_headers(&all)?;
        self.check_inner_name(&all)?;
        self.add_path_lists(&mut keys, cell, &all)?;

        if let Some(part) = claimant {
            route_to(&mut keys, part, &cell.region)?;
        }
        keys.extend(cell.conditions());
        read::<Rule>(keys.clone().into())?.check()?;
        Ok(keys)
    }

    /// Whether a rule within one part leads to the service of another, and so around the guards of that one.
    fn skips_guards(&self, cell: &RuleCell<'_>, part: Option<&ClaimedPart>) -> bool {
        let applied = self.recipe.settings_of(part);
        let is_reached =
            |other: &&ClaimedPart| cell.entry.rule.to.0.iter().any(|(to, _)| to.service == other.to.service);

        self.recipe.parts.iter().filter(is_reached).any(|other| {
            let mut lists = self.path_lists.iter().filter(|(path, _)| is_within(&other.path, path));
            other.options.fault.is_some()
                || !self.recipe.settings_of(Some(other)).is_subset(&applied)
                || lists.any(|(path, _)| !is_within(cell.region.path(), path))
                || self.check_whole_name_keys(Some(other)).is_err()
        })
    }

    /// Closes a path that asks for a guard which only a whole name can have. Applying it would take the other paths off the web.
    fn check_whole_name_keys(&self, part: Option<&ClaimedPart>) -> Result<(), ClosedReason> {
        let Some(ClaimedPart { options, .. }) = part else { return Ok(()) };
        if options.is_private && !self.name.is_private {
            return Err(ClosedReason::WholeName("private"));
        }

        for name in options.settings.iter().filter(|name| !self.recipe.covers_name(name)) {
            let settings = &self.recipe.set(name)?.layer.site.settings;
            if settings.client_ca.is_some() {
                return Err(ClosedReason::WholeName("client_ca"));
            }
            if settings.private && !self.name.is_private {
                return Err(ClosedReason::WholeName("private"));
            }
        }
        Ok(())
    }

    /// Adds the lists of all paths around a cell, so a partner's path within a guarded one is guarded too.
    fn add_path_lists(
        &self,
        keys: &mut KeyTable,
        cell: &RuleCell<'_>,
        choices: &[LayerChoice<'_>],
    ) -> Result<(), ClosedReason> {
        for (_, list) in self.path_lists.iter().filter(|(path, _)| is_within(cell.region.path(), path)) {
            if list.is_empty() {
                return Err(ClosedReason::Conflict("visitors".to_owned()));
            }
            merge::insert(keys, "visitors", &json!(list))?;
        }

        // A list spares a device the access that it needs to get past `sources`. Only the definition with those `sources` may grant that.
        let own = || choices.iter().filter(|choice| !choice.is_outer);
        let has_list = |choice: &LayerChoice<'_>| !choice.is_by_label && choice.has_visitors();
        if self.name.is_private || own().any(has_list) || own().all(|choice| choice.entry.rule.sources.is_empty()) {
            return Ok(());
        }

        let mut list = keys.get("visitors").map_or(Ok(self.name.visitors.clone()), |list| read(list.clone()))?;
        if list.iter().any(VisitorEntry::is_about_devices) {
            list.retain(|entry| !entry.is_about_devices());
            if list.is_empty() {
                return Err(ClosedReason::Conflict("visitors".to_owned()));
            }
            keys.insert("visitors".to_owned(), json!(list));
        }
        Ok(())
    }

    /// The rule of each layer that applies to a cell.
    fn choices(
        &self,
        cell: &RuleCell<'a>,
        part: Option<&'a ClaimedPart>,
    ) -> Result<Vec<LayerChoice<'a>>, ClosedReason> {
        let named = self.recipe.settings_of(part);
        // A set of the part without a path may be what hides the whole name.
        let of_root = self.recipe.part_at("/").into_iter().flat_map(|root| &root.options.settings);
        for name in named.iter().copied().chain(of_root) {
            self.recipe.set(name)?;
        }

        let base = &self.recipe.base;
        let mut choices = vec![LayerChoice {
            layer: self.base,
            entry: cell.entry,
            is_by_label: false,
            is_outer: false,
            exemption: None,
        }];
        for (name, set) in self.recipe.usable_sets() {
            let entry = set.layer.winner(&cell.region);
            // The pages of a login lie outside the path that it guards.
            let has_page = entry.forwards() || entry.blocks() && part.is_none();
            if named.contains(name) || has_page && !entry.region.path().is_empty() {
                let own = LayerChoice {
                    layer: &set.layer,
                    entry,
                    is_by_label: !base.settings.contains(name),
                    is_outer: false,
                    exemption: cell.entry.keys.get("skip_login"),
                };
                let Some(exemption) = base.inherited_exemption(name) else {
                    choices.push(own);
                    continue;
                };

                // A set that is named twice counts twice, so the exemptions of one definition do not hold for the other.
                choices.push(LayerChoice { is_outer: base.is_from_outer(name), exemption, ..own });
                if base.repeats(name) || self.recipe.is_named_by_label(name, part) {
                    choices.push(LayerChoice { is_by_label: !base.repeats(name), ..own });
                }
            }
        }
        Ok(choices)
    }

    /// The limits of those sets that hold for only a part of the site.
    fn limits(&self, choices: &[LayerChoice<'_>]) -> Result<KeyTable, ClosedReason> {
        let mut keys = KeyTable::new();
        for (name, set) in self.recipe.usable_sets() {
            if self.recipe.applies_everywhere(name) || !choices.iter().any(|choice| ptr::eq(choice.layer, &set.layer)) {
                continue;
            }

            let mut limits = set.limits.clone();
            merge::group_limits(&mut limits, name);
            merge::insert_all(&mut keys, &limits)?;
        }
        Ok(keys)
    }

    fn check_inner_name(&self, choices: &[LayerChoice<'_>]) -> Result<(), ClosedReason> {
        let mut with_sources = choices.iter().filter(|choice| choice.entry.rule.lists_clients()).peekable();
        if self.recipe.is_inner && with_sources.peek().is_some() && with_sources.all(|choice| choice.is_by_label) {
            return Err(ClosedReason::OpensInnerName);
        }

        // Another rule may have opened the name, so that it is not private. A list from around it must not open this one too.
        let mut lists =
            choices.iter().filter(|it| !it.is_by_label && (it.has_visitors() || it.entry.rule.lists_clients()));
        if self.recipe.is_inner
            && !self.name.is_private
            && lists.clone().next().is_some()
            && lists.all(|it| it.is_outer)
        {
            return Err(ClosedReason::OpensInnerName);
        }
        Ok(())
    }
}

fn strips_prefix(part: &ClaimedPart) -> bool {
    part.options.strips && !part.path.is_empty()
}

/// The rule that decides where the requests go; `None` if all leave that to the labels.
fn deciding_rule<'a>(choices: &[LayerChoice<'a>]) -> Result<Option<&'a LayerEntry>, ClosedReason> {
    let weight = |entry: &LayerEntry| (entry.blocks(), entry.path_rank(), !entry.is_default);
    let mut leading = choices.iter().map(|choice| choice.entry).filter(|entry| entry.destination().is_some());
    let Some(best) = leading.clone().rev().max_by_key(|entry| weight(entry)) else { return Ok(None) };

    if best.forwards()
        && leading.any(|other| weight(other) == weight(best) && other.destination() != best.destination())
    {
        return Err(ClosedReason::Conflict("to".to_owned()));
    }
    Ok(Some(best))
}

/// The further rules of a layer whose guards apply, because some of the cell's requests could be theirs.
fn overlapping_rules<'a>(
    cell: &RuleCell<'a>,
    choice: &LayerChoice<'a>,
    deciding_rule: Option<&LayerEntry>,
    stripping: &[&ClaimedPart],
) -> Result<Vec<&'a LayerEntry>, ClosedReason> {
    let layer = choice.layer;
    let destination = deciding_rule.and_then(LayerEntry::destination);
    let routes_elsewhere = |entry: &LayerEntry| entry.destination().is_some_and(|own| Some(own) != destination);

    let is_base = ptr::eq(choice.entry, cell.entry);
    let mut overlapping_rules = layer.loosely_matching(&cell.region);
    if is_base {
        overlapping_rules.extend(&cell.overtaken);
    }
    if let Some(entry) = overlapping_rules.iter().find(|entry| routes_elsewhere(entry)) {
        return Err(entry.entangled_reason());
    }

    if cell.is_regex() && !is_base {
        let has_overlap =
            |entry: &&LayerEntry| entry.rule.exact.is_none() && cell.entry.may_straddle(entry.region.path());
        overlapping_rules.extend(layer.entries.iter().filter(has_overlap));
        if overlapping_rules.iter().any(|entry| entry.blocks()) {
            return Err(cell.entry.entangled_reason());
        }
    }

    // A rule's exemptions are meant for its own destination.
    if routes_elsewhere(choice.entry) {
        overlapping_rules.push(layer.default());
    }
    for part in stripping {
        overlapping_rules.extend(after_stripping(layer, &cell.region, part)?);
    }
    Ok(overlapping_rules)
}

/// The rules of a layer for the path that the instance gets.
fn after_stripping<'a>(
    layer: &'a RuleLayer,
    region: &PathRegion,
    part: &ClaimedPart,
) -> Result<Vec<&'a LayerEntry>, ClosedReason> {
    let stripped = region.with_prefix_replaced(&part.path, "/");

    let mut entries = layer.candidates(&stripped);
    // The same rules have their own cells, each with its conditions.
    if entries.iter().copied().map(ptr::from_ref).eq(layer.candidates(region).into_iter().map(ptr::from_ref)) {
        entries.clear();
    }
    entries.extend(layer.loosely_matching(&stripped));
    entries.extend(layer.regex_entries(&stripped));

    match entries.iter().find(|entry| entry.destination().is_some()) {
        Some(entry) if entry.has_conditions() || entry.rule.regex.is_some() => Err(entry.entangled_reason()),
        Some(entry) => Err(ClosedReason::Hidden(describe(&entry.rule))),
        None => Ok(entries),
    }
}

/// The clients that every login of a cell lets skip.
fn skip_login_ranges(choices: &[LayerChoice<'_>]) -> Option<Value> {
    let logins = choices.iter().filter(|choice| choice.entry.rule.authenticates());
    let mut ranges = logins.map(|login| login.entry.keys.get("skip_login").or(login.exemption));

    let first = ranges.next()??.clone();
    ranges.try_fold(first, |common, next| merge::intersection(&common, next?))
}

/// Refuses a layer's change to a header in which another layer names the user.
fn check_identity_headers(choices: &[LayerChoice<'_>]) -> Result<(), ClosedReason> {
    let user = USER;
    for login in choices {
        let rule = &login.entry.rule;
        let of_password = (!rule.basic_auth.is_empty()).then_some(&user);
        let identity: Vec<_> = rule.identity_fields().chain(of_password).collect();

        let others = choices.iter().filter(|other| !ptr::eq(other.layer, login.layer));
        let changes = others.filter_map(|other| other.entry.rule.request_headers.as_ref());
        let mut changed =
            changes.flat_map(|changes| changes.set.keys().chain(changes.add.keys()).chain(&changes.remove));
        if changed.any(|name| identity.iter().any(|field| is_alike(name.0.as_str(), field.as_str()))) {
            return Err(ClosedReason::Conflict("request_headers".to_owned()));
        }
    }
    Ok(())
}

/// Routes a rule to the service of a part, as its labels ask.
fn route_to(keys: &mut KeyTable, part: &ClaimedPart, region: &PathRegion) -> Result<(), ClosedReason> {
    keys.insert("to".to_owned(), json!(part.to));
    if part.speaks_http2 {
        keys.insert("protocol".to_owned(), "http2".into());
    }
    if let Some(timeout) = part.options.timeout {
        keys.insert("timeout".to_owned(), json!(timeout));
    }
    if part.options.is_https {
        keys.entry("tls").or_insert(json!({ "verify": false }));
    }
    if !strips_prefix(part) {
        return Ok(());
    }

    let rewrite = keys.entry("rewrite").or_insert(json!({}));
    if merge::changes_path(rewrite) {
        return Err(ClosedReason::Conflict("rewrite".to_owned()));
    }
    let stripped = region.with_prefix_replaced(&part.path, "/");
    rewrite[stripped.rewrite_key()] = Value::from(stripped.path());
    merge::insert(keys, "request_headers", &json!({ "set": { "x-forwarded-prefix": part.path } }))
}
