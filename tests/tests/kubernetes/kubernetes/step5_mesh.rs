//! The guide to the mesh, and the mesh's promises about the client's address, NetworkPolicies and rollouts.

use anyhow::{Result, ensure};
use overlay_control::api::call;
use overlay_netns_harness::kubernetes::{API_HOST, Channel, NAMESPACE};
use overlay_netns_harness::workspace;
use overlay_packaging::process::feed;
use overlay_tests::kubernetes::client::{Connection, ask};
use overlay_tests::kubernetes::fixture::Fixture;
use overlay_tests::kubernetes::gateway::{create, wait_for_reason};
use overlay_tests::kubernetes::guide::{Line, MESH_GUIDE, block, blocks};
use overlay_tests::kubernetes::load::under_load;
use overlay_tests::kubernetes::objects::{SERVICE_PORT, cluster_ips, create_service};
use overlay_tests::kubernetes::silence::ensure_unanswered;
use overlay_tests::kubernetes::site::{eventually, overlayd_pod, wait_healthy};
use serde_json::json;
use std::fs;

use crate::kubernetes::shared::in_turn;

#[test]
fn yaml_of_the_guide_is_that_of_the_examples() -> Result<()> {
    let shown = blocks(MESH_GUIDE)?.into_iter().filter(|block| block.language == "yaml");
    let read = |name| fs::read_to_string(workspace().join(format!("examples/kubernetes/mesh/{name}.yaml")));
    let files = ["canary", "requests"].into_iter().map(read).collect::<Result<Vec<_>, _>>()?;
    assert_eq!(shown.map(|block| block.lines.join("\n") + "\n").collect::<Vec<_>>(), files);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn guide_is_followed_and_the_mesh_keeps_clients_policies_and_requests() {
    in_turn(|shared| {
        let (cluster, host) = (&shared.cluster, shared.cluster.host(API_HOST));
        let (chart, crds) = (workspace().join("dist/kubernetes/chart"), Channel::Standard.crds()?);
        let helm = ["helm", "template", "overlay", &chart.to_string_lossy(), "--kube-version=1.34.0"];
        let only = ["--set=mesh.enabled=true", "-s", "templates/gateway.yaml", "-s", "templates/mesh.yaml"];
        let manifest = host.run(&[&helm[..], &only].concat())?;
        let crd = crds.join("gateway.networking.k8s.io_httproutes.yaml").to_string_lossy().into_owned();
        cluster.kubectl(&["apply", "--server-side", "--validate=false", "-f", &crd])?;
        cluster.apply(&manifest)?;
        let outcome = follow_guide(shared).and_then(|()| keep_promises(shared)).map_err(|error| {
            let logs = ["overlay-gateway", "overlay-mesh"]
                .map(|app| shared.kubectl(&format!("-n {NAMESPACE} logs -l app={app}")));
            anyhow::anyhow!(
                "{error:#}\n--- the controller and the proxies\n{}",
                String::from_iter(logs.into_iter().flatten())
            )
        });

        shared.kubectl("delete --ignore-not-found --wait=false namespace/store service/front")?;
        cluster.api().delete("/apis/networking.k8s.io/v1/namespaces/store/networkpolicies")?;
        shared.kubectl("delete httproutes --all --all-namespaces")?;
        eventually("the ConfigMaps of the routes to go", || {
            let left =
                shared.kubectl(&format!("-n {NAMESPACE} get configmaps -o name -l overlay.internal/mesh=routes"))?;
            ensure!(left.trim().is_empty(), "{left}");
            Ok(())
        })?;
        // The controller goes before its rights and its CRDs.
        shared.kubectl(&format!("-n {NAMESPACE} delete deployment overlay-gateway --cascade=foreground"))?;
        feed(&mut host.command(&["kubectl", "delete", "--ignore-not-found", "--wait=false", "-f", "-"])?, &manifest)?;
        cluster.kubectl(&["delete", "-f", &crd])?;
        outcome.and_then(|()| wait_healthy(cluster))
    });
}

fn follow_guide(shared: &Fixture) -> Result<()> {
    let cluster = &shared.cluster;
    // A reader is slower than the nodes.
    let follow =
        |lines: &[Line]| lines.iter().try_for_each(|line| eventually(line.command(), || line.run(cluster)).map(drop));
    follow(&block::<3>(MESH_GUIDE, "kubectl apply -f examples/kubernetes/mesh/store.yaml")?)?;
    cluster.wait_for_mesh()?;
    follow(&block::<2>(MESH_GUIDE, "kubectl apply -f examples/kubernetes/mesh/canary.yaml")?)?;
    wait_for_reason(&cluster.api(), "store", "api", "Accepted", "Accepted")?;
    let retry = block::<2>(MESH_GUIDE, "kubectl apply -f examples/kubernetes/mesh/retry.yaml")?;
    ensure!(retry[1].run(cluster).is_err(), "stock does not fail without retries");
    follow(&retry)?;
    follow(&block::<3>(MESH_GUIDE, "kubectl apply -f examples/kubernetes/mesh/fault.yaml")?)?;

    let stranger = shared.who_on("n1")?;
    let api = cluster_ips(&cluster.api().get("/api/v1/namespaces/store/services/api")?);
    let connect = || Connection::open(&stranger.network, (api[0], SERVICE_PORT));
    ensure!(connect()?.status("api", "/items")? == 200, "the stranger is not served before the policy");
    let [limit, audited, log, enforce, refused, allowed] =
        block(MESH_GUIDE, "kubectl apply -f examples/kubernetes/mesh/requests.yaml")?;
    limit.run(cluster)?;
    eventually("the audit to report a request", || audited.run(cluster).and_then(|_| log.run(cluster)))?;
    follow(&[enforce])?;
    eventually("403", || {
        let printed = refused.after("exec 2>&1").run(cluster)?;
        ensure!(printed.contains("403"), "{printed}");
        Ok(())
    })?;
    follow(&[allowed])?;
    // It fails if the handshake succeeds, also with a proxy.
    eventually("the stranger to get no connection", || {
        ensure_unanswered(cluster, &stranger.network, &api, SERVICE_PORT)
    })?;

    let [trace] = block(MESH_GUIDE, "overlayctl trace")?;
    let trace = trace.run(cluster)?;
    ensure!(trace.contains("HTTPRoute store/api rule 2") && trace.contains("403"), "{trace}");

    let web = cluster.wait_for_pods("store", "app=web", 1)?.remove(0);
    let [status] = block(MESH_GUIDE, "kubectl -n overlay-system exec POD")?;
    status.with("POD", &overlayd_pod(cluster, &web.node)?.name).run(cluster)?;
    let figures = cluster.lab().control(&web.node)?.call(call::mesh::Figures)?;
    ensure!(figures.iter().any(|it| it.client == "store/web" && it.counts.service == "store/stock:80"), "{figures:?}");
    Ok(())
}

/// The Service `front` has no endpoints of its own, so only the proxies can lead its requests to `who`.
fn keep_promises(shared: &Fixture) -> Result<()> {
    let (cluster, api, pods) = (&shared.cluster, shared.cluster.api(), shared.who()?);
    let addresses = create_service(&api, "front", json!({}))?;
    let rules = json!([{ "backendRefs": [{ "name": "who", "port": SERVICE_PORT }] }]);
    let spec = json!({ "parentRefs": [{ "group": "", "kind": "Service", "name": "front" }], "rules": rules });
    create(&api, "default", "HTTPRoute", "front", &spec)?;
    for (pod, (family, address)) in pods.iter().flat_map(|pod| addresses.iter().enumerate().map(move |it| (pod, it))) {
        eventually(&format!("another node to see {}", pod.addresses[family]), || {
            let answer = ask(&pod.network, (*address, SERVICE_PORT))?;
            ensure!(answer.node != pod.node && answer.client == pod.addresses[family], "{answer:?}");
            Ok(())
        })?;
    }
    let before = cluster.wait_for_pods(NAMESPACE, "app=overlay-mesh", pods.len())?;
    let outcome = under_load(&pods.each_ref(), &addresses, || {
        block::<2>(MESH_GUIDE, "kubectl -n overlay-system rollout restart")?
            .iter()
            .try_for_each(|line| line.run(cluster).map(drop))?;
        eventually("the old proxies to end", || {
            let names = shared.kubectl(&format!("-n {NAMESPACE} get pods -o name -l app=overlay-mesh"))?;
            ensure!(before.iter().all(|pod| !names.contains(&pod.name)), "{names}");
            Ok(())
        })
    })?;
    ensure!(outcome.failures.is_empty() && outcome.answered > 0, "{outcome:#?}");
    Ok(())
}
