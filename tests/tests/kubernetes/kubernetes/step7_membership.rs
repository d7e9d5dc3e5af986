//! Membership follows the Node objects, and a node can act only as itself.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{CONTROL_PLANE_LABEL, NAMESPACE, OUTSIDE_HOST, Pod};
use overlay_netns_harness::run_in;
use overlay_tests::kubernetes::fixture::Fixture;
use overlay_tests::kubernetes::guide::{TROUBLESHOOTING, block};
use overlay_tests::kubernetes::objects::{POD_PORT, pod};
use overlay_tests::kubernetes::segment::Segment;
use overlay_tests::kubernetes::silence::ensure_unanswered;
use overlay_tests::kubernetes::site::{eventually, status, wait_connected, wait_for_warning, wait_healthy};
use serde_json::{Value, json};

use crate::kubernetes::shared::in_turn;

const ISSUER_AUDIENCE: &str = "overlay-issuer";
/// Asks the issuer as a node does, and prints the answer. Arguments: ADDRESS CERTIFICATE TOKEN.
const ASK_ISSUER: &str = "
import base64, json, socket, ssl, sys
address, certificate, token = sys.argv[1:]
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.load_verify_locations(cadata=base64.b64decode(certificate))
stream = context.wrap_socket(socket.create_connection(address.split(':'), 30), server_hostname='overlay-issuer')
question = json.dumps({'token': token, 'host': None}).encode()
stream.sendall(len(question).to_bytes(4, 'big') + question)
answer = stream.makefile('rb')
print(answer.read(int.from_bytes(answer.read(4), 'big')).decode())
";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn account_of_the_nodes_cannot_reach_the_authority() {
    in_turn(|shared| {
        let api = shared.cluster.api();
        api.get(&format!("/api/v1/namespaces/{NAMESPACE}/secrets/overlay-authority"))?;
        let may = |account: &str, verb: &str, resource: &str, name: &str| -> Result<bool> {
            let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
            let spec = json!({
                "user": format!("system:serviceaccount:{NAMESPACE}:{account}"),
                "groups": ["system:serviceaccounts", format!("system:serviceaccounts:{NAMESPACE}"), "system:authenticated"],
                "resourceAttributes":
                    { "namespace": NAMESPACE, "verb": verb, "resource": resource, "subresource": subresource, "name": name },
            });
            let review = api.create("/apis/authorization.k8s.io/v1/subjectaccessreviews", &json!({ "spec": spec }))?;
            Ok(review["status"]["allowed"] == true)
        };
        ensure!(may("overlay-issuer", "get", "secrets", "overlay-authority")?, "the control fails");
        for (verb, resource, name) in [
            ("get", "secrets", "overlay-authority"),
            ("list", "secrets", ""),
            ("watch", "secrets", ""),
            ("update", "configmaps", "overlay-issuer"),
            ("patch", "configmaps", "overlay-issuer"),
            ("delete", "configmaps", "overlay-issuer"),
            ("create", "pods", ""),
            ("create", "pods/exec", ""),
            ("create", "serviceaccounts/token", "overlay-issuer"),
            ("patch", "nodes", "n1"),
        ] {
            ensure!(!may("overlayd", verb, resource, name)?, "a node may {verb} {resource} {name}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn deleted_node_is_revoked_and_gets_its_subnets_again_at_once() {
    in_turn(|shared| {
        let (cluster, [one, two, _]) = (&shared.cluster, shared.who()?);
        let (ranges, member) = (cluster.wait_registered("n2")?, status(cluster, "n2")?.host.id);
        cluster.lab().expect_error("revoked this host");
        cluster.api().delete("/api/v1/nodes/n2")?;
        wait_forgotten(shared, "n1", "n2")?;
        ensure_unanswered(&shared.cluster, &two.network, &one.addresses, POD_PORT)?;
        // Kubernetes would choose the next free ranges; these are the ones that have just been freed.
        let spec = json!({ "podCIDR": ranges[0], "podCIDRs": ranges });
        cluster.api().create("/api/v1/nodes", &json!({ "metadata": { "name": "n2" }, "spec": spec }))?;
        delete_pods_of(shared, "n2")?;
        cluster.node("n2")?.restart_kubelet()?;
        wait_connected(cluster)?;
        let host = status(cluster, "n2")?.host;
        ensure!(host.id != member && host.prefixes.iter().map(ToString::to_string).eq(ranges), "{host:#?}");
        wait_healthy(cluster)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn issuer_goes_on_when_its_node_is_lost() {
    in_turn(|shared| {
        let cluster = &shared.cluster;
        move_issuer(shared, "n1", "n3")?;
        set_control_plane(shared, "n1", json!(""))?;
        cluster.node("n3")?.crash()?;
        // What an administrator or an autoscaler does with a machine that is gone.
        cluster.api().delete("/api/v1/nodes/n3")?;
        delete_pods_of(shared, "n3")?;
        wait_forgotten(shared, "n2", "n3")?;
        // A new machine takes the name.
        let state = cluster.lab().host("n3")?.path("/var/lib/overlay");
        std::fs::remove_dir_all(&state)?;
        std::fs::create_dir(&state)?;
        cluster.node("n3")?.boot()?;
        wait_connected(cluster)?;
        wait_healthy(cluster)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn node_with_the_pod_cidrs_of_another_is_refused() {
    in_turn(|shared| {
        let (api, ranges) = (shared.cluster.api(), shared.cluster.wait_registered("n2")?);
        let spec = json!({ "podCIDR": ranges[0], "podCIDRs": ranges });
        api.create("/api/v1/nodes", &json!({ "metadata": { "name": "twin" }, "spec": spec }))?;
        let answer = token_of(shared, "twin", ISSUER_AUDIENCE).and_then(|token| ask_issuer(shared, &token));
        let warned = wait_for_warning(&shared.cluster, "twin");
        api.delete("/api/v1/nodes/twin")?;
        delete_pods_of(shared, "twin")?;
        let answer = answer?;
        ensure!(answer["refused"]["why"].as_str().is_some_and(|why| why.contains("overlaps")), "{answer}");
        warned?;
        wait_connected(&shared.cluster).and_then(|_| wait_healthy(&shared.cluster))
    });
}

/// The machine outside plays a node that has been taken over and asks for the name of another.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn token_of_a_node_gets_only_its_name_and_subnets() {
    in_turn(|shared| {
        let (cluster, lab) = (&shared.cluster, shared.cluster.lab());
        cluster.api().create("/api/v1/nodes", &json!({ "metadata": { "name": "spare" } }))?;
        let ranges = cluster.wait_registered("spare")?;
        let for_api_server =
            ask_issuer(shared, &token_of(shared, "spare", "https://kubernetes.default.svc.cluster.local")?)?;
        ensure!(for_api_server["refused"].is_object(), "{for_api_server}");
        let token = token_of(shared, "spare", ISSUER_AUDIENCE)?;
        let answer = ask_issuer(shared, &token)?;
        let invitation = answer["invitation"]["token"].as_str().with_context(|| format!("{answer}"))?;
        match lab.daemon_pid(OUTSIDE_HOST) {
            Ok(_) => shared.overlayctl(OUTSIDE_HOST, "leave").map(drop)?,
            Err(_) => lab.start_daemon(OUTSIDE_HOST).map(drop)?,
        }
        let joined = lab.ctl_ok(OUTSIDE_HOST, &["join", invitation, "--name", "n1"]);
        let host = status(cluster, OUTSIDE_HOST).with_context(|| format!("{joined:?}"))?.host;
        ensure!(host.name == "spare" && host.prefixes.iter().map(ToString::to_string).eq(ranges), "{host:#?}");
        lab.stop_daemon(OUTSIDE_HOST)?;
        cluster.api().delete("/api/v1/nodes/spare")?;
        wait_forgotten(shared, "n1", "spare")?;
        let after_its_end = ask_issuer(shared, &token)?;
        ensure!(after_its_end["refused"].is_object(), "{after_its_end}");
        delete_pods_of(shared, "spare")
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn tunnels_move_to_the_card_that_an_annotation_names() {
    in_turn(|shared| {
        let (cluster, segment) = (&shared.cluster, Segment::attach(&shared.cluster)?);
        let annotate = |node: &str, value: Value| {
            let change = json!({ "metadata": { "annotations": { "overlay/underlay-address": value } } });
            cluster.api().patch(&format!("/api/v1/nodes/{node}"), &change).map(drop)
        };
        // n3 has just joined. Members that have known each other for a minute take half a minute to move.
        let (pair, second) = (["n1", "n3"], segment.addresses_of("n3")?[0]);
        pair.into_iter().try_for_each(|node| annotate(node, json!(segment.addresses_of(node)?[0])))?;
        let outcome = eventually(&format!("n1 to reach n3 at {second}"), || {
            let peer = status(cluster, "n1")?.peers.into_iter().find(|peer| peer.name == "n3");
            let endpoint = peer.and_then(|peer| peer.endpoint).unwrap_or_default();
            ensure!(endpoint.starts_with(&format!("{second}:")), "it uses {endpoint}");
            Ok(())
        });
        pair.into_iter().try_for_each(|node| annotate(node, Value::Null)).and(outcome)?;
        drop(segment);
        wait_connected(cluster).and_then(|_| wait_healthy(cluster))
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn wiped_secret_moves_all_nodes_to_a_new_authority_and_pods_keep_their_addresses() {
    in_turn(|shared| {
        let cluster = &shared.cluster;
        let addresses = |pods: Vec<Pod>| pods.into_iter().map(|pod| pod.addresses).collect::<Vec<_>>();
        let (before, old) = (addresses(wait_connected(cluster)?), published(shared, "authorities")?);
        let [wipe] = block(TROUBLESHOOTING, "kubectl -n overlay-system patch secret")?;
        wipe.run(cluster)?;
        for node in cluster.spec().node_names() {
            eventually(&format!("{node} to trust only a new authority"), || {
                let (new, trusted) = (published(shared, "authorities")?, shared.overlayctl(&node, "ca show --json")?);
                ensure!(!new.is_empty() && trusted.contains(&new) && !trusted.contains(&old), "{new}: {trusted}");
                Ok(())
            })?;
        }
        ensure!(addresses(wait_connected(cluster)?) == before, "the pods have other addresses");
        wait_healthy(cluster)
    });
}

/// A token like the one that the kubelet gives our pod, for a Node that has no kubelet.
fn token_of(shared: &Fixture, node: &str, audience: &str) -> Result<String> {
    let (api, ours) = (shared.cluster.api(), format!("/api/v1/namespaces/{NAMESPACE}"));
    let mut stand_in = pod(node, node);
    stand_in["metadata"] = json!({ "generateName": "stand-in-" });
    stand_in["spec"]["serviceAccountName"] = json!("overlayd");
    let stand_in = api.create(&format!("{ours}/pods"), &stand_in)?;
    let bound = json!({ "apiVersion": "v1", "kind": "Pod", "name": stand_in["metadata"]["name"] });
    let request = json!({ "spec": { "audiences": [audience], "boundObjectRef": bound } });
    let answer = api.create(&format!("{ours}/serviceaccounts/overlayd/token"), &request)?;
    Ok(answer["status"]["token"].as_str().context("no token")?.to_owned())
}

/// What the issuer answers to a token.
fn ask_issuer(shared: &Fixture, token: &str) -> Result<Value> {
    let (address, certificate) = (published(shared, "address")?, published(shared, "certificate")?);
    let words = ["python3", "-c", ASK_ISSUER, &address, &certificate, token];
    Ok(serde_json::from_str(&run_in(shared.cluster.lab().host(OUTSIDE_HOST)?.view(), &words)?)?)
}

/// A field of the issuer's ConfigMap.
fn published(shared: &Fixture, field: &str) -> Result<String> {
    let map = shared.cluster.api().get(&format!("/api/v1/namespaces/{NAMESPACE}/configmaps/overlay-issuer"))?;
    Ok(map["data"][field].as_str().with_context(|| format!("the issuer published no {field}"))?.to_owned())
}

fn move_issuer(shared: &Fixture, from: &str, to: &str) -> Result<()> {
    set_control_plane(shared, to, json!(""))?;
    set_control_plane(shared, from, Value::Null)?;
    shared.cluster.api().delete(&format!("/api/v1/namespaces/{NAMESPACE}/pods?labelSelector=app=overlay-issuer"))?;
    let issuer = shared.cluster.wait_for_pods(NAMESPACE, "app=overlay-issuer", 1)?.remove(0);
    ensure!(issuer.node == to, "the issuer is on {}", issuer.node);
    Ok(())
}

fn set_control_plane(shared: &Fixture, node: &str, value: Value) -> Result<()> {
    let change = json!({ "metadata": { "labels": { CONTROL_PLANE_LABEL: value } } });
    shared.cluster.api().patch(&format!("/api/v1/nodes/{node}"), &change).map(drop)
}

/// Does at once what Kubernetes does a minute after a Node is deleted.
fn delete_pods_of(shared: &Fixture, node: &str) -> Result<()> {
    ["default", NAMESPACE].into_iter().try_for_each(|namespace| {
        let pods = format!("/api/v1/namespaces/{namespace}/pods?fieldSelector=spec.nodeName={node}");
        shared.cluster.api().delete(&format!("{pods}&gracePeriodSeconds=0"))
    })
}

fn wait_forgotten(shared: &Fixture, by: &str, node: &str) -> Result<()> {
    eventually(&format!("{by} to forget {node}"), || {
        let peers = status(&shared.cluster, by)?.peers;
        ensure!(peers.iter().all(|peer| peer.name != node), "it is still a peer");
        Ok(())
    })
}
