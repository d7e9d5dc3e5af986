//! overlayd, the overlay network daemon.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use overlay_daemon::start::{AfterHandOver, LaunchMode};

/// The overlay network daemon: carries container packets to other hosts.
#[derive(Debug, Parser)]
#[command(name = "overlayd", version = overlay_commit::version!())]
struct Arguments {
    /// Configuration file.
    #[arg(long, value_name = "FILE", default_value = "/etc/overlay/overlayd.toml")]
    config: PathBuf,
    /// Check a configuration file and exit: 0 if it is valid, otherwise 2 with a list of all problems.
    #[arg(long, value_name = "FILE")]
    check: Option<PathBuf>,
    /// Remove what a stopped daemon has left on the host, and exit; `overlayctl plumbing remove` runs this. Prints the outcome as JSON.
    #[arg(long)]
    remove_plumbing: bool,
    /// Take over from the running daemon without losing a packet. If none runs, start as usual.
    #[arg(long)]
    take_over: bool,
    /// Wait while another daemon has the host, instead of exiting: before the start, and after a successor has taken over. For containers.
    #[arg(long)]
    linger: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(commit) = overlay_commit::commit!() {
        overlay_daemon::process::release::set_commit(commit);
    }
    if arguments.remove_plumbing {
        let outcome = overlay_daemon::start::remove_plumbing(&arguments.config);
        println!("{}", serde_json::json!(outcome));
        return outcome.map_or_else(|error| ExitCode::from(error.exit()), |_| ExitCode::SUCCESS);
    }
    let outcome = match arguments.check {
        Some(path) => overlay_daemon::start::load(&path).map(|_| println!("{}: ok", path.display())),
        None => {
            let arrival = if arguments.take_over { LaunchMode::TakeOver } else { LaunchMode::Alone };
            let afterwards = if arguments.linger { AfterHandOver::Linger } else { AfterHandOver::Exit };
            overlay_daemon::start::run(&arguments.config, arrival, afterwards)
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(error.exit())
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn manual_page_has_every_option() {
        let page = include_str!("../../cli/src/command/man/overlayd.8").replace("\\-", "-");
        for option in Arguments::command().get_arguments().filter_map(clap::Arg::get_long) {
            assert!(page.contains(&format!(".TP\n\\fB--{option}\\fR")), "overlayd(8) lacks --{option}");
        }
    }
}
