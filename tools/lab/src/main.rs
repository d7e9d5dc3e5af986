//! overlay-lab: clusters in network namespaces, the demonstration, tests, measurements and packages.

mod bench;
mod checks;
mod cold_build;
mod demo;
mod dist;
mod emulated;
mod fuzz;
mod image;
mod instructions;
mod kubernetes;
mod manage;
mod measurement;
mod model;
mod newest;
mod rows;
mod saving;
mod sequences;
mod sim;
mod soak;
mod stages;
mod static_build;
mod suite;
mod upgrade;
mod web;

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};
use overlay_lab::rights;
use overlay_netns_harness::load::{self, Amount, Content};
use overlay_netns_harness::{Binaries, Lab, interrupt, is_from_release, rootless, way_in, wire};
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

/// Clusters in network namespaces: try, test, measure, package.
#[derive(Debug, Parser)]
#[command(name = "overlay-lab", version)]
struct Arguments {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show a real cluster: three hosts, three encapsulations, containers that talk and one that may not.
    Demo(demo::Options),
    /// Make a cluster that stays until `down`.
    Up(manage::UpOptions),
    /// Show the labs, or the hosts and daemons of one.
    Status(manage::Named),
    /// Run a command on a host or in a container.
    Exec(manage::ExecOptions),
    /// Start a small web server in a container, to try sites and the mesh.
    Serve(manage::ServeOptions),
    /// Cut a host off, or two hosts off from each other.
    Cut(manage::LinkOptions),
    /// Undo the cuts of a host.
    Heal(manage::LinkOptions),
    /// Remove a cluster made by `up`.
    Down(manage::Named),
    /// Remove what is left of labs whose process is gone, and labs made by `up`.
    Clean(manage::CleanOptions),
    /// Make, use and remove a real Kubernetes cluster with this network.
    Kubernetes(kubernetes::Options),
    /// Run the unit tests and a tour of every feature, or more tests, or single ones.
    Test(suite::Options),
    /// Check the source: format, lints, documentation and the results on record.
    Check,
    /// Count the instructions of each packet stage and compare them with those on record.
    Stages(stages::Options),
    /// Compile the fast path's programs and compare their instructions with those on record.
    Programs(instructions::Options),
    /// Measure against wireguard-go, boringtun-cli, nebula, the kernel's VXLAN and a plain veth.
    #[command(disable_help_flag = true)]
    Bench(bench::Options),
    /// Write the tarball, the Debian package and the RPM package.
    Dist(dist::Options),
    /// Write the container image for Kubernetes, and a manifest that runs it.
    Image(image::Options),
    /// Write everything that a user downloads: packages, image, chart, manifest, checksums and a bill of materials.
    Release(dist::release::Options),
    /// Simulate a cluster of up to 1,024 hosts under virtual time.
    Sim(sim::Options),
    /// Run the full form of one measurement and write its result.
    Soak(soak::Options),
    /// Carry frames between two taps with faults; started by a lab for its own links.
    #[command(hide = true)]
    Wire {
        #[arg(long)]
        left: String,
        #[arg(long)]
        right: String,
        #[arg(long)]
        faults: String,
    },
    /// Connect a listening socket at standard input with an address here; started by a lab for `up --page`.
    #[command(hide = true)]
    WayIn {
        #[arg(long)]
        to: SocketAddr,
    },
    /// Print the first need of a cluster that these rights do not meet.
    #[command(hide = true)]
    Probe { rights: rights::Rights },
    /// Keep the user namespace for labs without root.
    #[command(hide = true)]
    Hold,
    /// Run the proxies that the hosts of a lab ask for; started by that lab.
    #[command(hide = true)]
    Proxies { lab: String },
    /// Answer HTTP requests on the listening socket at standard input; started by `serve`.
    #[command(hide = true)]
    Greet,
    /// The load generator, run in the current namespace.
    #[command(subcommand)]
    Load(LoadAction),
}

