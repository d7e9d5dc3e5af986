//! overlay-proxy, the HTTP gateway of the overlay network.

use std::process::ExitCode;

fn main() -> ExitCode {
    overlay_proxy::main(overlay_commit::version!())
}
