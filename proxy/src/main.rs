//! overlay-proxy, the HTTP gateway of the overlay network.

use std::process::ExitCode;

/// A request makes many small allocations, for which this is faster than the C library's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    overlay_proxy::main(overlay_commit::version!())
}
