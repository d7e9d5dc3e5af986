//! `overlayctl kubernetes remove`: stops the overlay's pods, clears each node with a pod of the same image, deletes the
//! objects of the manifest, and takes back the addresses of load balancers.
//!
//! It can be interrupted and run again at any point. What it needs from the DaemonSet is noted on the namespace first, and the
//! namespace goes last, once every node is clear.

mod addresses;
mod pods;
mod proxies;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use overlay_control::api::ApiError;
use overlay_control::codes::{Code, exit};
use serde_json::{Value, json};

use super::installed;
use super::kubectl::Kubectl;
use super::objects::{DAEMON_SET, NAMESPACE, is_linux, items, name, network_unavailable, readiness, text};
use crate::args::{ClusterAccess, ClusterRemoveArgs};
use crate::output::{CliError, CliResult, Output};
use overlay_wire::ShellWord;
use pods::{CleanupProgress, DaemonSetSettings};

/// The annotation of the namespace that holds an [`DaemonSetSettings`] once the DaemonSet is gone.
const ANNOTATION: &str = "overlay/removal";
/// The chart's objects outside its namespace, each with its own namespace.
const OTHER_OBJECTS: [(&str, &str); 12] = [
    ("clusterrolebinding/overlay-gateway", "default"),
    ("clusterrole/overlay-gateway", "default"),
    ("ingressclass/overlay", "default"),
    ("customresourcedefinition/routepolicies.overlay.internal", "default"),
    ("clusterrolebinding/overlayd", "default"),
    ("clusterrolebinding/overlay-issuer", "default"),
    ("clusterrole/overlayd", "default"),
    ("clusterrole/overlay-issuer", "default"),
    ("rolebinding/overlay-issuer", "kube-system"),
    ("role/overlay-issuer", "kube-system"),
    ("customresourcedefinition/addresspools.overlay.internal", "default"),
    ("customresourcedefinition/egressaddresses.overlay.internal", "default"),
];
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The outcome of the removal on the nodes.
#[derive(Debug, Default)]
struct NodeOutcomes {
    cleared: Vec<String>,
    /// The nodes that were not cleared, each with the reason.
    not_cleared: BTreeMap<String, String>,
}

