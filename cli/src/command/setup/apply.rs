//! Carries out the steps of a plan, with the code of the commands that do each by hand.

use std::time::{Duration, Instant};

use overlay_control::api::{ApiError, InitRequest, SecretText, call};
use overlay_control::codes::Code;
use overlay_plugins::docker_dns::DockerDns;
use overlay_wire::policy::DefaultPolicy;
use overlay_wire::{Encapsulation, Prefix};

use super::firewall::{self, FirewallNeeds};
use super::plan::PlanStep;
use super::report::{self, PlanReport, StepState};
use super::request::SetupRequest;
use super::{engines, programs, sites};
use crate::args::DockerArgs;
use crate::command::membership::{self, WaitCondition};
use crate::command::{Context, plugin};
use crate::output::CliError;

/// The wait for a new member's daemon to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);

/// Takes the planned steps in order, up to the first that fails.
pub(super) fn all(context: &mut Context<'_>, request: &SetupRequest, report: &mut PlanReport) -> Result<(), CliError> {
    for (step, state) in report.steps.iter_mut().filter(|(_, state)| *state == StepState::Planned) {
        let outcome = take(context, request, step);
        *state = if outcome.is_ok() { StepState::Done } else { StepState::Failed };
        context.disconnect();

        if report.host.is_none()
            && !matches!(step, PlanStep::Leave { .. })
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
fn take(context: &mut Context<'_>, request: &SetupRequest, step: &PlanStep) -> Result<Vec<String>, CliError> {
    match step {
        PlanStep::CreateCluster { cluster, pool } => create_cluster(context, request, cluster, pool)?,
        PlanStep::Leave { .. } => leave(context)?,
        PlanStep::Join { .. } => return join(context, request),
        PlanStep::Firewall { web_ports, .. } => open_firewall(context, web_ports)?,
        PlanStep::Docker => _ = plugin::docker_plan()?.install()?,
        PlanStep::DockerDns => {
            plugin::docker_install(context, DockerArgs { no_dns: false, no_units: true, file: None })?;
        }
        PlanStep::RestartDocker { .. } => _ = programs::run(&DockerDns::of_host().restart_command())?,
        PlanStep::Podman => _ = engines::podman_install()?.install()?,
        PlanStep::Cni => {
            let cni = plugin::usual_cni_plan(context)?;
            cni.install()?;
            return Ok(cni.networks_before());
        }
        PlanStep::Sites { domain, .. } => return sites::serve(context, domain),
    }
    Ok(Vec::new())
}

fn create_cluster(
    context: &mut Context<'_>,
    request: &SetupRequest,
    cluster: &str,
    pool: &[Prefix],
) -> Result<(), CliError> {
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
    membership::await_member(context, START_TIMEOUT, WaitCondition::Ready)
}

/// Leaves the cluster, and waits for the daemon's standby.
fn leave(context: &mut Context<'_>) -> Result<(), CliError> {
    // A removal may hide a revocation. Under the same identity, the issuer goes on refusing such a host.
    context.membership(call::membership::Leave { keep_identity: true })?;

    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        context.disconnect();
        match context.call(call::Status) {
            Err(CliError::Api(error)) if error.code == Code::NotMember.name() => return Ok(()),
            answer if Instant::now() >= deadline => return answer.map(drop),
            _ => std::thread::sleep(POLL),
        }
    }
}

fn join(context: &mut Context<'_>, request: &SetupRequest) -> Result<Vec<String>, CliError> {
    let invitation = request.invitation.as_ref().expect("a join is planned only with a token");
    let join = call::membership::Join {
        token: invitation.text.clone(),
        name: request.args.member.name.clone(),
        trusted_underlay: Vec::new(),
        force: request.args.member.force,
        at: invitation.at.clone(),
        proxy: overlay_config::HttpProxy::from_environment().map(|proxy| SecretText::new(proxy.reveal())),
    };
    membership::joined(context, join, request.args.member.name.is_some())?;
    membership::await_member(context, START_TIMEOUT, WaitCondition::Packets)?;

    let pool = context.call(call::AddressList)?.pool;
    Ok(membership::pool_warnings(&pool))
}

/// Works the commands out again, because a host learns its addresses and its cluster's port only as a member.
fn open_firewall(context: &mut Context<'_>, web_ports: &[u16]) -> Result<(), CliError> {
    let host = context.call(call::Status)?.host;
    let needs = FirewallNeeds {
        interface: host.interface,
        listen_port: host.listen_port,
        web_ports: web_ports.to_vec(),
        addresses: host.addresses.iter().map(ToString::to_string).collect(),
        prefixes: host.prefixes.iter().map(ToString::to_string).collect(),
    };

    for command in firewall::plan(&firewall::survey()?, &needs).commands {
        programs::run(&command)?;
    }
    Ok(())
}

fn explain(step: &PlanStep, failure: CliError) -> CliError {
    let CliError::Api(error) = failure else { return failure };
    let next = match step {
        PlanStep::CreateCluster { .. } | PlanStep::Join { .. } => return error.into(),
        // That advice names an option of the other command.
        PlanStep::DockerDns => format!("for `overlayctl plugin docker install`: {}", error.next),
        _ => error.next,
    };

    let what = format!("cannot {}: {}", step.title(), error.what);
    ApiError { what, next: format!("{next}; then repeat `overlayctl setup`, which does the rest"), ..error }.into()
}
