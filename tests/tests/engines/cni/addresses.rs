//! Containers that come back, and the proxy.

use super::*;

/// Attaches a container and detaches it again. Returns the addresses that it had.
fn visit(overlay: &Overlay, container: &str, arguments: &str) -> [String; 2] {
    let view = overlay.lab.add_namespace("visit").unwrap();
    let mut cni = Cni::new(&overlay.lab, "h1", "1.0.0", container, &view);
    cni.arguments = arguments.to_owned();
    let result = cni.call("ADD", &[]).ok();
    let addresses = [0, 1].map(|at| address(&result, at));
    assert!(ping(&overlay.container("h2c1").view, "-c 1 -W 30", &addresses[0]).unwrap().is_lossless());
    cni.call("DEL", &[]).ok();
    netns::remove(view.namespace()).unwrap();
    addresses
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_pod_and_podmans_name_get_their_addresses_back_and_a_stranger_does_not() {
    let Some(overlay) = overlay() else { return };
    let first = visit(&overlay, "back", "");
    let stranger = visit(&overlay, "stranger", "");
    assert!(stranger[0] != first[0] && stranger[1] != first[1]);
    assert_eq!(visit(&overlay, "back", ""), first);

    for arguments in ["K8S_POD_NAME=web;K8S_POD_UID=u1", "K8S_POD_NAME=shop_api_1;K8S_POD_NAMESPACE=shop_api_1"] {
        let first = visit(&overlay, "sandbox1", arguments);
        assert_eq!(visit(&overlay, "sandbox2", arguments), first, "{arguments}");
        assert_ne!(visit(&overlay, "sandbox3", "K8S_POD_NAME=web;K8S_POD_UID=u2"), first, "{arguments}");
    }
}
