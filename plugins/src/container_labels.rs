//! Selects which of a Docker or podman container's labels the overlay uses, and which of them policy rules can match.

use std::collections::BTreeMap;

use overlay_wire::gossip::identities::{MAX_LABELS, MAX_LABELS_BYTES};
use overlay_wire::gossip::{LabelSet, WeakLabels};
use overlay_wire::policy::{Selector, is_label, project};

use crate::service_labels::{DOUBT_KEY, GUARD_FIELDS, split};

/// A network or link option with this prefix sets a label, as in `overlay.label.role=web`.
pub(crate) const OPTION_PREFIX: &str = "overlay.label.";
/// Labels with these prefixes belong to an engine or to us, and are not available to rules.
const RESERVED_PREFIXES: [&str; 4] = ["com.docker.", "io.docker.", "org.dockerproject.", "overlay."];
/// The prefix of the labels that compose sets, and those with the project and the service.
const COMPOSE_PREFIX: &str = "com.docker.compose.";
const PROJECT_KEYS: [&str; 2] = ["com.docker.compose.project", "com.docker.compose.service"];

/// The labels of a container as rules see them.
#[derive(Debug, Default)]
pub(crate) struct RuleLabelSet {
    pub(crate) real: LabelSet,
    pub(crate) weak: WeakLabels,
    /// Why labels that a person chose are not among the real ones, for `status`.
    pub(crate) left_out: Vec<String>,
}

impl RuleLabelSet {
    /// Adds a real label, or a weak one if there is no room. One that no rule can name is skipped.
    pub(crate) fn offer(&mut self, key: &str, value: &str) {
        if !is_label(key) || !is_label(value) {
            return;
        }

        let others = self.real.iter().filter(|(other, _)| *other != key);
        let used: usize = others.clone().map(|(key, value)| 2 + key.len() + value.len()).sum();
        if others.count() < MAX_LABELS && used + 2 + key.len() + value.len() <= MAX_LABELS_BYTES {
            self.real.insert(key.to_owned(), value.to_owned());
        } else {
            self.weak.insert(key, value);
            self.left_out.push(format!("{key} is beyond {MAX_LABELS} labels or {MAX_LABELS_BYTES} bytes"));
        }
    }

    /// Drops the weak labels that are also real, and reports if there are too many.
    pub(crate) fn finish(mut self) -> Self {
        self.weak.retain(|key, value| self.real.get(key).is_none_or(|real| real != value));
        if self.weak.holds_every_label() {
            let why = "it has too many labels with its image's, so every rule that refuses by label matches it";
            self.left_out.insert(0, why.to_owned());
        }
        self
    }
}

/// Removes the labels that the image has too, and returns them as weak labels. The image's author must not decide what the policy
/// allows. But the person who runs it may have given the same label, and the image must not cancel that either.
pub(crate) fn remove_image_labels(
    labels: &mut BTreeMap<String, String>,
    image: &BTreeMap<String, String>,
) -> WeakLabels {
    let all = labels.clone();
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
    lost_labels(&all, labels)
}

/// The labels by which rules could name a container with `all`, but not one with `kept`.
pub(crate) fn lost_labels(all: &BTreeMap<String, String>, kept: &BTreeMap<String, String>) -> WeakLabels {
    let kept = for_selectors(kept);
    let mut lost = WeakLabels::default();
    lost.extend(for_selectors(all).iter().filter(|(key, value)| kept.get(*key) != Some(value)));
    lost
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

/// A container's labels without the reserved ones, and with its project.
fn for_selectors(container: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut labels = container.clone();
    labels.retain(|key, _| !is_reserved(key));
    labels.extend(of_project(container));
    labels
}

/// Returns the labels that rules can match: those from the driver's options, the container's own that a rule can name, and its
/// project. `weak` are those that it has lost so far.
pub(crate) fn for_rules(options: &LabelSet, container: &BTreeMap<String, String>, weak: WeakLabels) -> RuleLabelSet {
    let mut labels = RuleLabelSet { real: options.clone(), weak, left_out: Vec::new() };
    for (key, value) in for_selectors(container).iter().filter(|(key, _)| !options.contains_key(*key)) {
        labels.offer(key, value);
    }
    labels.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    /// The labels for rules of a container that is run from an image with more labels.
    fn run(image: &BTreeMap<String, String>, given: &[(&str, &str)]) -> RuleLabelSet {
        let mut labels = BTreeMap::from_iter(image.clone().into_iter().chain(map(given)));
        let weak = remove_image_labels(&mut labels, image);
        for_rules(&LabelSet::new(), &labels, weak)
    }

    fn weak(labels: &RuleLabelSet) -> Vec<&str> {
        labels.weak.entries().map(String::as_str).collect()
    }

    fn numbered(count: usize) -> BTreeMap<String, String> {
        (0..count).map(|n| (format!("k{n:04}"), "v".to_owned())).collect()
    }

    #[test]
    fn project_is_real_if_compose_has_made_the_container_and_weak_if_only_its_image_says_so() {
        let built = map(&[(PROJECT_KEYS[0], "shop"), (PROJECT_KEYS[1], "web"), ("com.docker.compose.version", "2")]);

        let composed = run(&built, &[("com.docker.compose.container-number", "1")]);
        assert_eq!(composed.real, map(&[("overlay.project", "shop"), ("overlay.project.shop", "web")]));
        assert!(composed.weak.is_empty());

        let plain = run(&built, &[("overlay.project", "bank")]);
        assert_eq!(plain.real, LabelSet::new());
        assert_eq!(weak(&plain), ["overlay.project.shop=web", "overlay.project=shop"]);
    }

    #[test]
    fn label_that_the_image_has_too_is_weak() {
        let image = map(&[("role", "agent"), ("tier", "1"), ("note", "a b")]);
        let labels = run(&image, &[("role", "agent"), ("tier", "2")]);
        assert_eq!((&labels.real, weak(&labels)), (&map(&[("tier", "2")]), vec!["role=agent"]));
        assert!(labels.left_out.is_empty());
    }

    #[test]
    fn image_with_very_many_labels_crowds_out_no_label() {
        let labels = run(&numbered(2000), &[("role", "web")]);
        assert_eq!(labels.real, map(&[("role", "web")]));
        assert!(labels.weak.holds_every_label() && labels.left_out.len() == 1);
    }

    #[test]
    fn options_win_and_what_rules_cannot_name_is_left_out() {
        let run = map(&[("role", "web"), ("tier", "1"), ("note", "a b"), ("com.docker.compose.project", "x")]);
        let labels = for_rules(&map(&[("role", "db")]), &run, WeakLabels::default());
        assert_eq!(labels.real, map(&[("role", "db"), ("tier", "1")]));
        assert!(labels.weak.is_empty() && labels.left_out.is_empty());
    }

    #[test]
    fn labels_without_room_are_weak_and_reported() {
        let labels = for_rules(&LabelSet::new(), &numbered(MAX_LABELS + 2), WeakLabels::default());
        assert_eq!((labels.real.len(), labels.left_out.len()), (MAX_LABELS, 2));
        assert_eq!(weak(&labels), ["k0128=v", "k0129=v"]);
        overlay_wire::gossip::identities::check_labels(&labels.real).unwrap();
    }
}
