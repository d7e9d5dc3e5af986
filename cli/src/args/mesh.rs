//! Arguments of `overlayctl mesh`, and the options that put a service into the mesh.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Subcommand};
use overlay_control::api::MESH_NAME;

use super::duration;
use super::site::SettingArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum MeshCommand {
    /// This host's proxy, the services in the mesh, and the settings.
    Status,
    /// Change the settings of all hosts' mesh proxies.
    #[command(group(ArgGroup::new("settings").args(["set", "unset"]).required(true).multiple(true)))]
    Set(SettingArgs),
    /// Prepare the network namespace of this host's mesh proxy. systemd runs this.
    Attach(MeshNamespace),
    /// Remove that namespace. systemd runs this.
    Detach(MeshNamespace),
}

#[derive(Debug, clap::Args)]
pub(crate) struct MeshNamespace {
    /// The namespace's name.
    #[arg(long = "netns", value_name = "NAME", default_value = MESH_NAME)]
    pub(crate) name: String,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Mesh")]
#[command(group(ArgGroup::new("in_mesh").args(["http", "no_http", "rules", "http_set", "http_unset"]).multiple(true)))]
pub(crate) struct HttpArgs {
    /// Put it into the mesh: its TCP ports speak HTTP or gRPC, and each request is routed on its own.
    #[arg(long)]
    pub(crate) http: bool,
    /// Take it out of the mesh, and remove its rules.
    #[arg(long, conflicts_with_all = ["http", "rules", "http_set", "http_unset"])]
    pub(crate) no_http: bool,
    /// Replace its rules for requests with those of a TOML file; `-` for standard input. This implies --http.
    #[arg(long, value_name = "FILE")]
    pub(crate) rules: Option<PathBuf>,
    /// Set one key of those rules, as a line of TOML: --set timeout=2s, --set fault.status=503. This implies --http.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub(crate) http_set: Vec<String>,
    /// Remove a key from those rules.
    #[arg(long = "unset", value_name = "KEY")]
    pub(crate) http_unset: Vec<String>,
    /// Roll back the change to its rules after this time, unless `changes confirm` is run.
    #[arg(long, value_name = "TIME", value_parser = duration, requires = "in_mesh")]
    pub(crate) confirm: Option<Duration>,
}

impl HttpArgs {
    pub(crate) fn are_given(&self) -> bool {
        self.no_http || self.enables_mesh() || !self.http_unset.is_empty()
    }

    /// Whether they put a service into the mesh that is not there yet.
    pub(crate) fn enables_mesh(&self) -> bool {
        self.http || self.rules.is_some() || !self.http_set.is_empty()
    }
}
