//! `overlay-kubernetes`: the only program of the overlay that talks to the Kubernetes API.
//!
//! It has the cluster's credentials and no capabilities, while overlayd has the capabilities and no credentials. The two
//! talk over the control socket.

#![forbid(unsafe_code)]

mod admission;
mod agent;
mod api;
mod daemon;
mod edge;
mod endpoint_state;
mod events;
mod gateway;
mod issuer;
mod join;
mod logging;
mod migration;
mod node_files;
mod policies;
mod problems;
mod remove;
mod settings;
mod tables;
mod watch;

use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use futures_util::{FutureExt as _, TryFutureExt as _};
use overlay_control::ApiError;
use tokio::signal::unix::{SignalKind, signal};

use crate::settings::EnvSettings;

/// Connects overlayd to a Kubernetes cluster. Its settings are environment variables.
#[derive(Debug, Parser)]
#[command(name = "overlay-kubernetes", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Clone, Copy, Subcommand)]
enum Command {
    /// Join this node to the overlay and keep its overlayd supplied with the cluster's Services.
    Agent,
    /// Admit nodes to the overlay and give load balancers their addresses. One runs in each cluster.
    Issuer,
    /// Run proxies for Gateways and Ingresses, and send them their routes. Those of a cluster elect a leader.
    Gateway,
    /// Copy the CNI plugin to the node and find the API server's address.
    Install,
    /// Find the API server's address in the kubelet's configuration.
    FindApiServer,
    /// Remove the overlay from the node.
    Remove,
    /// Exit with 0 if the agent has made this node ready for pods, and say why not otherwise.
    Ready,
}

fn main() -> ExitCode {
    let Arguments { command } = Arguments::parse();
    logging::start();
    let Err(error) = run_until_stopped(command) else { return ExitCode::SUCCESS };
    if let Some(error) = error.downcast_ref::<ApiError>() {
        eprintln!("{error}");
        return ExitCode::from(error.exit());
    }
    eprintln!("error: {error:#}");
    ExitCode::FAILURE
}

/// Runs a command until it ends or a signal stops it. Process 1 of a container ignores the signals that it does not handle.
fn run_until_stopped(command: Command) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start")?;
    let outcome = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).context("cannot handle SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("cannot handle SIGINT")?;
        let stop = async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        run(command, stop).await
    });
    // Dropping the runtime would wait for a blocking call, such as a name lookup.
    runtime.shutdown_background();
    outcome
}

async fn run(command: Command, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
    let work = match command {
        Command::Agent => agent::run(EnvSettings::from_environment()?).err_into().boxed_local(),

        Command::Issuer => issuer::run(EnvSettings::from_environment()?).boxed_local(),
        // It has a Lease to release after the signal.
        Command::Gateway => return gateway::run(EnvSettings::from_environment()?, stop).await,

        Command::Install => blocking(node_files::install).boxed_local(),
        Command::FindApiServer => blocking(node_files::find_api_server).boxed_local(),
        Command::Remove => blocking(remove::run).boxed_local(),

        Command::Ready => async { Ok(agent::readiness::ask(&settings::agent_socket()).await?) }.boxed_local(),
    };

    tokio::select! {
        outcome = work => outcome,
        () = stop => match command {
            Command::Agent | Command::Issuer => Ok(()),
            _ => Err(anyhow::anyhow!("stopped by a signal before it had finished")),
        },
    }
}

/// Runs blocking work on a thread of its own, so that a signal still ends the program.
async fn blocking<E>(work: impl FnOnce() -> Result<(), E> + Send + 'static) -> anyhow::Result<()>
where
    E: Into<anyhow::Error> + Send + 'static,
{
    tokio::task::spawn_blocking(work).await?.map_err(Into::into)
}
