//! Two pipelines with overlapping trials among faults, over many seeds.

use super::Request;
use crate::sim::definitions::{MIN_HOSTS, PipelineCounts, Pipelines};
use crate::sim::outcome::{Outcome, Row};
use crate::sim::violation::Violation;

pub(super) fn run(request: &Request) -> Result<Outcome, Box<Violation>> {
    let nodes = request.nodes.max(MIN_HOSTS);
    let seeds = request.runs(1);
    let mut counts = PipelineCounts::default();
    let mut virtual_seconds = 0.0;
    let mut fingerprint = 0;

    for offset in 0..seeds as u64 {
        let mut pipelines = Pipelines::start(nodes, request.seed.wrapping_add(offset))?;
        pipelines.cluster.world.link.loss = request.loss;
        pipelines.run_for(request.length(1.0), &mut counts)?;
        pipelines.finish(&mut counts)?;

        virtual_seconds += pipelines.cluster.world.now().as_secs_f64();
        fingerprint ^= pipelines.cluster.world.fingerprint();
    }

    let rows = [
        ("seeds that end as the model says", seeds),
        ("trials", counts.trials),
        ("trials on top of another", counts.overlaps),
        ("confirmations that succeeded", counts.confirmed),
        ("confirmations that failed", counts.refused),
        ("confirmed changes named as lost", counts.lost),
    ];
    Ok(Outcome {
        scenario: "pipelines".to_owned(),
        nodes,
        loss: request.loss,
        seed: request.seed,
        virtual_seconds,
        host_hours: virtual_seconds / 3600.0 * nodes as f64,
        rows: rows.into_iter().map(|(label, count)| Row::shown(label, count as f64, "")).collect(),
        fingerprint: format!("{fingerprint:016x}"),
    })
}
