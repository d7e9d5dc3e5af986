//! Other projects' programs that tests run, each at a fixed version.
//!
//! `cargo lab test` fetches them while it builds, so that no test waits for a download. A test that runs by itself fetches what it
//! lacks. Debian's packages follow its stable releases, which receive only fixes.

use anyhow::Result;
use std::fs;
use std::path::PathBuf;

use crate::packages::{cargo_program, conda_program, go_program, maven_libraries, python_with};
use crate::{kubernetes, machine, newest, qemu, workspace};

/// The release of boringtun's own program.
const BORINGTUN_CLI: &str = "0.7.1";

/// A download, and the system tests that need it.
#[derive(Debug, Clone, Copy)]
pub struct Download {
    /// Its name in messages.
    pub name: &'static str,
    /// The test programs that use it.
    pub users: &'static [&'static str],
    /// Fetches it, unless the cache has it.
    pub fetch: fn() -> Result<()>,
}

/// Every download of the system tests. Those that may install Debian packages come first.
pub const DOWNLOADS: [Download; 11] = [
    Download {
        name: "a kernel for qemu",
        users: &["interop_kernel", "interop_wireguard"],
        fetch: || qemu::Image::prepare().map(drop),
    },
    Download { name: "Spring Cloud", users: &["discovery"], fetch: || spring_libraries().map(drop) },
    Download {
        name: "Kubernetes",
        users: &["kubernetes"],
        fetch: || kubernetes::provide(kubernetes::KUBEADM).and_then(|_| kubernetes::who_program()).map(drop),
    },
    Download { name: "a Debian host with podman", users: &["podman"], fetch: || machine::tree().map(drop) },
    Download { name: "a Debian host with Docker", users: &["server"], fetch: || machine::docker_tree().map(drop) },
    Download {
        name: "Debian's firewall managers",
        users: &["coexistence", "kubernetes"],
        fetch: || newest::unpacked().map(drop),
    },
    Download { name: "Python clients", users: &["discovery"], fetch: || py_consul().and(py_eureka()).map(drop) },
    Download { name: "Nomad", users: &["discovery"], fetch: || nomad().map(drop) },
    Download { name: "Consul", users: &["discovery"], fetch: || consul().map(drop) },
    Download { name: "cnitool", users: &["cni"], fetch: || cnitool().map(drop) },
    Download { name: "boringtun-cli", users: &["interop_wireguard"], fetch: || boringtun_cli().map(drop) },
];

/// The program `boringtun-cli`.
pub fn boringtun_cli() -> Result<PathBuf> {
    cargo_program("boringtun-cli", BORINGTUN_CLI)
}

/// libcni's own `cnitool`.
pub fn cnitool() -> Result<PathBuf> {
    go_program("github.com/containernetworking/cni/cnitool", "v1.3.0")
}

/// The program `consul`.
pub fn consul() -> Result<PathBuf> {
    conda_program("consul", "1.7.3")
}

/// The program `nomad`.
pub fn nomad() -> Result<PathBuf> {
    conda_program("nomad", "1.11.3")
}

/// A Python that has the library py-consul.
pub fn py_consul() -> Result<PathBuf> {
    python_with("py-consul", "1.8.0")
}

/// A Python that has the library py-eureka-client.
pub fn py_eureka() -> Result<PathBuf> {
    python_with("py-eureka-client", "0.13.3")
}

/// Spring Boot with Spring Cloud's clients of Consul and Eureka.
pub fn spring_libraries() -> Result<Vec<PathBuf>> {
    maven_libraries("spring", &fs::read_to_string(workspace().join("tests/tests/discovery/spring/pom.xml"))?)
}
