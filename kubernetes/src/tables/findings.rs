//! Findings about the cluster's objects: for `status` in a few lines, and for events object by object.
//!
//! A finding is a diagnostic together with its object. Users see it as a [`Problem`].

use k8s_openapi::api::core::v1::ObjectReference;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;

use super::diagnostic::ObjectDiagnostic;
use super::reduce::ObjectRecord;

/// How many diagnostics `status` shows one by one.
const SHOWN_DIAGNOSTICS: usize = 10;
/// How many findings are kept for events. The rest are only counted.
const MAX_KEPT_FINDINGS: usize = 250;

/// The objects that are not active as they were written.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ObjectFindings {
    diagnostics: Vec<(FindingSubject, Problem)>,
    diagnostic_count: usize,
}

/// An object's API version and kind.
pub(crate) type VersionKind = (&'static str, &'static str);

#[derive(Debug, Clone, PartialEq, Eq)]
struct FindingSubject {
    kind: VersionKind,
    key: String,
    uid: Option<String>,
}

impl FindingSubject {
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

impl ObjectFindings {
    /// Adds an object's own diagnostics, and its conflicts with other objects.
    pub(super) fn add_diagnostics<T>(
        &mut self,
        kind: VersionKind,
        key: &str,
        record: &ObjectRecord<T>,
        conflicts: Vec<ObjectDiagnostic>,
    ) {
        record
            .diagnostics
            .iter()
            .chain(&conflicts)
            .for_each(|diagnostic| self.add(kind, key, record.uid.as_deref(), diagnostic));
    }

    /// Adds one diagnostic for an object.
    pub(crate) fn add(&mut self, kind: VersionKind, key: &str, uid: Option<&str>, diagnostic: &ObjectDiagnostic) {
        self.diagnostic_count += 1;
        if self.diagnostics.len() < MAX_KEPT_FINDINGS {
            let object = FindingSubject { kind, key: key.to_owned(), uid: uid.map(str::to_owned) };
            self.diagnostics.push((object, diagnostic.problem(kind.1, key)));
        }
    }

    /// The problems for `status`.
    pub(crate) fn summary(&self) -> Vec<Problem> {
        let mut problems: Vec<_> =
            self.diagnostics.iter().take(SHOWN_DIAGNOSTICS).map(|(_, problem)| problem.clone()).collect();
        if self.diagnostic_count > SHOWN_DIAGNOSTICS {
            problems.push(Problem {
                code: ProblemCode::KubernetesObject.into(),
                what: "more objects have errors than are shown".to_owned(),
                why: format!("there are {} errors in total", self.diagnostic_count),
                next: "see `kubectl get events -A --field-selector reason=OverlayKubernetesObject`, and the reason \
                       OverlayKubernetesPolicy for policies"
                    .to_owned(),
            });
        }
        problems
    }

    /// The problems for events, each with its object.
    pub(crate) fn by_object(&self) -> impl Iterator<Item = (ObjectReference, Problem)> {
        self.diagnostics.iter().map(|(object, problem)| (object.reference(), problem.clone()))
    }
}
