//! The active configuration, and where it came from.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;

use arc_swap::ArcSwap;
use overlay_config::{Config, MembershipLayer};
use overlay_control::{ApiError, Code};
use parking_lot::Mutex;

use crate::process::errors::config_error;

/// Checks a configuration text over a membership.
///
/// # Errors
/// With every problem found.
pub(crate) fn load_text(text: &str, path: &Path, layer: Option<&MembershipLayer>) -> Result<Config, ApiError> {
    let config = Config::load_text(text, path, layer).map_err(|problems| config_error(path, &problems))?;
    check_identities(&config)?;
    Ok(config)
}

/// Refuses member identities that are 32 bytes but no Ed25519 key.
///
/// # Errors
/// With the first such member.
pub(crate) fn check_identities(config: &Config) -> Result<(), ApiError> {
    for member in &config.members {
        if let Err(error) = overlay_routing::identity::IdentityPublic::from_bytes(&member.identity.0) {
            return Err(ApiError::new(
                Code::Config,
                format!("member[{}].identity is not an identity", member.name),
                error.to_string(),
                format!("take what `overlayctl key public` prints on {}", member.name),
            ));
        }
    }
    Ok(())
}

/// Counts of configuration reloads, by outcome.
#[derive(Debug, Default)]
pub(crate) struct ReloadCounters {
    /// Reloads that were applied, with or without changes.
    pub applied: AtomicU64,
    /// Reloads that were refused.
    pub refused: AtomicU64,
}

/// The active configuration, and its sources.
#[derive(Debug)]
pub(crate) struct DaemonSettings {
    /// The active configuration.
    pub(crate) config: ArcSwap<Config>,
    /// The file it came from.
    pub(crate) path: PathBuf,
    /// The text of the file in effect: changes of the command line are laid over it, not over later edits.
    pub(crate) file_text: Mutex<String>,
    /// The layer of the membership, where this host has one.
    pub(crate) layer: Option<MembershipLayer>,
    /// Serialises writes to the CLI layer's file.
    pub(crate) layer_lock: tokio::sync::Mutex<()>,
    pub(crate) reloads: ReloadCounters,
}

impl DaemonSettings {
    /// The cluster id.
    #[must_use]
    pub(crate) fn cluster(&self) -> [u8; 32] {
        overlay_routing::gossip::cluster_id(&self.config.load().overlay.cluster)
    }
}
