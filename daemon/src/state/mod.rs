//! The state that the tasks of a member share.

pub(crate) mod cluster_policy;
pub(crate) mod coordinator;
pub(crate) mod definitions;
pub(crate) mod fast_path;
pub(crate) mod gossip_view;
pub(crate) mod host_info;
pub(crate) mod limits;
pub(crate) mod packet_path;
pub(crate) mod rule_names;
pub(crate) mod settings;
pub(crate) mod streams;
