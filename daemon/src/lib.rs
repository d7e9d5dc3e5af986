//! overlayd itself: it starts the forwarder and the plumbing, directs them by what gossip and the configuration say, and answers requests.

#![deny(unsafe_code)]

pub mod changes;
mod control_socket;
mod coordinator;
mod devices;
pub mod discovery;
mod driver;
mod edge;
mod flow_watch;
pub mod health;
pub mod http_api;
mod kubernetes;
#[cfg(test)]
#[path = "../../tests/support/manual.rs"]
mod manual;
mod membership;
pub mod mesh;
mod migration;
mod net;
pub mod process;
pub mod requests;
mod sites;
pub mod start;
pub mod state;
pub mod storage;
mod streams;
mod take_over;
#[cfg(test)]
#[path = "../../libs/plumbing/src/tests/host.rs"]
mod test_host;
mod uapi;
mod upkeep;
