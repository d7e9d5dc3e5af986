//! The state that the tasks of a member share.

pub(crate) mod cluster_policy;
pub(crate) mod coordinator;
pub(crate) mod definitions;
pub(crate) mod fast_path;
pub mod gossip_view;
pub mod host_info;
pub mod limits;
pub mod packet_path;
pub(crate) mod rule_names;
pub mod settings;
pub(crate) mod streams;
