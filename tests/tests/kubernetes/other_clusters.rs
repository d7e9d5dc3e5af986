//! The overlay beside a cluster with kube-proxy, and on nodes like those of other distributions. Each test makes its own clusters.

use crate::gateway_only::test_row;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn connections_end_as_with_kube_proxy_and_as_trace_says() {
    test_row("kube-proxy");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn printed_values_work_as_on_talos_and_kind() {
    test_row("distributions");
}
