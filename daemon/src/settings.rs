//! The configuration in force, and where it came from.

use std::path::Path;

use overlay_config::{Config, MembershipLayer};
use overlay_control::{ApiError, Code};

use crate::errors::config_error;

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
pub fn check_identities(config: &Config) -> Result<(), ApiError> {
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
