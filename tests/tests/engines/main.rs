//! The plugins, by themselves and under Docker, podman and containerd.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod cni;
mod containerd;
mod containers_figures;
mod docker;
mod outside_dns;
mod podman;
mod projects;
mod server;
mod setup_booted;
