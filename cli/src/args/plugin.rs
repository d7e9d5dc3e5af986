//! The commands for container engines.

use std::path::PathBuf;

use clap::Subcommand;

const FILE_HELP: &str = "dockerd's configuration. Without this flag, the file that a running dockerd reads [default: /etc/docker/daemon.json]";

#[derive(Debug, Subcommand)]
pub(crate) enum PluginCommand {
    /// The CNI plugin: containerd, podman 4.
    #[command(subcommand)]
    Cni(CniCommand),
    /// The Docker plugin: `docker network create -d overlayd --ipam-driver overlayd NAME`.
    #[command(subcommand)]
    Docker(DockerCommand),
    /// The plugin for podman 5: `podman network create --driver overlayd NAME`.
    #[command(subcommand)]
    Podman(PodmanCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum PodmanCommand {
    /// Link the plugin where podman looks for it, and have Quadlet's units start after overlayd.
    Install(PodmanArgs),
    /// Remove the plugin's link and the settings for Quadlet.
    Remove(PodmanArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct PodmanArgs {
    /// Where podman looks for plugins. By default the first of netavark_plugin_dirs in containers.conf, else
    /// /usr/local/libexec/netavark.
    #[arg(long, value_name = "DIR")]
    pub(crate) plugin_dir: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DockerCommand {
    /// Start the plugin, now and at every boot. Docker needs no restart.
    Install {
        /// Also name this host's DNS server in daemon.json, for all of Docker's containers. Docker must then be restarted. It is implied by
        /// --no-units, by an earlier installation that did so, and before Linux 5.12.
        #[arg(long, conflicts_with = "no_dns")]
        dns: bool,
        #[command(flatten)]
        parts: DockerArgs,
    },
    /// Stop the plugin, and undo any change to daemon.json.
    Remove(DockerArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct DockerArgs {
    /// Leave daemon.json alone.
    #[arg(long, conflicts_with = "no_units")]
    pub(crate) no_dns: bool,
    /// Leave the service manager alone: something else starts the plugin before dockerd.
    #[arg(long)]
    pub(crate) no_units: bool,
    // The default is not clap's, because it gives way to a running dockerd's.
    #[arg(long, value_name = "FILE", help = FILE_HELP)]
    pub(crate) file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CniCommand {
    /// Link the plugin where engines look for it, and write a network that uses it.
    Install(CniArgs),
    /// Remove the plugin's link and its network.
    Remove(CniArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct CniArgs {
    /// The network's name.
    #[arg(long, default_value = "overlay")]
    pub(crate) name: String,
    /// Where engines look for plugins. By default /opt/cni/bin, and where containerd's configuration says.
    #[arg(long, value_name = "DIR")]
    pub(crate) bin_dir: Option<PathBuf>,
    /// Where engines look for networks.
    #[arg(long, value_name = "DIR", default_value = overlay_plugins::cni_install::CONF_DIR)]
    pub(crate) conf_dir: PathBuf,
}
