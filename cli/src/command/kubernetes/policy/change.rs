//! Turns a file into the change that the nodes try. kubectl parses it, and the API server checks it and fills in the defaults.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::{ApiError, DryRunRequest};
use overlay_control::codes::Code;
use overlay_control::frame::MAX_REQUEST_BYTES;
use overlay_formats::objects::{NodeObject, PolicyObject};
use overlay_wire::kubernetes::policy::{LabelSelector, PolicyPeer};
use serde::Deserialize as _;
use serde_json::Value;

use crate::args::PolicyTryArgs;
use crate::command::kubernetes::kubectl::Kubectl;
use crate::command::kubernetes::objects::{items, name, some_of, text};

/// The largest file. Exported objects are many times the size of what is sent to the nodes.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// Room for what the control protocol puts around a request.
const ENVELOPE_BYTES: usize = 1024;
/// How long kubectl may take for a file. It sends a few requests for each object.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The API groups and kinds that can be tried.
const KINDS: [(&str, &str); 2] =
    [("networking.k8s.io", "NetworkPolicy"), ("policy.networking.k8s.io", "ClusterNetworkPolicy")];
/// The most lines of kubectl that an error quotes.
const MAX_QUOTED_LINES: usize = 10;

#[derive(Debug, Default)]
pub(super) struct PolicyFileChange {
    pub(super) request: DryRunRequest,
    /// The parts of the policies that would not be enforced as they are written.
    pub(super) warnings: Vec<String>,
}

pub(super) fn read(kubectl: &Kubectl, args: &PolicyTryArgs) -> Result<PolicyFileChange, ApiError> {
    let source = if args.file == Path::new("-") { "standard input".into() } else { args.file.display().to_string() };
    let bytes = read_file(&args.file, &source)?;
    let namespace = args.namespace.as_ref().map(|name| format!("--namespace={name}"));
    let ask = |verb: &[&str]| {
        let args: Vec<_> =
            verb.iter().copied().chain(["--filename=-", "--output=json"]).chain(namespace.as_deref()).collect();
        let printed = kubectl.attempt(&args, &bytes, TIMEOUT)?.map_err(|stderr| refusal(&source, &stderr))?;
        objects(&printed, &source)
    };
    // First without sending the objects, so that other kinds never reach the server and its webhooks.
    check_kinds(&ask(&["create", "--dry-run=client", "--validate=false"])?, &source)?;
    let mut change = PolicyFileChange::default();
    for object in ask(if args.delete { &["get"] } else { &["apply", "--dry-run=server"] })? {
        let reduced = PolicyObject::deserialize(&object).map_err(|error| not_understood(&error))?.reduce();
        let (kind, key) = (reduced.policy.kind(), reduced.key);
        if !args.delete {
            change.warnings.extend(reduced.flaws.iter().map(|diagnostic| format!("{kind} {key}: {diagnostic}")));
        }
        if change.request.policies.insert(key.clone(), (!args.delete).then_some(reduced.policy)).is_some() {
            change.warnings.push(format!("{kind} {key} is there more than once; the last one counts"));
        }
    }
    Ok(change)
}

impl PolicyFileChange {
    /// Adds the nodes that a rule selects, with only the labels that rules use.
    pub(super) fn add_selected_nodes(&mut self, nodes: &Value) {
        let policies = self.request.policies.values().flatten();
        let rules = policies.flat_map(|policy| policy.egress.iter().chain(&policy.ingress).flatten());
        let selectors: Vec<&LabelSelector> = rules
            .flat_map(|rule| &rule.parties)
            .filter_map(|party| if let PolicyPeer::Nodes(selector) = party { Some(selector) } else { None })
            .collect();
        for object in items(nodes).iter().filter_map(|node| NodeObject::deserialize(node).ok()) {
            let (name, mut node) = object.reduce();
            if selectors.iter().any(|selector| selector.matches(&node.labels)) {
                node.labels.retain(|key, _| selectors.iter().flat_map(|it| &it.0).any(|it| it.key == *key));
                self.request.nodes.insert(name, node);
            }
        }
    }

    /// The request as the nodes read it.
    pub(super) fn encode(&self) -> Result<Arc<[u8]>, ApiError> {
        let bytes = serde_json::to_vec(&self.request).map_err(|error| not_understood(&error))?;
        if bytes.len() + ENVELOPE_BYTES > MAX_REQUEST_BYTES {
            let why = format!("it takes {} KiB, and a node accepts 1 MiB", bytes.len() / 1024);
            let next = "leave out the policies that stay as they are, or try one namespace at a time";
            return Err(ApiError::new(Code::Invalid, "the change is too large to try", why, next));
        }
        Ok(bytes.into())
    }
}

