//! overlay-cni: attaches containers to the overlay for engines that speak CNI (podman, containerd, Kubernetes).

fn main() -> std::process::ExitCode {
    overlay_plugins::cni::main()
}
