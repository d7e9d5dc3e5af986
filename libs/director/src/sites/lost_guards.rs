//! Refuses a command that would remove or loosen a guard (a setting that keeps clients out) which its options do not name.
//!
//! The guards that the command names are changed first, on paper. Whatever the real change loses beyond that state is an accident.

use std::collections::BTreeSet;

use overlay_control::api::NamedKeys;
use overlay_control::{ApiError, Code, first_names};
use overlay_routes::compose::{INHERIT_KEY, SETTINGS_KEY, restricts};
use overlay_routes::guards::{self, LostGuard};
use overlay_routes::{ProxyDefinition, Site, site};
use overlay_wire::ShellWord;
use overlay_wire::definition::{DefinitionId, DefinitionKind};

use super::SiteContext;
use super::claims::names_of;
use super::effective::{DefinitionTexts, NAME_KINDS, covering_patterns, covers, title};
use crate::definitions::{Proposal, ProposalReview};

/// The keys that guard a site or decide which guards it gets, other than those of its rules.
const GUARD_KEYS: [&str; 13] = [
    SETTINGS_KEY,
    INHERIT_KEY,
    "visitors",
    "private",
    "sources",
    "deny_sources",
    "basic_auth",
    "jwt",
    "forward_auth",
    "skip_login",
    "rate_limit",
    "client_ca",
    "min_tls",
];

/// The description of a rule without conditions.
const ANY_PATH: &str = "any path";

/// The guards that one name, set or proxy would lose.
struct Loss {
    subject: String,
    guards: BTreeSet<LostGuard>,
}

/// Adds a fault for each change that loses an unnamed guard.
pub(super) fn check(proposal: &Proposal, here: &SiteContext<'_>, review: &mut ProposalReview) {
    let Some(named) = &proposal.named_keys else { return };
    let Proposal { current, changes, now_ms, .. } = proposal;
    let after = DefinitionTexts::changed(current, changes.iter().map(|(key, text)| (key, text.as_deref())), *now_ms);

    // A change that ends a trial also gives up the guards that would have returned.
    let old_texts = |key| {
        let active = current.text(key, *now_ms);
        let lasting = current.text(key, u64::MAX).filter(|text| proposal.trial_ms.is_none() && Some(*text) != active);
        [active].into_iter().chain(lasting.map(Some))
    };

    let mut refused = BTreeSet::new();
    for (key, text, old) in changes.iter().flat_map(|(key, text)| old_texts(key).map(move |old| (key, text, old))) {
        let intended = old.map(|old| with_named_guards(old, text.as_deref(), named));
        let before = DefinitionTexts::changed(current, [(key, intended.as_deref())], *now_ms);

        // The user knows that a new definition with `inherit` takes its names from the guards around it.
        if old.is_none() && named.set.contains(INHERIT_KEY) {
            continue;
        }

        let losses = match key.kind {
            DefinitionKind::PROXY => Vec::from_iter(proxy_loss(key, &before, &after)),
            DefinitionKind::SETTINGS => Vec::from_iter(set_loss(key, &before, &after)),
            DefinitionKind::SITE | DefinitionKind::DELEGATION => name_losses(key, &before, &after, here),
            _ => continue,
        };
        let is_unnamed = |guard: &LostGuard| !is_named(guard, named);
        if let Some(loss) = losses.into_iter().find(|loss| loss.guards.iter().any(is_unnamed))
            && refused.insert(key)
        {
            let guards: Vec<&LostGuard> = loss.guards.iter().filter(|guard| is_unnamed(guard)).collect();
            review.refuse(key, None, refusal(key, text.is_none(), &loss.subject, &guards));
        }
    }
}

/// An old text with the new values of the guards that a command names.
fn with_named_guards(old: &str, new: Option<&str>, named: &NamedKeys) -> String {
    let Ok(mut table) = site::table(old) else { return old.to_owned() };
    let mut new = new.and_then(|text| site::table(text).ok()).unwrap_or_default();

    // A new list of rules names only the guards that it mentions, unless the old one is removed on purpose.
    let keys = GUARD_KEYS.into_iter().filter(|key| named.set.contains(*key) || named.unset.contains(*key));
    for key in keys.chain(named.unset.contains("rule").then_some("rule")) {
        match new.remove(key) {
            Some(value) => table.insert(key.to_owned(), value),
            None => table.remove(key),
        };
    }
    site::text(table)
}

fn is_named(guard: &LostGuard, named: &NamedKeys) -> bool {
    let keys: &[&str] = match guard.key {
        "tls" | "tls.verify" => &["tls", "to"],
        "http" => &["http", "certificate"],
        // An error for every request gives way to the first destination.
        "respond" if guard.rule.as_deref() == Some(ANY_PATH) => return true,
        _ => &[guard.key],
    };
    // A key in a rule is about that rule's paths, and not about the whole name.
    let is_of_path = guard.rule.as_ref().is_some_and(|rule| rule != ANY_PATH);
    keys.iter().any(|key| {
        named.set.contains(*key) || named.unset.contains(*key) || is_of_path && named.in_rules.contains(*key)
    })
}

