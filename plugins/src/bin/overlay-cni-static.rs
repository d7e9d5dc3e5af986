//! overlay-cni as the container image has it. `build.rs` links it statically, because it is copied to nodes of any kind.

fn main() -> std::process::ExitCode {
    overlay_plugins::cni::main()
}
