//! The Secrets and ConfigMaps that other objects name. Only those that a check has asked for are read.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use overlay_routes::kubernetes::ObjectKey;
use serde_json::{Value, json};

use crate::command::kubernetes::kubectl::Kubectl;
use crate::command::kubernetes::objects::{full_name, items};

/// Objects per run of kubectl. Each has at most 1 MiB, so a batch fits into the output that is read.
const BATCH_SIZE: usize = 32;
const PARALLEL_BATCHES: usize = 4;
const BATCH_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NamedKind {
    ConfigMap,
    Secret,
}

impl NamedKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::ConfigMap => "ConfigMap",
            Self::Secret => "Secret",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NamedReference {
    pub(super) kind: NamedKind,
    pub(super) key: ObjectKey,
}

impl fmt::Display for NamedReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} {}", self.kind.name(), self.key)
    }
}

/// The `data` of an object, `null` if it is missing or empty, or why it could not be read.
type NamedData = Result<Value, String>;

#[derive(Clone, Default)]
pub(super) struct NamedObjects {
    read: BTreeMap<NamedReference, NamedData>,
    requested: RefCell<BTreeSet<NamedReference>>,
}

impl NamedObjects {
    /// The `data` of an object. The first request fails, and marks the object for [`Self::read_requested`].
    pub(super) fn data(&self, kind: NamedKind, key: &ObjectKey) -> Result<&Value, &str> {
        if !is_name(&key.namespace) || !is_name(&key.name) {
            return Ok(&Value::Null);
        }

        let reference = NamedReference { kind, key: key.clone() };
        if let Some(data) = self.read.get(&reference) {
            return data.as_ref().map_err(String::as_str);
        }
        self.requested.borrow_mut().insert(reference);
        Err("it was not read")
    }

    /// Reads the marked objects, and returns whether there were any. `read` answers in the order of its argument.
    pub(super) fn read_requested(&mut self, read: impl Fn(&[NamedReference]) -> Vec<NamedData>) -> bool {
        let requested = Vec::from_iter(self.requested.take());
        self.read.extend(requested.iter().cloned().zip(read(&requested)));
        !requested.is_empty()
    }
}

/// Shows no data, which may be secret.
impl fmt::Debug for NamedObjects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.read.keys()).finish()
    }
}

/// Reads objects by name, which needs no right to list them.
pub(super) fn fetch(kubectl: &Kubectl, references: &[NamedReference]) -> Vec<NamedData> {
    let mut all = Vec::new();
    for round in references.chunks(BATCH_SIZE * PARALLEL_BATCHES) {
        std::thread::scope(|scope| {
            let threads: Vec<_> =
                round.chunks(BATCH_SIZE).map(|batch| scope.spawn(|| fetch_batch(kubectl, batch))).collect();
            for thread in threads {
                all.extend(thread.join().expect("reading a batch does not panic"));
            }
        });
    }
    all
}

fn fetch_batch(kubectl: &Kubectl, batch: &[NamedReference]) -> Vec<NamedData> {
    let stub = |NamedReference { kind, key }: &NamedReference| {
        let metadata = json!({ "namespace": key.namespace, "name": key.name });
        json!({ "apiVersion": "v1", "kind": kind.name(), "metadata": metadata })
    };
    // kubectl goes on after a failure only within a list.
    let stubs = json!({ "apiVersion": "v1", "kind": "List", "items": Vec::from_iter(batch.iter().map(stub)) });

    let args = ["get", "--filename=-", "--ignore-not-found", "--output=json"];
    let (printed, mut failure) = kubectl
        .output_within(&args, &Arc::from(stubs.to_string().into_bytes()), BATCH_TIMEOUT)
        .unwrap_or_else(|error| (Vec::new(), Some(error.why)));

    let found: Value = serde_json::from_slice(&printed).unwrap_or_default();
    if found.is_null() && !printed.trim_ascii().is_empty() {
        failure.get_or_insert_with(|| "kubectl printed no JSON".to_owned());
    }

    // kubectl prints what it could read even if it fails. An absent object may then be missing or forbidden.
    let data = |NamedReference { kind, key }: &NamedReference| {
        let mut objects = items(&found).iter().chain([&found]);
        let object = objects.find(|object| object["kind"] == kind.name() && full_name(object) == key.to_string());
        match (object, &failure) {
            (Some(object), _) => Ok(object["data"].clone()),
            (None, Some(message)) => Err(line_about(message, key).to_owned()),
            (None, None) => Ok(Value::Null),
        }
    };
    batch.iter().map(data).collect()
}

/// The line of kubectl's errors that names an object, or else the last one.
fn line_about<'a>(message: &'a str, key: &ObjectKey) -> &'a str {
    let quoted = format!("\"{}\"", key.name);
    message.lines().find(|line| line.contains(&quoted)).or(message.lines().last()).unwrap_or_default()
}

/// Whether an object can have this name (RFC 1123).
fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.len() <= 253
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}
