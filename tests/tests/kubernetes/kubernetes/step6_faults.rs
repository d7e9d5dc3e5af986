//! Objects that contradict each other, missing permissions, and an API server that is away. The active tables stay, `status`
//! says what is wrong, and recovery needs nobody.

use anyhow::{Result, ensure};
use overlay_netns_harness::kubernetes::{NAMESPACE, Pod};
use overlay_tests::kubernetes::client::{Connection, ask, ask_udp};
use overlay_tests::kubernetes::failures::{wait_for_condition, while_daemon_is_dead};
use overlay_tests::kubernetes::fixture::Fixture;
use overlay_tests::kubernetes::guide::{TROUBLESHOOTING, block};
use overlay_tests::kubernetes::load::under_load;
use overlay_tests::kubernetes::objects::{
    Condition, POD_PORT, SERVICE_PORT, SERVICES, SLICES, create_service, set_endpoints, set_slice,
};
use overlay_tests::kubernetes::restarts::roll_out_badly;
use overlay_tests::kubernetes::site::{
    eventually, kill_container, overlayd_pod, service_addresses, status, wait_connected, wait_for_problem,
    wait_for_warning, wait_healthy,
};
use serde_json::json;

use crate::kubernetes::shared::in_turn;
use crate::kubernetes::step3_services::wait_answered_by;
use crate::kubernetes::step6_with_the_chart::use_chart;

