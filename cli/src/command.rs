//! Dispatches each command to its handler.

mod assessment;
mod authority;
mod capture;
mod changes;
mod cluster_file;
mod cluster_policy;
mod config;
mod container;
mod deferred;
mod definition;
mod device;
mod dns;
mod doctor;
mod edge;
mod endpoint;
mod events;
mod exposure;
mod flow;
mod ipam;
mod key;
mod kubernetes;
mod limit;
mod man;
mod membership;
mod mesh;
mod names;
mod nat;
mod network;
mod node;
mod passphrase;
mod peer;
mod ping;
mod plugin;
mod plumbing;
mod policy;
mod proxy;
mod recording;
mod removal;
mod report;
mod retry;
mod route;
mod selftest;
mod service;
mod setup;
mod shadow;
mod site;
mod status;
mod tap;
mod top;
mod trace;
mod upgrade;
mod version;
mod wait;

use overlay_control::api::{ApiError, Done, Request};
use overlay_control::codes::{Code, exit};
use overlay_control::{Call, ControlClient};
use overlay_wire::ShellWord;

use self::assessment::ExposureCheck;
use crate::args::{Args, Command};
use crate::output::{CliError, CliResult, Output};

/// A command's environment, including a connection to the daemon that is opened on first use.
pub(crate) struct Context<'a> {
    socket: std::path::PathBuf,
    client: Option<ControlClient>,
    assessment: ExposureCheck,
    pub(crate) output: &'a mut Output,
}

impl Context<'_> {
    /// The connection to the daemon.
    pub(crate) fn client(&mut self) -> Result<&mut ControlClient, CliError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => ControlClient::connect(&self.socket)?,
        };
        Ok(self.client.insert(client))
    }

    /// Whether the daemon is the one that this machine's engines use.
    fn uses_default_socket(&self) -> bool {
        self.socket.as_os_str() == overlay_config::defaults::SOCKET
    }

    /// Opens a separate connection, so that a stream can run alongside requests.
    pub(crate) fn new_client(&self) -> Result<ControlClient, CliError> {
        Ok(ControlClient::connect(&self.socket)?)
    }

    /// Drops a failed connection; the next request opens a new one.
    pub(crate) fn disconnect(&mut self) {
        self.client = None;
    }

    /// Sends a request to the daemon.
    pub(crate) fn call<C: Call>(&mut self, request: C) -> Result<C::Answer, CliError> {
        let response = assessment::send(self, request.into_request())?;
        Ok(overlay_control::client::answer(response)?)
    }

    /// Requests a change and prints what changed.
    pub(crate) fn change(&mut self, request: impl Call<Answer = Done>, done: &str) -> CliResult {
        let answer = self.call(request)?;
        self.print_change(answer, done)
    }

    /// Prints the answer to a change.
    pub(crate) fn print_change(&mut self, Done { changed, notes }: Done, done: &str) -> CliResult {
        if self.output.json {
            let mut answer = serde_json::json!({ "changed": changed, "notes": notes });
            if let Some(id) = self.output.trial {
                answer["trial"] = id.to_string().into();
            }
            self.output.object("change", &answer)?;
        } else {
            match (changed, notes.is_empty()) {
                // It may still have begun a trial, which the notes name.
                (false, _) => self.output.note("unchanged")?,
                (true, true) => self.output.note(done)?,
                // The daemon's own message is more specific than ours.
                (true, false) => {}
            }
            notes.iter().try_for_each(|note| self.output.note(note))?;
        }
        Ok(exit::OK)
    }

    /// Rolls back the first change of a command whose second change was refused. Returns the error to report.
    pub(crate) fn roll_back(&mut self, noun: &str, name: &str, undo: Vec<Request>, failure: CliError) -> CliError {
        let CliError::Api(refusal) = &failure else { return failure };
        // The connection itself may have been what failed.
        self.disconnect();
        let Err(CliError::Api(error)) = undo.into_iter().try_for_each(|request| self.call(request).map(drop)) else {
            return failure;
        };
        CliError::Api(ApiError {
            code: refusal.code.clone(),
            what: format!("{noun} {name} was changed only in part"),
            why: format!("{}; restoring the {noun} failed too: {}", refusal.why, error.why),
            next: format!("see its state with `overlayctl {noun} show {}`, and set it again", ShellWord(&name)),
        })
    }
}

