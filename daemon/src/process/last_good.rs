//! The last configuration with which the daemon of a pod has started.
//!
//! All nodes get their settings from one place, and nobody is there to correct an error when one of them reboots.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use overlay_config::{Config, durable};
use overlay_control::ApiError;

use super::errors::on_one_line;
use super::upgrades::own_pod;

/// Why the pod's own settings were not used, if they were not.
static REFUSED: OnceLock<ApiError> = OnceLock::new();

/// Set once this daemon has run. A later failure is not caused by its settings.
static HAS_RUN: OnceLock<()> = OnceLock::new();

/// The file, if this daemon runs in a pod. It is in the default state directory, because the error may be in the name of another.
fn path() -> Option<PathBuf> {
    own_pod().map(|_| Config::state_dir_of("", Path::new("")).join("last-good.toml"))
}

/// Saves the text of a configuration that works.
pub(crate) fn save(text: &str) {
    HAS_RUN.get_or_init(|| ());
    let Some(path) = path().filter(|path| Config::text(path).ok().as_deref() != Some(text)) else { return };
    if let Err(error) = durable::replace(&path, "tmp", 0o600, |file| file.write_all(text.as_bytes())) {
        tracing::warn!(cause = %error, "these settings are not saved as the last good ones");
    }
}

/// The text to try after a start has failed with the one in `config_path`; `None` if there is no other.
pub(crate) fn fallback_text(config_path: &Path, error: &ApiError) -> Option<String> {
    let text = Config::text(&path().filter(|_| HAS_RUN.get().is_none())?).ok()?;
    let is_other = Config::text_or_empty(config_path).ok().as_ref() != Some(&text);
    (is_other && REFUSED.set(on_one_line(error)).is_ok()).then_some(text)
}

/// The error that made this daemon fall back.
pub(crate) fn refusal() -> Option<&'static ApiError> {
    REFUSED.get()
}
