//! overlay-sites-soak: one row of the figures of HTTP sites per call; `cargo lab soak sites` starts it.

use overlay_tests::figures;
use overlay_tests::sites::ROWS;
use std::process::ExitCode;

fn main() -> ExitCode {
    figures::program(ROWS)
}
