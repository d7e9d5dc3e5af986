//! The gateway without our network, on the bridge plugin with kube-proxy. Each test makes a cluster of its own.

use overlay_netns_harness::Profile;
use overlay_packaging::image::build_programs;
use overlay_tests::figures;
use overlay_tests::kubernetes::ROWS;

pub(crate) fn test_row(name: &str) {
    build_programs(Profile::Dev).unwrap();
    figures::test(ROWS, name);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn guide_works_and_disruptions_cost_no_request() {
    test_row("gateway-only");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn samples_are_served_as_check_says() {
    test_row("ingress-samples");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn printed_values_work_as_on_k3s_autopilot_and_openshift() {
    test_row("gateway-distributions");
}
