//! overlay-restart-soak: one row of the figures of restarts and take-overs per call; `cargo lab soak restart` starts it.

use overlay_tests::figures;
use overlay_tests::restart::ROWS;
use std::process::ExitCode;

fn main() -> ExitCode {
    figures::program(ROWS)
}
