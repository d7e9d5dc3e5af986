//! `cargo lab kubernetes`: a real Kubernetes cluster in namespaces that stays until `down`.

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand, ValueEnum};
use overlay_lab::{packages, rights, signals};
use overlay_netns_harness::kubernetes::{
    API_HOST, Families, GatewaySuite, KubeProxy, Kubernetes, NAMESPACE, OUTSIDE_HOST, Profiles, Spec,
};
use overlay_netns_harness::{Binaries, Profile};
use overlay_packaging::image::build_programs;
use std::process::{Command, ExitCode};
use std::time::Instant;

use crate::manage;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Name of the cluster: lower-case letters and digits.
    #[arg(long, global = true, default_value = "kube")]
    name: String,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Make a cluster, install the network from its chart, and wait until the nodes and CoreDNS are ready.
    Up(UpOptions),
    /// Remove the cluster.
    Down,
    /// Run a command on a node (n1, n2, …), on the administrator's machine (api) or on the machine outside the cluster (out).
    Exec {
        /// The host.
        host: String,
        /// The command, after `--`.
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Run kubectl as the cluster's administrator.
    #[command(disable_help_flag = true)]
    Kubectl {
        /// Its arguments.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Build the image again, import it on every node, upgrade the chart and restart our pods.
    Load,
    /// Run the conformance suite of the Gateway API in a cluster from `up --gateway`. Its Gateways and backends stay for the next run.
    Conformance {
        /// Test the mesh's profiles, in a cluster from `up --mesh`.
        #[arg(long)]
        mesh: bool,
        /// The names of the tests to run, such as HTTPRouteMatching; default all.
        tests: Vec<String>,
        /// Flags for the suite, after `--`.
        #[arg(last = true)]
        flags: Vec<String>,
    },
    /// Pull the plug of a node. Its disk stays.
    Crash {
        /// The node.
        node: String,
    },
    /// Start a node after `crash`.
    Boot {
        /// The node.
        node: String,
    },
}

#[derive(Debug, Args)]
struct UpOptions {
    /// Number of nodes, named n1, n2, …
    #[arg(long, default_value_t = 2)]
    nodes: usize,
    /// How many of them run the control plane, made by kubeadm. With 0 it runs apart, as a hosted one does.
    #[arg(long, default_value_t = 1)]
    control_planes: usize,
    /// Give pods and Services IPv6 addresses too.
    #[arg(long)]
    dual_stack: bool,
    /// Run kube-proxy in this mode.
    #[arg(long, value_enum, default_value_t = ProxyMode::None)]
    kube_proxy: ProxyMode,
    /// Build nothing and install no network. The nodes stay NotReady until `load`, or until another plugin is installed.
    #[arg(long)]
    no_network: bool,
    /// Switch the gateway on, with the CRDs of the Gateway API and a pool of addresses that the host api reaches.
    #[arg(long, conflicts_with = "no_network")]
    gateway: bool,
    /// Switch the mesh on, with the CRDs of the Gateway API.
    #[arg(long, conflicts_with_all = ["no_network", "gateway"])]
    mesh: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ProxyMode {
    None,
    Iptables,
    Nftables,
}

pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    let name = options.name.as_str();
    let open = || Kubernetes::open(name, Binaries::built());
    match &options.action {
        Action::Up(options) => up(name, options)?,
        Action::Down => manage::remove_unless_owned(name)?,
        Action::Exec { host, command } => return exec(&open()?, host, command),
        Action::Kubectl { arguments } => {
            return exec(&open()?, API_HOST, &[&["kubectl".to_owned()], &arguments[..]].concat());
        }
        Action::Load => {
            open()?;
            load(&Kubernetes::open(name, build_programs(Profile::Dev)?)?)?;
        }
        Action::Conformance { mesh, tests, flags } => {
            return conformance(&open()?, if *mesh { Profiles::Mesh } else { Profiles::Gateway }, tests, flags);
        }
        Action::Crash { node } => open()?.node(node)?.crash()?,
        Action::Boot { node } => open()?.node(node)?.boot()?,
    }
    Ok(ExitCode::SUCCESS)
}

fn up(name: &str, options: &UpOptions) -> Result<()> {
    rights::demand_root(packages::DEMO)?;
    signals::clean_on_interrupt();
    let binaries = if options.no_network { Binaries::built() } else { build_programs(Profile::Dev)? };
    let families = if options.dual_stack { Families::DualStack } else { Families::Ipv4 };
    let kube_proxy = match options.kube_proxy {
        ProxyMode::None => KubeProxy::None,
        ProxyMode::Iptables => KubeProxy::Iptables,
        ProxyMode::Nftables => KubeProxy::Nftables,
    };
    let start = Instant::now();
    let spec = Spec { nodes: options.nodes, control_planes: options.control_planes, families, kube_proxy };
    let cluster = Kubernetes::create(name, spec, binaries)?;
    println!("{:.0?}: Kubernetes is running and the nodes are registered", start.elapsed());
    let installed = match options {
        UpOptions { no_network: true, .. } => Ok(()),
        UpOptions { gateway: true, .. } => cluster.install_with_gateway(1),
        UpOptions { mesh: true, .. } => cluster.install_with_mesh(),
        _ => install(&cluster),
    };
    let command =
        if name == "kube" { "cargo lab kubernetes".to_owned() } else { format!("cargo lab kubernetes --name {name}") };
    // A cluster whose network does not come up is kept too, so that the reason can be found.
    cluster.keep()?;
    installed.with_context(|| format!("the network is not ready; the cluster stays until `{command} down`"))?;
    println!("{:.0?}: the cluster is up. Try:", start.elapsed());
    println!("  {command} kubectl get pods -A -o wide\n  {command} exec n1 -- overlayctl status\n  {command} down");
    Ok(())
}

fn install(cluster: &Kubernetes) -> Result<()> {
    cluster.load_image()?;
    cluster.install_chart(&serde_json::json!({}))?;
    cluster.wait_ready()
}

fn load(cluster: &Kubernetes) -> Result<()> {
    cluster.load_image()?;
    // All at once: a rolling update would wait for pods that the old image may keep from being ready.
    cluster.kubectl(&["--namespace", NAMESPACE, "delete", "pods", "--all"])?;
    cluster.install_chart(&serde_json::json!({}))?;
    cluster.wait_ready()?;
    println!("the new image is running on all nodes");
    Ok(())
}

fn conformance(cluster: &Kubernetes, profiles: Profiles, tests: &[String], flags: &[String]) -> Result<ExitCode> {
    let suite = GatewaySuite::provide(profiles)?;
    suite.load_images(cluster)?;
    let mut command = suite.command(cluster, &Vec::from_iter(tests.iter().map(String::as_str)))?;
    let status = command.arg("-cleanup-base-resources=false").args(flags).status()?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn exec(cluster: &Kubernetes, host: &str, words: &[String]) -> Result<ExitCode> {
    let mut words: Vec<&str> = words.iter().map(String::as_str).collect();
    let lab = cluster.lab();
    lab.host(host)?;
    let program = lab.binary(words[0]);
    let mut command: Command = if host == OUTSIDE_HOST {
        words[0] = program.as_deref().unwrap_or(words[0]);
        lab.command(host, &words)?
    } else {
        // Relative paths, as in `kubectl apply -f`, mean what they mean here.
        let here = format!("--chdir={}", std::env::current_dir()?.display());
        cluster.host(host).command(&[&["env", here.as_str()], &words[..]].concat())?
    };
    let status = command.envs(std::env::var_os("TERM").map(|terminal| ("TERM", terminal))).status();
    let status = status.with_context(|| format!("{} could not be started", words[0]))?;
    Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}
