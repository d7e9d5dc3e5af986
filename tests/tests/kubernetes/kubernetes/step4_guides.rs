//! The guides to policies and to troubleshooting, followed in the namespace of the examples.

use anyhow::{Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, Pod};
use overlay_tests::kubernetes::client::{Connection, ask};
use overlay_tests::kubernetes::fixture::{Fixture, ways};
use overlay_tests::kubernetes::guide::{HOME, KUBERNETES, TROUBLESHOOTING, block};
use overlay_tests::kubernetes::load::{Connections, Way, under_load_of};
use overlay_tests::kubernetes::objects::{POD_PORT, SERVICE_PORT, cluster_ips, pod};
use overlay_tests::kubernetes::policy::probe::{probes, wait_for_policies, wait_for_probes};
use overlay_tests::kubernetes::policy::store;
use overlay_tests::kubernetes::site::{eventually, overlayd_pod};
use serde_json::{Value, json};

use crate::kubernetes::shared::in_turn;
use crate::kubernetes::step1_installation::{WEB, deploy_web};

const SHOP_PODS: &str = "/api/v1/namespaces/shop/pods";
const DB_PORT: u16 = 5432;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn example_policy_is_tried_enforced_traced_and_audited() {
    in_shop(|shared| {
        let (cluster, visitor) = (&shared.cluster, start(shared, "shop", &pod("visitor", "n3"))?);
        let service = cluster_ips(&cluster.api().get("/api/v1/namespaces/shop/services/web")?);
        let to_web = ways("the visitor", &visitor.network, &service, SERVICE_PORT);
        wait_for_tcp(shared, &to_web, &[])?;

        let [try_first, apply] = block(KUBERNETES, "overlayctl kubernetes policy try")?;
        eventually("the trial to name both pods", || {
            let report = try_first.exiting_with(20).run(cluster)?;
            ensure!(has_line(&report, &["shop/visitor", "shop/web-*", "tcp/8080", "isolates"]), "{report}");
            Ok(())
        })?;
        apply.run(cluster)?;
        wait_for_tcp(shared, &[], &to_web)?;
        let stranger = shared.who_on("n1")?;
        wait_for_policies(
            &shared.cluster,
            &[],
            &ways(&stranger.name, &stranger.network, &visitor.addresses, POD_PORT),
        )?;

        let [trace] = block(KUBERNETES, "kubectl -n overlay-system exec POD")?;
        // The probes may all have gone to one pod of `web`, and the trace to the other, whose node lags.
        eventually("the trace to name the policy", || {
            let trace = trace.with("POD", &overlayd_pod(cluster, "n3")?.name).exiting_with(20).run(cluster)?;
            ensure!(has_line(&trace, &["NetworkPolic", "shop/", "isolate"]), "{trace}");
            Ok(())
        })?;

        let [audit, read_log, enforce] = block(KUBERNETES, "kubectl -n shop annotate")?;
        audit.run(cluster)?;
        wait_for_tcp(shared, &to_web, &[])?;
        eventually("a line of the audit", || {
            let log = read_log.run(cluster)?;
            ensure!(has_line(&log, &["shop/visitor", "shop/web-", "tcp/8080"]), "{log}");
            Ok(())
        })?;
        enforce.run(cluster)?;
        wait_for_tcp(shared, &[], &to_web)?;

        let label = |role: Value| {
            cluster.api().patch(&format!("{SHOP_PODS}/visitor"), &json!({ "metadata": { "labels": { "role": role } } }))
        };
        label(json!("client"))?;
        wait_for_tcp(shared, &to_web, &[])?;
        label(Value::Null)?;
        wait_for_tcp(shared, &[], &to_web)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn tools_follow_a_connection_and_an_own_rule_parts_two_namespaces() {
    in_shop(|shared| {
        let mut db = pod("db", "n2");
        db["spec"]["containers"][0]["command"][1] = json!(DB_PORT.to_string());
        let db = start(shared, "shop", &db)?;
        let web = shared.cluster.wait_for_pods("shop", "app=web", 2)?.remove(0);
        let ours = overlayd_pod(&shared.cluster, &web.node)?.name;
        let [trace, list, capture] = block(TROUBLESHOOTING, "overlayctl trace")?.map(|line| line.with("POD", &ours));
        let mut open = eventually("the database", || Connection::open(&web.network, (db.addresses[0], DB_PORT)))?;
        let to_db = ways(&web.name, &web.network, &db.addresses[..1], DB_PORT);
        let record = || capture.run(&shared.cluster).map(drop);
        std::thread::scope(|scope| {
            // It takes ten seconds, so the rest is done meanwhile. A client of its own gives it packets whenever it begins.
            let capture = scope.spawn(|| under_load_of(&to_db, &[Connections::Kept], record));
            let trace = trace.run(&shared.cluster)?;
            ensure!(trace.contains(&db.addresses[0].to_string()), "{trace}");
            ensure!(trace.contains("passes"), "{trace}");
            let flows = list.run(&shared.cluster)?;
            ensure!(has_line(&flows, &[&format!("shop/{}", web.name), "shop/db"]), "{flows}");
            open.ask()?;
            own_rule_keeps_shop_from_bank(shared, &web, || open.ask().map(drop))?;
            let outcome = capture.join().expect("it does not panic")?;
            ensure!(outcome.failures.is_empty(), "{outcome:#?}");
            open.ask()
        })?;
        let file = std::fs::read(shared.cluster.host(API_HOST).on_disk(HOME).join("db.pcapng"))?;
        let text = String::from_utf8_lossy(&file);
        ensure!(text.starts_with("\n\r\r\n") && text.contains("db n2 sees"), "the capture lacks the answers: {text:?}");
        Ok(())
    });
}

/// `use_shop` uses a connection within the namespace, which the rule must leave alone.
fn own_rule_keeps_shop_from_bank(shared: &Fixture, web: &Pod, mut use_shop: impl FnMut() -> Result<()>) -> Result<()> {
    let api = shared.cluster.api();
    api.create("/api/v1/namespaces", &json!({ "metadata": { "name": "bank" } }))?;
    let (vault, stranger) = (start(shared, "bank", &pod("vault", "n3"))?, shared.who_on("n1")?);
    let [of_shop, of_stranger] =
        [web, &stranger].map(|from| ways(&from.name, &from.network, &vault.addresses, POD_PORT));
    wait_for_policies(&shared.cluster, &of_shop, &[])?;
    use_shop()?;
    let [apply] = block(KUBERNETES, "echo 'deny any")?;
    let outcome = apply
        .run(&shared.cluster)
        .and_then(|_| wait_for_policies(&shared.cluster, &of_stranger, &of_shop))
        .and_then(|()| use_shop());
    std::fs::write(shared.cluster.lab().host("n1")?.path("/run/overlay/policy"), "default members\n")?;
    shared.overlayctl("n1", "policy apply /run/overlay/policy")?;
    eventually("the rule to be gone", || ask(&web.network, (vault.addresses[0], POD_PORT)))?;
    api.delete("/api/v1/namespaces/bank/pods/vault").and(outcome)
}

/// Runs a test in its turn, with the example `web`. Then it removes all policies, and the pods of `shop`.
fn in_shop(test: impl FnOnce(&Fixture) -> Result<()>) {
    in_turn(|shared| {
        let (api, outcome) = (shared.cluster.api(), deploy_web(shared).and_then(|()| test(shared)));
        let cleaned = store::delete_all(&api).and_then(|()| api.delete(WEB)).and_then(|()| api.delete(SHOP_PODS));
        outcome.and(cleaned)
    });
}

/// Creates a pod and waits until it is ready.
fn start(shared: &Fixture, namespace: &str, pod: &Value) -> Result<Pod> {
    let pods = format!("/api/v1/namespaces/{namespace}/pods");
    eventually("the namespace to admit pods", || shared.cluster.api().create(&pods, pod))?;
    let labels = format!("app={}", pod["metadata"]["name"].as_str().unwrap_or_default());
    Ok(shared.cluster.wait_for_pods(namespace, &labels, 1)?.remove(0))
}

/// Waits until these ways are open and those are closed. The example serves TCP only.
fn wait_for_tcp(shared: &Fixture, open: &[Way], closed: &[Way]) -> Result<()> {
    let tcp: Vec<_> = probes(open, closed).into_iter().step_by(2).collect();
    wait_for_probes(&shared.cluster, &tcp)
}

fn has_line(text: &str, words: &[&str]) -> bool {
    text.lines().any(|line| words.iter().all(|word| line.contains(word)))
}
