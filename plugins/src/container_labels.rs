//! The labels that a container was run with, as Docker and podman have them: which of them count, and which rules may name.

use std::collections::BTreeMap;

use overlay_wire::gossip::Labels;
use overlay_wire::gossip::identities::{MAX_LABELS, MAX_LABELS_BYTES};
use overlay_wire::policy::is_label;

/// An option of a network or link that begins with this gives a label: `overlay.label.role=web`.
pub(crate) const OPTION: &str = "overlay.label.";
/// Labels that begin so are an engine's own, or ours and no words for rules.
const RESERVED: [&str; 4] = ["com.docker.", "io.docker.", "org.dockerproject.", "overlay."];

/// Leaves out the labels that the image brings. Whoever made an image is not who runs it, and would otherwise choose what the policy
/// takes its containers for.
pub(crate) fn leave_out_image(labels: &mut BTreeMap<String, String>, image: &BTreeMap<String, String>) {
    labels.retain(|key, value| image.get(key) != Some(value));
}

/// The labels that rules may name: those of the driver's options, and of the container's what is acceptable and has room.
/// What was left out comes second.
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
