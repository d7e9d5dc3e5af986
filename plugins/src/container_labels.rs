//! Selects which of a Docker or podman container's labels the overlay uses, and which of them policy rules can match.

use std::collections::BTreeMap;

use overlay_wire::gossip::LabelSet;
use overlay_wire::gossip::identities::{MAX_LABELS, MAX_LABELS_BYTES};
use overlay_wire::policy::{Selector, is_label, project};

use crate::service_labels::{DOUBT_KEY, GUARD_FIELDS, split};

/// A network or link option with this prefix sets a label, as in `overlay.label.role=web`.
pub(crate) const OPTION_PREFIX: &str = "overlay.label.";
/// Labels with these prefixes belong to an engine or to us, and are not available to rules.
const RESERVED_PREFIXES: [&str; 4] = ["com.docker.", "io.docker.", "org.dockerproject.", "overlay."];
/// The prefix of the labels that compose sets, and those with the project and the service.
const COMPOSE_PREFIX: &str = "com.docker.compose.";
const PROJECT_KEYS: [&str; 2] = ["com.docker.compose.project", "com.docker.compose.service"];

/// Removes the labels inherited from the image. Otherwise the image's author, rather than the person who runs it, could
/// decide how the policy treats its containers.
pub(crate) fn remove_image_labels(labels: &mut BTreeMap<String, String>, image: &BTreeMap<String, String>) {
    let (inherited, own): (BTreeMap<_, _>, _) =
        std::mem::take(labels).into_iter().partition(|(key, value)| image.get(key) == Some(value));
    *labels = own;
    // An image that compose has built repeats the project and the service, whoever runs it.
    if labels.keys().any(|key| key.starts_with(COMPOSE_PREFIX) && !PROJECT_KEYS.contains(&key.as_str())) {
        labels.extend(PROJECT_KEYS.iter().filter_map(|key| Some(((*key).to_owned(), inherited.get(*key)?.clone()))));
    }

    // The person may have written the same, and an image must not cancel a guard.
    if let Some(key) = inherited.keys().find(|key| split(key).is_some_and(|(_, field)| GUARD_FIELDS.contains(&field))) {
        let why = format!("the image has the same label {key}, so it does not count; remove it from the image");
        labels.insert(DOUBT_KEY.to_owned(), why);
    }
}

/// Whether a label can mean something to the overlay: to a rule, or as a service.
pub(crate) fn is_relevant(key: &str) -> bool {
    key.starts_with(crate::service_labels::PREFIX) || !is_reserved(key)
}

/// The labels by which rules name a container's compose project and service.
pub(crate) fn of_project(container: &BTreeMap<String, String>) -> LabelSet {
    let [Some(name), Some(service)] = PROJECT_KEYS.map(|key| container.get(key)) else { return LabelSet::new() };
    let selectors = [None, Some(service.as_str())].into_iter().filter_map(|service| project::selector(name, service));
    selectors.filter_map(|it| if let Selector::Label { key, value } = it { Some((key, value)) } else { None }).collect()
}

/// The keys of the labels that the rule language cannot express, as text for a log; `None` if there are none.
pub(crate) fn inexpressible_keys(container: &BTreeMap<String, String>) -> Option<String> {
    let is_odd = |(key, value): &(&String, &String)| !(is_reserved(key) || is_label(key) && is_label(value));
    let shown = |(key, _): (&String, _)| key.chars().take(64).flat_map(char::escape_debug).collect();
    let keys: Vec<String> = container.iter().filter(is_odd).map(shown).collect();
    (!keys.is_empty()).then(|| keys.join(", "))
}

fn is_reserved(key: &str) -> bool {
    RESERVED_PREFIXES.iter().any(|reserved| key.starts_with(reserved))
}

/// Returns the labels that rules can match: those from the driver's options, the container's own that a rule can name, and its project.
/// For each of these that does not fit, it returns the reason.
pub(crate) fn for_rules(options: &LabelSet, container: &BTreeMap<String, String>) -> (LabelSet, Vec<String>) {
    let (mut labels, mut left_out) = (options.clone(), Vec::new());
    let mut used: usize = labels.iter().map(|(key, value)| 2 + key.len() + value.len()).sum();
    let of_project = of_project(container);
    for (key, value) in container.iter().filter(|(key, _)| !is_reserved(key)).chain(&of_project) {
        if labels.contains_key(key) {
            continue;
        }
        let needed = 2 + key.len() + value.len();
        let has_space = labels.len() < MAX_LABELS && used + needed <= MAX_LABELS_BYTES;
        if !is_label(key) || !is_label(value) {
            continue;
        }
        if has_space {
            used += needed;
            labels.insert(key.clone(), value.clone());
        } else {
            left_out.push(format!("{key} is beyond {MAX_LABELS} labels or {MAX_LABELS_BYTES} bytes"));
        }
    }
    (labels, left_out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn project_counts_if_compose_has_made_the_container_and_not_if_only_its_image_says_so() {
        let built = map(&[(PROJECT_KEYS[0], "shop"), (PROJECT_KEYS[1], "web"), ("com.docker.compose.version", "2")]);
        let seen = |more: &[(&str, &str)]| {
            let mut labels = BTreeMap::from_iter(built.clone().into_iter().chain(map(more)));
            remove_image_labels(&mut labels, &built);
            for_rules(&LabelSet::new(), &labels).0
        };

        let expected = map(&[("overlay.project", "shop"), ("overlay.project.shop", "web")]);
        assert_eq!(seen(&[("com.docker.compose.container-number", "1")]), expected);
        assert_eq!(seen(&[("overlay.project", "bank")]), LabelSet::new());
    }

    #[test]
    fn options_win_and_what_rules_cannot_name_is_left_out() {
        let run = map(&[("role", "web"), ("tier", "1"), ("note", "a b"), ("com.docker.compose.project", "x")]);
        let (labels, left_out) = for_rules(&map(&[("role", "db")]), &run);
        assert_eq!((labels, left_out), (map(&[("role", "db"), ("tier", "1")]), Vec::new()));
        let many: BTreeMap<String, String> = (0..200).map(|n| (format!("k{n:02}"), "v".to_owned())).collect();
        let (labels, left_out) = for_rules(&LabelSet::new(), &many);
        assert_eq!((labels.len(), left_out.len()), (MAX_LABELS, 200 - MAX_LABELS));
        overlay_wire::gossip::identities::check_labels(&labels).unwrap();
    }
}
