//! Prints the results of the checks for people.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use overlay_routes::kubernetes::ingress::{GENERAL_DIFFERENCES, IngressFidelity};

use super::ingresses::{IngressAssessment, MigrationReport};
use super::model::{CheckFinding, CheckSeverity};
use super::yaml;
use crate::command::kubernetes::objects::some_of;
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

/// The part about the gateway: the verdicts with the worst first, the values, and a count.
pub(super) fn report_lines(report: &MigrationReport) -> Vec<String> {
    let mut lines = vec![String::new()];
    lines.extend(verdict_lines(&report.ingresses));

    lines.push("The chart's values that match (--print-values prints only these):".to_owned());
    lines.extend(yaml::lines(&report.values).iter().map(|line| format!("  {line}")));
    lines.push(String::new());
    if report.ingresses.is_empty() {
        return lines;
    }

    lines.push(format!(
        "Every Ingress differs from ingress-nginx in {} general ways; see docs/reference/ingress.md#general-differences.",
        GENERAL_DIFFERENCES.len()
    ));
    lines.push(count_line(&report.ingresses));
    lines
}

/// A paragraph for each verdict and class. Of the Ingresses that need no attention, only a few are named.
fn verdict_lines(ingresses: &[IngressAssessment]) -> Vec<String> {
    let mut paragraphs = BTreeMap::<_, Vec<&IngressAssessment>>::new();
    for ingress in ingresses {
        paragraphs.entry((Reverse(ingress.verdict), &ingress.target)).or_default().push(ingress);
    }

    let mut lines = Vec::new();
    for ((Reverse(verdict), class), members) in paragraphs {
        lines.push(format!("In the class {class}, {} {}:", members.len(), verdict_text(verdict)));

        let (fine, others): (Vec<_>, Vec<_>) = members.into_iter().partition(|ingress| ingress.is_surely_same());
        lines.extend(reason_lines(&others));
        if !fine.is_empty() {
            let names: Vec<_> = fine.iter().map(|ingress| &ingress.name).collect();
            lines.push(format!("  {}", some_of(&names)));
        }
        lines.push(String::new());
    }
    lines
}

/// Ingresses with the same reasons are listed together.
fn reason_lines(ingresses: &[&IngressAssessment]) -> Vec<String> {
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    for ingress in ingresses {
        groups.entry(details(ingress)).or_default().push(&ingress.name);
    }

    let mut lines = Vec::new();
    for (details, names) in groups {
        lines.extend(names.chunks(NAMES_PER_LINE).map(|names| format!("  {}", names.join(", "))));
        lines.extend(details.iter().map(|detail| format!("    - {detail}")));
    }
    lines
}

fn count_line(ingresses: &[IngressAssessment]) -> String {
    let count = |verdict: IngressFidelity| {
        let count = ingresses.iter().filter(|ingress| ingress.verdict == verdict).count();
        format!("{count} {}", verdict_text(verdict))
    };

    let mut counts =
        Vec::from([IngressFidelity::Same, IngressFidelity::Different, IngressFidelity::Refused].map(count));
    if ingresses.iter().any(|ingress| ingress.verdict == IngressFidelity::NotCompared) {
        counts.push(count(IngressFidelity::NotCompared));
    }
    format!("Ingresses: {}", counts.join(", "))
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
