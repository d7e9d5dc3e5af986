//! overlayd itself: it starts the forwarder and the plumbing, directs them by what gossip and the configuration say, and answers requests.

#![deny(unsafe_code)]

pub mod asking;
pub mod clock;
mod cluster_policy;
mod control_socket;
pub mod director;
pub mod director_handle;
pub mod discovery;
mod edge;
mod errors;
mod fast_path;
mod gossip_sockets;
pub mod gossip_view;
pub mod health;
pub mod host_facts;
mod host_header;
mod host_names;
pub mod http;
mod kubernetes;
mod layer_editor;
pub mod limits;
mod logging;
#[cfg(test)]
#[path = "../../tests/support/manual.rs"]
mod manual;
mod membership;
pub mod packet_path;
pub mod peer_table;
mod problem_board;
pub mod release;
pub mod requests;
pub mod settings;
pub mod start;
pub mod storage;
#[cfg(test)]
#[path = "../../plumbing/src/tests/host.rs"]
mod test_host;
mod uapi;
