//! Leaving a cluster.

use overlay_config::{CliLayer, Config};
use overlay_control::{ApiError, Code};

use crate::membership::MembershipStore;
use crate::process::errors::config_error;
use crate::storage::{DEVICE_CONTACTS, TwoSlotFile};

/// The state files with the cluster's definitions, which must not reach the next cluster.
const CLUSTER_FILES: [&str; 3] = ["definitions", crate::migration::EDGE_FILE, "sites"];

/// Removes the saved membership and the settings that depend on it.
///
/// # Errors
/// When a file cannot be removed or written.
pub(crate) fn leave(store: &MembershipStore, config: &Config, keep_identity: bool) -> Result<(), ApiError> {
    forget_encapsulations(config)?;
    store.erase().map_err(|error| error.to_api())?;
    for name in CLUSTER_FILES {
        TwoSlotFile::remove(store.directory(), name).map_err(|error| error.to_api())?;
    }
    store.directory().remove(DEVICE_CONTACTS).map_err(|error| error.to_api())?;

    if keep_identity {
        return Ok(());
    }
    match std::fs::remove_file(&config.node.identity_file) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(ApiError::new(
            Code::Io,
            format!("the identity {} stays", config.node.identity_file.display()),
            error.to_string(),
            "remove it by hand; the membership is gone",
        )),
        _ => Ok(()),
    }
}

/// Clears the encapsulation settings: the next cluster has other members, and its underlay may be untrusted.
fn forget_encapsulations(config: &Config) -> Result<(), ApiError> {
    let path = config.paths.cli_layer();
    let mut layer = CliLayer::load(&path).map_err(|problems| config_error(&path, &problems))?;
    if layer.encapsulation.take().is_none() && layer.member_encapsulation.is_empty() {
        return Ok(());
    }
    layer.member_encapsulation.clear();
    layer.store(&path).map_err(|error| {
        let next = "make the state directory writable; this host is still a member";
        ApiError::new(Code::Io, "the settings of members cannot be rolled back", error.to_string(), next)
    })
}
