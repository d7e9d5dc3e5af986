//! The packet path: tunnels, the filter, networks, ports, the fast path, and the tools that explain them.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod aes;
mod capture;
mod connectivity;
mod doctor;
mod encapsulator;
mod endpoints;
mod fast_path;
mod firewall_model;
mod flow_watch;
mod harness;
mod host_policy;
mod hostile;
mod labels;
mod lanes;
mod limits;
mod metrics;
mod mtu;
mod networks;
mod offloads;
mod policy;
mod ports;
mod resources;
mod rule_faults;
mod selftest;
mod streams;
mod trace;
mod workers;
