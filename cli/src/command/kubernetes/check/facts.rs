//! The inputs and results of the checks.

use std::net::IpAddr;

use overlay_wire::Prefix;
use serde::Serialize;
use serde_json::Value;

use crate::command::kubernetes::objects::{is_linux, list, text};

/// An object or a list, `null` if there is none, or why it could not be read.
pub(super) type Answer = Result<Value, String>;

#[derive(Debug, Clone)]
pub(super) struct Facts {
    pub(super) nodes: Vec<Value>,
    pub(super) daemon_sets: Answer,
    /// The ConfigMap `kube-proxy`.
    pub(super) kube_proxy: Answer,
    pub(super) network_policies: Answer,
    pub(super) service_cidrs: Answer,
    /// The ConfigMap `kubeadm-config`.
    pub(super) kubeadm: Answer,
    /// The ConfigMap `overlay-settings`.
    pub(super) settings: Answer,
    /// The addresses of the machine that runs the command, each with the MTU of its interface.
    pub(super) local_mtus: Vec<(IpAddr, u32)>,
}

impl Facts {
    /// The nodes that the DaemonSet can run on.
    pub(super) fn linux_nodes(&self) -> impl Iterator<Item = &Value> {
        self.nodes.iter().filter(|node| is_linux(node))
    }

    /// A key of `overlay-settings` that is not empty.
    pub(super) fn setting(&self, key: &str) -> Option<&str> {
        Some(text(&self.settings.as_ref().ok()?["data"][key]).trim()).filter(|value| !value.is_empty())
    }
}

/// A node's podCIDRs.
pub(super) fn pod_cidrs(node: &Value) -> Vec<Prefix> {
    list(&node["spec"]["podCIDRs"]).iter().filter_map(|cidr| text(cidr).parse().ok()).collect()
}

/// A node's own addresses.
pub(super) fn addresses(node: &Value) -> impl Iterator<Item = IpAddr> {
    list(&node["status"]["addresses"]).iter().filter_map(|entry| text(&entry["address"]).parse().ok())
}

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    Ok,
    /// The overlay works, but perhaps not as expected.
    Warning,
    /// The overlay would not work.
    Bad,
    /// It could not be checked.
    Skipped,
}

impl Status {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Bad => "bad",
            Self::Skipped => "skipped",
        }
    }

    /// A finding that tells the user what to do.
    pub(super) fn because(self, check: &'static str, why: impl Into<String>, next: impl Into<String>) -> Finding {
        Finding { check, status: self, why: why.into(), next: Some(next.into()) }
    }
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) check: &'static str,
    pub(super) status: Status,
    pub(super) why: String,
    /// The next step; absent when all is well.
    pub(super) next: Option<String>,
}

impl Finding {
    pub(super) fn ok(check: &'static str, why: impl Into<String>) -> Self {
        Self { check, status: Status::Ok, why: why.into(), next: None }
    }

    /// For a check whose objects could not be read.
    pub(super) fn unreadable(check: &'static str, why: &str) -> Self {
        Status::Skipped.because(check, why, "run the check with an administrator's kubeconfig")
    }
}
