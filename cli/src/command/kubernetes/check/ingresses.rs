//! Works out the chart's values that match a cluster's old controllers, and how each Ingress is served with them.
//!
//! An Ingress that has a class of ours already is judged by the installed values, as its traffic is.

mod arguments;
mod assessment;
mod config_keys;
mod config_map;
mod controller;
mod counterpart;
mod dry_run;
mod exposure;
mod installed;
mod origins;
mod patterns;
mod release;
mod report;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use overlay_routes::kubernetes::ingress::IngressFidelity;
use serde_json::{Value, json};

pub(super) use self::assessment::IngressAssessment;
use self::counterpart::{IngressScope, LIMIT_STATUS, NGINX_PREFIX};
use self::dry_run::IngressDryRun;
use self::installed::{InstalledGateway, merge};
use self::origins::{IngressPlacement, MigrationOrigin};
use self::report::CHECK;
pub(super) use self::report::MigrationReport;
use super::api::Ingress;
use super::model::{CheckFinding, ClusterObjects, known};
use crate::command::kubernetes::objects::{list, some_of, text};

pub(super) fn check(cluster: &ClusterObjects) -> MigrationReport {
    let installed = InstalledGateway::read(cluster);
    let origins = origins::find(cluster, &installed);
    let mut report = MigrationReport::new();
    for origin in &origins {
        report.add_origin(origin);
    }

    let ingresses = known(&cluster.ingresses).iter();
    let placements: Vec<_> = ingresses.map(|ingress| origins::place(ingress, &origins, &installed)).collect();
    let mut classes = BTreeMap::new();
    for placement in &placements {
        let name = placement.target.as_str();
        let origin = origins.iter().find(|origin| origin.target == name);
        let class = TargetClass { cluster, installed: &installed, name, origin, members: Vec::new() };
        classes.entry(name).or_insert(class).members.push(placement);
    }

    let mut settings = installed.settings.clone();
    merge(&mut settings, &report.values["gateway"]);
    allow_external_names(&classes, &mut settings, &mut report);
    for class in classes.values() {
        class.assess(&settings, &mut report);
    }

    note_unreadable_lists(cluster, &mut report);
    report
}

/// A class of ours, with the Ingresses that it has after the move.
struct TargetClass<'a> {
    cluster: &'a ClusterObjects,
    installed: &'a InstalledGateway<'a>,
    name: &'a str,
    origin: Option<&'a MigrationOrigin<'a>>,
    members: Vec<&'a IngressPlacement<'a>>,
}

impl TargetClass<'_> {
    fn translate(&self, settings: &Value, members: &[&IngressPlacement<'_>]) -> IngressDryRun {
        dry_run::translate(self.cluster, self.installed, settings, self.name, members)
    }

    /// `settings` is the chart's value `gateway` once the printed values are installed.
    fn assess(&self, settings: &Value, report: &mut MigrationReport) {
        let is_served = |member: &&IngressPlacement<'_>| member.has_moved && self.installed.exists();
        let served: Vec<_> = self.members.iter().copied().filter(is_served).collect();
        let today = self.translate(&self.installed.settings, &served);
        let afterwards = self.translate(settings, &self.members);

        let differences = self.origin.map_or(&[][..], |origin| &origin.counterpart.differences);
        let gaps = self.installed.gaps(self.name, &report.values["gateway"]["classes"][self.name]);
        for member in &self.members {
            let (dry_run, settings) =
                if is_served(member) { (&today, &self.installed.settings) } else { (&afterwards, settings) };
            let mut assessment = IngressAssessment::new(member, dry_run, &settings["classes"][self.name], differences);
            if is_served(member) {
                assessment.add_predicted_faults(member.ingress, &afterwards);
                note_gaps(&gaps, member.ingress, &mut assessment);
            }
            if self.installed.removed_classes.contains(self.name) {
                assessment.verdict = IngressFidelity::Refused;
                assessment.reasons.insert(0, "its class is missing from the chart's value gateway.classes".to_owned());
            }
            if self.cluster.services.is_err() {
                assessment.unverified.push("its Services".to_owned());
            }
            report.ingresses.push(assessment);
        }

        if self.installed.exists() && !gaps.is_empty() {
            let why = format!("these printed values of the class {} are not installed: {}", self.name, gaps.join(", "));
            let next = "install them before you move an Ingress; they also apply to those that the class has already";
            report.warn(why, next);
        }

        let unread: BTreeMap<_, _> = today.unread.iter().chain(&afterwards.unread).collect();
        if let Some(cause) = unread.values().next() {
            let names = some_of(&Vec::from_iter(unread.keys()));
            let why = format!("these could not be read, and are assumed to be usable: {names} ({cause})");
            report.findings.push(CheckFinding::unreadable(CHECK, &why));
        }
    }

    fn follows_external_names(&self) -> bool {
        let controller = self.origin.and_then(|origin| origin.controller.as_ref());
        !controller.is_some_and(|controller| controller.is_on("disable-svc-external-name"))
    }
}

/// Names the printed values that a served Ingress lacks, unless it has its own or no use for them.
fn note_gaps(gaps: &[String], ingress: &Ingress, assessment: &mut IngressAssessment) {
    let matters = |gap: &&str| match gap.strip_prefix("annotations.") {
        Some(LIMIT_STATUS) => IngressScope::rate_limited().covers(ingress),
        Some(name) => ingress.annotation(&format!("{NGINX_PREFIX}{name}")).is_none(),
        None => true,
    };
    let lacking: Vec<_> = gaps.iter().map(String::as_str).filter(matters).collect();

    if !lacking.is_empty() {
        assessment.differs(format!("its class is installed without the printed {}", lacking.join(", ")));
    }
}

/// Allows the names that backends of the type ExternalName lead to. helm replaces lists, so the installed names are repeated.
fn allow_external_names(classes: &BTreeMap<&str, TargetClass<'_>>, settings: &mut Value, report: &mut MigrationReport) {
    let mut allowed: BTreeSet<_> = list(&settings["externalNames"]).iter().map(|name| text(name).to_owned()).collect();
    let mut added = Vec::new();

    // A refusal over one name may hide the next.
    loop {
        let following = classes.values().filter(|class| class.follows_external_names());
        let forbidden = following.flat_map(|class| class.translate(settings, &class.members).forbidden_names);
        let new: Vec<_> = forbidden.filter(|name| allowed.insert(name.clone())).collect();
        if new.is_empty() {
            break;
        }
        added.extend(new);
        settings["externalNames"] = json!(allowed);
    }

    if !allowed.is_empty() {
        report.values["gateway"]["externalNames"] = json!(allowed);
    }
    if !added.is_empty() {
        let why =
            format!("the values let every namespace publish these names, and those below them: {}", some_of(&added));
        report.warn(why, "remove any from gateway.externalNames that must stay private");
    }
}

fn note_unreadable_lists(cluster: &ClusterObjects, report: &mut MigrationReport) {
    let mut causes = vec![cluster.ingresses.as_ref().err()];
    if !report.is_empty() {
        causes.extend([
            cluster.services.as_ref().err(),
            cluster.ingress_classes.as_ref().err(),
            cluster.deployments.as_ref().err(),
            cluster.daemon_sets.as_ref().err(),
            cluster.gateway_controller.as_ref().err(),
        ]);
    }

    for why in causes.into_iter().flatten() {
        report.findings.push(CheckFinding::unreadable(CHECK, why));
        report.incomplete.get_or_insert_with(|| why.clone());
    }
}
