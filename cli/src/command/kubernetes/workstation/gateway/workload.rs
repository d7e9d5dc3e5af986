//! Explains why a Deployment lacks ready pods, or why its rollout does not go on.

use overlay_wire::ShellWord;
use serde_json::Value;

use super::findings::FaultCause;
use crate::command::kubernetes::objects::{condition, name, readiness, text};

/// The kubelet's reasons for a container without its image.
const IMAGE_REASONS: [&str; 4] = ["ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"];
/// A termination message is the end of the log, and an error with its cause and next step takes three lines.
const LAST_LINES: usize = 3;

pub(super) struct DeploymentPods<'a> {
    deployment: &'a Value,
    /// The newest first, without those that are being deleted or have been evicted.
    pods: Vec<&'a Value>,
}

impl<'a> DeploymentPods<'a> {
    pub(super) fn new(deployment: &'a Value, pods: impl Iterator<Item = &'a Value>) -> Self {
        let has_ended = |pod: &Value| matches!(text(&pod["status"]["phase"]), "Failed" | "Succeeded");
        let mut pods: Vec<_> =
            pods.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null() && !has_ended(pod)).collect();
        pods.sort_by_key(|pod| std::cmp::Reverse(text(&pod["metadata"]["creationTimestamp"])));
        Self { deployment, pods }
    }

    pub(super) fn desired_replicas(&self) -> usize {
        self.deployment["spec"]["replicas"].as_u64().unwrap_or(1) as usize
    }

    pub(super) fn ready_pods(&self) -> impl Iterator<Item = &'a Value> {
        self.pods.iter().copied().filter(|pod| readiness(pod) == "True")
    }

    /// The reason why new pods fail. Pods that are only starting give none.
    pub(super) fn blocker(&self) -> Option<FaultCause> {
        if let Some(cause) = self.unready_pods().find_map(fault_of) {
            return Some(cause);
        }

        let creation = condition(&self.deployment["status"], "ReplicaFailure");
        if creation["status"] == "True" {
            let why = format!("Kubernetes refuses to create a pod: {}", text(&creation["message"]));
            return Some(FaultCause::new(why, "change the quota or policy that this names, or the chart's values"));
        }

        let is_overdue = condition(&self.deployment["status"], "Progressing")["status"] == "False";
        is_overdue.then(|| self.delay_cause())
    }

    /// The reason why too few pods are ready.
    pub(super) fn shortage_cause(&self) -> FaultCause {
        if self.desired_replicas() == 0 {
            let next = command("scale --replicas=2 deployment", self.deployment);
            return FaultCause::new("the Deployment is scaled to 0", next);
        }
        self.blocker().unwrap_or_else(|| self.delay_cause())
    }

    /// Whether a pod's program runs, but is not ready.
    pub(super) fn has_waiting_program(&self) -> bool {
        self.unready_pods().any(|pod| is_waiting_program(pod) && fault_of(pod).is_none())
    }

    fn unready_pods(&self) -> impl Iterator<Item = &'a Value> {
        self.pods.iter().copied().filter(|pod| readiness(pod) != "True")
    }

    fn delay_cause(&self) -> FaultCause {
        let Some(pod) = self.unready_pods().next() else {
            return FaultCause::new(
                "Kubernetes has not created all pods",
                command("describe deployment", self.deployment),
            );
        };

        let (state, verb) = if is_waiting_program(pod) {
            ("runs, but is not ready", "logs")
        } else if container(pod)["ready"] == true {
            ("is held back by a node that is not ready, or by a readiness gate", "describe pod")
        } else {
            ("has not started yet", "describe pod")
        };
        FaultCause::new(format!("the pod {} {state}", name(pod)), command(verb, pod))
    }
}

/// The command that applies a verb to an object.
pub(super) fn command(verb: &str, object: &Value) -> String {
    format!("kubectl -n {} {verb} {}", ShellWord(text(&object["metadata"]["namespace"])), ShellWord(name(object)))
}

/// The status of a pod's container. Of several, as with an injected sidecar, it is one that is not ready.
fn container(pod: &Value) -> &Value {
    let all = pod["status"]["containerStatuses"].as_array().into_iter().flatten();
    all.min_by_key(|container| container["ready"] == true).unwrap_or(&Value::Null)
}

fn is_waiting_program(pod: &Value) -> bool {
    container(pod)["state"]["running"].is_object() && container(pod)["ready"] != true
}

fn fault_of(pod: &Value) -> Option<FaultCause> {
    let cause = |state: String, next: &str| Some(FaultCause::new(format!("the pod {} {state}", name(pod)), next));

    let scheduled = condition(&pod["status"], "PodScheduled");
    if scheduled["status"] == "False" {
        let next = "free up capacity on a node, or correct nodeSelector, tolerations, hostPorts or resources in the chart's values";
        return cause(format!("cannot be scheduled: {}", text(&scheduled["message"])), next);
    }

    let container = container(pod);
    let reason = text(&container["state"]["waiting"]["reason"]);
    let message = text(&container["state"]["waiting"]["message"]);
    if IMAGE_REASONS.contains(&reason) {
        let next = "correct the chart's values image and imagePullSecrets, or run `helm rollback`";
        return cause(format!("cannot pull the image {} ({reason}): {message}", text(&container["image"])), next);
    }
    if !matches!(reason, "" | "ContainerCreating" | "PodInitializing" | "CrashLoopBackOff") {
        return cause(format!("cannot start ({reason}): {message}"), &command("describe pod", pod));
    }

    // An earlier crash says nothing about a container that runs now.
    let end = &container[if reason == "CrashLoopBackOff" { "lastState" } else { "state" }]["terminated"];
    if end["reason"] == "OOMKilled" {
        return cause("has run out of memory".to_owned(), "raise its limit under resources in the chart's values");
    }

    let code = end["exitCode"].as_i64()?;
    let lines: Vec<&str> = text(&end["message"]).trim().lines().map(str::trim).collect();
    let log_tail = if lines.is_empty() {
        "it left no message".to_owned()
    } else {
        lines[lines.len().saturating_sub(LAST_LINES)..].join("; ")
    };
    let next = format!("correct the cause, or run `helm rollback`; `{}` shows more", command("logs", pod));
    cause(format!("exits with {code}: {log_tail}"), &next)
}
