//! Detects a Consul agent on this host, so that its usual ports are left free.
//!
//! At boot the agent may start after the daemon and would find its ports taken. Ordering the units does not help: an
//! agent is ready only once it has joined a cluster, which may never happen or may need the overlay, and it may run in
//! Docker, which waits for the daemon. So we check whether the service manager is going to start one.

use std::io;
use std::path::Path;

use overlay_config::{Config, OriginLayer};

/// systemd links enabled units into `TARGET.wants` directories here.
const ENABLED: &str = "/etc/systemd/system";
const UNIT: &str = "consul.service";

/// Leaves the default address of `key` to the agent. An explicitly configured address is always used.
///
/// # Errors
/// When the address is left to the agent.
pub(crate) fn leave_to_agent(config: &Config, key: &str) -> io::Result<()> {
    if is_left_to_agent(config, key, Path::new(ENABLED)) {
        return Err(io::Error::other(format!(
            "{UNIT} is enabled on this host, and the address is left to Consul's agent"
        )));
    }
    Ok(())
}

fn is_left_to_agent(config: &Config, key: &str, enabled: &Path) -> bool {
    // A package that was removed may leave a link to nowhere.
    let wants =
        |directory: &Path| directory.extension().is_some_and(|kind| kind == "wants") && directory.join(UNIT).exists();
    let is_enabled = || std::fs::read_dir(enabled).is_ok_and(|all| all.flatten().any(|entry| wants(&entry.path())));
    config.origins.of(key).layer == OriginLayer::Default && is_enabled()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_address_is_left_to_an_agent_that_is_enabled_and_a_written_one_is_taken() {
        let units = tempfile::tempdir().expect("a directory");
        let wants = units.path().join("multi-user.target.wants");
        std::fs::create_dir(&wants).expect("writable");
        let is_left_to_agent = |text: &str| {
            let config = Config::parse(text, "test").expect("a configuration");
            is_left_to_agent(&config, "services.http", units.path())
        };
        assert!(!is_left_to_agent(""), "no agent");
        let unit = units.path().join(UNIT);
        std::fs::write(&unit, "").expect("writable");
        assert!(!is_left_to_agent(""), "one that is not enabled");
        std::os::unix::fs::symlink(&unit, wants.join(UNIT)).expect("writable");
        assert!(is_left_to_agent(""));
        assert!(!is_left_to_agent("[services]\nhttp = \"127.0.0.1:8500\"\n"));
        std::fs::remove_file(&unit).expect("writable");
        assert!(!is_left_to_agent(""), "one that is gone");
    }
}
