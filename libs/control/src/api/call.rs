//! One type per request, which determines the type of its answer: `client.call(call::RouteList)` returns the routes.

pub use super::definition::calls as definition;
pub use super::device::calls as device;
pub use super::dns::calls as dns;
pub use super::edge::calls as edge;
pub use super::exposure::calls as exposure;
pub use super::kubernetes::calls as kubernetes;
pub use super::limit::calls as limit;
pub use super::membership::calls as membership;
pub use super::mesh::calls as mesh;
pub use super::mesh::proxy_calls as mesh_proxy;
pub use super::nat::calls as nat;
pub use super::networks::calls as network;
pub use super::networks::ipam_calls as ipam;
pub use super::policy::calls as cluster_policy;
pub use super::proxy::calls as proxy;
pub use super::request::calls::*;
pub use super::service::calls as service;
pub use super::site::calls as site;