pub(super) fn run(output: &mut Output, removal: &ClusterRemoveArgs) -> CliResult {
    let access = Kubectl::pin(&removal.access)?;
    let kubectl = &Kubectl::new(&access);
    let nodes = kubectl.get(&["nodes"])?;
    let nodes: Vec<&Value> = items(&nodes).iter().filter(|node| is_linux(node)).collect();
    let namespace = kubectl.get(&["namespace", NAMESPACE])?;
    let daemon_set = kubectl.get(&["daemonset", DAEMON_SET, "--namespace", NAMESPACE])?;
    let noted = || serde_json::from_str(text(&namespace["metadata"]["annotations"][ANNOTATION])).ok();
    let mut installation = DaemonSetSettings::of(&daemon_set).or_else(noted);
    let controller = installed::controller(kubectl)?;
    // A DaemonSet that was deleted by hand leaves its account, and nodes that need clearing.
    let is_gateway_only = installation.is_none()
        && !controller.is_null()
        && kubectl.get(&["serviceaccount", DAEMON_SET, "--namespace", NAMESPACE])?.is_null();
    if is_gateway_only && removal.image.is_some() {
        let why = "this cluster has only the gateway, as with network.enabled=false, so its nodes are another plugin's";
        return Err(ApiError::new(Code::Usage, "nothing was removed", why, "run it without --image").into());
    }
    if let Some(image) = &removal.image {
        installation.get_or_insert_default().image.clone_from(image);
    }
    let has_namespace = is_gateway_only || installation.is_some() || !namespace.is_null();
    let changed = has_namespace || has_other_objects(kubectl)? || addresses::are_assigned(kubectl)?;
    if changed && !removal.yes {
        let effect = if is_gateway_only {
            "all Ingresses and Gateways lose their proxies and addresses, and the RoutePolicies are deleted; \
             the pod network stays as it is"
                .to_owned()
        } else if has_namespace {
            let deleted = "the authority's key, the AddressPools and the EgressAddresses are deleted";
            format!("the pods of {} nodes lose their network, and {deleted}", nodes.len())
        } else {
            format!(
                "its roles, custom resources and load balancer addresses are deleted; there is no namespace {NAMESPACE}"
            )
        };
        confirm(kubectl, &effect)?;
    }
    let mut outcome = NodeOutcomes::default();
    if let Some(installation) = &installation {
        if namespace["status"]["phase"] == "Terminating" {
            delete_namespace(kubectl, removal.timeout)?;
        }
        outcome = clear_nodes(output, kubectl, installation, &nodes, removal.timeout)?;
    }
    for (object, namespace) in OTHER_OBJECTS {
        kubectl.run(&["delete", object, "--namespace", namespace, "--ignore-not-found", "--wait=false"])?;
    }
    // Without its role, even an issuer on a silent node cannot assign them again.
    if changed {
        proxies::delete(kubectl)?;
        addresses::release(kubectl)?;
        clear_conditions(kubectl)?;
    }
    if !outcome.not_cleared.is_empty() {
        // The next attempt needs the namespace's annotation and pull secrets.
        step(
            output,
            &format!("deleting the authority's key; the namespace {NAMESPACE} stays until every node is clear"),
        )?;
        delete(kubectl, &["secret/overlay-authority", "configmap/overlay-issuer"])?;
        delete(kubectl, &["pods", "--all", "--force", "--grace-period=0"])?;
    } else if has_namespace {
        let noted_release = installation.as_ref().and_then(|installation| installation.helm_release.clone());
        if let Some([namespace, release]) = noted_release.or_else(|| pods::helm_release(&controller)) {
            // Helm's record, which would make the next `helm install` fail.
            let selector = format!("--selector=owner=helm,name={release}");
            kubectl.run(&["delete", "secrets", &format!("--namespace={namespace}"), &selector, "--wait=false"])?;
        }
        step(output, &format!("deleting the namespace {NAMESPACE}"))?;
        delete_namespace(kubectl, removal.timeout)?;
    }
    if output.json {
        let shown = json!({ "changed": changed, "cleared": outcome.cleared, "not_cleared": outcome.not_cleared });
        output.object("kubernetes-remove", &shown)?;
    } else if is_gateway_only {
        output.note("the gateway is removed; nothing on the nodes was changed")?;
    } else if let Some(installation) = &installation {
        report(output, &outcome, &retry_command(&access, &installation.image))?;
    } else {
        let found = if changed {
            "only some objects of the overlay were left, and are deleted"
        } else {
            "the overlay is not installed"
        };
        output.note(&format!("{found}; to clear the nodes all the same, add --image NAME"))?;
    }
    Ok(if outcome.not_cleared.is_empty() { exit::OK } else { exit::FAILED })
}