fn proxy_loss(key: &DefinitionId, before: &DefinitionTexts<'_>, after: &DefinitionTexts<'_>) -> Option<Loss> {
    let old = ProxyDefinition::parse(before.text(key)?).ok()?;
    let new = after.proxies.iter().find(|(name, _)| *name == key.name).map(|(_, proxy)| proxy);

    // A site gets the sets of all its proxies, so those of a removed one are lost at the others.
    let heirs: Vec<&ProxyDefinition> =
        new.map_or_else(|| after.proxies.iter().map(|it| &it.1).collect(), |it| vec![it]);
    let is_dropped = |set: &&String| !heirs.is_empty() && heirs.iter().all(|heir| !heir.settings.contains(set));
    let mut keys = Vec::new();
    keys.extend(old.settings.iter().filter(is_dropped).any(|set| restricts(&after.sets, set)).then_some(SETTINGS_KEY));
    keys.extend((old.acme.is_some() && new.is_some_and(|new| new.acme.is_none())).then_some("acme"));

    let guards = keys.into_iter().map(|key| LostGuard { key, rule: None }).collect();
    Some(Loss { subject: format!("the sites of the proxy {}", key.name), guards })
}

/// A set that is removed closes its sites, so only a changed one can open them.
fn set_loss(key: &DefinitionId, before: &DefinitionTexts<'_>, after: &DefinitionTexts<'_>) -> Option<Loss> {
    let [old, new] = [before, after].map(|texts| texts.serving_definition(key)?.1.ok());
    Some(Loss { subject: format!("the sites with the set {}", key.name), guards: guards::lost(&old?, &new?) })
}

/// Compares the changed name, and every definition within it.
fn name_losses(
    changed: &DefinitionId,
    before: &DefinitionTexts<'_>,
    after: &DefinitionTexts<'_>,
    here: &SiteContext<'_>,
) -> Vec<Loss> {
    let mut losses = Vec::from_iter(own_loss(changed, before, after, here));

    for (key, _) in NAME_KINDS.into_iter().flat_map(|kind| after.of_kind(kind)) {
        if key != changed && covers(&changed.name, &key.name) {
            losses.extend(compare(&key.name, (before, key), (after, key)));
        }
    }
    losses
}

fn own_loss(
    changed: &DefinitionId,
    before: &DefinitionTexts<'_>,
    after: &DefinitionTexts<'_>,
    here: &SiteContext<'_>,
) -> Option<Loss> {
    let name = &changed.name;
    if after.text(changed).is_some() {
        // A new definition gets the guards around it by itself.
        before.text(changed)?;
        return compare(name, (before, changed), (after, changed));
    }

    // The name of a removed definition passes to a wider site, or to a container that claims it under another delegation.
    let mut members = here.catalogue.services.values().flat_map(|service| &service.members);
    let may_be_claimed = changed.kind == DefinitionKind::DELEGATION
        || members.any(|member| names_of(member).any(|claimed| covers(name, claimed)));
    let heir = |kind| after.first_defined(covering_patterns(name).map(|pattern| DefinitionId::new(kind, pattern)));
    let heirs = [heir(DefinitionKind::SITE), heir(DefinitionKind::DELEGATION).filter(|_| may_be_claimed)];

    let mut losses = heirs.into_iter().flatten().filter_map(|heir| {
        let loss = compare(name, (before, changed), (after, &heir))?;
        Some(Loss { subject: format!("{name}, which passes to {},", title(&heir)), ..loss })
    });
    let mut first = losses.next()?;
    first.guards.extend(losses.flat_map(|loss| loss.guards));
    Some(first)
}

/// The guards that a name loses. `None` if there are none, or if no server gets its requests afterwards.
fn compare(
    name: &str,
    (before, old_key): (&DefinitionTexts<'_>, &DefinitionId),
    (after, new_key): (&DefinitionTexts<'_>, &DefinitionId),
) -> Option<Loss> {
    let (old, old_fault) = before.composed(name, old_key)?;
    let (new, new_fault) = after.composed(name, new_key)?;
    let mut guards = if new.targets().is_empty() { BTreeSet::new() } else { guards::lost(&old, &new) };

    // A closed path shows no guards, but gets them back when its fault is mended. So the parts are compared too.
    if (old_fault.is_some() || new_fault.is_some()) && (old_key == new_key || !new.targets().is_empty()) {
        let (old, new) = (before.base(name, old_key)?, after.base(name, new_key)?);
        let [old_own, new_own] = [&old, &new].map(|base| Site::parse("own", &base.text).ok());
        guards.extend(guards::lost(&old_own?, &new_own?));

        for layer in old.settings.difference(&new.settings).filter(|layer| restricts(&before.sets, layer)) {
            guards.insert(LostGuard { key: if old.is_outer(layer) { INHERIT_KEY } else { SETTINGS_KEY }, rule: None });
        }
    }
    (!guards.is_empty()).then(|| Loss { subject: name.to_owned(), guards })
}

fn refusal(key: &DefinitionId, is_removal: bool, subject: &str, guards: &[&LostGuard]) -> ApiError {
    let keys: BTreeSet<&str> = guards.iter().map(|guard| guard.key.split('.').next().unwrap_or_default()).collect();
    let options = Vec::from_iter(keys.into_iter().map(|key| format!("--unset {key}"))).join(" ");
    let way_to_keep = match key.kind {
        _ if is_removal => "to keep it, give it to what remains".to_owned(),
        DefinitionKind::PROXY => {
            format!("`overlayctl proxy set {}` changes only the keys that you give", ShellWord(&key.name))
        }
        DefinitionKind::SETTINGS => {
            format!("`overlayctl site settings set {}` changes only the keys that you give", ShellWord(&key.name))
        }
        DefinitionKind::SITE => {
            format!(
                "to keep it, repeat it; `overlayctl site set {}` changes only the keys that you give",
                ShellWord(&key.name)
            )
        }
        _ => "to keep it, repeat it".to_owned(),
    };

    let why = format!("{subject} would lose {}", first_names(guards.iter().map(ToString::to_string)));
    let what = format!("{key} was left alone, because the command does not name a guard that it removes");
    ApiError::new(Code::Conflict, what, why, format!("{way_to_keep}. To remove it, add `{options}`"))
}
