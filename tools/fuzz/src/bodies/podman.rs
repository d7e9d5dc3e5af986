//! The body over what podman and netavark send to the plugin, and what podman answers.

use overlay_plugins::podman::check_input;

/// The longest text of an error, in characters: what was sent is never quoted whole.
const MAX_ERROR_CHARS: usize = 1000;

/// The same bytes as a network, as a call about a container, as a container's specification and as its `resolv.conf`.
pub fn input(bytes: &[u8]) {
    if let Err(error) = check_input(bytes) {
        assert!(error.contains(": ") && error.chars().count() <= MAX_ERROR_CHARS, "{error}");
    }
}
