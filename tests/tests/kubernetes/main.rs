//! A real Kubernetes cluster, the chart, and the model of network policies.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod chart;
mod gateway_only;
mod kubernetes;
mod other_clusters;
mod policy_model;
