//! `overlay-lab soak model`: the model checker's tests with their large bounds.

use std::process::Command;

use anyhow::Context as _;
use overlay_netns_harness::figure::Figure;
use overlay_netns_harness::workspace;

use crate::measurement::measured;

/// Each model, and the start of its test's name.
const MODELS: [(&str, &str); 3] =
    [("authority", "model::authority::final_decisions"), ("tokens", "model::tokens::"), ("trials", "model::trials::")];

pub(crate) fn run() -> Vec<Figure> {
    let explore = |(model, test): (&str, &str)| {
        measured(format!("{model}: explored with no property broken"), "states", || {
            let mut command = Command::new("cargo");
            command.args(["test", "--workspace", "--test", "membership", "--", "--nocapture", test]);
            command.current_dir(workspace()).env("OVERLAY_MODEL_BOUND", "large");

            let output = overlay_netns_harness::run(&mut command)?;
            let count = output.split_once("explored ").and_then(|(_, rest)| rest.split(' ').next());
            Ok(count.context("no test has run")?.parse()?)
        })
    };
    MODELS.map(explore).into()
}
