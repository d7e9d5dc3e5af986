//! overlayd itself: it starts the forwarder and the plumbing, directs them by what gossip and the configuration say, and answers requests.

#![deny(unsafe_code)]

mod changes;
mod control_socket;
mod coordinator;
mod devices;
mod discovery;
mod driver;
mod edge;
mod flow_watch;
mod health;
mod http_api;
mod kubernetes;
mod loopback_relay;
#[cfg(test)]
#[path = "../../tests/support/manual.rs"]
mod manual;
mod membership;
mod mesh;
mod migration;
mod net;
pub mod process;
mod requests;
mod sites;
pub mod start;
mod state;
mod storage;
mod streams;
mod take_over;
#[cfg(test)]
#[path = "../../libs/plumbing/src/tests/host.rs"]
mod test_host;
mod uapi;
mod upkeep;
