//! The director decides what a host applies: the packet path's tables, the kernel's routes and rules, names, and its own records.
//!
//! It has no sockets, files, threads or clock, so the daemon and the simulator run the same code. A driver gives it [`DirectorInput`]s, calls
//! [`Director::recompute`], applies the [`DirectorOutputs`], and only then sends gossip's datagrams. [`DirectorStep`] has the order of the work.
//!
//! Sites and the mesh have a state machine of their own beside the director, the [`coordinator`].

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod advice;
pub mod coordinator;
pub mod definitions;
pub mod devices;
mod director;
mod edge;
pub mod elections;
pub mod exposure;
mod former_instances;
mod inputs;
mod install;
mod known_devices;
mod kubernetes;
mod memory;
pub mod mesh;
mod mesh_requirements;
mod name_memory;
pub mod networks;
mod node_policies;
mod outputs;
mod peer_table;
mod pod_policy;
mod policy;
mod proxy_frontends;
mod proxy_requirements;
pub mod revocation;
mod routes;
pub mod rules;
mod scheduler;
mod services;
pub mod sites;
mod step_context;
mod underlay;
mod view;
mod zone;

pub use director::{Director, SavedDirector};
pub use edge::EdgeReviewer;
pub use inputs::{ClockReading, DirectorHost, DirectorInput, StartState, host_addresses};
pub use memory::privileged_hosts;
pub use name_memory::NameMemory;
pub use node_policies::NodePolicies;
pub use outputs::{DirectorOutputs, LogEvent, PodStats, PolicyState, PolicyStatuses, PolicyValidation};
pub use overlay_definitions::stored::{StoredText, edge_key, is_configured};
pub use peer_table::PeerTable;
pub use pod_policy::with_initial_pod_policy;
pub use policy::{
    PolicyChange, PolicyEdit, RevisionId, describe_origin, no_policy_right, plain_policy, policy_edit, review_policy,
};
pub use proxy_requirements::{
    ListedName, ProxyListener, ProxyRequirements, PublicProxy, address_user, policy_warnings,
};
pub use routes::{foreign_address, move_path};
pub use scheduler::{DirectorStep, TimedTask};
pub use services::{configured_services, exported_services, review_services};
pub use view::{ClusterView, GatewayNodes, HostKind};
