//! kube-proxy is switched on and off on the live cluster, in both of its modes.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, KubeProxy};
use overlay_tests::kubernetes::checks::{self, ensure_passed, sees};
use overlay_tests::kubernetes::client::{Connection, ensure_answers};
use overlay_tests::kubernetes::fixture::{CLUSTER_PORT, Fixture, wait_for_ways, ways};
use overlay_tests::kubernetes::load::{Connections, Way, under_load_of};
use overlay_tests::kubernetes::objects::SERVICE_PORT;
use overlay_tests::kubernetes::site::{eventually, join_outside, wait_healthy};
use serde_json::json;

use crate::shared::in_turn;
use crate::step3_ways_in::{masks, wait_for_health_ports};

#[test]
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
                    let switch = || shared.cluster.switch_kube_proxy(mode);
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
    // Only we hide a client behind `.3`, so this shows who has translated.
    let masks = masks(shared, "n1")?;
    let is_right = |answer: &_| sees(&masks)(answer) == (mode == KubeProxy::None);
    ensure_answers(shared.network(API_HOST)?, &shared.underlay("n1")?, CLUSTER_PORT, is_right)?;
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