/// Runs one command.
pub(crate) fn run(args: Args, output: &mut Output) -> CliResult {
    let assessment = ExposureCheck::of(&args)?;
    let mut context = Context { socket: args.global.socket, client: None, assessment, output };
    let context = &mut context;
    if let Some(code) = kubernetes::run_on_nodes(context, args.command.as_ref())? {
        return Ok(code);
    }
    match args.command {
        None => status::run(context, status::HealthExitCode::Off, status::StatusView::Full),
        Some(Command::Status { check, problems }) => {
            let check = if check { status::HealthExitCode::On } else { status::HealthExitCode::Off };
            status::run(context, check, if problems { status::StatusView::Problems } else { status::StatusView::Full })
        }
        Some(Command::Setup(options)) => setup::run(context, *options),
        Some(Command::Init(options)) => membership::init(context, options),
        Some(Command::Invite(options)) => membership::invite(context, options),
        Some(Command::Join(options)) => membership::join(context, options),
        Some(Command::Leave(options)) => membership::leave(context, &options),
        Some(Command::Export) => cluster_file::export(context),
        Some(Command::Diff(options)) => cluster_file::diff(context, &options),
        Some(Command::Apply(options)) => cluster_file::apply(context, &options),
        Some(Command::Token(verb)) => membership::token(context, verb),
        Some(Command::Cert(verb)) => authority::cert(context, verb),
        Some(Command::Node(verb)) => node::run(context, verb),
        Some(Command::Ca(verb)) => authority::ca(context, verb),
        Some(Command::Peer(verb)) => peer::run(context, verb),
        Some(Command::Device(verb)) => device::run(context, verb),
        Some(Command::Route(verb)) => route::run(context, verb),
        Some(Command::Policy(verb)) => policy::run(context, verb),
        Some(Command::Flow(verb)) => flow::run(context, verb),
        Some(Command::Container(verb)) => container::run(context, verb),
        Some(Command::Endpoint(verb)) => endpoint::run(context, verb),
        Some(Command::Dns(verb)) => dns::run(context, verb),
        Some(Command::Service(verb)) => service::service(context, verb),
        Some(Command::Instance(verb)) => service::instance(context, verb),
        Some(Command::Check(verb)) => service::check(context, verb),
        Some(Command::Lb(verb)) => service::lb(context, verb),
        Some(Command::Edge(verb)) => edge::edge(context, verb),
        Some(Command::Egress(verb)) => edge::egress(context, verb),
        Some(Command::Site(verb)) => site::run(context, verb),
        Some(Command::Proxy(verb)) => proxy::run(context, verb),
        Some(Command::Mesh(verb)) => mesh::run(context, verb),
        Some(Command::Tap(options)) => tap::run(context, &options),
        Some(Command::Top(options)) => top::run(context, &options),
        Some(Command::Changes { verb }) => changes::run(context, verb.unwrap_or_default()),
        Some(Command::Limit(verb)) => limit::run(context, verb),
        Some(Command::Nat(verb)) => nat::run(context, verb),
        Some(Command::Network(verb)) => network::run(context, verb),
        Some(Command::Ipam(verb)) => ipam::run(context, verb),
        Some(Command::Plugin(verb)) => plugin::run(context, verb),
        Some(Command::Kubernetes(verb)) => kubernetes::run(context, verb),
        Some(Command::Plumbing(verb)) => plumbing::run(context, verb),
        Some(Command::Config(verb)) => config::run(context, verb),
        Some(Command::Ping { target, count, size, interval }) => ping::run(context, target, count, size, interval),
        Some(Command::Exposure(options)) => exposure::run(context, &options),
        Some(Command::Trace(options)) => trace::run(context, &options),
        Some(Command::Capture(options)) => capture::run(context, &options),
        Some(Command::Wait(verb)) => wait::run(context, verb),
        Some(Command::Doctor { fix, undo, peer }) => doctor::run(context, doctor::mode(fix, undo), peer),
        Some(Command::Events { follow: true, count }) => events::follow(context, count),
        Some(Command::Events { follow: false, count }) => events::past(context, count),
        Some(Command::Selftest { find: Some(name), call }) => selftest::run_in_container(&name, call),
        Some(Command::Selftest { find: None, .. }) => selftest::run(context),
        Some(Command::Report { file }) => report::run(context, &file),
        Some(Command::Upgrade) => upgrade::run(context),
        Some(Command::Version) => version::run(context),
        Some(Command::Key(verb)) => key::run(context, verb),
        Some(Command::Completion { shell }) => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut crate::args::tree(), "overlayctl", &mut script);
            context.output.text(&String::from_utf8_lossy(&script))?;
            Ok(exit::OK)
        }
        Some(Command::Man { directory }) => man::run(&directory),
    }
}

/// The error for a name that `overlayctl NOUN list` does not show.
fn not_listed(noun: &str, name: &str) -> CliError {
    let what = format!("there is no {noun} `{name}`");
    let next = format!("list them with `overlayctl {noun} list`");
    ApiError::new(Code::NotFound, what, "nothing with this name is known on this host", next).into()
}
