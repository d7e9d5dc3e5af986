//! overlay-cni: attaches containers to the overlay for engines that speak CNI (podman, containerd, Kubernetes).

use std::io;
use std::process::ExitCode;

use overlay_plugins::cni;

fn main() -> ExitCode {
    if std::env::args().any(|word| word == "--version" || word == "-V") {
        println!("overlay-cni {}", env!("CARGO_PKG_VERSION"));
        return ExitCode::SUCCESS;
    }
    cni::answer(&|name| std::env::var(name).ok(), &mut io::stdin().lock()).print()
}
