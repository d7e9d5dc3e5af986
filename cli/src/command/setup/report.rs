//! The plan with the state of each step, and its output.
//!
//! A closed pipe must not end a run halfway with the exit code 0, so the work goes on when printing fails.

use std::io::ErrorKind;

use overlay_control::api::{Finding, Problem};
use serde::Serialize;
use serde_json::{Value, json};

use super::plan::{PlanStep, SetupPlan};
use super::survey::HostSurvey;
use crate::output::{CliError, Output};
use crate::terminal::TextStyle;

const DETAIL_MARGIN: &str = "       ";
const NOTE_LABEL: &str = "note: ";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum StepState {
    Planned,
    Done,
    Declined,
    Failed,
}

#[derive(Default)]
pub(super) struct PlanReport {
    pub(super) steps: Vec<(PlanStep, StepState)>,
    pub(super) notes: Vec<String>,
    /// The work that is left to the user, which the closing advice repeats.
    pub(super) reminders: Vec<String>,
    /// The names of the host and its cluster, once it is a member.
    pub(super) host: Option<String>,
    pub(super) cluster: Option<String>,
    busy_web_ports: Vec<u16>,
    pub(super) findings: Vec<Finding>,
    pub(super) problems: Vec<Problem>,
}

impl PlanReport {
    pub(super) fn new(plan: SetupPlan, survey: &HostSurvey) -> Self {
        Self {
            steps: plan.steps.into_iter().map(|step| (step, StepState::Planned)).collect(),
            notes: plan.notes,
            reminders: plan.reminders,
            host: survey.member.as_ref().map(|member| member.name.clone()),
            cluster: survey.member.as_ref().map(|member| member.cluster.clone()),
            busy_web_ports: survey.busy_web_ports.clone(),
            ..Self::default()
        }
    }

    pub(super) fn has(&self, expected: StepState) -> bool {
        self.steps.iter().any(|(_, state)| *state == expected)
    }

    pub(super) fn planned(&self) -> impl Iterator<Item = &PlanStep> {
        self.steps.iter().filter(|(_, state)| *state == StepState::Planned).map(|(step, _)| step)
    }

    pub(super) fn decline_restart(&mut self) {
        for (step, state) in &mut self.steps {
            if matches!(step, PlanStep::RestartDocker { .. }) {
                *state = StepState::Declined;
            }
        }
    }

    pub(super) fn print_plan(&self, output: &mut Output) {
        if output.json {
            return;
        }

        print(output, |output| {
            let heading =
                if self.has(StepState::Planned) { "The plan for this host:" } else { "There is nothing to change." };
            output.styled(&[(TextStyle::Heading, heading)])?;

            for (index, step) in self.planned().enumerate() {
                output.line(&format!("  {}. {}", index + 1, step.title()))?;
                for detail in step.details() {
                    output.paragraph((TextStyle::Plain, DETAIL_MARGIN), &detail, DETAIL_MARGIN.len())?;
                }
            }
            for note in self.notes.iter().chain(&self.reminders) {
                output.paragraph((TextStyle::Warning, NOTE_LABEL), note, NOTE_LABEL.len())?;
            }
            output.line("")
        });
    }

    pub(super) fn print_json(&self, output: &mut Output) {
        if !output.json {
            return;
        }

        let describe = |(step, state): &(PlanStep, StepState)| json!({ "kind": step.kind(), "what": step.title(), "details": step.details(), "state": state });
        let object = json!({
            "changed": self.has(StepState::Done),
            "host": self.host,
            "cluster": self.cluster,
            "busy_web_ports": self.busy_web_ports,
            "steps": self.steps.iter().map(describe).collect::<Value>(),
            "notes": self.notes,
            "reminders": self.reminders,
            "findings": self.findings,
            "problems": self.problems,
        });
        print(output, |output| output.object("setup", &object));
    }
}

/// Prints a line of progress at once, unless quiet or JSON.
pub(crate) fn print_progress(output: &mut Output, line: &str) {
    print(output, |output| output.note(line));
}

/// Prints at once. After a failure, all further output is dropped.
pub(crate) fn print(output: &mut Output, write: impl FnOnce(&mut Output) -> Result<(), CliError>) {
    let Err(CliError::Output(error)) = write(output).and_then(|()| output.flush()) else { return };
    if error.kind() != ErrorKind::BrokenPipe {
        output.warn(&format!("cannot write the output: {error}"));
    }
    output.discard();
}
