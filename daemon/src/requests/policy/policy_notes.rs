//! The consequences of a new policy that its author may not expect.

use std::collections::{BTreeSet, HashMap, HashSet};

use overlay_control::first_names;
use overlay_dataplane::PolicyWarning;
use overlay_routing::address_labels::AddressLabels;
use overlay_wire::policy::{
    DefaultPolicy, FilterAction, FilterRule, PolicySet, RuleFault, RuleOptions, Selector, project,
};

/// Describes the rules that cannot do what they say, which only a stored policy has, and then the compiler's warnings about others.
pub(crate) fn with_faults<'a>(
    rules: &[FilterRule],
    warnings: impl IntoIterator<Item = &'a PolicyWarning>,
) -> Vec<String> {
    let faults = RuleFault::find_all(rules);
    let is_repetition = |warning: &&PolicyWarning| matches!(warning, PolicyWarning::Shadowed { rule, .. } if faults.iter().any(|fault| fault.rule == *rule));
    let others = warnings.into_iter().filter(|warning| !is_repetition(warning)).map(ToString::to_string);
    faults.iter().map(ToString::to_string).chain(others).collect()
}

/// Warns of the projects and their services that no container has. They may be misspelled, or only stopped.
pub(crate) fn unknown_projects(policy: &PolicySet, identities: &AddressLabels) -> Vec<String> {
    let known =
        identities.known().flat_map(|(_, labels)| labels.iter()).filter(|(key, _)| key.starts_with(project::KEY));
    let mut seen = HashSet::<_>::from_iter(known);

    let ends = (1..).zip(&policy.rules).flat_map(|(number, rule)| [(number, &rule.from), (number, &rule.to)]);
    let unknown = ends.filter(|(_, end)| match end {
        Selector::Label { key, value } => project::named_by(end).is_some() && seen.insert((key, value)),
        _ => false,
    });
    unknown
        .map(|(number, end)| format!("rule {number}: no container of `{end}` runs, so the rule matches nothing now"))
        .collect()
}

/// Warns of labels that nothing has, and that look like another selector with `=` for `:`, or like a known label in another case.
pub(crate) fn mistyped_selectors(policy: &PolicySet, identities: &AddressLabels) -> Vec<String> {
    let ends = (1..).zip(&policy.rules).flat_map(|(number, rule)| [(number, &rule.from), (number, &rule.to)]);

    let known: HashSet<_> = identities.known().flat_map(|(_, labels)| labels.iter()).collect();
    let folded = |key: &str, value: &str| format!("{key}={value}").to_lowercase();
    let by_folded: HashMap<_, _> = known.iter().map(|label| (folded(label.0, label.1), label)).collect();

    let mut notes = Vec::new();
    for (number, end) in ends {
        let Selector::Label { key, value } = end else { continue };
        if ["host", "net", "service", "device", "project"].contains(&key.as_str())
            && !known.iter().any(|(known, _)| *known == key)
        {
            notes.push(format!(
                "rule {number}: nothing has a label `{key}`; if you mean the selector, write `{key}:{value}`"
            ));
        } else if !known.contains(&(key, value))
            && let Some((known_key, known_value)) = by_folded.get(&folded(key, value))
        {
            notes.push(format!(
                "rule {number}: nothing has `{end}`; case matters, so it misses `{known_key}={known_value}`"
            ));
        }
    }
    notes
}

/// Names the protection that ends when one policy replaces another.
pub(crate) fn lost_protection(before: &PolicySet, after: &PolicySet) -> Option<String> {
    let kept = refusals(after);
    let mut lost: Vec<String> = refusals(before).difference(&kept).cloned().collect();
    if before.default != after.default
        && (before.default == DefaultPolicy::Deny || after.default == DefaultPolicy::Open)
    {
        lost.insert(0, format!("`default {}`", before.default));
    }
    (!lost.is_empty()).then(|| format!("this removes protection: {}", first_names(lost)))
}

/// The rules that refuse something, without the options that change nothing about that.
fn refusals(policy: &PolicySet) -> BTreeSet<String> {
    let refuses = |rule: &&FilterRule| {
        if rule.options.http.is_some() { !rule.options.audit } else { rule.action != FilterAction::Allow }
    };
    let bare = |rule: &FilterRule| FilterRule {
        options: RuleOptions { http: rule.options.http.clone(), ..RuleOptions::default() },
        ..rule.clone()
    };
    policy.rules.iter().filter(refuses).map(|rule| format!("`{}`", bare(rule))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_refusals_and_wider_defaults_are_named() {
        let lost = |before: &str, after: &str| lost_protection(&before.parse().unwrap(), &after.parse().unwrap());
        let deny = "deny tcp from a=b to any";
        assert!(lost(deny, "default members").unwrap().contains(deny));
        assert!(lost("default members", "default open").unwrap().contains("default members"));
        assert_eq!(lost(deny, &format!("default deny\n{deny} log")), None);
        assert_eq!(lost("allow tcp from a=b to any", deny), None);
    }
}
