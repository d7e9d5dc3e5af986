//! Asks every node, by running `overlayctl` in its overlayd pod.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use overlay_control::api::{ApiError, PolicyTrial};
use overlay_control::codes::Code;
use serde_json::Value;

use crate::command::kubernetes::kubectl::Kubectl;
use crate::command::kubernetes::objects::{DAEMON_SET, NAMESPACE, is_linux, items, name, text};

/// How many nodes are asked at once. Each kubectl takes about 50 MiB.
const PARALLEL: usize = 16;
/// How long a node may take.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Each node's answer, or the reason why it gave none.
pub(super) type Answers = BTreeMap<String, Result<PolicyTrial, String>>;

/// Sends a request to all of a list of nodes. It fails if none of them answers.
pub(super) fn ask_all(kubectl: &Kubectl, nodes: &Value, request: &Arc<[u8]>) -> Result<Answers, ApiError> {
    let pods = kubectl.get(&["pods", "--namespace", NAMESPACE, &format!("--selector=app={DAEMON_SET}")])?;
    let running = items(&pods).iter().filter(|pod| pod["status"]["phase"] == "Running");
    let pods: BTreeMap<_, _> = running.map(|pod| (text(&pod["spec"]["nodeName"]), name(pod))).collect();
    let nodes: Vec<_> = items(nodes).iter().filter(|node| is_linux(node)).map(name).collect();
    let next = AtomicUsize::new(0);
    let work = || {
        let own = std::iter::from_fn(|| nodes.get(next.fetch_add(1, Ordering::Relaxed)));
        let answer = |node| ask(kubectl, pods.get(node).ok_or("no overlayd pod runs on it")?, request);
        own.map(|node| ((*node).to_owned(), answer(*node))).collect::<Vec<_>>()
    };
    let answers: Answers = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PARALLEL.min(nodes.len())).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("asking does not panic")).collect()
    });
    if answers.values().any(Result::is_ok) {
        return Ok(answers);
    }
    let first = answers.iter().find_map(|(node, answer)| Some(format!("{node}: {}", answer.as_ref().err()?)));
    let why = first.unwrap_or_else(|| "the cluster has no Linux node".to_owned());
    let (code, next) = if why.contains("Forbidden") {
        (Code::Permission, format!("use an account that may run `kubectl exec` in the namespace {NAMESPACE}"))
    } else {
        (Code::Io, format!("check that the overlay is installed and runs: `kubectl -n {NAMESPACE} get pods -o wide`"))
    };
    Err(ApiError::new(code, "no node has answered", why, next))
}

fn ask(kubectl: &Kubectl, pod: &str, request: &Arc<[u8]>) -> Result<PolicyTrial, String> {
    let exec = ["exec", "--stdin", "--namespace", NAMESPACE, "--container", DAEMON_SET, pod, "--"];
    let words = [&exec[..], &["overlayctl", "--json", "kubernetes", "policy", "try-here"]].concat();
    let printed =
        kubectl.attempt(&words, request, TIMEOUT).map_err(|error| error.why)?.map_err(|said| reason(&said))?;
    serde_json::from_slice(&printed).map_err(|error| format!("its answer cannot be read: {error}"))
}

/// Finds the error of the node's overlayctl in kubectl's output, or else kubectl's own.
fn reason(said: &str) -> String {
    match said.lines().find_map(|line| serde_json::from_str::<ApiError>(line).ok()) {
        Some(error) if error.code == Code::Usage.name() => "it runs a release that cannot try policies".to_owned(),
        Some(error) => format!("{}: {}", error.what, error.why),
        None => said.lines().next_back().unwrap_or_default().to_owned(),
    }
}
