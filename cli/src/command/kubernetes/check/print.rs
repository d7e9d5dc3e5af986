//! Prints the results of the checks for people.

use std::collections::BTreeMap;

use overlay_routes::kubernetes::ingress::{GENERAL_DIFFERENCES, IngressFidelity};

use super::ingresses::{IngressAssessment, MigrationReport};
use super::model::{CheckFinding, CheckSeverity};
use super::yaml;
use crate::output::{CliError, Output};

const NAMES_PER_LINE: usize = 4;

pub(super) fn findings(output: &mut Output, findings: &[CheckFinding]) -> Result<(), CliError> {
    let width = findings.iter().map(|finding| finding.check.len()).max().unwrap_or(0);
    for CheckFinding { check, status, why, next } in findings {
        output.line(&format!("{check:<width$}  {:<7}  {why}", status.word()))?;
        if let Some(next) = next {
            output.line(&format!("{:<width$}  next:    {next}", ""))?;
        }
    }
    Ok(())
}

/// Prints a file for `helm --values`. Its warnings are comments, and also go to standard error.
pub(super) fn values_file(output: &mut Output, report: &MigrationReport) -> Result<(), CliError> {
    for finding in &report.findings {
        output.line(&yaml::comment(&finding.why))?;
        if finding.status != CheckSeverity::Ok {
            output.remark(&finding.why);
        }
    }
    yaml::lines(&report.values).iter().try_for_each(|line| output.line(line))
}

/// The part about the gateway: its values, and the verdicts with the worst at the end.
pub(super) fn report_lines(report: &MigrationReport) -> Vec<String> {
    let mut lines = vec![String::new(), "The chart's values that match (--print-values prints only these):".to_owned()];
    lines.extend(yaml::lines(&report.values).iter().map(|line| format!("  {line}")));
    lines.push(String::new());
    if report.ingresses.is_empty() {
        return lines;
    }

    lines.push("Unlike in ingress-nginx, for every Ingress:".to_owned());
    lines.extend(GENERAL_DIFFERENCES.iter().map(|difference| format!("  - {difference}")));

    let mut classes = BTreeMap::<&str, Vec<&IngressAssessment>>::new();
    for ingress in &report.ingresses {
        classes.entry(&ingress.target).or_default().push(ingress);
    }
    for (class, ingresses) in classes {
        lines.extend([String::new(), format!("Ingresses for the class {class}:")]);
        lines.extend(verdict_lines(&ingresses));
    }

    let count = |verdict: IngressFidelity| {
        let count = report.ingresses.iter().filter(|ingress| ingress.verdict == verdict).count();
        format!("{count} {}", verdict_text(verdict))
    };
    let mut counts =
        Vec::from([IngressFidelity::Same, IngressFidelity::Different, IngressFidelity::Refused].map(count));
    if report.ingresses.iter().any(|ingress| ingress.verdict == IngressFidelity::NotCompared) {
        counts.push(count(IngressFidelity::NotCompared));
    }
    lines.extend([String::new(), format!("Ingresses: {}", counts.join(", "))]);
    lines
}

/// Ingresses with the same reasons are listed together.
fn verdict_lines(ingresses: &[&IngressAssessment]) -> Vec<String> {
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    for ingress in ingresses {
        groups.entry((ingress.verdict, details(ingress))).or_default().push(&ingress.name);
    }

    let mut lines = Vec::new();
    for ((verdict, details), names) in groups {
        lines.extend(
            names.chunks(NAMES_PER_LINE).map(|names| format!("  {:<9}  {}", verdict_text(verdict), names.join(", "))),
        );
        lines.extend(details.iter().map(|detail| format!("             - {detail}")));
        lines.push(String::new());
    }
    lines.pop();
    lines
}

fn details(ingress: &IngressAssessment) -> Vec<String> {
    let is_own = |reason: &&String| !ingress.class_reasons.contains(reason);
    let mut details: Vec<_> = ingress.reasons.iter().filter(is_own).cloned().collect();

    if !ingress.class_reasons.is_empty() {
        details.push("the warnings above about all Ingresses of its class".to_owned());
    }
    details.extend(ingress.unverified.iter().map(|object| format!("not verified: {object}")));
    details.extend(ingress.notes.iter().map(|note| format!("harmless: {note}")));
    details
}

fn verdict_text(verdict: IngressFidelity) -> &'static str {
    match verdict {
        IngressFidelity::Same => "the same",
        IngressFidelity::NotCompared => "not compared",
        IngressFidelity::Different => "different",
        IngressFidelity::Refused => "refused",
    }
}
