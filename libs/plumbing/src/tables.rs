//! The scripts of our nft tables, one module per table. [`crate::nft`] installs them.

mod border;
pub mod bridge_guard;
pub mod edge;
pub mod external_ports;
pub mod guard;
pub(crate) mod guarded;
pub mod host_policy;
pub mod shortcut;
pub(crate) mod transit;
