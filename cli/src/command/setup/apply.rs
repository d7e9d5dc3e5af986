//! Carries out the steps of a plan, with the code of the commands that do each by hand.

use std::time::{Duration, Instant};

use overlay_control::api::{ApiError, InitRequest, SecretText, call};
use overlay_control::codes::Code;
use overlay_plugins::docker_dns::DockerDns;
use overlay_wire::policy::DefaultPolicy;
use overlay_wire::{Encapsulation, Prefix};

use super::firewall::{self, Needs};
use super::plan::Step;
use super::report::{self, Report, State};
use super::request::Request;
use super::{engines, programs, sites};
use crate::args::DockerParts;
use crate::command::membership::{self, Wait};
use crate::command::{Context, plugin};
use crate::output::Failure;

/// The wait for a new member's daemon to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);

/// Takes the planned steps in order, up to the first that fails.
pub(super) fn all(context: &mut Context<'_>, request: &Request, report: &mut Report) -> Result<(), Failure> {
    for (step, state) in report.steps.iter_mut().filter(|(_, state)| *state == State::Planned) {
        let outcome = take(context, request, step);
        *state = if outcome.is_ok() { State::Done } else { State::Failed };
        context.disconnect();

        if report.host.is_none()
            && !matches!(step, Step::Leave { .. })
            && let Ok(status) = context.call(call::Status)
        {
            report.host = Some(status.host.name);
            report.cluster = Some(status.host.cluster);
        }

        let notes = outcome.map_err(|failure| explain(step, failure))?;
        report::print_progress(context.output, &format!("done: {}", step.title()));
        notes.iter().for_each(|note| context.output.remark(note));
        report.notes.extend(notes);
    }
    Ok(())
}

/// Takes one step, and returns notes for the user.
fn take(context: &mut Context<'_>, request: &Request, step: &Step) -> Result<Vec<String>, Failure> {
    match step {
        Step::CreateCluster { cluster, pool } => create_cluster(context, request, cluster, pool)?,
        Step::Leave { .. } => leave(context)?,
        Step::Join { .. } => return join(context, request),
        Step::Firewall { web_ports, .. } => open_firewall(context, web_ports)?,
        Step::Docker => _ = plugin::docker_plan()?.install()?,
        Step::DockerDns => {
            plugin::docker_install(context, DockerParts { no_dns: false, no_units: true, file: None })?;
        }
        Step::RestartDocker { .. } => _ = programs::run(&DockerDns::of_host().restart_command())?,
        Step::Podman => _ = engines::podman_install()?.install()?,
        Step::Cni => {
            let cni = plugin::usual_cni_plan(context)?;
            cni.install()?;
            return Ok(cni.networks_before());
        }
        Step::Sites { domain, .. } => return sites::serve(context, domain),
    }
    Ok(Vec::new())
}

fn create_cluster(context: &mut Context<'_>, request: &Request, cluster: &str, pool: &[Prefix]) -> Result<(), Failure> {
    let init = InitRequest {
        cluster: cluster.to_owned(),
        name: request.args.member.name.clone(),
        pool: pool.to_vec(),
        trusted_underlay: Vec::new(),
        encapsulation: Encapsulation::Wireguard,
        policy: DefaultPolicy::Members,
        force: request.args.member.force,
    };
    membership::joined(context, call::membership::Init(init), request.args.member.name.is_some())?;
    membership::await_member(context, START_TIMEOUT, Wait::Ready)
}

/// Leaves the cluster, and waits for the daemon's standby.
fn leave(context: &mut Context<'_>) -> Result<(), Failure> {
    // A removal may hide a revocation. Under the same identity, the issuer goes on refusing such a host.
    context.membership(call::membership::Leave { keep_identity: true })?;

    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        context.disconnect();
        match context.call(call::Status) {
            Err(Failure::Api(error)) if error.code == Code::NotMember.name() => return Ok(()),
            answer if Instant::now() >= deadline => return answer.map(drop),
            _ => std::thread::sleep(POLL),
        }
    }
}

fn join(context: &mut Context<'_>, request: &Request) -> Result<Vec<String>, Failure> {
    let invitation = request.invitation.as_ref().expect("a join is planned only with a token");
    let join = call::membership::Join {
        token: invitation.text.clone(),
        name: request.args.member.name.clone(),
        trusted_underlay: Vec::new(),
        force: request.args.member.force,
        at: invitation.at.clone(),
        proxy: overlay_config::Proxy::from_environment().map(|proxy| SecretText::new(proxy.reveal())),
    };
    membership::joined(context, join, request.args.member.name.is_some())?;
    membership::await_member(context, START_TIMEOUT, Wait::Packets)?;

    let pool = context.call(call::AddressList)?.pool;
    Ok(membership::pool_warnings(&pool))
}

/// Works the commands out again, because a host learns its addresses and its cluster's port only as a member.
fn open_firewall(context: &mut Context<'_>, web_ports: &[u16]) -> Result<(), Failure> {
    let host = context.call(call::Status)?.host;
    let needs = Needs {
        interface: host.interface,
        listen_port: host.listen_port,
        web_ports: web_ports.to_vec(),
        addresses: host.addresses.iter().map(ToString::to_string).collect(),
    };

    for command in firewall::plan(&firewall::survey()?, &needs).commands {
        programs::run(&command)?;
    }
    Ok(())
}

fn explain(step: &Step, failure: Failure) -> Failure {
    let Failure::Api(error) = failure else { return failure };
    let next = match step {
        Step::CreateCluster { .. } | Step::Join { .. } => return error.into(),
        // That advice names an option of the other command.
        Step::DockerDns => format!("for `overlayctl plugin docker install`: {}", error.next),
        _ => error.next,
    };

    let what = format!("cannot {}: {}", step.title(), error.what);
    ApiError { what, next: format!("{next}; then repeat `overlayctl setup`, which does the rest"), ..error }.into()
}
