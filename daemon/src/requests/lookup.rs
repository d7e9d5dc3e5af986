//! Looks up the containers, pods and labels that requests name.

pub(super) mod containers;
pub(super) mod label_lookup;
pub(super) mod pod_names;
