//! overlay-soak: measures one row of a set of figures per call. `cargo lab soak` starts it.

use clap::{Parser, ValueEnum};
use overlay_tests::{containers, figures, kubernetes, membership, mesh, reach, restart, services, sites, transport};
use std::process::ExitCode;

/// Measure one row of figures on real daemons in namespaces.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// The set that has the row.
    set: Set,
    #[command(flatten)]
    selection: figures::Options,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Set {
    Containers,
    Kubernetes,
    Membership,
    Mesh,
    Reach,
    Restart,
    Services,
    Sites,
    Transport,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let rows = match arguments.set {
        Set::Containers => containers::ROWS,
        Set::Kubernetes => kubernetes::ROWS,
        Set::Membership => membership::ROWS,
        Set::Mesh => mesh::ROWS,
        Set::Reach => reach::ROWS,
        Set::Restart => restart::ROWS,
        Set::Services => services::ROWS,
        Set::Sites => sites::ROWS,
        Set::Transport => transport::ROWS,
    };
    figures::program_with(rows, &arguments.selection)
}
