//! Selects which of a Docker or podman container's labels count, and which of those rules can match.

use std::collections::BTreeMap;

use overlay_wire::gossip::Labels;
use overlay_wire::gossip::identities::{MAX_LABELS, MAX_LABELS_BYTES};
use overlay_wire::policy::is_label;

use crate::service_words::{DOUBT_KEY, GUARD_WORDS, split};

/// A network or link option with this prefix sets a label, as in `overlay.label.role=web`.
pub(crate) const OPTION: &str = "overlay.label.";
/// Labels with these prefixes belong to an engine or to us, and are not available to rules.
const RESERVED: [&str; 4] = ["com.docker.", "io.docker.", "org.dockerproject.", "overlay."];

/// Removes the labels inherited from the image. Otherwise the image's author, rather than the person who runs it, could
/// decide how the policy treats its containers.
pub(crate) fn leave_out_image(labels: &mut BTreeMap<String, String>, image: &BTreeMap<String, String>) {
    let (inherited, own): (BTreeMap<_, _>, _) =
        std::mem::take(labels).into_iter().partition(|(key, value)| image.get(key) == Some(value));
    *labels = own;

    // The person may have written the same, and an image must not cancel a guard.
    if let Some(key) = inherited.keys().find(|key| split(key).is_some_and(|(_, word)| GUARD_WORDS.contains(&word))) {
        let why = format!("the image has the same label {key}, so it does not count; remove it from the image");
        labels.insert(DOUBT_KEY.to_owned(), why);
    }
}

/// Whether a label can mean something to the overlay: to a rule, or as a service.
pub(crate) fn counts(key: &str) -> bool {
    key.starts_with(crate::service_words::PREFIX) || !is_reserved(key)
}

/// The keys of the labels that the rule language cannot express, as text for a log; `None` if there are none.
pub(crate) fn unnameable(container: &BTreeMap<String, String>) -> Option<String> {
    let is_odd = |(key, value): &(&String, &String)| !(is_reserved(key) || is_label(key) && is_label(value));
    let shown = |(key, _): (&String, _)| key.chars().take(64).flat_map(char::escape_debug).collect();
    let keys: Vec<String> = container.iter().filter(is_odd).map(shown).collect();
    (!keys.is_empty()).then(|| keys.join(", "))
}

fn is_reserved(key: &str) -> bool {
    RESERVED.iter().any(|reserved| key.starts_with(reserved))
}

/// Returns the labels that rules can match: those from the driver's options, and the container's own that a rule can name.
/// For each of these that does not fit, it returns the reason.
pub(crate) fn for_rules(options: &Labels, container: &BTreeMap<String, String>) -> (Labels, Vec<String>) {
    let (mut labels, mut left_out) = (options.clone(), Vec::new());
    let mut used: usize = labels.iter().map(|(key, value)| 2 + key.len() + value.len()).sum();
    for (key, value) in container {
        if labels.contains_key(key) || is_reserved(key) {
            continue;
        }
        let needed = 2 + key.len() + value.len();
        let is_room = labels.len() < MAX_LABELS && used + needed <= MAX_LABELS_BYTES;
        if !is_label(key) || !is_label(value) {
            continue;
        }
        if is_room {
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
    fn options_win_and_what_rules_cannot_name_is_left_out() {
        let run = map(&[("role", "web"), ("tier", "1"), ("note", "a b"), ("com.docker.compose.project", "x")]);
        let (labels, left_out) = for_rules(&map(&[("role", "db")]), &run);
        assert_eq!((labels, left_out), (map(&[("role", "db"), ("tier", "1")]), Vec::new()));
        let many: BTreeMap<String, String> = (0..200).map(|n| (format!("k{n:02}"), "v".to_owned())).collect();
        let (labels, left_out) = for_rules(&Labels::new(), &many);
        assert_eq!((labels.len(), left_out.len()), (MAX_LABELS, 200 - MAX_LABELS));
        overlay_wire::gossip::identities::check_labels(&labels).unwrap();
    }
}