const ALL: [&str; 3] = ["n1", "n2", "n3"];

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn dead_daemon_is_avoided_and_its_node_is_marked_until_it_is_back() {
    in_turn(|shared| {
        let (cluster, [one, two, _], address) = (&shared.cluster, shared.who()?, shared.service("who")?[0]);
        let left = json!([{ "op": "add", "path": "/status/conditions/-", "value": { "type": "NetworkUnavailable", "status": "True", "reason": "CalicoIsDown" } }]);
        cluster.kubectl(&["patch", "node", "n2", "--subresource=status", "--type=json", &format!("--patch={left}")])?;
        wait_for_condition(cluster, "n2", false)?;
        while_daemon_is_dead(cluster, "n3", || {
            // Unlike a TCP connection, a datagram is not tried on another endpoint.
            let avoids = |pod: &Pod| {
                let ask_often = || (0..30).try_for_each(|_| ask_udp(&pod.network, (address, SERVICE_PORT)).map(drop));
                eventually(&format!("{} to avoid n3", pod.node), ask_often)
            };
            avoids(&one)?;
            // The new daemon never hears from n3, which later finds datagrams of both in its sockets, in any order.
            cluster.lab().expect_error("n2: two machines use its identity");
            shared.kubectl(&format!("-n {NAMESPACE} delete pod {}", overlayd_pod(cluster, "n2")?.name))?;
            overlayd_pod(cluster, "n2").and_then(|_| avoids(&two))?;
            wait_for_condition(cluster, "n3", true)
        })?;
        wait_for_condition(cluster, "n3", false)?;
        wait_connected(cluster).and_then(|_| wait_healthy(cluster))
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn mistake_in_the_settings_is_reported_and_a_new_pod_starts_with_the_last_good_ones() {
    in_turn(|shared| {
        let (cluster, api, ours) = (&shared.cluster, shared.cluster.api(), format!("/api/v1/namespaces/{NAMESPACE}"));
        let replace_pod =
            || shared.kubectl(&format!("-n {NAMESPACE} delete pod {}", overlayd_pod(cluster, "n3")?.name));
        let data = json!({ "overlayd.toml": "[metrics]\nlisten = \":9821\"" });
        api.create(
            &format!("{ours}/configmaps"),
            &json!({ "metadata": { "name": "overlay-settings" }, "data": data }),
        )?;
        let outcome = replace_pod().and_then(|_| {
            wait_for_problem(cluster, "n3", "settings.toml:2: metrics.listen")?;
            wait_connected(cluster)
        });
        api.delete(&format!("{ours}/configmaps/overlay-settings"))?;
        outcome?;
        replace_pod()?;
        // A kubelet updates a pod's files at once when the pod changes, and otherwise after a minute or more.
        shared.kubectl(&format!("-n {NAMESPACE} annotate pods -l app=overlayd --overwrite corrected=yes"))?;
        overlayd_pod(cluster, "n3")?;
        wait_connected(cluster).and_then(|_| wait_healthy(cluster))
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn endpoint_that_is_a_cluster_ip_is_reported_and_left_out() {
    in_turn(|shared| {
        let ([one, two, _], api) = (shared.who()?, shared.cluster.api());
        let address = create_service(&api, "loop", json!({}))?[0];
        let other = service_addresses(&shared.cluster, "who")?[0];
        set_slice(&api, "loop", "IPv4", &json!([{ "addresses": [other] }, { "addresses": [two.addresses[0]] }]))?;
        let outcome = wait_for_problem(&shared.cluster, "n1", "default/loop")
            .and_then(|()| wait_answered_by(&one.network, &[address], &["n2"]))
            .and_then(|()| first_commands_name(shared, "default/loop"));
        api.delete(&format!("{SLICES}/loop-ipv4"))?;
        outcome.and_then(|()| wait_healthy(&shared.cluster))
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn permissions_that_are_missing_are_named_and_saved_tables_go_on() {
    in_turn(|shared| {
        let ([_, two, _], api) = (shared.who()?, shared.cluster.api());
        let role = "/apis/rbac.authorization.k8s.io/v1/clusterroles/overlayd";
        let rules = api.get(role)?["rules"].take();
        let others: Vec<_> = rules
            .as_array()
            .into_iter()
            .flatten()
            .filter(|rule| !rule.to_string().contains("endpointslices"))
            .collect();
        api.patch(role, &json!({ "rules": others }))?;
        // A watch that is open keeps its permission, so the pod is replaced, as in an update.
        let old = overlayd_pod(&shared.cluster, "n2")?;
        let check = || {
            api.delete(&format!("/api/v1/namespaces/{NAMESPACE}/pods/{}", old.name))?;
            wait_for_problem(&shared.cluster, "n2", "endpointslices")?;
            wait_answered_by(&two.network, &service_addresses(&shared.cluster, "who")?, &ALL)?;
            wait_for_warning(&shared.cluster, "endpointslices")
        };
        let outcome = check();
        api.patch(role, &json!({ "rules": rules }))?;
        outcome?;
        new_service_works(shared, "permitted")
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rollout_fails_no_request_when_the_chart_adopts_and_a_bad_one_stops_at_its_first_node() {
    in_turn(|shared| {
        let (cluster, [one, ..]) = (&shared.cluster, shared.who()?);
        let outcome = under_load(&[&one], &service_addresses(cluster, "who")?[..1], || {
            roll_out_badly(cluster)?;
            use_chart(shared)
        })?;
        ensure!(outcome.failures.is_empty(), "{outcome:#?}");
        for node in ALL {
            let took_over = cluster.lab().upgrade_status(node)?.took_over;
            ensure!(took_over.as_ref().is_some_and(|it| it.restarted_because.is_none()), "on {node}: {took_over:?}");
        }
        new_service_works(shared, "rolled")
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn services_outlast_the_api_server_and_a_restart_of_overlayd_meanwhile() {
    in_turn(|shared| {
        let (cluster, [one, two, _]) = (&shared.cluster, shared.who()?);
        let (addresses, ours) = (service_addresses(cluster, "who")?, overlayd_pod(cluster, "n2")?);
        let mut kept = Connection::open(&one.network, (addresses[0], SERVICE_PORT))?;
        let control_plane = cluster.control_plane()?;
        control_plane.stop_api_server()?;
        let mut meanwhile = || {
            kill_container(cluster, &ours, "overlayd")?;
            eventually("overlayd to end", || {
                ensure!(!ours.processes["overlayd"].exists(), "it is running");
                Ok(())
            })?;
            wait_answered_by(&two.network, &addresses, &ALL)?;
            wait_answered_by(shared.network("n2")?, &addresses, &ALL)?;
            ALL.iter().try_for_each(|node| wait_for_problem(cluster, node, "API server"))?;
            kept.ask()?;
            // A kubelet starts no pod without the API server, so n3 has its network again only afterwards.
            cluster.node("n3")?.crash()?;
            cluster.node("n3")?.boot()?;
            ask(&one.network, (two.addresses[0], POD_PORT))
        };
        let member = status(cluster, "n3")?.host.id;
        let outcome = meanwhile();
        control_plane.start_api_server()?;
        outcome?;
        wait_connected(cluster)?;
        ensure!(status(cluster, "n3")?.host.id == member, "n3 came back as another member");
        new_service_works(shared, "afterwards")
    });
}

/// The first commands of the troubleshooting guide lead to the object that n1 has a problem with.
fn first_commands_name(shared: &Fixture, object: &str) -> Result<()> {
    let ours = overlayd_pod(&shared.cluster, "n1")?.name;
    let [status, events, pods, doctor, agent, issuer] = block(TROUBLESHOOTING, "overlayctl kubernetes status")?;
    // It fails while the node has a problem.
    let doctor = doctor.exiting_with(1);
    for (line, words) in [
        (pods, &*ours),
        (status.clone(), "n3    degraded"),
        (status.clone(), object),
        (status.with("status", "status --node n2"), "from this node's agent"),
        (doctor, object),
        (agent, object),
        (issuer, "admitting nodes"),
        (events, object),
    ] {
        eventually(line.command(), || {
            let printed = line.with("POD", &ours).run(&shared.cluster)?;
            ensure!(printed.contains(words), "{words:?} is missing from\n{printed}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Every node follows the API again, and none shows a problem.
fn new_service_works(shared: &Fixture, name: &str) -> Result<()> {
    let (pods, api) = (shared.who()?, shared.cluster.api());
    let addresses = create_service(&api, name, json!({}))?;
    set_endpoints(&api, name, &[(&pods[0], Condition::Ready)])?;
    pods.iter().try_for_each(|pod| wait_answered_by(&pod.network, &addresses, &["n1"]))?;
    api.delete(&format!("{SERVICES}/{name}"))?;
    wait_healthy(&shared.cluster)
}
