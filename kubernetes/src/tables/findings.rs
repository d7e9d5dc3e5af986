//! What there is to say about the cluster's objects: for `status` in a few lines, and for events object by object.

use k8s_openapi::api::core::v1::ObjectReference;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;

use super::flaw::Flaw;
use super::reduce::Record;

/// How many flaws `status` shows one by one.
const SHOWN_FLAWS: usize = 10;
/// How many NetworkPolicies `status` names.
const SHOWN_POLICIES: usize = 3;
/// How many findings of each sort are kept for events. The rest are only counted.
const KEPT: usize = 250;
/// What to do about a NetworkPolicy.
const POLICY_ADVICE: &str =
    "write the restrictions as rules of the overlay (`overlayctl policy`), which can name namespaces and pods";

/// The objects that are not in force as they were written.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    flaws: Vec<(Object, Problem)>,
    flaw_count: usize,
    policies: Vec<Object>,
    policy_count: usize,
}

/// An object's API version and kind.
type Kind = (&'static str, &'static str);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Object {
    kind: Kind,
    key: String,
    uid: Option<String>,
}

impl Object {
    fn new<T>(kind: Kind, key: &str, record: &Record<T>) -> Self {
        Self { kind, key: key.to_owned(), uid: record.uid.clone() }
    }

    fn reference(&self) -> ObjectReference {
        let (namespace, name) =
            self.key.split_once('/').map_or((None, &*self.key), |(first, name)| (Some(first), name));
        ObjectReference {
            api_version: Some(self.kind.0.to_owned()),
            kind: Some(self.kind.1.to_owned()),
            namespace: namespace.map(str::to_owned),
            name: Some(name.to_owned()),
            uid: self.uid.clone(),
            ..ObjectReference::default()
        }
    }
}

impl Findings {
    /// Adds an object's own flaws, and those that it has only beside other objects.
    pub(super) fn add_flaws<T>(&mut self, kind: Kind, key: &str, record: &Record<T>, others: Vec<Flaw>) {
        for flaw in record.flaws.iter().cloned().chain(others) {
            self.flaw_count += 1;
            if self.flaws.len() < KEPT {
                self.flaws.push((Object::new(kind, key, record), flaw.problem(kind.1, key)));
            }
        }
    }

    pub(super) fn add_policy(&mut self, key: &str, record: &Record<()>) {
        self.policy_count += 1;
        if self.policies.len() < KEPT {
            self.policies.push(Object::new(("networking.k8s.io/v1", "NetworkPolicy"), key, record));
        }
    }

    /// The problems for `status`.
    pub(crate) fn summary(&self) -> Vec<Problem> {
        let mut problems: Vec<_> = self.flaws.iter().take(SHOWN_FLAWS).map(|(_, problem)| problem.clone()).collect();
        if self.flaw_count > SHOWN_FLAWS {
            problems.push(Problem {
                code: ProblemCode::KubernetesObject.into(),
                what: "more objects have flaws than are shown".to_owned(),
                why: format!("there are {} flaws in all", self.flaw_count),
                next: "see `kubectl get events -A --field-selector reason=OverlayKubernetesObject`".to_owned(),
            });
        }
        if self.policy_count > 0 {
            let names: Vec<_> = self.policies.iter().take(SHOWN_POLICIES).map(|policy| policy.key.as_str()).collect();
            let more = match self.policy_count - names.len() {
                0 => String::new(),
                count => format!(" and {count} more"),
            };
            let why = format!("this release has no support for them, and the cluster has {}{more}", names.join(", "));
            problems.push(policy_problem("NetworkPolicy objects are not enforced".to_owned(), why));
        }
        problems
    }

    /// The problems for events, each with its object.
    pub(crate) fn by_object(&self) -> impl Iterator<Item = (ObjectReference, Problem)> {
        let policies = self.policies.iter().map(|policy| {
            let why = "the overlay has no support for NetworkPolicy in this release, so the traffic it forbids flows";
            (
                policy.reference(),
                policy_problem(format!("NetworkPolicy {} is not enforced", policy.key), why.to_owned()),
            )
        });
        policies.chain(self.flaws.iter().map(|(object, problem)| (object.reference(), problem.clone())))
    }
}

fn policy_problem(what: String, why: String) -> Problem {
    Problem { code: ProblemCode::KubernetesPolicy.into(), what, why, next: POLICY_ADVICE.to_owned() }
}
