//! overlay-mesh-soak: one row of the figures of the mesh per call; `cargo lab soak mesh` starts it.

use overlay_tests::figures;
use overlay_tests::mesh::ROWS;
use std::process::ExitCode;

fn main() -> ExitCode {
    figures::program(ROWS)
}
