//! One command removes the network from all nodes.

use anyhow::ensure;
use overlay_netns_harness::kubernetes::{API_HOST, NAMESPACE};
use overlay_tests::Snapshot;
use overlay_tests::kubernetes::guide::{KUBERNETES, block};
use overlay_tests::kubernetes::objects::SERVICES;
use serde_json::json;

use crate::kubernetes::shared::in_turn;
use crate::kubernetes::step5_edge::{create_balancer, create_pool, wait_assigned};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn removal_leaves_nothing_on_any_node_and_the_chart_installs_afterwards() {
    in_turn(|shared| {
        let cluster = &shared.cluster;
        let leftovers = |node: &str| -> anyhow::Result<String> {
            let Snapshot(kernel) = Snapshot::take(cluster.lab().host(node)?.view())?;
            // The underlay link names the lab's switch.
            let kernel = kernel.replace(cluster.lab().switch().namespace(), "");
            let is_ours = |line: &&str| {
                ["overlay", "ovl", "10.244.", "10.96.", "10.112.", "fd00:10:", "fwmark"]
                    .iter()
                    .any(|word| line.contains(word))
            };
            let places = "/etc/cni/net.d /opt/cni/bin /var/lib/overlay";
            let files =
                cluster.host(node).run(&["sh", "-c", &format!("find {places} -mindepth 1 ! -name loopback")])?;
            Ok(kernel.lines().filter(is_ours).map(|line| format!("{line}\n")).collect::<String>() + &files)
        };
        ensure!(leftovers("n1")?.contains("overlay-cni"), "the control fails");
        create_pool(shared, 70, 70)?;
        create_balancer(shared, "last", json!({}))?;
        wait_assigned(shared, "last")?;
        let [remove] = block(KUBERNETES, "overlayctl kubernetes remove")?;
        remove.confirmed().run(cluster)?;
        for node in cluster.spec().node_names() {
            let left = leftovers(&node)?;
            ensure!(left.is_empty(), "on {node}:\n{left}");
        }
        let objects =
            shared.kubectl("get namespaces,clusterroles,clusterrolebindings,customresourcedefinitions -o name")?;
        ensure!(!objects.contains("overlay"), "{NAMESPACE}, a role or a CRD is left:\n{objects}");
        let status = cluster.api().get(&format!("{SERVICES}/last"))?["status"].take();
        ensure!(status == json!({ "loadBalancer": {} }), "a Service is left with {status}");
        ensure!(
            !cluster.host(API_HOST).run(&["helm", "list", "-A"])?.contains("overlay"),
            "Helm still has the release"
        );
        // The pods that ran before have no network any more, so only ours are waited for.
        block::<3>(KUBERNETES, "overlayctl kubernetes check")?
            .iter()
            .try_for_each(|line| line.run(cluster).map(drop))?;
        cluster.wait_for_pods(NAMESPACE, "app=overlayd", 3).map(drop)
    });
}
