//! overlay-kubernetes-soak: one row of the Kubernetes figures per call; `cargo lab soak kubernetes` starts it.

use overlay_tests::figures;
use overlay_tests::kubernetes::ROWS;
use std::process::ExitCode;

fn main() -> ExitCode {
    figures::program(ROWS)
}
