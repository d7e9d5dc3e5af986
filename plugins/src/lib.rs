//! Connects container engines to the daemon: the CNI, Docker and podman plugins, and the one function that configures a
//! container's namespace.
//!
//! All of them run as root and talk to the daemon over its control socket. The CNI and podman plugins are short-lived
//! and keep little state. The Docker plugin is a service, because dockerd may call it at any time and never repeats
//! what it has sent.

#![forbid(unsafe_code)]

mod answer;
pub mod attach;
pub mod cni;
pub mod cni_install;
mod container_labels;
mod daemon;
mod dns_names;
pub mod docker;
pub mod docker_dns;
pub mod docker_install;
mod dockerd_process;
#[cfg(test)]
mod fake_daemon;
mod foreign_guards;
pub mod host_firewall;
pub mod host_links;
mod identity;
mod implied_service;
mod link;
mod netlink;
pub mod podman;
mod primary;
mod service_labels;
mod service_manager;

pub use answer::PluginOutput;