#[derive(Debug, Subcommand)]
enum LoadAction {
    /// Confirm streams until killed.
    Server {
        /// Address and port to listen on.
        #[arg(long)]
        listen: SocketAddr,
    },
    /// Send one stream and print what was confirmed.
    Client {
        /// Address and port of the server.
        #[arg(long)]
        to: SocketAddr,
        /// How long to send.
        #[arg(long, default_value_t = 5.0)]
        seconds: f64,
        /// Send so many bytes instead.
        #[arg(long)]
        bytes: Option<u64>,
    },
}

fn main() -> ExitCode {
    // SAFETY: no other thread has been started.
    unsafe { std::env::set_var("PATH", rights::search_path()) };
    overlay_netns_harness::only_print_logged_errors();

    let outcome = run(Arguments::parse().action);
    interrupt::hold_if_interrupted();
    match outcome {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

impl Action {
    fn needs_sources(&self) -> bool {
        matches!(
            self,
            Action::Kubernetes(_)
                | Action::Test(_)
                | Action::Check
                | Action::Stages(_)
                | Action::Programs(_)
                | Action::Bench(_)
                | Action::Dist(_)
                | Action::Image(_)
                | Action::Release(_)
                | Action::Sim(_)
                | Action::Soak(_)
        )
    }
}

fn run(action: Action) -> Result<ExitCode> {
    ensure!(
        !(action.needs_sources() && is_from_release()),
        "this command builds from the sources, and a release has none\nnext: run it with `cargo lab` in a clone of the project"
    );
    if let Action::Status(_)
    | Action::Exec(_)
    | Action::Serve(_)
    | Action::Cut(_)
    | Action::Heal(_)
    | Action::Down(_)
    | Action::Clean(_) = action
    {
        rights::join_labs()?;
    }
    match action {
        Action::Demo(options) => demo::run(&options),
        Action::Up(options) => manage::up(&options).map(success),
        Action::Status(options) => manage::status(&options).map(success),
        Action::Exec(options) => manage::exec(&options),
        Action::Serve(options) => manage::serve(&options).map(success),
        Action::Cut(options) => manage::cut(&options).map(success),
        Action::Heal(options) => manage::heal(&options).map(success),
        Action::Down(options) => manage::down(&options).map(success),
        Action::Clean(options) => manage::clean(&options).map(success),
        Action::Kubernetes(options) => kubernetes::run(&options),
        Action::Test(options) => suite::run(&options),
        Action::Check => suite::check(),
        Action::Stages(options) => stages::run(&options).map(success),
        Action::Programs(options) => instructions::run(&options).map(success),
        Action::Bench(options) => bench::run(&options),
        Action::Dist(options) => dist::run(&options).map(success),
        Action::Release(options) => dist::release::run(&options).map(success),
        Action::Image(options) => image::run(&options).map(success),
        Action::Sim(options) => sim::run(&options),
        Action::Soak(options) => soak::run(&options),
        Action::Wire { left, right, faults } => {
            wire::carry(&left, &right, &serde_json::from_str(&faults)?).map(success)
        }
        Action::WayIn { to } => way_in::carry(to).map(success),
        Action::Probe { rights } => rights::probe(rights).map(success),
        Action::Hold => rootless::hold().map(success),
        Action::Proxies { lab } => Lab::open(&lab, Binaries::built())?.run_proxy_units().map(success),
        Action::Greet => web::greet_all().map(success),
        Action::Load(LoadAction::Server { listen }) => {
            let listener = load::listen(listen)?;
            println!("listening on {}", listener.local_addr()?);
            load::serve(&listener).map(success)
        }
        Action::Load(LoadAction::Client { to, seconds, bytes }) => {
            let amount = bytes.map_or(Amount::Time(Duration::from_secs_f64(seconds)), Amount::Bytes);
            let stream = load::connect(to, Duration::from_secs(5))?;
            let transfer = load::transmit(stream, amount, Content::Counted)?;
            println!("{}", serde_json::to_string(&transfer)?);
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn success((): ()) -> ExitCode {
    ExitCode::SUCCESS
}
