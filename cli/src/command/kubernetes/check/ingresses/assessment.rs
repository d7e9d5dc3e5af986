//! The verdict on one Ingress: that of the translation, and what its old controller did beyond it.

use overlay_routes::kubernetes::ObjectKey;
use overlay_routes::kubernetes::ingress::IngressFidelity;
use serde::Serialize;
use serde_json::Value;

use super::counterpart::{BehaviourDifference, IngressScope, entries};
use super::dry_run::IngressDryRun;
use super::origins::IngressPlacement;
use super::patterns::NamePatterns;
use crate::command::kubernetes::check::api::Ingress;

/// The annotations that name a Secret or a ConfigMap.
const REFERENCE_ANNOTATIONS: NamePatterns = NamePatterns("*-secret *set-headers *custom-headers");

#[derive(Debug, Serialize)]
pub(crate) struct IngressAssessment {
    /// `NAMESPACE/NAME`.
    pub(crate) name: String,
    /// The class that it names now.
    class: Option<String>,
    /// The class of ours in which it was judged.
    pub(crate) target: String,
    pub(crate) verdict: IngressFidelity,
    /// Every refusal, then every difference, and what was not compared.
    pub(crate) reasons: Vec<String>,
    /// The reasons that it shares with its whole class.
    #[serde(skip)]
    pub(crate) class_reasons: Vec<String>,
    /// Remarks that change nothing, such as an annotation that only tunes nginx.
    pub(crate) notes: Vec<String>,
    /// The objects that could not be read, and were assumed to be usable.
    pub(crate) unverified: Vec<String>,
}

impl IngressAssessment {
    /// `class_values` is the entry of `gateway.classes` that the dry run used.
    pub(super) fn new(
        placement: &IngressPlacement<'_>,
        dry_run: &IngressDryRun,
        class_values: &Value,
        differences: &[BehaviourDifference],
    ) -> Self {
        let ingress = placement.ingress;
        let key = ingress.key();
        let translated = dry_run.verdicts.get(&key).cloned().unwrap_or_default();
        let named = named_objects(ingress, class_values);
        let unread = dry_run.unread.keys().filter(|object| named.contains(&object.key));

        let mut assessment = Self {
            name: key.to_string(),
            class: ingress.class().map(str::to_owned),
            target: placement.target.clone(),
            verdict: translated.fidelity(),
            reasons: translated.refusals.iter().map(ToString::to_string).collect(),
            class_reasons: Vec::new(),
            notes: translated.notes().map(ToString::to_string).collect(),
            unverified: unread.map(ToString::to_string).collect(),
        };
        for why in translated.differences().map(ToString::to_string).chain(placement.difference.clone()) {
            assessment.differs(why);
        }
        if let Some(error) = &dry_run.settings_error {
            assessment.differs(format!("the controller does not start with the values of its class: {error}"));
        }

        for doubt in translated.uncompared() {
            assessment.add(IngressFidelity::NotCompared, doubt.to_string());
        }

        for BehaviourDifference { scope, why, verdict } in differences.iter().filter(|it| it.scope.covers(ingress)) {
            assessment.add(*verdict, why.clone());
            if *scope == IngressScope::All {
                assessment.class_reasons.push(why.clone());
            }
        }
        assessment
    }

    /// Adds the faults that a served Ingress gets from the printed values, or from the Ingresses that join its class.
    pub(super) fn add_predicted_faults(&mut self, ingress: &Ingress, afterwards: &IngressDryRun) {
        let Some(later) = afterwards.verdicts.get(&ingress.key()) else { return };

        let refusals = later.refusals.iter().map(|why| ("is refused", why.to_string()));
        let differences = later.differences().map(|why| ("differs", why.to_string()));
        for (outcome, why) in refusals.chain(differences) {
            if !self.reasons.contains(&why) {
                self.differs(format!("it {outcome} once the values are installed and all Ingresses have moved: {why}"));
            }
        }
    }

    pub(super) fn differs(&mut self, why: String) {
        self.add(IngressFidelity::Different, why);
    }

    fn add(&mut self, verdict: IngressFidelity, why: String) {
        // What was not compared is of no interest while nothing is served.
        if verdict == IngressFidelity::NotCompared && self.verdict == IngressFidelity::Refused {
            return;
        }

        self.verdict = self.verdict.max(verdict);
        if !self.reasons.contains(&why) {
            self.reasons.push(why);
        }
    }

    /// Whether it is known to be served as before.
    pub(crate) fn is_surely_same(&self) -> bool {
        self.verdict == IngressFidelity::Same && self.unverified.is_empty()
    }
}

/// The Secrets and ConfigMaps that an Ingress names, or gets from its class.
fn named_objects(ingress: &Ingress, class_values: &Value) -> Vec<ObjectKey> {
    let certificates: Vec<_> = ingress.spec.tls.iter().map(|tls| tls.secret_name.as_str()).collect();
    let needs_default = certificates.is_empty() || certificates.contains(&"");
    let default = class_values["defaultCertificate"].as_str().filter(|_| needs_default);

    let own = ingress.metadata.annotations.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let annotations = own.chain(entries(&class_values["annotations"]));
    let annotated = annotations.filter(|(name, _)| REFERENCE_ANNOTATIONS.contains(name)).map(|(_, value)| value.trim());

    let key = |reference: &str| match reference.split_once('/') {
        Some((namespace, name)) => ObjectKey::new(namespace, name),
        None => ObjectKey::new(&ingress.metadata.namespace, reference),
    };
    certificates.into_iter().chain(default).chain(annotated).map(key).collect()
}
