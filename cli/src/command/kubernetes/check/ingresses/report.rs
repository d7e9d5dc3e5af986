//! The result of checking a move of Ingresses.

use overlay_routes::kubernetes::ingress::IngressFidelity;
use serde::Serialize;
use serde_json::{Value, json};

use super::assessment::IngressAssessment;
use super::counterpart::{BehaviourDifference, IngressScope};
use super::origins::MigrationOrigin;
use crate::command::kubernetes::check::model::{CheckFinding, CheckSeverity};
use crate::command::kubernetes::objects::some_of;

pub(super) const CHECK: &str = "ingresses";
const GUIDE: &str = "see docs/guide/kubernetes-move.md";

/// The network does not need Ingresses, so none of the findings is worse than a warning.
#[derive(Debug)]
pub(in crate::command::kubernetes::check) struct MigrationReport {
    /// The findings about classes and the cluster, without those about single Ingresses.
    pub(crate) findings: Vec<CheckFinding>,
    /// The chart's values that match the old controllers.
    pub(crate) values: Value,
    pub(crate) classes: Vec<ClassMapping>,
    pub(crate) ingresses: Vec<IngressAssessment>,
    /// The cause, if something that the values depend on could not be read.
    pub(crate) incomplete: Option<String>,
    /// Whether traffic that belongs to no Ingress would change.
    other_traffic_differs: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct ClassMapping {
    from: String,
    to: String,
    /// The workload of ingress-nginx that serves it.
    controller: Option<String>,
}

impl MigrationReport {
    pub(super) fn new() -> Self {
        Self {
            findings: Vec::new(),
            values: json!({ "gateway": { "enabled": true } }),
            classes: Vec::new(),
            ingresses: Vec::new(),
            incomplete: None,
            other_traffic_differs: false,
        }
    }

    /// Whether the cluster has neither Ingresses nor ingress-nginx.
    pub(crate) fn is_empty(&self) -> bool {
        self.classes.is_empty() && self.ingresses.is_empty()
    }

    /// Whether all is known to be served as before.
    pub(crate) fn is_all_same(&self) -> bool {
        self.incomplete.is_none()
            && !self.other_traffic_differs
            && self.ingresses.iter().all(IngressAssessment::is_surely_same)
    }

    /// The verdicts as findings, for programs that read only those.
    pub(crate) fn verdict_findings(&self) -> Vec<CheckFinding> {
        let mut findings = Vec::new();
        let mut same = Vec::new();
        for IngressAssessment { name, verdict, reasons, .. } in &self.ingresses {
            let warning = |how: &str| {
                CheckSeverity::Warning.because(CHECK, format!("{name} would be {how} {}", reasons.join("; ")), GUIDE)
            };
            match verdict {
                IngressFidelity::Same => same.push(name),
                IngressFidelity::NotCompared => findings.push(warning("served, but was not compared:")),
                IngressFidelity::Different => findings.push(warning("served, but")),
                IngressFidelity::Refused => findings.push(warning("refused:")),
            }
        }

        if !same.is_empty() {
            let why = format!("the gateway would serve {} as they are: {}", same.len(), some_of(&same));
            findings.insert(0, CheckFinding::ok(CHECK, why));
        }
        findings
    }

    pub(super) fn warn(&mut self, why: String, next: &str) {
        self.findings.push(CheckSeverity::Warning.because(CHECK, why, next));
    }

    pub(super) fn add_origin(&mut self, origin: &MigrationOrigin<'_>) {
        let MigrationOrigin { target, counterpart, .. } = origin;
        self.findings.push(CheckFinding::ok(CHECK, format!("{} maps to the class {target}", origin.description())));
        for class in &origin.classes {
            let controller = origin.controller.as_ref().map(|controller| controller.name());
            self.classes.push(ClassMapping { from: class.clone(), to: target.clone(), controller });
        }

        self.values["gateway"]["classes"][target] = counterpart.values.clone();
        if self.incomplete.is_none() {
            self.incomplete.clone_from(&counterpart.incomplete);
        }

        for BehaviourDifference { scope, why, verdict } in &counterpart.differences {
            match scope {
                IngressScope::All if *verdict == IngressFidelity::NotCompared => {
                    self.warn(format!("all Ingresses of {target} may differ: {why}"), GUIDE);
                }
                IngressScope::All => self.warn(format!("all Ingresses of {target} differ: {why}"), GUIDE),
                IngressScope::OtherTraffic => {
                    self.other_traffic_differs = true;
                    self.warn(format!("the class {target} differs: {why}"), GUIDE);
                }
                IngressScope::Annotated(_) | IngressScope::NullOrigin | IngressScope::CatchAll => {}
            }
        }
        for advice in &counterpart.advice {
            self.warn(format!("for the class {target}, {}", advice.why), advice.next);
        }
    }
}
