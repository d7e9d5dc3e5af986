//! overlay-reach-soak: one row of the figures of relays and routers per call; `cargo lab soak reach` starts it.

use overlay_tests::figures;
use overlay_tests::reach::ROWS;
use std::process::ExitCode;

fn main() -> ExitCode {
    figures::program(ROWS)
}