fn read_file(path: &Path, source: &str) -> Result<Arc<[u8]>, ApiError> {
    let mut bytes = Vec::new();
    let mut read = |from: &mut dyn Read| from.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes);
    let read =
        if path == Path::new("-") { read(&mut io::stdin()) } else { File::open(path).and_then(|mut it| read(&mut it)) };
    let next =
        "name one file with the policies; for several, use `kubectl kustomize DIRECTORY` or join them with `---`";
    let failed = |code, why: String| ApiError::new(code, format!("{source} cannot be read"), why, next);
    if read.map_err(|error| failed(Code::Io, error.to_string()))? as u64 > MAX_FILE_BYTES {
        return Err(failed(Code::Invalid, format!("it is larger than {} MiB", MAX_FILE_BYTES >> 20)));
    }
    if bytes.trim_ascii().is_empty() {
        return Err(empty(source));
    }
    Ok(bytes.into())
}

/// The objects that kubectl has printed, one after the other or as a List.
fn objects(printed: &[u8], source: &str) -> Result<Vec<Value>, ApiError> {
    let mut objects = Vec::new();
    for value in serde_json::Deserializer::from_slice(printed).into_iter::<Value>() {
        let value = value.map_err(|error| not_understood(&error))?;
        if value["kind"] == "List" { objects.extend_from_slice(items(&value)) } else { objects.push(value) }
    }
    if objects.is_empty() { Err(empty(source)) } else { Ok(objects) }
}

fn check_kinds(objects: &[Value], source: &str) -> Result<(), ApiError> {
    let is_policy = |object: &Value| {
        let group = text(&object["apiVersion"]).split('/').next().unwrap_or_default();
        KINDS.contains(&(group, text(&object["kind"])))
    };
    let describe = |it: &Value| format!("{} {} ({})", text(&it["kind"]), name(it), text(&it["apiVersion"]));
    let others: Vec<_> = objects.iter().filter(|object| !is_policy(object)).map(describe).collect();
    if others.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(
        Code::Invalid,
        format!("{source} holds objects that cannot be tried"),
        format!("only Kubernetes' NetworkPolicy and ClusterNetworkPolicy can, and it has {}", some_of(&others)),
        "put the policies into a file of their own",
    ))
}

/// Explains kubectl's error about the file.
fn refusal(source: &str, stderr: &str) -> ApiError {
    let has = |args: &[&str]| args.iter().any(|word| stderr.contains(word));
    let (code, next) = if has(&["no objects passed"]) {
        return empty(source);
    } else if has(&["no matches for kind \"ClusterNetworkPolicy\""]) {
        (Code::NotFound, "check the apiVersion, or install the CRD of ClusterNetworkPolicy (policy.networking.k8s.io)")
    } else if has(&["no matches for kind"]) {
        (Code::Invalid, "check kind and apiVersion; only NetworkPolicy and ClusterNetworkPolicy can be tried")
    } else if has(&["(Forbidden)", "Unauthorized"]) {
        (Code::Permission, "use an administrator's kubeconfig, with --kubeconfig FILE or --context NAME")
    } else if has(&["(NotFound)"]) {
        (Code::NotFound, "check the name and the namespace; --namespace sets it for policies that have none")
    } else if has(&[
        "connection to the server",
        "Unable to connect",
        "dial tcp",
        "no answer within",
        "in configuration",
    ]) {
        (Code::Io, "check that `kubectl get nodes` works; --kubeconfig and --context choose the cluster")
    } else {
        (Code::Invalid, "correct the file; `kubectl apply` would refuse it too")
    };
    // kubectl's log lines begin like `E0131 `.
    let is_log = |line: &str| line.get(1..5).is_some_and(|date| date.bytes().all(|byte| byte.is_ascii_digit()));
    let lines = stderr.lines().filter(|line| !is_log(line) && !line.starts_with("Warning:")).take(MAX_QUOTED_LINES);
    let why = lines.map(|line| line.trim().trim_start_matches("* ")).collect::<Vec<_>>().join("; ");
    let why = why.replace(":; ", ": ").replace("STDIN", source);
    ApiError::new(code, format!("the policies in {source} cannot be tried"), why, next)
}

fn empty(source: &str) -> ApiError {
    let next =
        "give it a NetworkPolicy or a ClusterNetworkPolicy; to try a removal, name the policy's file with --delete";
    ApiError::new(Code::Invalid, "there is nothing to try", format!("{source} holds no object"), next)
}

fn not_understood(error: &serde_json::Error) -> ApiError {
    let next = "check which program `kubectl` is on the PATH";
    ApiError::new(Code::Io, "the policies that kubectl printed cannot be read", error.to_string(), next)
}
