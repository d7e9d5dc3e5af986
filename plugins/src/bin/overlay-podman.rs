//! overlay-podman: attaches containers to the overlay for podman 5, as a plugin of netavark.

use std::io;
use std::process::ExitCode;

use overlay_plugins::podman;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned()).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    if matches!(args[..], ["--version" | "-V"]) {
        println!("overlay-podman {}", env!("CARGO_PKG_VERSION"));
        return ExitCode::SUCCESS;
    }
    podman::answer(&args, &mut io::stdin().lock()).print()
}
