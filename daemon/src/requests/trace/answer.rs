//! The steps of a trace as they travel between hosts.
//!
//! A step's text is short, and the names of pods and policies are long. The filter's step is therefore sent as several steps of the
//! same name.

use overlay_control::api::{TraceOutcome, TraceStep};
use overlay_dataplane::PacketStage;
use overlay_wire::gossip;
use overlay_wire::gossip::trace::{MAX_STEP_TEXT, MAX_STEPS};

/// The most steps that the filter's text takes.
const MAX_CHUNKS: usize = 5;

/// Encodes steps as a gossip answer.
pub(super) fn emit(path: &[TraceStep]) -> gossip::TraceAnswer {
    let filter = PacketStage::Policy.to_string();
    let mut steps = Vec::new();
    for step in path {
        let chunks = if step.step == filter { chunks(&step.text) } else { vec![step.text.as_str()] };
        steps.extend(chunks.into_iter().map(|text| to_wire(step, text)));
    }
    // The last step decides, so it is kept whatever else has to go.
    while steps.len() > MAX_STEPS {
        let passing = steps.iter().position(|step| matches!(step.name.as_str(), "nat" | "addresses" | "rate"));
        steps.remove(passing.unwrap_or(0));
    }
    gossip::TraceAnswer { steps }
}

/// Parses the steps that another host reported.
pub(super) fn parse(host: &str, answer: gossip::TraceAnswer) -> Vec<TraceStep> {
    let mut path: Vec<TraceStep> = Vec::new();
    for step in answer.steps.into_iter().map(|step| from_wire(host, step)) {
        match path.last_mut().filter(|last| (&last.step, last.outcome) == (&step.step, step.outcome)) {
            Some(last) => last.text.push_str(&step.text),
            None => path.push(step),
        }
    }
    path
}

/// Cuts a text into chunks that fit a step, behind a space where there is one. The last chunk may be too long.
fn chunks(mut text: &str) -> Vec<&str> {
    let mut chunks = Vec::new();
    while let Some((limit, _)) = text.char_indices().nth(MAX_STEP_TEXT).filter(|_| chunks.len() + 1 < MAX_CHUNKS) {
        let (chunk, rest) = text.split_at(text[..limit].rfind(' ').map_or(limit, |space| space + 1));
        chunks.push(chunk);
        text = rest;
    }
    chunks.push(text);
    chunks
}

/// The mapping between API and gossip outcomes.
const OUTCOMES: [(TraceOutcome, gossip::TraceOutcome); 7] = [
    (TraceOutcome::Pass, gossip::TraceOutcome::Pass),
    (TraceOutcome::Denied, gossip::TraceOutcome::Denied),
    (TraceOutcome::NoRoute, gossip::TraceOutcome::NoRoute),
    (TraceOutcome::PathDown, gossip::TraceOutcome::PathDown),
    (TraceOutcome::TooBig, gossip::TraceOutcome::TooBig),
    (TraceOutcome::AntiSpoof, gossip::TraceOutcome::AntiSpoof),
    (TraceOutcome::Dropped, gossip::TraceOutcome::Dropped),
];

fn to_wire(step: &TraceStep, text: &str) -> gossip::TraceStep {
    let outcome = OUTCOMES.iter().find(|(own, _)| *own == step.outcome);
    let outcome = outcome.map_or(gossip::TraceOutcome::Dropped, |(_, wire)| *wire);
    gossip::TraceStep::new(&step.step, outcome, text)
}

fn from_wire(host: &str, step: gossip::TraceStep) -> TraceStep {
    let outcome = OUTCOMES.iter().find(|(_, wire)| *wire == step.outcome);
    let outcome = outcome.map_or(TraceOutcome::Dropped, |(own, _)| *own);
    // The answer is kept short, so the advice is derived from the kind of refusal.
    let permit = match outcome {
        TraceOutcome::Pass => None,
        _ => Some(format!("on {host}: `overlayctl trace --why-not` there says what would permit it")),
    };
    TraceStep { host: host.to_owned(), step: step.name, outcome, text: step.text, permit }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(name: &str, outcome: TraceOutcome, text: &str) -> TraceStep {
        TraceStep { host: "b".to_owned(), step: name.to_owned(), outcome, text: text.to_owned(), permit: None }
    }

    fn told(text: &str) -> Vec<TraceStep> {
        let mut path = ["addresses", "owner", "route", "nat"].map(|name| step(name, TraceOutcome::Pass, "x")).to_vec();
        path.push(step(&PacketStage::Policy.to_string(), TraceOutcome::Denied, text));
        let answer = emit(&path);
        assert!(answer.steps.len() <= MAX_STEPS && answer.steps.iter().all(|step| step.text.len() <= MAX_STEP_TEXT));
        parse("b", answer)
    }

    #[test]
    fn long_names_of_pod_and_policy_arrive_whole() {
        let text =
            format!("ingress to shop/{}: NetworkPolicy shop/{} isolates the pod", "p".repeat(150), "n".repeat(60));
        let last = told(&text).pop().unwrap();
        assert_eq!((last.text, last.outcome), (text, TraceOutcome::Denied));
        assert_eq!(told("short").len(), 5);
    }

    #[test]
    fn endless_text_is_cut_and_still_decides() {
        let last = told(&"\u{fc} ".repeat(5000)).pop().unwrap();
        assert!(last.text.ends_with("...") && last.outcome == TraceOutcome::Denied);
    }
}
