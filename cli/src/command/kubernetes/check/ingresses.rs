//! Says which of a cluster's Ingresses the overlay's gateway would serve, whatever their class is now. It reads no Secret.

use overlay_routes::claims::{Claims, SHARE_ANNOTATION};
use overlay_routes::ingress::{Ingress, class_of, foreign_protections, mixed_classes, refuse_guarded};
use serde_json::Value;

use super::facts::{Facts, Finding, Status};
use crate::command::kubernetes::objects::{full_name, items, some_of, text};

const CHECK: &str = "ingresses";
const GUIDE: &str = "see docs/guide/kubernetes-from-ingress-nginx.md";

/// The network does not need them, so none of the findings is worse than a warning.
pub(super) fn check(facts: &Facts) -> Vec<Finding> {
    let mut all: Vec<_> = match &facts.ingresses {
        Ok(found) => items(found).iter().collect(),
        Err(why) => return vec![Finding::unreadable(CHECK, why)],
    };
    all.sort_by_key(|object| text(&object["metadata"]["creationTimestamp"]));
    let (mut claims, mut findings, mut whole) = (Claims::default(), Vec::new(), Vec::new());
    let read = |object: &Value| (full_name(object), Ingress::read(&object["metadata"]["annotations"], &object["spec"]));
    let mut named: Vec<_> = all.iter().map(|object| read(object)).collect();
    for (object, (_, ingress)) in all.iter().zip(&mut named) {
        let (annotations, namespace) = (&object["metadata"]["annotations"], text(&object["metadata"]["namespace"]));
        ingress.claim(&mut claims, (namespace, text(&annotations[SHARE_ANNOTATION])));
    }
    refuse_guarded(named.iter_mut().map(|(name, ingress)| (name.clone(), ingress)));
    let classes =
        all.iter().map(|object| class_of(&object["metadata"]["annotations"], &object["spec"]).unwrap_or("(default)"));
    if let Some(why) = mixed_classes(&classes.collect()) {
        let next =
            "leave private Ingresses with their controller, or give them allowlist-source-range before you move them";
        findings.push(Status::Warning.because(CHECK, format!("after a move, {why}"), next));
    }
    for (object, (name, ingress)) in all.iter().zip(named) {
        let mut notes = Vec::from_iter(
            (!ingress.ignored.is_empty()).then(|| format!("these have no effect: {}", ingress.ignored.join(", "))),
        );
        notes.extend(foreign_protections(&object["metadata"]["annotations"]));
        let users = ingress.settings.as_ref().ok().and_then(|settings| settings.users.as_ref());
        notes.extend(
            users.map(|secret| format!("the Secret {secret} must be in its namespace, and have only bcrypt hashes")),
        );
        match ingress.settings.err() {
            Some(why) => {
                findings.push(Status::Warning.because(CHECK, format!("{name} would be refused: {why}"), GUIDE))
            }
            None if notes.is_empty() => whole.push(name),
            None => findings.push(Status::Warning.because(
                CHECK,
                format!("{name} would be served, but {}", notes.join("; ")),
                GUIDE,
            )),
        }
    }
    let names: Vec<&str> = whole.iter().map(String::as_str).collect();
    let served = (!names.is_empty())
        .then(|| format!("the gateway would serve {} as they are: {}", names.len(), some_of(&names)));
    served.map(|why| Finding::ok(CHECK, why)).into_iter().chain(findings).collect()
}
