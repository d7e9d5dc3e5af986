//! A pod with bandwidth annotations. The suite checks that it is no faster than they allow, and the row `speed` that it is not
//! much slower either.

use anyhow::Result;
use overlay_netns_harness::kubernetes::{Kubernetes, Pod};
use serde_json::json;

use super::client::Connection;
use super::objects::{POD_PORT, PODS, pod};
use crate::figures::{Bound, Figure};

/// The rate in Mbit/s that a download into the pod stays below. Its annotation says 8, and a burst comes on top.
pub const MAX_INGRESS: f64 = 11.0;
/// The same out of the pod, where the annotation says 16.
pub const MAX_EGRESS: f64 = 22.0;

/// Starts the pod `slow` on n2, and returns its ingress and egress rates in Mbit/s with a pod of another node.
pub fn limited_rates(cluster: &Kubernetes, other: &Pod) -> Result<[f64; 2]> {
    let mut slow = pod("slow", "n2");
    slow["metadata"]["annotations"] =
        json!({ "kubernetes.io/ingress-bandwidth": "8M", "kubernetes.io/egress-bandwidth": "16M" });
    cluster.api().create(PODS, &slow)?;
    let slow = cluster.wait_for_pods("default", "app=slow", 1)?.remove(0);
    let ingress = Connection::open(&slow.network, (other.addresses[0], POD_PORT))?.download(2_000_000)?;
    let egress = Connection::open(&other.network, (slow.addresses[1], POD_PORT))?.download(4_000_000)?;
    Ok([ingress, egress])
}

/// `neighbour` is a pod without annotations on n2, as the control.
pub(super) fn figures(cluster: &Kubernetes, other: &Pod, neighbour: &Pod) -> Result<Vec<Figure>> {
    let [ingress, egress] = limited_rates(cluster, other)?;
    let unlimited = Connection::open(&other.network, (neighbour.addresses[0], POD_PORT))?.download(4_000_000)?;
    let figures = [
        ("into a pod limited to 8 Mbit/s, lower bound", ingress, Bound::AtLeast(4.0)),
        ("into a pod limited to 8 Mbit/s, upper bound", ingress, Bound::AtMost(MAX_INGRESS)),
        ("out of a pod limited to 16 Mbit/s, lower bound", egress, Bound::AtLeast(8.0)),
        ("out of a pod limited to 16 Mbit/s, upper bound", egress, Bound::AtMost(MAX_EGRESS)),
        ("out of its neighbour without a limit", unlimited, Bound::AtLeast(MAX_EGRESS)),
    ];
    Ok(figures.map(|(what, rate, bound)| Figure::new(what, rate, "Mbit/s", bound)).into())
}
