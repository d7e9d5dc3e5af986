//! Translates all objects into plans and verdicts. It does no input or output, and a fault in one object affects only that object.

mod backends;
mod gateways;
mod ingresses;
mod listeners;
mod mesh;
mod owners;
mod pass;
mod policy;
mod references;
mod rules;

pub(super) use self::owners::HostnameOwners;
pub(super) use self::pass::TranslationCache;
use self::pass::TranslationPass;
use super::objects::Objects;
use super::outcome::{ConditionFault, ObjectVerdict, TranslationOutcome};
use super::resources::CONTROLLER;
use super::resources::condition::ConditionReason;
use super::settings::GatewaySettings;

pub(super) fn translate(
    objects: &Objects,
    settings: &GatewaySettings,
    cache: &mut TranslationCache,
) -> TranslationOutcome {
    let mut pass = TranslationPass::new(objects, settings, cache);
    judge_classes(&mut pass);
    gateways::translate(&mut pass);
    mesh::translate(&mut pass);
    // Policies do not apply to Ingresses, so they are judged while the outcome has only the proxies of Gateways.
    judge_policies(&mut pass);
    ingresses::translate(&mut pass);
    pass.outcome
}

fn judge_classes(pass: &mut TranslationPass<'_>) {
    for class in pass.objects.gateway_classes.iter().filter(|class| class.spec.controller_name == CONTROLLER) {
        let why = "a class takes no parameters; use the chart's values, or the parameters of each Gateway";
        let refusal =
            class.spec.parameters_ref.is_some().then(|| ConditionFault::new(ConditionReason::InvalidParameters, why));
        pass.outcome.verdicts.insert(class.meta.id(), ObjectVerdict::Class(refusal));
    }
}

fn judge_policies(pass: &mut TranslationPass<'_>) {
    for policy in pass.objects.backend_tls_policies.iter() {
        let ancestors = pass.backends.judge(policy, &pass.outcome.proxies);
        pass.outcome.verdicts.insert(policy.meta.id(), ObjectVerdict::Policy(ancestors));
    }

    pass.policies.judge(pass.objects, &mut pass.outcome);
}
