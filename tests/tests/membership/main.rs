//! A host's life in its cluster: starting, joining, gossip, relays, crashes and upgrades.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod authority;
mod box_key;
mod cluster_file;
mod cluster_policy;
mod copies;
mod crash;
mod definitions;
mod dynamic_dns;
mod ephemeral;
mod gossip;
mod join;
mod lock_down;
mod membership;
mod membership_figures;
mod model;
mod odd_machines;
mod pipelines;
mod reach;
mod setup;
mod shadow_policy;
mod sim;
mod startup;
mod take_over;
mod upgrade;
