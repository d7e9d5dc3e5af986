//! What `kubectl apply` leaves, the check before it, and the example.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, POD_RANGES, SERVICE_RANGES};
use overlay_netns_harness::nft;
use overlay_tests::kubernetes::fixture::Fixture;
use overlay_tests::kubernetes::guide::{KUBERNETES, TROUBLESHOOTING, block};
use overlay_tests::kubernetes::objects::{pod_template, workload};
use overlay_tests::kubernetes::site::{eventually, status, wait_healthy};

use crate::kubernetes::shared::{FIRST_CHECK, in_turn};

/// The Deployment of the example.
pub(crate) const WEB: &str = "/apis/apps/v1/namespaces/shop/deployments/web";

/// Deploys the example and calls it by name, as the guide does.
pub(crate) fn deploy_web(shared: &Fixture) -> Result<()> {
    let [apply, wait, call] = block(KUBERNETES, "kubectl apply -f examples/kubernetes/web.yaml")?;
    apply.run(&shared.cluster)?;
    wait.run(&shared.cluster)?;
    let answer = eventually("the example to answer", || call.run(&shared.cluster))?;
    ensure!(answer.starts_with("web-"), "{answer}");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn check_accepts_a_fresh_cluster_and_names_its_ranges() {
    in_turn(|_| {
        let printed = FIRST_CHECK.get().context("the check was not made")?;
        ensure!(POD_RANGES.iter().chain(&SERVICE_RANGES).all(|range| printed.contains(range)), "{printed}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn check_names_another_network_plugin() {
    in_turn(|shared| {
        let flannel = "/apis/apps/v1/namespaces/kube-system/daemonsets";
        let mut template = pod_template("kube-flannel-ds");
        template["spec"]["nodeSelector"] = serde_json::json!({ "no": "node" });
        shared.cluster.api().create(flannel, &workload(&template))?;
        let output = shared.cluster.host(API_HOST).command(&["overlayctl", "kubernetes", "check"])?.output()?;
        shared.cluster.api().delete(&format!("{flannel}/kube-flannel-ds"))?;
        ensure!(!output.status.success() && String::from_utf8_lossy(&output.stdout).contains("flannel"), "{output:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn selftest_passes_names_a_node_that_loses_large_packets_and_leaves_nothing() {
    in_turn(|shared| {
        let [line] = block(TROUBLESHOOTING, "overlayctl kubernetes selftest")?;
        let selftest = || shared.cluster.host(API_HOST).command(&Vec::from_iter(line.command().split(' ')));
        let await_lines = |wanted: &[&str]| {
            eventually("the selftest's findings", || {
                let output = selftest()?.output()?;
                let printed = Vec::from_iter(String::from_utf8_lossy(&output.stdout).split_whitespace()).join(" ");
                ensure!(wanted.iter().all(|words| printed.contains(words)), "{output:?}");
                Ok(output.status.code())
            })
        };
        let objects = || shared.kubectl("-n overlay-system get daemonsets,services,networkpolicies,pods -o name");
        let is_gone = || objects().and_then(|names| (!names.contains("selftest")).then_some(()).context(names));
        ensure!(await_lines(&["pods ok", "peers ok", "service ok", "names ok", "policy ok"])? == Some(0));
        eventually("the output that the guide shows", || line.run(&shared.cluster))?;
        eventually("the scratch objects to go", is_gone)?;

        let chain =
            "chain f { type filter hook egress device overlay0 priority 0; udp sport 7007 meta length > 1000 drop; }";
        nft(shared.network("n3")?, &format!("table netdev narrow {{ {chain}; }}"))?;
        let code = await_lines(&["peers bad on n1, packets of", "from n3, but small ones do", "service ok"]);
        nft(shared.network("n3")?, "delete table netdev narrow")?;
        ensure!(code? == Some(1));
        eventually("the scratch objects to go", is_gone)?;

        let mut killed = selftest()?.stdout(std::process::Stdio::null()).spawn()?;
        let made = eventually("the scratch pods", || {
            objects()?.contains("pod/overlay-selftest").then_some(()).context("none")
        });
        killed.kill()?;
        killed.wait()?;
        made.and_then(|()| eventually("the scratch objects to go after a kill", is_gone))
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn each_node_is_a_member_with_its_own_name_and_pod_cidrs() {
    in_turn(|shared| {
        for node in shared.cluster.spec().node_names() {
            let status = status(&shared.cluster, &node)?;
            let prefixes: Vec<String> = status.host.prefixes.iter().map(ToString::to_string).collect();
            ensure!(status.host.name == node && status.peers.len() == 2, "{status:#?}");
            ensure!(prefixes == shared.cluster.wait_registered(&node)?, "{node} has {prefixes:?}");
        }
        wait_healthy(&shared.cluster)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn example_answers_by_the_name_of_its_service() {
    in_turn(|shared| {
        deploy_web(shared)?;
        shared.cluster.api().delete(WEB)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn plugin_on_the_node_needs_no_c_library() {
    in_turn(|shared| {
        let output = shared.cluster.host("n1").command(&["ldd", "/opt/cni/bin/overlay-cni"])?.output()?;
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(printed.contains("statically linked") || printed.contains("not a dynamic executable"), "{printed}");
        Ok(())
    });
}
