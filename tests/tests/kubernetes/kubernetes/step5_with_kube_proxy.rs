//! kube-proxy is switched on and off on the live cluster, in both of its modes.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, KubeProxy};
use overlay_netns_harness::netns;
use overlay_tests::kubernetes::checks::{self, ensure_passed, sees};
use overlay_tests::kubernetes::client::{Connection, ask_on, ensure_answers, unbound_socket};
use overlay_tests::kubernetes::fixture::{CLUSTER_PORT, Fixture, wait_for_ways, ways};
use overlay_tests::kubernetes::guide::{KUBERNETES, block};
use overlay_tests::kubernetes::load::{Connections, Way, under_load_of};
use overlay_tests::kubernetes::objects::{SERVICE_PORT, pod_template, workload};
use overlay_tests::kubernetes::site::{eventually, join_outside, wait_healthy};
use serde_json::json;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use crate::kubernetes::shared::in_turn;
use crate::kubernetes::step3_ways_in::{masks, wait_for_health_ports};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn kube_proxy_comes_and_goes_in_both_modes_and_no_connection_is_lost() {
    in_turn(|shared| {
        let container = join_outside(&shared.cluster)?;
        let by_gateway = ways("a member outside", container.view.namespace(), &shared.service("one")?, SERVICE_PORT);
        wait_for_ways(&by_gateway)?;
        let all = [shared.working_ways("n1")?, by_gateway].concat();
        let mut kept = Vec::new();
        open_and_use(&all, KubeProxy::None, &mut kept)?;
        let outcome = [KubeProxy::Iptables, KubeProxy::None, KubeProxy::Nftables, KubeProxy::None]
            .into_iter()
            .try_for_each(|mode| {
                let mut check = || {
                    let switch = || match mode {
                        KubeProxy::None => remove_kube_proxy(shared),
                        _ => shared.cluster.switch_kube_proxy(mode),
                    };
                    let meanwhile = under_load_of(&all, Connections::BOTH, switch)?;
                    ensure!(meanwhile.failures.is_empty() && meanwhile.answered > 0, "{meanwhile:#?}");
                    open_and_use(&all, mode, &mut kept)?;
                    check_state(shared, mode)
                };
                check().with_context(|| format!("after switching kube-proxy to {mode:?}"))
            });
        shared.cluster.switch_kube_proxy(KubeProxy::None)?;
        outcome
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rules_of_kube_proxy_are_deleted_by_hand_in_both_modes() {
    in_turn(|shared| {
        let (cluster, all) = (&shared.cluster, shared.working_ways("n1")?);
        let [of_nftables, of_iptables] = block(KUBERNETES, "sudo nft delete table ip kube-proxy")?;
        // Each node is in charge of its own rules, so n1 and n2 show one mode each.
        let nodes = [("n1", KubeProxy::Iptables, of_iptables), ("n2", KubeProxy::Nftables, of_nftables)];
        for (node, mode, _) in &nodes {
            cluster.node(node)?.switch_kube_proxy(&cluster.control_plane()?, *mode)?;
        }
        let mut kept = Vec::new();
        let opened = open_and_use(&all, KubeProxy::Iptables, &mut kept);
        for (node, _, delete) in &nodes {
            cluster.node(node)?.stop_kube_proxy()?;
            ensure!(has_rules_of_kube_proxy(shared, node)?, "the control fails");
            delete.run_on(cluster, node)?;
            ensure!(!has_rules_of_kube_proxy(shared, node)?, "{node} still has rules of kube-proxy");
        }
        opened?;
        open_and_use(&all, KubeProxy::None, &mut kept)?;
        check_state(shared, KubeProxy::None)
    });
}

/// Removes kube-proxy as the guide says. Here it is a plain process, so a DaemonSet without pods stands for it.
fn remove_kube_proxy(shared: &Fixture) -> Result<()> {
    let (cluster, daemon_sets) = (&shared.cluster, "/apis/apps/v1/namespaces/kube-system/daemonsets");
    let mut template = pod_template("kube-proxy");
    template["spec"]["nodeSelector"] = json!({ "no": "node" });
    cluster.api().create(daemon_sets, &workload(&template))?;
    let [delete, flush, clean_up] = block(KUBERNETES, "kubectl -n kube-system delete daemonset kube-proxy")?;
    delete.run(cluster)?;
    ensure!(cluster.api().get(&format!("{daemon_sets}/kube-proxy")).is_err(), "the DaemonSet is still there");
    cluster.spec().node_names().iter().try_for_each(|node| cluster.node(node)?.stop_kube_proxy())?;
    flush.run(cluster)?;
    let rules = cluster.host("n1").run(&["nft", "list", "table", "ip", "kube-proxy"]).unwrap_or_default();
    ensure!(!rules.contains("@cluster-ips reject"), "kube-proxy's check of ClusterIPs is still there");
    clean_up.run(cluster).map(drop)
}

fn has_rules_of_kube_proxy(shared: &Fixture, node: &str) -> Result<bool> {
    let chains = shared.cluster.host(node).run(&["nft", "list", "chains"])?;
    Ok(chains.contains("KUBE-SERVICES") || chains.contains("kube-proxy"))
}

/// Opens a connection on each way, and asks on those of all states so far.
fn open_and_use(ways: &[Way], mode: KubeProxy, kept: &mut Vec<(String, Connection)>) -> Result<()> {
    for way in ways {
        let name = format!("a connection {way} that began with kube-proxy {mode:?}");
        kept.push((name.clone(), Connection::open(&way.network, way.to).context(name)?));
    }
    let ask = |(name, connection): &mut (String, Connection)| Some(format!("{name}: {:#}", connection.ask().err()?));
    let failures: Vec<String> = kept.iter_mut().filter_map(ask).collect();
    ensure!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

fn check_state(shared: &Fixture, mode: KubeProxy) -> Result<()> {
    let [one] = shared.pods("app=one")?;
    let expected = if mode == KubeProxy::None { shared.service("one")?[0] } else { one.addresses[0] };
    let flow = tracked_flow_to_node_port(shared)?;
    ensure!(flow.contains(&format!("src={expected} ")), "the kernel has not led it to {expected}: {flow}");
    ensure_answers(shared.network(API_HOST)?, &shared.underlay("n1")?, CLUSTER_PORT, sees(&masks(shared, "n1")?))?;
    if mode != KubeProxy::None {
        ensure_passed(
            shared,
            &[checks::ADDRESSES, checks::CLUSTER_IPS, checks::NODE_PORTS, checks::HOST_PORTS].concat(),
        )?;
    }
    wait_for_status(shared, mode)?;
    wait_for_health_ports(shared)?;
    wait_healthy(&shared.cluster)
}

/// Asks a NodePort of n1 from outside, and returns what its kernel knows of that flow. We lead it to the ClusterIP, and kube-proxy to a pod.
fn tracked_flow_to_node_port(shared: &Fixture) -> Result<String> {
    let to = SocketAddr::new(shared.underlay("n1")?[0], CLUSTER_PORT);
    let socket = netns::within(shared.network(API_HOST)?, || unbound_socket(to))?;
    socket.connect(to)?;
    eventually("an answer", || ask_on(&socket, Duration::from_secs(1)))?;
    let ports = format!("sport={} dport={CLUSTER_PORT} ", socket.local_addr()?.port());
    let all = netns::within(shared.network("n1")?, || Ok(fs::read_to_string("/proc/thread-self/net/nf_conntrack")?))?;
    let flow = all.lines().find(|line| line.starts_with("ipv4") && line.contains(" udp ") && line.contains(&ports));
    flow.map(str::to_owned).context("the kernel does not track the flow")
}

/// Waits until `status` says who does what.
fn wait_for_status(shared: &Fixture, mode: KubeProxy) -> Result<()> {
    let running = |mode: &str| ("kube-proxy", json!({ "mode": mode, "running": true, "has_rules": true }));
    let (handler, kube_proxy) = match mode {
        KubeProxy::None => ("overlayd", json!(null)),
        KubeProxy::Iptables => running("iptables"),
        KubeProxy::Nftables => running("nftables"),
    };
    let expected = json!({
        "pods": "overlayd", "node": handler, "outside": handler, "health_checks": handler, "kube_proxy": kube_proxy,
    });
    eventually("the status to follow kube-proxy", || {
        let shown = shared.cluster.lab().ctl_json("n1", &["status"])?["service_traffic"].take();
        ensure!(shown == expected, "{shown:#}");
        Ok(())
    })
}
