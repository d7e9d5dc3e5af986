//! Asks nodes, by running `overlayctl` in their overlayd pods.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use overlay_control::api::ApiError;
use overlay_control::codes::Code;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::kubectl::Kubectl;
use super::objects::{DAEMON_SET, NAMESPACE, is_linux, items, list, name, text};

/// How many nodes are asked at once. Each kubectl takes about 50 MiB.
const PARALLEL: usize = 16;
/// How long a node may take.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Each node's answer, or the reason why it gave none.
pub(super) type NodeAnswers<T> = BTreeMap<String, Result<T, String>>;

/// The pods of our DaemonSet.
#[derive(Debug)]
pub(super) struct OverlayPods {
    /// By node, the pod in which overlayd runs, or the reason why it does not.
    by_node: BTreeMap<String, Result<String, String>>,
    /// By node, the reason why overlayd does not run in one of its pods.
    pub(super) stuck: BTreeMap<String, String>,
}

impl OverlayPods {
    pub(super) fn find(kubectl: &Kubectl) -> Result<Self, ApiError> {
        Ok(Self::of(&kubectl.get(&["pods", "--namespace", NAMESPACE, &format!("--selector=app={DAEMON_SET}")])?))
    }

    /// Reads a list of pods, whose container has the name of the daemon's.
    pub(super) fn of(pods: &Value) -> Self {
        let mut found: Vec<_> =
            items(pods).iter().map(|pod| (text(&pod["spec"]["nodeName"]).to_owned(), usable(pod))).collect();
        // A node has two during a rollout, and the later entry counts.
        found.sort_by_key(|(_, pod)| pod.is_ok());
        let stuck = found.iter().filter_map(|(node, pod)| Some((node.clone(), pod.clone().err()?))).collect();
        Self { by_node: found.into_iter().collect(), stuck }
    }

    /// A node that has a pod, if possible one that can be asked.
    pub(super) fn first_node(&self) -> Option<&str> {
        self.by_node.iter().min_by_key(|(_, pod)| pod.is_err()).map(|(node, _)| node.as_str())
    }

    /// The arguments of `kubectl` that run `overlayctl` on a node.
    pub(super) fn command<'a>(&'a self, node: &str, args: &[&'a str]) -> Result<Vec<&'a str>, String> {
        let pod = self.by_node.get(node).ok_or("no overlayd pod runs on it")?.as_ref().map_err(String::clone)?;
        let exec = ["exec", "--stdin", "--namespace", NAMESPACE, "--container", DAEMON_SET, pod, "--", "overlayctl"];
        Ok([&exec[..], args].concat())
    }
}

fn usable(pod: &Value) -> Result<String, String> {
    let containers =
        || ["initContainerStatuses", "containerStatuses"].into_iter().flat_map(|key| list(&pod["status"][key]));
    let daemon = containers().find(|container| container["name"] == DAEMON_SET);
    if pod["status"]["phase"] == "Running" && daemon.is_none_or(|daemon| daemon["state"]["running"].is_object()) {
        return Ok(name(pod).to_owned());
    }
    let reason = containers().find_map(|container| container["state"]["waiting"]["reason"].as_str());
    Err(format!("overlayd does not run in its pod {}: {}", name(pod), reason.unwrap_or("it has exited or not started")))
}

/// Runs a command that prints JSON on all of a list of nodes, with this standard input.
pub(super) fn ask_each<T: DeserializeOwned + Send>(
    kubectl: &Kubectl,
    nodes: &Value,
    pods: &OverlayPods,
    args: &[&str],
    input: &Arc<[u8]>,
) -> NodeAnswers<T> {
    let nodes: Vec<_> = items(nodes).iter().filter(|node| is_linux(node)).map(name).collect();
    let next = AtomicUsize::new(0);
    let ask = |node: &str| {
        let printed = kubectl.attempt(&pods.command(node, args)?, input, TIMEOUT).map_err(|error| error.why)?;
        let printed = printed.map_err(|stderr| reason(&stderr))?;
        serde_json::from_slice(&printed).map_err(|error| format!("its answer cannot be read: {error}"))
    };
    let work = || {
        let own = std::iter::from_fn(|| nodes.get(next.fetch_add(1, Ordering::Relaxed)));
        own.map(|node| ((*node).to_owned(), ask(node))).collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PARALLEL.min(nodes.len())).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("asking does not panic")).collect()
    })
}

/// Like [`ask_each`], but fails if no node answers.
pub(super) fn ask_all<T: DeserializeOwned + Send>(
    kubectl: &Kubectl,
    nodes: &Value,
    pods: &OverlayPods,
    args: &[&str],
    input: &Arc<[u8]>,
) -> Result<NodeAnswers<T>, ApiError> {
    let answers = ask_each(kubectl, nodes, pods, args, input);
    if answers.values().any(Result::is_ok) {
        return Ok(answers);
    }
    ensure_permitted(&answers)?;
    let why = failures(&answers).next().unwrap_or_else(|| "the cluster has no Linux node".to_owned());
    let next = format!("check that the overlay is installed and runs: `kubectl -n {NAMESPACE} get pods -o wide`");
    Err(ApiError::new(Code::Io, "no node has answered", why, next))
}

/// Fails if no node has answered because the account may not ask.
pub(super) fn ensure_permitted<T>(answers: &NodeAnswers<T>) -> Result<(), ApiError> {
    let refusal =
        failures(answers).find(|why| why.contains("Forbidden")).filter(|_| answers.values().all(Result::is_err));
    let next = format!("use an account that may run `kubectl exec` in the namespace {NAMESPACE}");
    refusal.map_or(Ok(()), |why| Err(ApiError::new(Code::Permission, "no node has answered", why, next)))
}

fn failures<T>(answers: &NodeAnswers<T>) -> impl Iterator<Item = String> {
    answers.iter().filter_map(|(node, answer)| Some(format!("{node}: {}", answer.as_ref().err()?)))
}

/// Finds the error of the node's overlayctl in kubectl's output, or else kubectl's own.
pub(super) fn reason(stderr: &str) -> String {
    match stderr.lines().find_map(|line| serde_json::from_str::<ApiError>(line).ok()) {
        Some(error) if error.code == Code::Usage.name() => "it runs a release that lacks this command".to_owned(),
        Some(error) => format!("{}: {}", error.what, error.why),
        None => stderr.lines().next_back().unwrap_or_default().to_owned(),
    }
}
