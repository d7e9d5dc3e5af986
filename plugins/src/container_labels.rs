//! Selects which of a Docker or podman container's labels count, and which of those rules can match.

use std::collections::BTreeMap;

use overlay_wire::gossip::Labels;
use overlay_wire::gossip::identities::{MAX_LABELS, MAX_LABELS_BYTES};
use overlay_wire::policy::is_label;

/// A network or link option with this prefix sets a label, as in `overlay.label.role=web`.
pub(crate) const OPTION: &str = "overlay.label.";
/// Labels with these prefixes belong to an engine or to us, and are not available to rules.
const RESERVED: [&str; 4] = ["com.docker.", "io.docker.", "org.dockerproject.", "overlay."];

/// Removes the labels inherited from the image. Otherwise the image's author, rather than the person who runs it, could
/// decide how the policy treats its containers.
pub(crate) fn leave_out_image(labels: &mut BTreeMap<String, String>, image: &BTreeMap<String, String>) {
    labels.retain(|key, value| image.get(key) != Some(value));
}

/// Returns the labels that rules can match, followed by those that were left out. The former are the labels from the
/// driver's options, plus the container's own that are valid and fit.
pub(crate) fn for_rules(options: &Labels, container: &BTreeMap<String, String>) -> (Labels, Vec<String>) {
    let (mut labels, mut left_out) = (options.clone(), Vec::new());
    let mut used: usize = labels.iter().map(|(key, value)| 2 + key.len() + value.len()).sum();
    for (key, value) in container {
        if labels.contains_key(key) || RESERVED.iter().any(|reserved| key.starts_with(reserved)) {
            continue;
        }
        let needed = 2 + key.len() + value.len();
        let is_room = labels.len() < MAX_LABELS && used + needed <= MAX_LABELS_BYTES;
        if is_label(key) && is_label(value) && is_room {
            used += needed;
            labels.insert(key.clone(), value.clone());
        } else {
            left_out.push(key.chars().take(64).flat_map(char::escape_debug).collect());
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
        assert_eq!((labels, left_out), (map(&[("role", "db"), ("tier", "1")]), vec!["note".to_owned()]));
        let many: BTreeMap<String, String> = (0..40).map(|n| (format!("k{n:02}"), "v".to_owned())).collect();
        let (labels, left_out) = for_rules(&Labels::new(), &many);
        assert_eq!((labels.len(), left_out.len()), (MAX_LABELS, 40 - MAX_LABELS));
        overlay_wire::gossip::identities::check_labels(&labels).unwrap();
    }
}
