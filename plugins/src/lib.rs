//! How container engines reach the daemon: the plugins for CNI, Docker and podman, and the one function that configures a container's namespace.
//!
//! All of them run as root and speak to the daemon over its control socket. Those for CNI and podman are short-lived and keep little;
//! the Docker plugin is a service, because dockerd calls it at any time and never says again what it has said once.

#![forbid(unsafe_code)]

mod answer;
pub mod attach;
pub mod cni;
pub mod cni_install;
mod container_labels;
mod daemon;
pub mod docker;
pub mod docker_dns;
pub mod docker_install;
#[cfg(test)]
mod double;
pub mod host_firewall;
mod lead;
mod link;
pub mod podman;
mod service_words;

pub use answer::Answer;
