//! Removing what a stopped daemon has left on the host, without starting one.

use std::fs::{File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use overlay_config::{Config, MembershipMode};
use overlay_control::{ApiError, Code};
use overlay_plumbing::{Plumber, PlumbingConfig};
use overlay_wire::Mtu;

use super::peek_layer;
use crate::process::errors::internal;
use crate::state::host_info::plumbing_config;
use crate::state::settings::load_text;

/// Removes links, routes, rules, tables and the device, and returns whether there were any. It works with a broken
/// configuration too, because the state directory records what is on the host.
///
/// # Errors
/// When a daemon runs, or something cannot be removed.
pub fn remove_plumbing(config_path: &Path) -> Result<bool, ApiError> {
    let text = Config::text_or_empty(config_path).unwrap_or_default();
    let state_dir = Config::state_dir_of(&text, config_path);
    let running = |what: String| {
        ApiError::new(
            Code::AlreadyRunning,
            what,
            "it would put everything in place again",
            "`systemctl stop overlayd` first; containers of this host lose their network with the removal",
        )
    };
    // Held until the end, so that no daemon starts meanwhile.
    let lock = match File::open(state_dir.join("overlayd.lock")) {
        // Otherwise the host would seem to be clear.
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            let what = format!("{} cannot be read", state_dir.display());
            return Err(ApiError::new(Code::Io, what, error.to_string(), "run it as root"));
        }
        opened => opened.ok(),
    };
    if let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock) {
        return Err(running("overlayd runs".to_owned()));
    }
    let otherwise = configured(&text, config_path, &state_dir);
    if let Some(config) = &otherwise
        && overlay_forwarder::device::has_carrier(&config.interface)
    {
        return Err(running(format!("a daemon holds {}", config.interface)));
    }
    // Files that root makes there would keep the daemon from starting.
    if let Ok(directory) = state_dir.metadata() {
        overlay_forwarder::device::use_files_as(directory.uid(), directory.gid());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| internal("the task runtime cannot start", error))?;
    let left = |errors: &dyn std::fmt::Display| {
        ApiError::new(
            Code::Plumbing,
            "something is left on the host",
            errors.to_string(),
            "run it as root, and again; docs/guide/firewalls.md has the commands to remove everything by hand",
        )
    };
    let cleared = runtime.block_on(Plumber::clear(&state_dir, otherwise.as_ref()));
    // The TUN is gone by now, whatever its name was.
    let detached = overlay_forwarder::fast_path::remove_programs(None);
    Ok(cleared.map_err(|errors| left(&errors))? | detached.map_err(|error| left(&error))?)
}

/// The plumbing of the active configuration, if that is a member's.
fn configured(text: &str, path: &Path, state_dir: &Path) -> Option<PlumbingConfig> {
    let layer = peek_layer(state_dir).ok()?;
    let config = load_text(text, path, layer.as_ref()).ok()?;
    (config.role != MembershipMode::Standby).then(|| plumbing_config(&config, Mtu::ETHERNET))
}
