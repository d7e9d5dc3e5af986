//! overlay-docker: puts Docker networks on the overlay
//! (`docker network create -d overlayd --ipam-driver overlayd NAME`).

use std::path::PathBuf;
use std::process::ExitCode;

use overlay_plugins::docker::{self, PluginPaths};

const HELP: &str = "\
overlay-docker: network and IPAM driver `overlayd` for Docker

Started by systemd (overlay-docker.socket); see `overlayctl plugin docker install`.

  --listen PATH   the socket to create if systemd passes none
  --socket PATH   the control socket of overlayd
  --docker PATH   dockerd's socket
  --state DIR     where to store the state received from dockerd
  --version, --help
";

fn main() -> ExitCode {
    let mut paths = PluginPaths {
        listen: docker::PLUGIN_SOCKET.into(),
        control: "/run/overlay/overlayd.sock".into(),
        docker: docker::DOCKER_SOCKET.into(),
        state: docker::STATE_DIR.into(),
    };
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let place = match arg.as_str() {
            "--version" | "-V" => {
                println!("overlay-docker {}", env!("CARGO_PKG_VERSION"));
                return ExitCode::SUCCESS;
            }
            "--help" | "-h" => {
                print!("{HELP}");
                return ExitCode::SUCCESS;
            }
            "--listen" => &mut paths.listen,
            "--socket" => &mut paths.control,
            "--docker" => &mut paths.docker,
            "--state" => &mut paths.state,
            _ => {
                eprintln!("error[USAGE]: {arg:?} is not an option\nnext:  overlay-docker --help");
                return ExitCode::from(2);
            }
        };
        let Some(value) = args.next() else {
            eprintln!("error[USAGE]: {arg} needs a value\nnext:  overlay-docker --help");
            return ExitCode::from(2);
        };
        *place = PathBuf::from(value);
    }
    let Err(error) = docker::serve(&paths);
    let next = match docker::damaged_file(&paths.state) {
        Some(_) => {
            "restore that file from a backup, or move it away and recreate the network or container that it describes"
        }
        None => "check the paths in `overlay-docker --help`",
    };
    eprintln!("error[IO]: the Docker plugin cannot continue\nwhy:   {error}\nnext:  {next}");
    ExitCode::FAILURE
}