fn has_other_objects(kubectl: &Kubectl) -> Result<bool, ApiError> {
    for (object, namespace) in OTHER_OBJECTS {
        if !kubectl.get(&[object, "--namespace", namespace])?.is_null() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Takes back the issuer's `NetworkUnavailable`, which the next plugin might never clear.
fn clear_conditions(kubectl: &Kubectl) -> Result<(), ApiError> {
    let patch = json!({ "status": { "conditions": [{ "type": "NetworkUnavailable", "$patch": "delete" }] } });
    let is_marked = |node: &&Value| network_unavailable(node).is_some_and(|it| it["reason"] == "OverlayIsDown");
    items(&kubectl.get(&["nodes"])?).iter().filter(is_marked).try_for_each(|node| {
        kubectl.run(&["patch", "node", name(node), "--subresource=status", &format!("--patch={patch}")]).map(drop)
    })
}

fn confirm(kubectl: &Kubectl, effect: &str) -> Result<(), ApiError> {
    let refused = |what: &str| ApiError::new(Code::Usage, what, effect, "add --yes to skip the confirmation prompt");
    if !io::stdin().is_terminal() {
        return Err(refused("removing the overlay needs a confirmation"));
    }
    let server = kubectl.run(&["config", "view", "--minify", "--output=jsonpath={.clusters[0].cluster.server}"])?;
    eprint!("Remove the overlay from the cluster at {}? Then {effect}. [y/N] ", server.escape_debug());
    let mut answer = String::new();
    let is_yes = io::stdin().read_line(&mut answer).is_ok() && matches!(&*answer.trim().to_lowercase(), "y" | "yes");
    if is_yes { Ok(()) } else { Err(refused("nothing was removed")) }
}

fn step(output: &mut Output, what: &str) -> Result<(), CliError> {
    output.note(what)?;
    output.flush()
}

/// Starts a pod on each node whose kubelet answers, and then stops overlayd. The pods wait for that, and clear their nodes.
fn clear_nodes(
    output: &mut Output,
    kubectl: &Kubectl,
    installation: &DaemonSetSettings,
    nodes: &[&Value],
    timeout: Duration,
) -> Result<NodeOutcomes, CliError> {
    let (silent, nodes): (Vec<&Value>, Vec<&Value>) = nodes.iter().partition(|node| readiness(node) == "Unknown");
    let nodes: Vec<&str> = nodes.into_iter().map(name).collect();
    let mut outcome = NodeOutcomes::default();
    outcome
        .not_cleared
        .extend(silent.iter().map(|node| (name(node).to_owned(), "its kubelet is not responding".to_owned())));
    let send = |verb: &[&str], objects: Vec<Value>| {
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": objects });
        kubectl.run_with_input(&[verb, &["--filename=-"]].concat(), &list.to_string())
    };
    send(&["apply", "--server-side", "--force-conflicts"], pods::prerequisites(ANNOTATION, installation))?;

    let delete_pods =
        || delete(kubectl, &["pods", "--selector", &format!("app={}", pods::NAME), "--force", "--grace-period=0"]);
    delete_pods()?;
    // The pods come first, because an admission webhook that must approve them is unreachable without the network.
    if !nodes.is_empty() {
        let pods = nodes.iter().map(|node| pods::pod(installation, node, timeout)).collect();
        send(&["create"], pods).inspect_err(|_| drop(delete_pods()))?;
    }

    step(output, "stopping overlayd and the issuer")?;
    let daemon_set = format!("daemonset/{DAEMON_SET}");
    delete(kubectl, &["daemonset/overlay-mesh", &daemon_set, "deployment/overlay-issuer"])?;
    let list = |apps: &str| kubectl.get(&["pods", "--namespace", NAMESPACE, "--selector", &format!("app in ({apps})")]);
    // A node that is too slow is named later, when its pod finds overlayd running.
    poll(timeout, || {
        let running = list("overlayd,overlay-issuer")?;
        Ok(items(&running).iter().all(|pod| !nodes.contains(&text(&pod["spec"]["nodeName"]))))
    })?;

    step(output, "clearing the nodes")?;
    let mut progress = BTreeMap::new();
    poll(timeout, || {
        for pod in items(&list(pods::NAME)?) {
            progress.insert(text(&pod["spec"]["nodeName"]).to_owned(), CleanupProgress::of(pod));
        }
        Ok(nodes
            .iter()
            .all(|node| matches!(progress.get(*node), Some(CleanupProgress::Done | CleanupProgress::Failed(_)))))
    })?;
    for node in nodes {
        match progress.remove(node).unwrap_or_else(|| CleanupProgress::Waiting("its pod was deleted".to_owned())) {
            CleanupProgress::Done => outcome.cleared.push(node.to_owned()),
            CleanupProgress::Failed(why) | CleanupProgress::Waiting(why) => {
                drop(outcome.not_cleared.insert(node.to_owned(), why))
            }
        }
    }
    Ok(outcome)
}

/// Deletes objects in our namespace, without waiting for them.
fn delete(kubectl: &Kubectl, what: &[&str]) -> Result<(), ApiError> {
    kubectl
        .run(&[&["delete"], what, &["--namespace", NAMESPACE, "--ignore-not-found", "--wait=false"]].concat())
        .map(drop)
}

/// Deletes the namespace and waits for it, because the manifest cannot be applied while it is going.
fn delete_namespace(kubectl: &Kubectl, timeout: Duration) -> Result<(), ApiError> {
    // It would wait forever for the pods of a silent node.
    delete(kubectl, &["pods", "--all", "--force", "--grace-period=0"])?;
    kubectl.run(&["delete", "namespace", NAMESPACE, "--ignore-not-found", "--wait=false"])?;
    if !poll(timeout, || Ok(kubectl.get(&["namespace", NAMESPACE])?.is_null()))? {
        // Kubernetes does not finish it while an API that a pod serves, such as metrics, is unreachable.
        eprintln!(
            "note: the namespace {NAMESPACE} is still terminating; `kubectl describe namespace {NAMESPACE}` says why"
        );
    }
    Ok(())
}

/// Asks until the answer is yes or the time is up, and returns the last answer.
fn poll(timeout: Duration, mut is_done: impl FnMut() -> Result<bool, ApiError>) -> Result<bool, ApiError> {
    let start = Instant::now();
    loop {
        match is_done() {
            Ok(true) => return Ok(true),
            outcome if start.elapsed() >= timeout => return outcome,
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

fn report(output: &mut Output, nodes: &NodeOutcomes, retry: &str) -> Result<(), CliError> {
    let total = nodes.cleared.len() + nodes.not_cleared.len();
    output.note(&format!("{} of {total} nodes are clear", nodes.cleared.len()))?;
    for (node, why) in &nodes.not_cleared {
        output.line(&format!("{node} was not cleared: {why}"))?;
    }
    if !nodes.not_cleared.is_empty() {
        output.line(&format!("once that is fixed, run `{retry}`"))?;
    }
    output
        .note("running pods have no network now: install another plugin, then restart every pod without hostNetwork")?;
    output.note("machines that joined from outside the cluster leave with `overlayctl leave`")
}

/// The command that repeats this removal in the same cluster, quoted for a shell.
fn retry_command(access: &ClusterAccess, image: &str) -> String {
    let file = access.kubeconfig.as_ref().map(|file| file.to_string_lossy());
    let options = [("kubeconfig", file.as_deref()), ("context", access.context.as_deref()), ("image", Some(image))];
    let given = options.into_iter().filter_map(|(option, value)| Some(format!(" --{option} {}", ShellWord(value?))));
    format!("overlayctl kubernetes remove{}", given.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_names_the_same_cluster() {
        let access = ClusterAccess { kubeconfig: Some("/a b/it's".into()), context: Some("admin@test".into()) };
        assert_eq!(
            retry_command(&Kubectl::pin(&access).unwrap(), "r.example/o:2"),
            r"overlayctl kubernetes remove --kubeconfig '/a b/it'\''s' --context admin@test --image r.example/o:2"
        );
    }

    #[test]
    fn every_object_of_the_manifest_outside_its_namespace_is_deleted() {
        let manifest = include_str!("../../../../dist/kubernetes/overlayd.yaml");
        // `classes.yaml` computes its names. This is the only class that may lack the label by which the others are found.
        let mut outside = vec!["ingressclass/overlay".to_owned()];
        let gateway = include_str!("../../../../dist/kubernetes/chart/templates/gateway.yaml");
        let gateway = gateway.replace("metadata:\n  name: ", "metadata: { name: ");
        for object in manifest.split("\n---\n").skip(2).chain(gateway.split("\n---\n")) {
            let field = |key: &str| object.lines().find_map(|line| line.strip_prefix(key)).unwrap();
            let (kind, metadata) = (field("kind: ").to_lowercase(), field("metadata: { name: "));
            if !metadata.contains(NAMESPACE) {
                outside.push(format!("{kind}/{}", metadata.split([',', ' ']).next().unwrap()));
            }
        }
        let mut deleted = OTHER_OBJECTS.map(|(object, _)| object);
        outside.sort();
        deleted.sort_unstable();
        assert_eq!(outside, deleted);
    }
}
