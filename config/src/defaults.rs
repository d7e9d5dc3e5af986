//! Fixed paths and numbers that other programs need too. The defaults of keys are in [`crate::schema`].

/// The identity's file in the state directory, unless `node.identity_file` names another.
pub(crate) const IDENTITY_NAME: &str = "identity.key";
/// The control socket in the runtime directory, unless `paths.socket` names another.
pub(crate) const SOCKET_NAME: &str = "overlayd.sock";

/// The default path of `overlayd`'s configuration.
pub const CONFIG_FILE: &str = "/etc/overlay/overlayd.toml";
/// The default path at which `overlayctl` looks for the control socket.
pub const SOCKET: &str = "/run/overlay/overlayd.sock";
/// Addresses at the start of a host prefix that no container gets: network, host, service and one in reserve.
pub(crate) const RESERVED_ADDRESSES: u32 = 4;
